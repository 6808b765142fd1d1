"""Read what a policy specifies about its own use: end tokens, logits processors and precision.

As in TRL's ``GRPOTrainer``, the ``temperature``, ``top_k``, ``top_p``, ``min_p`` and
``repetition_penalty`` of a ``generation_config`` are ignored, because they are tuned for inference.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

import torch
from jinja2 import TemplateError
from torch import Tensor, nn

Processor = Callable[[Tensor, Tensor], Tensor]
"""Takes the tokens so far and the next token's logits, and returns new logits."""

_UNSUPPORTED = (
    *("stop_strings", "typical_p", "top_h", "epsilon_cutoff", "eta_cutoff", "guidance_scale"),
    *("watermarking_config", "max_time"),
)


def _setting(model: nn.Module, name: str) -> Any:
    return getattr(getattr(model, "generation_config", None), name, None)


def unsupported_settings(model: nn.Module) -> list[str]:
    """Return the generation settings that TRL would pass to ``generate``, but rollouts ignore."""
    return [name for name in _UNSUPPORTED if _setting(model, name) not in (None, 0, 1)]


def end_tokens(model: nn.Module) -> set[int]:
    """Return the tokens at which ``generate`` stops."""
    ends = _setting(model, "eos_token_id")
    return {ends} if isinstance(ends, int) else set(ends or ())


def end_of_turn(tokenizer: Any) -> set[int]:
    """Return the added tokens with which the chat template closes a reply."""
    if not getattr(tokenizer, "chat_template", None):
        return set()
    chat = [{"role": role, "content": role.upper() * 2} for role in ("system", "user", "assistant")]
    for messages in chat[1:], chat:
        with suppress(TemplateError):  # templates forbid or require a system message
            text = tokenizer.apply_chat_template(messages, tokenize=False)
            closing = text.partition(chat[-1]["content"])[2].strip()
            tokens = tokenizer.encode(closing, add_special_tokens=False)
            return {*tokens[:1], *tokens[-1:]}.intersection(tokenizer.get_added_vocab().values())
    return set()


def declared_context(model: nn.Module) -> int | None:
    """Return the context length in the model's config, if it has one."""
    config: Any = getattr(model, "config", None)
    text = config.get_text_config() if hasattr(config, "get_text_config") else config
    length = getattr(text, "max_position_embeddings", None)
    rope = getattr(text, "rope_parameters", None) or {}
    if rope.get("rope_type") == "longrope":  # beyond this, earlier logits depend on the length
        length = rope.get("original_max_position_embeddings", length)
    return length if isinstance(length, int) and length > 0 else None


def logits_processors(model: nn.Module, ends: list[int], start: int, stop: int) -> list[Processor]:
    """Return the model's processors, in the order in which ``generate`` applies them.

    Which tokens they ban depends only on the tokens so far, so rounding cannot change it.

    Args:
        model: The policy.
        ends: The end tokens.
        start: The length of the prompts.
        stop: The length of a prompt with its longest completion.
    """
    if getattr(model, "generation_config", None) is None:
        return []
    import transformers as hf

    begin = start + (start == 1 and _setting(model, "forced_bos_token_id") is not None)
    builders: dict[str, Callable[[Any], Processor | None]] = {
        "sequence_bias": hf.SequenceBiasLogitsProcessor,
        "no_repeat_ngram_size": lambda x: hf.NoRepeatNGramLogitsProcessor(x) if x else None,
        "bad_words_ids": lambda x: hf.NoBadWordsLogitsProcessor(x, ends),
        "min_length": lambda x: hf.MinLengthLogitsProcessor(x, ends),
        "min_new_tokens": lambda x: hf.MinLengthLogitsProcessor(start + x, ends),
        "forced_bos_token_id": hf.ForcedBOSTokenLogitsProcessor,
        "forced_eos_token_id": lambda x: hf.ForcedEOSTokenLogitsProcessor(stop, x),
        "exponential_decay_length_penalty": lambda x: hf.ExponentialDecayLengthPenalty(
            x, ends, start
        ),
        "suppress_tokens": hf.SuppressTokensLogitsProcessor,
        "begin_suppress_tokens": lambda x: hf.SuppressTokensAtBeginLogitsProcessor(x, begin),
    }
    if _setting(model, "min_new_tokens") is not None:
        del builders["min_length"]
    built = (
        build(x) for name, build in builders.items() if (x := _setting(model, name)) is not None
    )
    return list(filter(None, built))


def machine_epsilon(model: nn.Module) -> float:
    """Return the epsilon of the least precise float type of the weights and quantized layers."""
    dtypes: set[object] = {weight.dtype for weight in model.parameters()}
    dtypes.update(getattr(module, "compute_dtype", None) for module in model.modules())
    lowest = next((x for x in (torch.bfloat16, torch.float16) if x in dtypes), torch.float32)
    return torch.finfo(lowest).eps


@contextmanager
def checkpointing_in_eval(model: nn.Module) -> Iterator[None]:
    """Keep gradient checkpointing on, which ``transformers`` does only in training mode.

    Only the modules that checkpoint change their mode, not their children. Some of them, as in OPT,
    apply dropout themselves, so their rates are zero meanwhile.
    """
    with ExitStack() as restore:
        for fields in map(vars, model.modules()):
            if fields.get("gradient_checkpointing") and not fields["training"]:
                rates = {k: v for k, v in fields.items() if "drop" in k and isinstance(v, float)}
                restore.callback(fields.update, rates, training=False)
                fields.update(dict.fromkeys(rates, 0.0), training=True)
        yield

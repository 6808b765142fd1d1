"""Load a pretrained causal language model with ``transformers``: safetensors only, no remote code.

Shape suffixes: B batch, T tokens, V vocabulary.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import date
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError

from torchbft.primitives.errors import INPUT_ERRORS, ConfigError

_HINT = (
    "name a causal language model with safetensors weights and a tokenizer: a hub name such as"
    " distilbert/distilgpt2 (the first use needs network access), or a save_pretrained directory"
)
_DATE_DIRECTIVES = (*"aAbBdDeFHIjmMpSTyY", "-d", "-m")
_PROBE_TOKENS = 8
_ROUNDING = 1e-4
"""Relative change of a logit that a different order of summation can explain."""


def resolve_model(name: str) -> str:
    """Return a hub name unchanged and a directory as an absolute path.

    Raises:
        ConfigError: ``name`` is a path, but not of a directory with a ``config.json``.
    """
    path = Path(os.path.expanduser(name))
    if name and (path / "config.json").is_file():
        return str(path.resolve())
    if path.exists() or path.is_absolute() or name.startswith("."):
        raise _model_error(name, "is not a directory with a config.json")
    return name


def load_tokenizer(name: str) -> Any:
    """Return the tokenizer of a causal language model, without downloading its weights.

    Raises:
        ConfigError: The model is unknown, of another kind, or has no tokenizer.
    """
    import transformers

    with _loading(name):
        config = transformers.AutoConfig.from_pretrained(name, trust_remote_code=False)
        if type(config) not in transformers.MODEL_FOR_CAUSAL_LM_MAPPING or getattr(
            config, "is_encoder_decoder", False
        ):
            raise _not_causal(name, config)
        tokenizer = transformers.AutoTokenizer.from_pretrained(name, trust_remote_code=False)
    if len(tokenizer) <= len(tokenizer.all_special_tokens):  # built from the config alone
        raise _model_error(name, "has no tokenizer files")
    return tokenizer


def load_causal_model(name: str) -> Any:
    """Return the model in float32 on the CPU, frozen and in eval mode.

    Raises:
        ConfigError: It cannot be loaded, lacks weights, or attends to later tokens.
    """
    import transformers

    with _loading(name):
        model, report = transformers.AutoModelForCausalLM.from_pretrained(
            name,
            dtype=torch.float32,
            use_safetensors=True,
            trust_remote_code=False,
            output_loading_info=True,
        )
        model.eval().requires_grad_(False)
        if not _is_causal(model):
            raise _not_causal(name, model.config)
    if missing := sorted(report["missing_keys"]):
        raise _model_error(
            name, f"lacks {len(missing)} weights of a {type(model).__name__}, such as {missing[0]}"
        )
    return model


def _is_causal(model: Any) -> bool:
    """Whether later tokens leave earlier logits unchanged. BERT loads as a "causal" model too."""
    half = _PROBE_TOKENS // 2
    tokens_BT = torch.arange(_PROBE_TOKENS).repeat(2, 1)
    tokens_BT[1, half:] += _PROBE_TOKENS
    logits_BTV = model(input_ids=tokens_BT, use_cache=False).logits[:, :half]
    change = (logits_BTV[0] - logits_BTV[1]).abs().max()
    return not change > _ROUNDING * logits_BTV.abs().max()


@contextmanager
def _loading(name: str) -> Iterator[None]:
    """Turn the library's errors into a ConfigError."""
    from huggingface_hub.errors import StrictDataclassError

    os.environ.setdefault("TOKENIZERS_PARALLELISM", "false")  # trainers are forked afterwards
    os.environ.setdefault("DISABLE_SAFETENSORS_CONVERSION", "true")  # would open a hub PR
    try:
        yield
    except (OSError, ImportError, SafetensorError, StrictDataclassError, *INPUT_ERRORS) as error:
        reason = str(error).strip().partition("\n")[0] or type(error).__name__
        raise _model_error(name, f"cannot be loaded: {reason}") from error


def _not_causal(name: str, config: Any) -> ConfigError:
    return _model_error(name, f"is a {config.model_type} model, not a causal language model")


def _model_error(name: str, problem: str) -> ConfigError:
    return ConfigError(problem, where=f"model {name!r}", hint=_HINT, code="unusable-model")


def uses_date(tokenizer: Any) -> bool:
    """Return whether a tokenizer's chat template reads the clock."""
    return "strftime_now" in str(getattr(tokenizer, "chat_template", ""))


def date_options(tokenizer: Any, day: date, tools: object = None) -> dict[str, Any]:
    """Return the arguments with which ``apply_chat_template`` takes ``day`` for today.

    A template that prints the date then gives the same text on every machine.
    """
    if not uses_date(tokenizer):
        return {}
    # A macro, since transformers passes no function to a template.
    filters = "".join(
        f"|replace('%{directive}', '{day:%{directive}}')" for directive in _DATE_DIRECTIVES
    )
    macro = "{% macro strftime_now(format) %}{{ format" + filters + " }}{% endmacro %}\n"
    return {"chat_template": macro + tokenizer.get_chat_template(tools=tools)}

"""The kinds of model that ``torchbft serve`` runs, with their tokenizers.

Shapes: B texts, T tokens, H hidden width, E embedding width, V vocabulary.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from pathlib import Path
from types import MappingProxyType, SimpleNamespace
from typing import Any

import torch
from safetensors.torch import load_file
from torch import Tensor, nn

from torchbft.features.rollouts.trainer.model_settings import declared_context
from torchbft.inference.chat.template import ChatTemplate
from torchbft.inference.checkpoint import (
    ModelFiles,
    check_model_directory,
    library_errors,
    load_model,
    load_reference,
    load_tokenizer,
    require,
)
from torchbft.inference.constraints import Constraints
from torchbft.inference.sentence_modules import (
    NORMALIZED_MEAN,
    POOLED,
    PROMPT,
    EmbeddingHead,
    SentenceModules,
    read_modules,
)
from torchbft.inference.tensor_parallel.kv_cache import (
    NAMES,
    cache_argument,
    can_share_cache,
    new_cache,
)
from torchbft.primitives.children import safe_child_imports
from torchbft.primitives.errors import ConfigError
from torchbft.pytorch.task import load_task
from torchbft.tensors.layout import StateLayout
from torchbft.tensors.state import AgreedState

MAX_TEXT_TOKENS = 512
"""Tokens per text in the largest request.

This bounds the work that rank 0 can demand: attention over 256 such texts takes 3 GB in MiniLM.
Fewer texts may be longer, up to the same cost and ``MAX_PASS_TOKENS`` each.
"""

MAX_PASS_TOKENS = 4096
"""The most tokens in one pass."""

PASS_VALUES = MAX_PASS_TOKENS * 384 * 6
"""Tokens times width times layers of a pass that embeds. Until it is checked, a rank of tensor
parallelism keeps about 100 bytes for each, so a model larger than MiniLM takes fewer tokens."""

LEAD_IN_TOKENS = 4
"""Tokens of a prompt that are decoded with its continuation, which may begin with a space."""

Texts = list[str]


@dataclass
class TextEncoder:
    """Embeds a text from a model's last hidden states.

    Attributes:
        model: A ``transformers`` model.
        tokenizer: Its tokenizer.
        modules: The settings of a sentence-transformers model. Without them, an embedding is the
            normalized mean of the hidden states.
    """

    model: nn.Module
    tokenizer: Any
    modules: SentenceModules | None = None

    @staticmethod
    def load(
        folder: Path, tokenizer_folder: Path | None = None, model: Any = None, device: str = "cpu"
    ) -> TextEncoder:
        """Load a directory of sentence-transformers or of ``save_pretrained``.

        ``model`` is its transformer, if that is already loaded.

        Raises:
            ConfigError: A package or file is missing, or the model is not supported.
        """
        check_model_directory(folder)
        from tokenizers import normalizers

        modules = read_modules(folder)
        folder = modules.transformer if modules else folder
        if model is None:
            model = load_model(folder, generates=modules is None, device=device)
        tokenizer = load_tokenizer(tokenizer_folder or folder)
        if tokenizer.pad_token is None:
            tokenizer.pad_token = tokenizer.eos_token
        if modules and modules.lower_case:  # unlike str.lower, this leaves special tokens intact
            backend = tokenizer.backend_tokenizer
            rest = [] if backend.normalizer is None else [backend.normalizer]
            backend.normalizer = normalizers.Sequence([normalizers.Lowercase(), *rest])
        return TextEncoder(model, tokenizer, modules=modules)

    @property
    def head(self) -> EmbeddingHead:
        """Turns hidden states into embeddings."""
        return self.modules.head if self.modules else NORMALIZED_MEAN

    @cached_property
    def width(self) -> int:
        """The number of values in an embedding."""
        with torch.no_grad():
            return self.embed(self.model, torch.ones(2, 1, 1, dtype=torch.int64)).shape[-1]

    @property
    def max_tokens(self) -> int:
        """The most tokens that a text may have."""
        if self.modules and self.modules.max_tokens:
            return min(MAX_PASS_TOKENS, self.modules.max_tokens)
        positions = getattr(self.model.config, "max_position_embeddings", None) or -1
        limit: int = getattr(self.tokenizer, "model_max_length", MAX_PASS_TOKENS)
        return min(MAX_PASS_TOKENS, limit, positions if positions > 0 else limit)

    def tokens(self, texts: Texts, prompt_name: str | None = None) -> Tensor:
        """Return ids and mask as int64 (2, B, T), with the named or default prompt prepended.

        Raises:
            ValueError: The model has no such prompt, or a text is too long.
        """
        prompts = self.modules.prompts if self.modules else {}
        if prompt_name is not None and prompt_name not in prompts:
            raise ValueError(f"prompt_name must be one of {sorted(prompts)}, got {prompt_name!r}")
        prompt = self.modules.default_prompt if self.modules else ""
        prompt = prompt if prompt_name is None else prompts[prompt_name]
        ids_BT, mask_BT = self._encode([prompt + text for text in texts])
        if prompt and self.modules and not self.modules.pools_prompt:
            (prompt_T,), _ = self._encode([prompt])
            length = len(prompt_T) - (int(prompt_T[-1]) in self.tokenizer.all_special_ids)
            mask_BT = mask_BT * torch.where(mask_BT.cumsum(1) <= length, PROMPT, POOLED)
        return torch.stack([ids_BT, mask_BT])

    def embed(self, model: Callable[..., Any], tokens: Tensor) -> Tensor:
        """Embed ids and mask (2, B, T) with this model or its tensor-parallel version."""
        tokens = tokens.to(getattr(self.model, "device", "cpu"))
        options: dict[str, Any] = {"use_cache": False} if cache_argument(self.model) else {}
        if hasattr(self.model, "lm_head") or hasattr(self.model, "generate"):
            no_positions = tokens.new_zeros(0)  # the output layer may be the model's largest
            options |= {"output_hidden_states": True, **_logits_of(self.model, no_positions)}
        compute, most = partial(model, **options), self._pass_tokens
        if tokens.shape[2] > most and self._reads_in_slices:
            compute = partial(self._read_in_slices, compute, most)
        return embed_in_parts(compute, tokens, self.head, most)

    @property
    def _pass_tokens(self) -> int:
        config = getattr(self.model.config, "text_config", None) or self.model.config
        size: int = getattr(config, "hidden_size", 1) * getattr(config, "num_hidden_layers", 1)
        return min(MAX_PASS_TOKENS, max(MAX_TEXT_TOKENS, PASS_VALUES // size))

    @property
    def _reads_in_slices(self) -> bool:
        """Whether no token attends to a later one."""
        is_causal = hasattr(self.model, "generate") and getattr(
            self.model.config, "is_causal", True
        )
        return is_causal and can_share_cache(self.model)

    def _read_in_slices(
        self, model: Callable[..., Any], size: int, input_ids: Tensor, attention_mask: Tensor
    ) -> Any:
        cache = {cache_argument(self.model): new_cache(self.model), "use_cache": True}
        hidden = []
        for end in range(size, input_ids.shape[1] + size, size):
            inputs = {"input_ids": input_ids[:, end - size : end]}
            output = model(**inputs, attention_mask=attention_mask[:, :end], **cache)
            hidden.append(output.hidden_states[-1])
        return SimpleNamespace(last_hidden_state=torch.cat(hidden, 1))

    def _encode(self, texts: Texts) -> tuple[Tensor, Tensor]:
        options = {"truncation": True, "max_length": self.max_tokens + 1}  # enough to notice it
        encoded = self.tokenizer(texts, padding=True, return_tensors="pt", **options)
        if (lengths_B := encoded["attention_mask"].sum(1)).max() > self.max_tokens:
            raise ValueError(
                f"text {int(lengths_B.argmax())} has more than the {self.max_tokens} tokens that"
                " this model reads; split it"
            )
        return encoded["input_ids"], encoded["attention_mask"]


def embed(
    model: Callable[..., Any], tokens: Tensor, head: EmbeddingHead = NORMALIZED_MEAN
) -> Tensor:
    """Map ids and mask (2, B, T) to float32 embeddings (B, E) on the CPU."""
    ids_BT, mask_BT = tokens
    output = model(input_ids=ids_BT, attention_mask=mask_BT.clamp(max=1))
    hidden_BTH = output.hidden_states[-1] if hasattr(output, "logits") else output.last_hidden_state
    embeddings_BE: Tensor = head(hidden_BTH.cpu().float(), mask_BT.cpu())
    return embeddings_BE


def joined_tokens(parts: Sequence[Tensor]) -> Tensor:
    """Pad the ids and masks (2, B, T) of several requests, and concatenate their texts."""
    longest = max(part.shape[2] for part in parts)
    return torch.cat([nn.functional.pad(part, (0, longest - part.shape[2])) for part in parts], 1)


def embed_in_parts(
    model: Callable[..., Any],
    tokens: Tensor,
    head: EmbeddingHead = NORMALIZED_MEAN,
    most: int = MAX_PASS_TOKENS,
) -> Tensor:
    """Like ``embed``, with at ``most`` so many tokens, or else one text, per pass."""
    texts = max(1, most // tokens.shape[2])
    return torch.cat([embed(model, part, head) for part in torch.split(tokens, texts, 1)])


def _logits_of(model: nn.Module, kept: int | Tensor) -> dict[str, Any]:
    """Return the option that limits logits to so many last positions, or to these, if it exists."""
    parameters = inspect.signature(model.forward).parameters
    return {"logits_to_keep": kept} if "logits_to_keep" in parameters else {}


def _cache_parameter(model: nn.Module) -> str:
    parameters = inspect.signature(type(model).forward).parameters
    return next((name for name in (*NAMES, "cache_params") if name in parameters), "")


class LanguageModel:
    """Generates text with a ``transformers`` causal language model.

    Attributes:
        context: The number of tokens that a prompt and its continuation may have together.
        vocabulary: The number of token ids.
        end_tokens: The ids that end a text.
        cache_argument: The name of the model's argument for its key-value cache.
        options: Further arguments of every forward pass.
        chat: Its chat template.
    """

    def __init__(self, model: Any, tokenizer: Any) -> None:
        self.model, self.tokenizer = model, tokenizer
        self.context = declared_context(model) or MAX_PASS_TOKENS
        self.vocabulary: int = model.config.get_text_config().vocab_size
        ends = model.generation_config.eos_token_id
        ends = tokenizer.eos_token_id if ends is None else ends
        self.end_tokens = frozenset(ends if isinstance(ends, list) else [ends])
        self.cache_argument = _cache_parameter(model)
        self.options = {"use_cache": True, **_logits_of(model, 1)}
        self.chat = ChatTemplate(tokenizer, model.config)

    @cached_property
    def constraints(self) -> Constraints:
        """Its grammars. Raises ConfigError without llguidance."""
        require("llguidance")
        return Constraints(self.tokenizer, self.vocabulary, self.end_tokens)

    @property
    def sampling_defaults(self) -> dict[str, Any]:
        """The sampling parameters that its generation settings give."""
        settings = self.model.generation_config
        names = "temperature", "top_p", "top_k", "min_p", "repetition_penalty"
        found = {name: x for name in names if (x := getattr(settings, name, None)) is not None}
        return found | ({"temperature": 0.0} if settings.do_sample is False else {})

    def encode(self, prompt: str) -> list[int]:
        """Return the tokens of a prompt. An empty one begins a document."""
        tokens = self.tokenizer(prompt, verbose=False)["input_ids"]
        first = self.tokenizer.bos_token_id
        return list(tokens) if tokens or first is None else [first]

    def decode(
        self, tokens: Sequence[int], after: Sequence[int] = (), *, special: bool = False
    ) -> str:
        """Return the text of ``tokens`` as a continuation of ``after``, with ``special`` tokens."""
        options = {"skip_special_tokens": not special, "clean_up_tokenization_spaces": False}
        decode: Callable[[list[int]], str] = partial(self.tokenizer.decode, **options)
        for count in (*range(LEAD_IN_TOKENS, min(len(after), 2 * LEAD_IN_TOKENS)), len(after)):
            if (head := decode([*after[-count:]]))[:1] not in ("", "\ufffd"):
                break  # it begins with a whole character
        text = decode([*after[-count:], *tokens])
        return text[len(head) :] if text.startswith(head) else decode([*tokens])

    def is_open(self, token: int) -> bool:
        """Return whether later tokens can change the text up to this one.

        With byte fallback, one invalid byte turns a whole run of bytes into replacement characters.
        Special tokens do not end a run.
        """
        piece = self.tokenizer.convert_ids_to_tokens(token) or ""
        return bool(re.fullmatch("<0x..>", piece)) or not self.decode([token])


@dataclass
class CharacterModel:
    """Generates text with a task's character-level model, which has no key-value cache.

    Attributes:
        model: Maps ids (B, T) to the logits (B, T, V) of the next character.
        alphabet: The character of each id.
        context: The number of last characters that the model sees.
    """

    model: nn.Module
    alphabet: str
    context: int
    end_tokens = frozenset[int]()
    sampling_defaults = MappingProxyType[str, Any]({})

    @property
    def vocabulary(self) -> int:
        """The number of token ids."""
        return len(self.alphabet)

    def encode(self, prompt: str) -> list[int]:
        """Return the ids of a prompt. Raises ValueError if the model cannot read all of it."""
        if len(prompt) > self.context:
            raise ValueError(f"the model reads {self.context} characters, got {len(prompt)}")
        if unknown := {*prompt} - {*self.alphabet}:
            raise ValueError(f"the model's alphabet lacks {min(unknown)!r}")
        return [*map(self.alphabet.index, prompt)]

    def decode(
        self, tokens: Sequence[int], after: Sequence[int] = (), *, special: bool = False
    ) -> str:
        """Return the text of ``tokens``."""
        return "".join(self.alphabet[token] for token in tokens)

    def is_open(self, token: int) -> bool:
        """Return False, since every token is a whole character."""
        return False


Generator = LanguageModel | CharacterModel


@dataclass
class Served:
    """A model and what it can do.

    Attributes:
        model: The module that the ranks compute.
        encoder: Set if it embeds texts.
        generator: Set if it generates text.
        heads: Its number of attention heads, or 0 to read it from its config.
        dtype: The dtype of its weights, in which it also computes unless it is a ``WholeModel``.
        sharding_error: Why tensor parallelism is not possible, if the startup check found that.
        receipt_error: Likewise for receipts.
        drafter: At rank 0, a cheap model that drafts tokens for tensor parallelism.
        held_until: The monotonic time until which another thread needs the whole model in memory.
    """

    model: nn.Module
    encoder: TextEncoder | None = None
    generator: Generator | None = None
    heads: int = 0
    dtype: str = "float32"
    sharding_error: str = ""
    receipt_error: str = ""
    drafter: LanguageModel | None = None
    held_until: float = 0.0

    @staticmethod
    def load(files: ModelFiles) -> Served:
        """Load a model. Raises ConfigError if it cannot be served."""
        hint, whole = "choose another --device or --dtype", None
        if files.task:
            served = _load_task_model(files.path, files.task)
            with library_errors(files.device, hint):
                served.model.to(files.device, getattr(torch, files.dtype))
            served.dtype = files.dtype
            return served
        if files.dtype != "float32":
            with library_errors(files.device, hint):
                whole = load_reference(files.path, files.dtype).to(files.device)
        encoder = TextEncoder.load(files.path, files.tokenizer, whole, files.device)
        model: Any = encoder.model
        with library_errors(files.path, "serve an encoder or a causal language model"):
            _ = encoder.width
        if not model.can_generate() or not _cache_parameter(model):
            return Served(model, encoder, dtype=files.dtype)
        # A tokenizer of its own: the encoder's is reconfigured while another thread decodes.
        tokenizer = load_tokenizer(files.tokenizer or files.path)
        return Served(model, encoder, LanguageModel(model, tokenizer), dtype=files.dtype)


def _load_task_model(path: Path, name: str) -> Served:
    """Load a checkpoint, or the state dict that ``torchbft export`` wrote."""
    task: Any = load_task(name)
    if not all(hasattr(task, attribute) for attribute in ("alphabet", "heads", "context")):
        raise ConfigError(
            f"the task {name} cannot generate text",
            where="serve",
            hint="use --task kjv",
            code="not-a-text-task",
        )
    with safe_child_imports():
        model = task.build_model().cpu().eval()
    with library_errors(path, "check that the run trained this task"):
        if (tensors := load_file(path)).keys() == model.state_dict().keys():
            model.load_state_dict(tensors)
        else:
            AgreedState.load(path, StateLayout.from_module(model)).load_into(model)
    return Served(model, None, CharacterModel(model, task.alphabet, task.context), task.heads)

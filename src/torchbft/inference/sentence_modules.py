"""Read a sentence-transformers directory, and turn hidden states into embeddings as it specifies.

``modules.json`` lists a transformer, a pooling step, and then layers that act on the pooled vector.
The library itself is not needed. A module or setting that is not implemented here is rejected,
because ignoring it would give different embeddings without any error.

Shapes: B texts, T tokens, H hidden width, E embedding width.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Any

import msgspec
import torch
from safetensors import SafetensorError
from safetensors.torch import load_file
from torch import Tensor, nn

from torchbft.primitives.errors import ConfigError
from torchbft.primitives.nesting import decode_json

POOLED, PROMPT = 1, 2
"""Values in a token mask. The model attends to both, but pooling skips ``PROMPT``. 0 is padding."""

POOLING_FLAGS = {
    "pooling_mode_cls_token": "cls",
    "pooling_mode_max_tokens": "max",
    "pooling_mode_mean_tokens": "mean",
    "pooling_mode_mean_sqrt_len_tokens": "mean_sqrt_len_tokens",
    "pooling_mode_weightedmean_tokens": "weightedmean",
    "pooling_mode_lasttoken": "lasttoken",
}
"""Each mode's flag in directories of older library versions, in the order of concatenation."""
ACTIVATIONS = ("Identity", "Tanh", "ReLU", "GELU", "SiLU", "Sigmoid", "LeakyReLU", "ELU", "Mish")
_SENTENCE = "sentence_embedding"
_TEXT_ONLY = {"text": {"method": "forward", "method_output_name": "last_hidden_state"}}
_ON_SENTENCE = {"module_input_name": _SENTENCE, "module_output_name": _SENTENCE}

_Positive = Annotated[int, msgspec.Meta(ge=1)]


class EmbeddingHead(nn.Module):
    """Pools hidden states, applies ``layers``, and keeps the first ``width`` values or all."""

    def __init__(
        self, modes: Sequence[str], layers: Sequence[nn.Module], width: int | None = None
    ) -> None:
        super().__init__()
        self.modes, self.layers, self.width = tuple(modes), nn.Sequential(*layers), width

    @property
    def normalizes(self) -> bool:
        """Whether the last layer scales embeddings to unit norm."""
        return len(self.layers) > 0 and isinstance(self.layers[-1], _Normalize)

    def forward(self, hidden_BTH: Tensor, mask_BT: Tensor) -> Tensor:
        """Return the embeddings (B, E). The padding may be on either side."""
        pooled_BE = torch.cat([_pool(mode, hidden_BTH, mask_BT) for mode in self.modes], -1)
        embeddings_BE: Tensor = self.layers(pooled_BE)
        return embeddings_BE[:, : self.width]


def _pool(mode: str, hidden_BTH: Tensor, mask_BT: Tensor) -> Tensor:
    pooled_BT = mask_BT == POOLED
    if mode == "max":
        return hidden_BTH.masked_fill(~pooled_BT[..., None], -torch.inf).amax(1)
    if mode == "cls":
        texts_B = torch.arange(len(hidden_BTH), device=hidden_BTH.device)
        return hidden_BTH[texts_B, pooled_BT.int().argmax(1)]
    weights_BT = pooled_BT.to(hidden_BTH.dtype)
    if mode == "lasttoken":
        weights_BT = weights_BT * (pooled_BT.cumsum(1) == pooled_BT.sum(1, keepdim=True))
    elif mode == "weightedmean":
        weights_BT = weights_BT * (mask_BT > 0).cumsum(1)
    total_B1 = weights_BT.sum(1, keepdim=True).clamp(min=1.0)
    sums_BH = (hidden_BTH * weights_BT[..., None]).sum(1)
    return sums_BH / (total_B1.sqrt() if mode == "mean_sqrt_len_tokens" else total_B1)


class _Normalize(nn.Module):
    def forward(self, vectors_BE: Tensor) -> Tensor:
        return nn.functional.normalize(vectors_BE)


NORMALIZED_MEAN = EmbeddingHead(["mean"], [_Normalize()])
"""The head of a plain ``transformers`` directory, which does not specify one."""


@dataclass(frozen=True)
class SentenceModules:
    """What a sentence-transformers directory specifies besides its transformer's weights.

    Attributes:
        transformer: The directory of the transformer and its tokenizer.
        head: The modules after the transformer.
        max_tokens: ``max_seq_length``, or None to take it from the tokenizer and the model.
        lower_case: Whether texts are lower-cased.
        prompts: Prefixes for the texts, by name.
        default_prompt: The prefix if a request names none.
        pools_prompt: Whether the prefix's tokens take part in pooling.
    """

    transformer: Path
    head: EmbeddingHead
    max_tokens: int | None = None
    lower_case: bool = False
    prompts: Mapping[str, str] = field(default_factory=dict)
    default_prompt: str = ""
    pools_prompt: bool = True


class _Entry(msgspec.Struct):
    type: str
    path: str

    @property
    def name(self) -> str:
        """The class name of a module of the library, or the full name of any other."""
        is_builtin = self.type.startswith("sentence_transformers.")
        return self.type.rpartition(".")[2] if is_builtin else self.type


class _ModelConfig(msgspec.Struct):
    model_type: str = "SentenceTransformer"
    prompts: dict[str, str | None] = {}
    default_prompt_name: str | None = None
    truncate_dim: _Positive | None = None


class _TransformerConfig(msgspec.Struct):
    """The last three settings do not affect a plain ``encode``."""

    max_seq_length: _Positive | None = None
    do_lower_case: bool = False
    unpad_inputs: Any = None
    query_length: Any = None
    document_length: Any = None


class _PoolingConfig(msgspec.Struct):
    pooling_mode: str | list[str] = []
    include_prompt: bool = True
    embedding_dimension: int = 0
    word_embedding_dimension: int = 0


class _DenseConfig(msgspec.Struct):
    in_features: _Positive
    out_features: _Positive
    bias: bool = True
    activation_function: str = "torch.nn.Tanh"
    use_residual: bool = False


class _LayerNormConfig(msgspec.Struct):
    dimension: _Positive


class _NoConfig(msgspec.Struct):
    pass


class _Dense(nn.Module):
    def __init__(self, config: _DenseConfig, activation: nn.Module) -> None:
        super().__init__()
        shape = config.in_features, config.out_features
        self.linear, self.activation = nn.Linear(*shape, bias=config.bias), activation
        self.residual: nn.Module | None = None
        if config.use_residual:
            self.residual = nn.Identity() if shape[0] == shape[1] else nn.Linear(*shape, bias=False)

    def forward(self, vectors_BE: Tensor) -> Tensor:
        output_BE: Tensor = self.activation(self.linear(vectors_BE))
        return output_BE if self.residual is None else output_BE + self.residual(vectors_BE)


def _unsupported(what: str, where: Path, supported: str) -> ConfigError:
    return ConfigError(
        f"{what} is not supported",
        where=str(where),
        hint=f"torchbft serve supports {supported}",
        code="unsupported-module",
    )


def _unusable(what: object, where: Path, hint: str = "") -> ConfigError:
    hint = hint or "download the model again, or save it again with sentence-transformers"
    return ConfigError(str(what), where=str(where), hint=hint, code="unusable-model")


def _read[T](path: Path, type_: type[T]) -> T:
    """Decode a JSON file. A missing one counts as an empty object."""
    try:
        return decode_json(path.read_bytes() if path.exists() else b"{}", type_)
    except (OSError, msgspec.DecodeError) as error:
        raise _unusable(error, path) from None


def _settings[T](path: Path, type_: type[T], fixed: Mapping[str, object], *also: str) -> T:
    """Read a module's settings.

    A key that is not a field of ``type_`` or in ``also`` must be empty or have its ``fixed`` value.
    """
    known = {*also, *(field.name for field in msgspec.structs.fields(type_))}  # type: ignore[arg-type]
    for key, value in _read(path, dict[str, Any]).items():
        if key not in known and value and value != fixed.get(key):
            only = f"only {key} = {fixed[key]!r}" if key in fixed else f"models without {key}"
            raise _unsupported(f"the setting {key} = {value!r}", path, only)
    return _read(path, type_)


def _with_weights(layer: nn.Module, folder: Path) -> nn.Module:
    path = folder / "model.safetensors"
    try:
        layer.load_state_dict(load_file(path))
    except (OSError, SafetensorError, RuntimeError) as error:
        hint = "save the model again with sentence-transformers; pickled weights are never loaded"
        raise _unusable(error, path, hint) from None
    return layer


def _load_dense(folder: Path) -> nn.Module:
    config = _settings(folder / "config.json", _DenseConfig, _ON_SENTENCE)
    package, _, name = config.activation_function.rpartition(".")
    if not f"{package}.".startswith("torch.nn.") or name not in ACTIVATIONS:
        what = f"the activation {config.activation_function}"
        raise _unsupported(what, folder / "config.json", ", ".join(ACTIVATIONS))
    return _with_weights(_Dense(config, getattr(nn, name)()), folder)


def _load_layer_norm(folder: Path) -> nn.Module:
    config = _settings(folder / "config.json", _LayerNormConfig, {})
    layer = nn.Sequential()
    layer.add_module("norm", nn.LayerNorm(config.dimension))
    return _with_weights(layer, folder)


def _load_normalize(folder: Path) -> nn.Module:
    _settings(folder / "config.json", _NoConfig, _ON_SENTENCE)
    return _Normalize()


_LAYERS: dict[str, Callable[[Path], nn.Module]] = {
    "Dense": _load_dense,
    "LayerNorm": _load_layer_norm,
    "Normalize": _load_normalize,
    "Dropout": lambda folder: nn.Identity(),
}
_SUPPORTED = f"a Transformer, then Pooling, then any of {', '.join(_LAYERS)}"


def _read_pooling(path: Path) -> tuple[list[str], bool]:
    """Return the pooling modes, and whether they include the prompt."""
    if not path.is_file():
        raise _unusable("the pooling settings are missing", path)
    config = _settings(path, _PoolingConfig, {}, *POOLING_FLAGS)
    flags = _read(path, dict[str, Any])
    flagged = [mode for flag, mode in POOLING_FLAGS.items() if flags.get(flag)]
    named = [config.pooling_mode] if isinstance(config.pooling_mode, str) else config.pooling_mode
    for mode in named:
        if mode not in POOLING_FLAGS.values():
            raise _unsupported(f"pooling mode {mode!r}", path, ", ".join(POOLING_FLAGS.values()))
    return named or flagged or ["mean"], config.include_prompt


def _read_transformer(folder: Path) -> _TransformerConfig:
    fixed = {
        "transformer_task": "feature-extraction",
        "modality_config": _TEXT_ONLY,
        "module_output_name": "token_embeddings",
    }
    usual = folder / "sentence_bert_config.json"  # early versions named it after the architecture
    path = usual if usual.exists() else next(folder.glob("sentence_*_config.json"), usual)
    return _settings(path, _TransformerConfig, fixed)


def read_modules(folder: Path) -> SentenceModules | None:
    """Read a sentence-transformers directory, or return None if it has no ``modules.json``.

    Raises:
        ConfigError: A file is damaged (``unusable-model``), or names a module or setting that is
            not implemented (``unsupported-module``).
    """
    listing, settings = folder / "modules.json", folder / "config_sentence_transformers.json"
    if not listing.exists():
        return None
    entries, config = _read(listing, list[_Entry]), _read(settings, _ModelConfig)
    for index, entry in enumerate(entries):
        if entry.name not in (["Transformer"], ["Pooling"], _LAYERS)[min(index, 2)]:
            raise _unsupported(f"module {index}, {entry.type},", listing, _SUPPORTED)
    if config.model_type != "SentenceTransformer":
        raise _unsupported(f"a {config.model_type}", settings, "SentenceTransformer models")
    if len(entries) < 2:
        raise _unsupported("a model without Pooling", listing, _SUPPORTED)
    prompts = {name: text or "" for name, text in config.prompts.items()}
    if config.default_prompt_name not in (None, *prompts):
        raise _unusable(f"there is no prompt named {config.default_prompt_name!r}", settings)
    transformer = _read_transformer(folder / entries[0].path)
    modes, pools_prompt = _read_pooling(folder / entries[1].path / "config.json")
    layers = [_LAYERS[entry.name](folder / entry.path) for entry in entries[2:]]
    return SentenceModules(
        folder / entries[0].path,
        EmbeddingHead(modes, layers, config.truncate_dim).requires_grad_(False),
        transformer.max_seq_length,
        transformer.do_lower_case,
        prompts,
        prompts.get(config.default_prompt_name or "", ""),
        pools_prompt,
    )

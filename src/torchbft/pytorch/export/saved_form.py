"""Ask transformers, peft or ``state_dict`` under which keys they would save a model's tensors."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from typing import Annotated, Any, Literal

import msgspec
import torch
from msgspec.structs import replace
from torch import Tensor, nn

from torchbft.tensors.dtensors import is_dtensor, local_values
from torchbft.tensors.layout import FLOAT_DTYPES, INT_DTYPES, named_tensors, without_wrappers
from torchbft.tensors.quantized import is_packed

_PEFT_PREFIX = "base_model.model."

ConfigName = Literal["config.json", "generation_config.json", "adapter_config.json"]
COMPANION_NAMES = (
    r"\A((tokenizer|tokenizer_config|special_tokens_map|added_tokens|vocab|generation_config|modules"
    r"|(video_)?(pre)?processor_config|config_sentence_transformers|sentence_bert_config"
    r"|\d{1,3}_\w{1,99}/config)\.json|(vocab|merges)\.txt|\w{1,99}(\.bpe)?\.(model|spm)"
    r"|(chat_template|additional_chat_templates/\w{1,99})\.jinja)\Z"
)
"""Another member may have chosen them, so none can be code, weights or outside the directory."""
CompanionName = Annotated[str, msgspec.Meta(pattern=COMPANION_NAMES)]
Subdirectory = Annotated[str, msgspec.Meta(pattern=r"\A\w[\w-]{0,199}\Z")]


class ModelConfig(msgspec.Struct, frozen=True, omit_defaults=True):
    """How a library stores a model in one directory.

    Attributes:
        library: The library that loads the exported files.
        files: The content of each config file by its name.
        adapter_keys: For peft, the model's tensor name for each key of the adapter file.
        key_prefix: For peft, what precedes the names of other tensors in the adapter file.
        module: What precedes the names of this model's tensors, if it is inside a wrapper.
        renamed: Except for peft, the tensor name for each key that is not one itself.
        constants: The keys of constant tensors that are neither parameters nor buffers.
        metadata: What the library needs in the header of the weights file.
        prompt_encoder: For peft, what precedes the names of a network whose output is saved.
        parts: Further adapters, or the models inside a wrapper, by subdirectory.
        companions: The files of its tokenizer, an adapter's generation settings, or its pooling.
    """

    library: Literal["transformers", "peft", "state_dict"]
    files: dict[ConfigName, str]
    adapter_keys: dict[str, str] = {}
    key_prefix: str = ""
    module: str = ""
    renamed: dict[str, str] = {}
    constants: dict[str, str] = {}
    metadata: dict[str, str] = {}
    prompt_encoder: str = ""
    parts: dict[Subdirectory, ModelConfig] = {}
    companions: dict[CompanionName, bytes] = {}


class SavedForm:
    """Describes a model, without a collective and without the network.

    Attributes:
        config: How to store the model.
        constants: The tensors that the values of ``config.constants`` name.

    Raises:
        ValueError: The library would save a tensor that the agreed state cannot supply.
    """

    def __init__(self, model: nn.Module) -> None:
        self._tensors = named_tensors(model)
        self._names = {_identity(tensor): name for name, tensor in self._tensors.items()}
        self.constants: dict[str, Tensor] = {}
        with torch.no_grad():
            found = {path: self._describe(inner, path) for path, inner in library_models(model)}
            parts = {_subdirectory(path[:-1]): config for path, config in found.items()}
            self.config = found.get("") or replace(self._whole(model, ""), parts=parts)

    def _describe(self, model: Any, path: str) -> ModelConfig:
        if getattr(model, "peft_config", None):
            adapters = {name: self._adapter(model, path, name) for name in model.peft_config}
            main = adapters.pop("default", None) or max(adapters.values(), key=self._is_trained)
            return replace(main, parts={_subdirectory(name): x for name, x in adapters.items()})
        config = json.loads(model.config.to_json_string())
        config |= {"architectures": [_class_of(model).__name__]}
        config |= {"dtype": str(model.dtype).split(".")[-1]}
        files: dict[ConfigName, str] = {"config.json": _to_json(config)}
        if getattr(model, "generation_config", None) is not None:
            files["generation_config.json"] = model.generation_config.to_json_string()
        return replace(self._whole(model, path), library="transformers", files=files)

    def _is_trained(self, adapter: ModelConfig) -> bool:
        return any(self._tensors[name].requires_grad for name in adapter.adapter_keys.values())

    def _whole(self, model: Any, path: str) -> ModelConfig:
        if any(map(is_dtensor, self._tensors.values())):  # a hook of state_dict may be collective
            return ModelConfig("state_dict", {}, module=path)
        saved, metadata, renamed, constants = None, {}, {}, {}
        if (quantizer := vars(model).get("hf_quantizer")) is not None:
            saved, metadata = quantizer.get_state_dict_and_metadata(model)
        packed = tuple(
            without_wrappers(name).removesuffix("weight")
            for name, weight in model.named_parameters()
            if is_packed(weight)
        )
        for key, tensor in _saved_tensors(saved or model.state_dict()):
            own = self._tensors.get(path + key)
            if own is None and (name := self._names.get(_identity(tensor))):
                renamed[key] = name
            elif (saved or key.startswith(packed)) and (own is None or own.dtype != tensor.dtype):
                constants[key] = self._keep(path + key, tensor)
        return ModelConfig("state_dict", {}, {}, "", path, renamed, constants, metadata)

    def _adapter(self, model: Any, path: str, adapter: str) -> ModelConfig:
        import peft

        config, is_wrapper = model.peft_config[adapter], isinstance(model, peft.PeftModel)
        base, prefix = (model.get_base_model(), "") if is_wrapper else (model, _PEFT_PREFIX)
        if config.is_prompt_learning and any(map(is_dtensor, self._tensors.values())):
            raise ValueError("peft saves a prompt by a forward pass, which needs every rank")
        # Given DTensors, peft would gather them. Older versions look up names with wrappers.
        tensors = {**dict(model.named_parameters()), **model.state_dict()}
        shards = {key: local_values(x) for key, x in tensors.items() if torch.is_tensor(x)}
        with torch.random.fork_rng([]):
            saved, again = (
                peft.get_peft_model_state_dict(model, shards, adapter, save_embedding_layers=False)
                for _ in range(2)
            )
        stable, keys, constants, encoder = {*map(_identity, again.values())}, {}, {}, ""
        for key, tensor in _saved_tensors(saved):
            if name := self._names.get(_identity(tensor)):
                keys[prefix + key] = name
            elif key == "prompt_embeddings":
                encoder = f"{path}prompt_encoder.{adapter}."
                if len(own := [name for name in self._tensors if name.startswith(encoder)]) == 1:
                    keys[key], encoder = own[0], ""
            elif _identity(tensor) in stable:
                constants[prefix + key] = self._keep(f"{path}{adapter}.{key}", tensor)
            else:
                raise ValueError(f"peft computes {key!r} from other tensors when it saves")
        source = config.base_model_name_or_path or vars(base).get("name_or_path") or None
        embeddings = {*map(_identity, _saved_embeddings(base, source))}
        for name, tensor in self._tensors.items():
            if name.startswith(path) and _identity(tensor) in embeddings:
                keys.setdefault(prefix + name.removeprefix(path), name)
        content = config.to_dict() | {"inference_mode": True, "base_model_name_or_path": source}
        if config.task_type is None:
            kind = _class_of(base)
            mapping = {"base_model_class": kind.__name__, "parent_library": kind.__module__}
            content["auto_mapping"] = mapping
        files: dict[ConfigName, str] = {"adapter_config.json": _to_json(content)}
        return ModelConfig("peft", files, keys, prefix, path, {}, constants, {}, encoder)

    def _keep(self, name: str, tensor: Tensor) -> str:
        if tensor.dtype not in (*FLOAT_DTYPES.values(), *INT_DTYPES.values()):
            raise ValueError(f"{name!r} has the dtype {tensor.dtype}")
        self.constants[name] = tensor
        return name


def library_models(module: nn.Module, path: str = "") -> Iterator[tuple[str, nn.Module]]:
    """Yield the outermost transformers and peft models, except frozen ones such as a teacher."""
    kinds = {kind.__name__ for kind in type(module).__mro__}  # wrappers forward attributes
    has_adapter = hasattr(type(module), "save_pretrained") and "peft_config" in vars(module)
    if has_adapter or kinds & {"PreTrainedModel", "PeftModel"}:
        if not path or any(weight.requires_grad for weight in module.parameters()):
            yield without_wrappers(path), module
    else:
        for name, child in module.named_children():
            yield from library_models(child, f"{path}{name}.")


def _saved_embeddings(base: Any, source: str | None) -> Iterator[Tensor]:
    """Yield the embeddings that peft stores with an adapter: resized ones, and its targets."""
    try:
        layers = base.get_input_embeddings(), base.get_output_embeddings()
    except AttributeError, NotImplementedError:
        return
    is_resized = _is_resized(base, source)
    for layer in layers:
        inner = getattr(layer, "token_adapter", layer)
        if hasattr(layer, "original_module") and inner is layer:  # the adapter has its own copy
            continue
        is_target = hasattr(layer, "base_layer") and not hasattr(inner, "token_indices")
        if layer is not None and (is_resized or is_target):
            yield from getattr(inner, "base_layer", inner).parameters(recurse=False)


def _is_resized(base: Any, source: str | None) -> bool:
    size = getattr(base.config.get_text_config(), "vocab_size", None)
    if not (source and size):
        return False
    try:
        original = type(base.config).from_pretrained(
            source, local_files_only=True, trust_remote_code=False
        )
    except OSError, ValueError:
        return True  # storing them is never wrong
    return bool(original.get_text_config().vocab_size != size)


def _saved_tensors(saved: Mapping[str, object]) -> Iterator[tuple[str, Tensor]]:
    return ((without_wrappers(key), x) for key, x in saved.items() if isinstance(x, Tensor))


def _identity(tensor: Tensor) -> object:
    """Identify a tensor's memory. Rank 0's shard is never empty."""
    values = local_values(tensor)
    return values.data_ptr(), values.shape, values.stride(), values.dtype


def _class_of(model: nn.Module) -> type:
    """``fully_shard`` swaps in a subclass."""
    return next(kind for kind in type(model).__mro__ if not kind.__name__.startswith("FSDP"))


def _subdirectory(name: str) -> str:
    return re.sub(r"[^\w-]|^-", "_", name)


def _to_json(config: dict[str, Any]) -> str:
    return json.dumps(config, indent=2, sort_keys=True, default=sorted) + "\n"  # sets become lists

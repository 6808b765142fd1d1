"""Record what ``torchbft export`` needs, besides tensors, to write a transformers or peft model.

A checkpoint holds only named tensors, and ``export`` does not have the user's code. So each member
stores the library's config files in its directory when it joins, as JSON. They are not signed.
"""

from __future__ import annotations

import json
import logging
from pathlib import Path
from typing import Any, Literal

import msgspec
import torch
from torch import Tensor, nn

from torchbft.primitives.errors import INPUT_ERRORS, DecodeError
from torchbft.primitives.nesting import decode_json
from torchbft.tensors.dtensors import is_dtensor, local_values
from torchbft.tensors.layout import named_tensors

MODEL_CONFIG = "model_config.json"
MAX_CONFIG_BYTES = 1 << 26
_PEFT_PREFIX = "base_model.model."

_log = logging.getLogger(__name__)

ConfigName = Literal["config.json", "generation_config.json", "adapter_config.json"]


class ModelConfig(msgspec.Struct, frozen=True):
    """How a library stores a model.

    Attributes:
        library: The library that loads the exported files.
        files: The content of each config file by its name.
        adapter_keys: For peft, the model's tensor name for each key of the adapter file.
        key_prefix: For peft, what precedes the names of other tensors in the adapter file.
    """

    library: Literal["transformers", "peft"]
    files: dict[ConfigName, str]
    adapter_keys: dict[str, str] = {}
    key_prefix: str = ""


def save_model_config(model: nn.Module, folder: Path) -> None:
    """Store the config of a transformers or peft model in a member's directory.

    Other models need none. A config that cannot be stored is logged, not raised: training does not
    depend on it, and ``export`` then writes a plain state dict. Only rank 0 of a sharded job calls
    this, so it must not start a collective.

    Args:
        model: The model that joins the run.
        folder: The member's directory.
    """
    path = folder / MODEL_CONFIG
    try:
        path.unlink(missing_ok=True)  # it may describe an earlier run's model
        config = _describe(getattr(model, "_orig_mod", model))
        if config is not None:
            path.write_bytes(msgspec.json.encode(config, order="sorted"))
    except (OSError, ImportError, *INPUT_ERRORS) as error:
        _log.warning(
            "the model's config was not stored, so torchbft export will write a plain state dict"
            " for load_state_dict: %s",
            error,
        )


def load_model_config(folder: Path) -> ModelConfig | None:
    """Return the config stored in a member's directory, or None if there is none.

    Raises:
        DecodeError: The file is damaged.
    """
    path = folder / MODEL_CONFIG
    if not path.is_file():
        return None
    with path.open("rb") as file:
        data = file.read(MAX_CONFIG_BYTES)
    try:
        return decode_json(data, ModelConfig)
    except (msgspec.DecodeError, *INPUT_ERRORS) as error:
        raise DecodeError(f"is not a model config: {error}", where=str(path)) from None


def _describe(model: Any) -> ModelConfig | None:
    if not hasattr(type(model), "save_pretrained"):  # not the instance: wrappers forward attributes
        return None
    if getattr(model, "peft_config", None):
        return _describe_adapter(model)
    if not hasattr(getattr(model, "config", None), "to_json_string"):
        return None
    config = json.loads(model.config.to_json_string())
    kind = type(model).__name__.removeprefix("FSDP")  # fully_shard swaps in a subclass
    config |= {"architectures": [kind], "dtype": str(model.dtype).split(".")[-1]}
    files: dict[ConfigName, str] = {"config.json": _to_json(config)}
    if getattr(model, "generation_config", None) is not None:
        files["generation_config.json"] = model.generation_config.to_json_string()
    return ModelConfig("transformers", files)


def _describe_adapter(model: Any) -> ModelConfig:
    import peft

    if len(model.peft_config) != 1:
        raise ValueError(f"an adapter file holds one adapter, not {len(model.peft_config)}")
    ((adapter, config),) = model.peft_config.items()
    prefix = "" if isinstance(model, peft.PeftModel) else _PEFT_PREFIX  # transformers' add_adapter
    tensors = named_tensors(model)
    if config.is_prompt_learning and any(map(is_dtensor, tensors.values())):
        raise ValueError("peft saves a prompt by a forward pass, which needs every rank")
    # Given DTensors, peft would gather them.
    shards = {key: local_values(x) for key, x in model.state_dict().items() if torch.is_tensor(x)}
    with torch.no_grad():
        saved = peft.get_peft_model_state_dict(
            model, shards, adapter_name=adapter, save_embedding_layers=False
        )
    by_address = {_address(tensor): name for name, tensor in tensors.items()}
    keys = {}
    for key, tensor in saved.items():
        name = by_address.get(_address(tensor)) or _name_of_copy(key, tensor, tensors)
        keys[prefix + key.replace("_orig_mod.", "")] = name  # peft keeps it for a compiled layer
    content = _to_json(config.to_dict() | {"inference_mode": True})
    return ModelConfig("peft", {"adapter_config.json": content}, keys, prefix)


def _address(tensor: Tensor) -> int:
    """Identify a tensor's memory. Rank 0's shard is never empty."""
    return local_values(tensor).data_ptr()


def _name_of_copy(key: str, copy: Tensor, tensors: dict[str, Tensor]) -> str:
    """Return the name of the one tensor that equals ``copy``; peft copies a tuned prompt."""
    names = [
        name
        for name, tensor in tensors.items()
        if tensor.shape == copy.shape
        and torch.equal(local_values(tensor).cpu(), local_values(copy).cpu())
    ]
    if len(names) != 1:
        raise ValueError(f"peft computes {key!r} from other tensors when it saves")
    return names[0]


def _to_json(config: dict[str, Any]) -> str:
    return json.dumps(config, indent=2, sort_keys=True, default=sorted) + "\n"  # sets become lists

"""Record what ``torchbft export`` needs, besides tensors, to write a transformers or peft model.

A checkpoint holds only named tensors, and ``export`` does not have the user's code. So each member
stores the library's config files in its directory when it joins, as JSON. ``configuration``
compares them with what a quorum has signed.
"""

from __future__ import annotations

import logging
from pathlib import Path

import msgspec
from torch import Tensor, nn

from torchbft.primitives.errors import INPUT_ERRORS, DecodeError
from torchbft.primitives.filemap import map_file
from torchbft.primitives.nesting import decode_json
from torchbft.pytorch.export.saved_form import ModelConfig as ModelConfig
from torchbft.pytorch.export.saved_form import SavedForm
from torchbft.tensors.files import tensor_file

MODEL_CONFIG = "model_config.json"
MODEL_CONSTANTS = "model_constants.safetensors"
MAX_CONFIG_BYTES = 1 << 26
PLAIN = ModelConfig("state_dict", {})
"""A model whose keys are the names of its tensors."""

_log = logging.getLogger(__name__)


def save_model_config(model: nn.Module, folder: Path) -> None:
    """Store the config of a transformers or peft model in a member's directory.

    Most other models need none. A config that cannot be stored is logged, not raised: training
    does not depend on it, and ``export`` then writes a plain state dict. Only rank 0 of a sharded
    job calls this, so it must not start a collective.

    Args:
        model: The model that joins the run.
        folder: The member's directory.
    """
    path = folder / MODEL_CONFIG
    try:
        path.unlink(missing_ok=True)  # it may describe an earlier run's model
        form = SavedForm(model)
        if entries := {name: tensor_file.TensorEntry.of(x) for name, x in form.constants.items()}:
            with (folder / MODEL_CONSTANTS).open("wb") as file:
                file.writelines(tensor_file.encode(entries, {}))
        if form.config != PLAIN:
            path.write_bytes(msgspec.json.encode(form.config, order="sorted"))
    except Exception as error:  # noqa: BLE001 - the model's own hooks have run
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


def load_constants(folder: Path) -> dict[str, Tensor]:
    """Return the tensors that ``ModelConfig.constants`` names. Raises DecodeError."""
    path = folder / MODEL_CONSTANTS
    try:
        return tensor_file.decode(map_file(path))[0]
    except (OSError, DecodeError) as error:
        hint = "pick another member with --name, or run the training script again to rewrite it"
        raise DecodeError(f"cannot be read: {error}", where=str(path), hint=hint) from None

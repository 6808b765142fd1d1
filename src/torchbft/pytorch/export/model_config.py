"""Record what ``torchbft export`` needs, besides tensors, to write a transformers or peft model.

A checkpoint holds only named tensors, and ``export`` does not have the user's code. So each member
stores the library's config files in its directory when it joins, as JSON. Its node signs their
digests, which ``features/configuration/verifier/stored_form.py`` checks.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Iterator, Mapping
from itertools import product
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace
from torch import Tensor, nn

from torchbft.primitives import formats
from torchbft.primitives.configuration import FORM_FILE, ExportForm
from torchbft.primitives.digests import sha256
from torchbft.primitives.errors import INPUT_ERRORS, DecodeError
from torchbft.primitives.filemap import map_file
from torchbft.primitives.formats import LATEST_VERSION, Format
from torchbft.primitives.nesting import decode_json, decode_python_json
from torchbft.primitives.runspec import RunSpec
from torchbft.primitives.telemetry import RunEnded, read_trace
from torchbft.primitives.wire import encode
from torchbft.pytorch.export.companions import with_companions
from torchbft.pytorch.export.saved_form import ModelConfig, SavedForm
from torchbft.tensors.files import tensor_file
from torchbft.tensors.state import values_digest

MODEL_CONFIG = "model_config.json"
MODEL_CONSTANTS = "model_constants.safetensors"
MAX_CONFIG_BYTES = 1 << 27
PLAIN = ModelConfig("state_dict", {})
"""A model whose keys are the names of its tensors."""
BASE_SETTING = "base_model_name_or_path"
PEFT_VERSION, TRANSFORMERS_VERSION = "peft_version", "transformers_version"
"""A library may load a file differently if an older version has written it."""
_LATEST = formats.of(LATEST_VERSION)

_log = logging.getLogger(__name__)


def save_model_config(
    model: nn.Module, folder: Path, flags: Format = _LATEST, tokenizer: object = None
) -> None:
    """Store the config of a transformers or peft model in a member's directory.

    Most other models need none. A config that cannot be stored is logged, not raised: training
    does not depend on it, and ``export`` then writes a plain state dict. Only rank 0 of a sharded
    job calls this, so it must not start a collective.

    Args:
        model: The model that joins the run.
        folder: The member's directory.
        flags: The run's format.
        tokenizer: The model's tokenizer or processor, if it is known.
    """
    path = folder / MODEL_CONFIG
    try:
        for stale in (path, folder / FORM_FILE):  # they may describe an earlier run's model
            stale.unlink(missing_ok=True)
        form = SavedForm(model)
        if entries := {name: tensor_file.TensorEntry.of(x) for name, x in form.constants.items()}:
            with (folder / MODEL_CONSTANTS).open("wb") as file:
                file.writelines(tensor_file.encode(entries, {}))
        if (config := form.config) != PLAIN:
            config = (
                _try_companions(config, model, tokenizer) if flags.exports_tokenizers else config
            )
            path.write_bytes(msgspec.json.encode(config, order="sorted"))
            digests = export_form(config, load_constants(folder) if entries else {}, flags)
            (folder / FORM_FILE).write_bytes(encode(digests))
    except Exception as error:  # noqa: BLE001 - the model's own hooks have run
        _log.warning(
            "the model's config was not stored, so torchbft export will write a plain state dict"
            " for load_state_dict: %s",
            error,
        )


def _try_companions(config: ModelConfig, model: nn.Module, tokenizer: object) -> ModelConfig:
    try:
        whole = with_companions(config, model, tokenizer)
        return decode_json(msgspec.json.encode(whole)[:MAX_CONFIG_BYTES], ModelConfig)
    except Exception as error:  # noqa: BLE001 - the tokenizer's own code has run
        _log.warning("an export will lack the tokenizer, which cannot be stored: %s", error)
        return config


def update_model_config(model: nn.Module, folder: Path, run: RunSpec, tokenizer: object) -> None:
    """Store a model's config, but keep that of a finished run, which can sign no other."""
    if run.format.signs_export_forms and (folder / MODEL_CONFIG).exists():
        records = read_trace(folder / "trace.jsonl")
        if any(isinstance(x, RunEnded) and x.status == "finished" for x in records):
            return
    save_model_config(model, folder, run.format, tokenizer)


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
        hint = f"pick another member with --name, or delete {MODEL_CONFIG} and run the script again"
        raise DecodeError(f"cannot be read: {error}", where=str(path), hint=hint) from None


def all_parts(config: ModelConfig, directory: Path = Path()) -> Iterator[tuple[Path, ModelConfig]]:
    """Yield a config and those inside it, each with its directory."""
    yield directory, config
    for name, part in sorted(config.parts.items()):
        yield from all_parts(part, directory / name)


def file_settings(config: ModelConfig) -> dict[str, dict[str, Any]]:
    """Return each file's settings. Raises DecodeError."""
    found: dict[str, dict[str, Any]] = {}
    for name, text in sorted(config.files.items()):
        try:
            settings = decode_python_json(text).items()
        except ValueError, AttributeError, msgspec.DecodeError:
            raise DecodeError(f"its {name} is not a JSON object") from None
        found[name] = dict(settings)
    return found


def library_versions(config: ModelConfig) -> list[str]:
    """Return the settings that name a library's version, present or not."""
    names = {name for _, part in all_parts(config) for name in part.files}
    keys = dict.fromkeys(names, TRANSFORMERS_VERSION) | {"adapter_config.json": PEFT_VERSION}
    return [f"{name}: {keys[name]}" for name in sorted(names)]


def base_models(config: ModelConfig) -> list[object]:
    """Return the name or path that each adapter gives for its base model. Raises DecodeError."""
    tables = (file_settings(part).get("adapter_config.json") for _, part in all_parts(config))
    return [table.get(BASE_SETTING) for table in tables if table is not None]


def export_form(config: ModelConfig, constants: Mapping[str, Tensor], flags: Format) -> ExportForm:
    """Return the digests of a config and its constants. Raises DecodeError."""
    parts = {str(directory): part for directory, part in all_parts(config)}
    keys = {
        directory: replace(part, files={}, parts={}, companions={})
        for directory, part in parts.items()
    }
    values = {
        name: (str(x.dtype), [*x.shape], values_digest(x, x.dtype)) for name, x in constants.items()
    }
    # A file's settings keep their order, since peft takes the first pattern that matches.
    files = {directory: file_settings(part) for directory, part in parts.items()}
    unsigned = () if flags.signs_library_versions else (PEFT_VERSION, TRANSFORMERS_VERSION)
    for tables in files.values():
        tables.get("adapter_config.json", {}).pop(BASE_SETTING, None)
        for table, key in product(tables.values(), unsigned):
            table.pop(key, None)
    for directory, part in parts.items():
        for name, content in sorted(part.companions.items()):
            files[directory][f"+{name}"] = {"sha256": sha256("export/companion", content).hex()}
    return ExportForm(
        sha256("export/tensors", msgspec.json.encode((keys, values), order="sorted")),
        sha256("export/files", json.dumps(files).encode()),
        sha256("export/bases", json.dumps(base_models(config)).encode()),
    )

"""Collect the files that a model needs beside its config: tokenizer, generation and pooling."""

from __future__ import annotations

import copy
import json
import re
import tempfile
from pathlib import Path
from typing import Any

from msgspec.structs import replace
from torch import nn

from torchbft.primitives.nesting import decode_python_json
from torchbft.pytorch.export.saved_form import COMPANION_NAMES, ModelConfig, library_models
from torchbft.tensors.layout import without_wrappers

_LOCAL_SETTINGS = re.compile(
    r"_.*|name_or_path|is_local|local_files_only|.*_file|max_length|stride"
)
"""What a tokenizer remembers of how it was loaded or last called, which differs between members."""


def with_companions(config: ModelConfig, model: nn.Module, tokenizer: Any) -> ModelConfig:
    """Add the companion files to the config of a model that is, or has, one library model."""
    inner: dict[str, Any] = dict(library_models(model))
    if len(inner) != 1:
        return config
    ((path, own),) = inner.items()
    files = {} if tokenizer is None else _tokenizer_files(tokenizer)
    if getattr(own, "peft_config", None) and getattr(own, "generation_config", None) is not None:
        files["generation_config.json"] = own.generation_config.to_json_string().encode()
    if not path:
        return replace(config, companions=files)
    ((directory, part),) = config.parts.items()
    config = replace(config, parts={directory: replace(part, companions=files)})
    for name, module in model.named_modules():
        prefix = without_wrappers(f"{name}." if name else "")
        kinds = {kind.__name__ for kind in type(module).__mro__}
        if "SentenceTransformer" in kinds and path.startswith(prefix):
            return _with_sentence_modules(config, module, prefix)
    return config


def _tokenizer_files(given: Any) -> dict[str, bytes]:
    given = copy.deepcopy(given)
    if backend := getattr(getattr(given, "tokenizer", given), "backend_tokenizer", None):
        backend.no_padding()
        backend.no_truncation()
    files = _saved_files(given.save_pretrained)
    for name in files.keys() & {"tokenizer.json", "tokenizer_config.json"}:
        table = decode_python_json(files[name].decode())
        kept = {key: value for key, value in table.items() if not _LOCAL_SETTINGS.fullmatch(key)}
        files[name] = json.dumps(kept, ensure_ascii=False).encode()
    return files


def _saved_files(save: Any) -> dict[str, bytes]:
    """Return what a library writes into a directory, apart from code and weights."""
    with tempfile.TemporaryDirectory() as name:
        save(name)
        paths = {path.relative_to(name).as_posix(): path for path in Path(name).rglob("*")}
        return {x: path.read_bytes() for x, path in paths.items() if re.match(COMPANION_NAMES, x)}


def _with_sentence_modules(config: ModelConfig, model: Any, prefix: str) -> ModelConfig:
    """Lay the modules out as sentence-transformers does, around the transformer's directory."""
    ((transformer, part),) = config.parts.items()
    files, parts, listing = dict[str, bytes](), dict[str, ModelConfig](), []
    for index, (name, module) in enumerate(model.named_children()):
        kind, directory = type(module), f"{index}_{type(module).__name__}"
        if part.module.startswith(f"{prefix}{name}."):
            directory = transformer
            own = part.companions | _saved_files(module.save_config)
            parts[directory] = replace(part, companions=own)
        else:
            files[f"{directory}/config.json"] = json.dumps(module.get_config_dict()).encode()
            if module.state_dict():
                parts[directory] = ModelConfig("state_dict", {}, module=f"{prefix}{name}.")
        full_name = f"{kind.__module__}.{kind.__name__}"
        listing.append({"idx": index, "name": name, "path": directory, "type": full_name})
    names = "prompts", "default_prompt_name", "similarity_fn_name", "truncate_dim"
    settings = {name: getattr(model, name) for name in names}
    files["config_sentence_transformers.json"] = json.dumps(settings).encode()
    files["modules.json"] = json.dumps(listing).encode()
    return replace(config, parts=parts, companions=files)

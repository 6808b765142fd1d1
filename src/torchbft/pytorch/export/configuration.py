"""Find the settings that decide a transformers or peft model's function, and a tokenizer's."""

from __future__ import annotations

import base64
import copy
import json
import logging
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import msgspec
from torch import nn

from torchbft.primitives import configuration
from torchbft.primitives.configuration import Configuration, Entries
from torchbft.primitives.digests import sha256
from torchbft.primitives.errors import MisuseError
from torchbft.primitives.nesting import decode_python_json
from torchbft.primitives.wire import encode
from torchbft.pytorch.export.saved_form import ModelConfig, SavedForm, library_models
from torchbft.storage.fsync import replace_file

_IRRELEVANT = re.compile(
    r"""
    # where it came from, and how it is loaded and run
    _.* | .*_(path|dir) | (transformers|peft|torch|trl|unsloth)_version | revision
    | auto_map(ping)? | architectures
    | .*dtype | use_cache | output_(attentions|hidden_states|router_logits) | return_dict
    | chunk_size_.* | gradient_checkpointing | torchscript | inference_mode | runtime_config
    | task_type | label2id | (bos|eos)_token_id | task_specific_params | max_length | num_beams
    | forced_decoder_ids | .*suppress_tokens
    # how it is initialized and trained
    | initializer_.* | init_std | .*dropout.* | .*pdrop | .*layerdrop | drop_path_rate
    | mask_(time|feature)_.* | apply_spec_augment | problem_type | .*loss_(coef|coefficient|type)
    # which tensors it has, which the members compare anyway
    | (target|exclude)_modules | modules_to_save | layers_(to_transform|pattern)
    """,
    re.VERBOSE,
)
_UNSET = {"pad_token_id": (None,), "init_lora_weights": (True, False, "gaussian")}
"""The Trainer fills in the first. Other values of the second also change the base model."""
_NESTED = ("config", "parameters", "scaling", "encoder", "decoder")
_OMITTED_DEFAULTS = ("id2label", "tie_word_embeddings")
_EMPTY = ("null", "false", "0", "[]", "{}")
_PROBE = "The naïve Tokenizer's 12345 tests:\n\tmixed  CASE, 文字."

_log = logging.getLogger(__name__)


def save_configuration(model: nn.Module, tokenizer: object, folder: Path) -> None:
    """Write what the member's node compares with the others. Not collective.

    Raises:
        MisuseError: The tokenizer is of an unknown kind.
    """
    tokenizer = tokenizer_of(model) if tokenizer is None else tokenizer
    found = _of_tokenizer(tokenizer) if tokenizer is not None else {}
    try:
        found |= _of_model(model)
    except Exception as error:  # noqa: BLE001  (the model's own hooks have run)
        _log.warning("the model's configuration cannot be compared with the others': %s", error)
    total = len(found)
    while len(encode(configuration.entries_of(found))) > configuration.MAX_ENTRIES_BYTES:
        found.popitem()
    if len(found) < total:
        _log.warning("only the first %d of the model's %d settings are compared", len(found), total)

    def fill(draft: Path) -> None:
        draft.write_text(json.dumps(found, indent=2))

    path = folder / configuration.CONFIGURATION_FILE
    if found:
        replace_file(path, fill)
    else:
        path.unlink(missing_ok=True)


def tokenizer_of(owner: object) -> object:
    """Return the tokenizer or processor that a model, a task or a Trainer holds, or None."""
    held = (getattr(owner, name, None) for name in ("processing_class", "tokenizer", "processor"))
    return next(filter(_is_tokenizer, held), None)


def _is_tokenizer(value: object) -> bool:
    return hasattr(getattr(value, "tokenizer", value), "get_vocab")


def stored_differences(config: ModelConfig, signed: Entries) -> str:
    """Describe how the config files that a member has stored differ from the signed settings."""
    try:
        own = _of_files(config)
    except (ValueError, AttributeError, msgspec.DecodeError):
        return "a config file is not a JSON object"
    return configuration.describe_differences(own, signed, "in the signed configuration")


def count_missing(config: ModelConfig, signed: Entries) -> int:
    """Return how many signed settings valid config files lack, apart from usual defaults.

    A file that is stored under another module's name than the signed one lacks all of them.
    """
    own = _of_files(config)
    unmatched = configuration.count_unmatched(own, signed)
    prefixes = {re.sub(r"\w*$", "", name) for name in own}
    own |= {prefix + key: "" for prefix in prefixes for key in (*_OMITTED_DEFAULTS, *_UNSET)}
    missing = configuration.missing_entries(own, signed)
    return unmatched + sum(value not in _EMPTY for value in missing.values())


def _of_model(model: nn.Module) -> Configuration:
    inner: dict[str, Any] = dict(library_models(model))
    found = _of_files(SavedForm(model).config) if inner else {}
    # A config file leaves out some defaults, and an adapter's says nothing of its base model.
    for path, item in inner.items():
        if hasattr(config := getattr(item, "config", None), "to_json_string"):
            whole = decode_python_json(config.to_json_string(use_diff=False))  # type: ignore[union-attr]
            found = {**found, **dict(_settings(f"{path}config.json: ", whole)), **found}
    return found


def _of_files(config: ModelConfig, adapter: str = "") -> dict[str, str]:
    found: dict[str, str] = {}
    for name in sorted(config.files.keys() - {"generation_config.json"}):
        table = decode_python_json(config.files[name])
        found.update(_settings(f"{config.module}{adapter}{name}: ", table))
    for directory, part in config.parts.items():
        found |= _of_files(part, f"{directory}/" if config.library == "peft" else "")
    return found


def _settings(prefix: str, table: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    for key, value in table.items():
        if _IRRELEVANT.fullmatch(key) or value in _UNSET.get(key, ()):
            continue
        if isinstance(value, dict) and value and key.endswith(_NESTED):
            yield prefix + key, "set"
            yield from _settings(f"{prefix}{key}.", value)
        else:
            yield prefix + key, _text(value)


def _of_tokenizer(given: Any) -> dict[str, str]:
    """Its files differ between library versions, so this describes what it does."""
    if not _is_tokenizer(given):
        raise MisuseError(
            f"tokenizer must be a Hugging Face tokenizer, got a {type(given).__name__}",
            where="join",
            hint="pass what AutoTokenizer.from_pretrained returns, or omit it",
            code="not-a-tokenizer",
        )
    tokenizer = getattr(given, "tokenizer", given)
    vocabulary = tokenizer.get_vocab()
    settings = {"vocabulary size": len(vocabulary), "vocabulary": vocabulary}
    for name in ("bos_token", "eos_token", "chat_template"):
        if hasattr(tokenizer, name):
            settings[name] = getattr(tokenizer, name)
    try:
        # Encoding resets a fast tokenizer's padding and truncation.
        # A translation model's special tokens name the language of this member's data.
        is_multilingual = hasattr(tokenizer, "src_lang")
        encoded = copy.deepcopy(tokenizer).encode(_PROBE, add_special_tokens=not is_multilingual)
        settings["encoding of a sample text"] = getattr(encoded, "ids", encoded)
    except Exception:  # noqa: BLE001  (it has no token for unknown words, or needs more than text)
        settings["encoding of a sample text"] = None
    return dict(_settings("tokenizer: ", settings))


def _text(value: object) -> str:
    """Return canonical JSON, in which 16.0 is 16, or a digest if that is long."""

    def number(text: str) -> float:
        return int(found) if (found := float(text)).is_integer() else found

    text = json.dumps(decode_python_json(json.dumps(value), number), sort_keys=True)
    if len(text) <= configuration.MAX_VALUE_CHARS:
        return text
    digest = base64.urlsafe_b64encode(sha256("configuration/value", text.encode())).decode()
    return f"digest {digest}"[: configuration.MAX_VALUE_CHARS]

"""Find the settings that decide a transformers or peft model's function, and a tokenizer's."""

from __future__ import annotations

import base64
import copy
import json
import logging
import re
import string
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
from torch import nn

from torchbft.primitives import configuration, formats
from torchbft.primitives.configuration import Configuration, Entries
from torchbft.primitives.digests import sha256
from torchbft.primitives.errors import MisuseError
from torchbft.primitives.formats import LATEST_VERSION, Format
from torchbft.primitives.nesting import decode_python_json
from torchbft.primitives.site_lists import LISTS_FILE, SiteList, SiteLists
from torchbft.primitives.wire import encode
from torchbft.pytorch.export.model_config import file_settings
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
    # which kernels and devices a machine uses
    | (use|disable)_.*kernels? | use_.*mambapy | use_associative_scan | use_exllama | exllama_config
    | (chunkwise|sequence|step)_kernel | attn_impl(ementation)? | .*flash_att.* | reference_compile
    | (.*_)?backend | (init_)?device(_map)? | .*cpu_offload | use_cuda_fp16
    # how it is initialized and trained
    | initializer_.* | init_std | .*dropout.* | .*pdrop | .*layerdrop | drop_path_rate
    | mask_(time|feature)_.* | apply_spec_augment | problem_type | .*loss_(coef|coefficient|type)
    # which tensors it has, which the members compare anyway
    | (target|exclude)_modules | modules_to_save | layers_(to_transform|pattern)
    """,
    re.VERBOSE,
)
_UNSET = {
    "pad_token_id": (None,),
    "init_lora_weights": (True, False, "gaussian"),
    "model_type": ("",),
}
"""The Trainer fills in the first. Other values of the second also change the base model."""
_NESTED = ("config", "parameters", "scaling", "encoder", "decoder")
_OMITTED_DEFAULTS = {
    "id2label": {"0": "LABEL_0", "1": "LABEL_1"},
    "is_encoder_decoder": False,
    "tie_word_embeddings": True,
}
"""transformers may leave a setting out of a file if it has this value."""
_SYNONYMS = {"mamba": "linear_attention", "attention": "full_attention", "axial": "default"}
"""Types of layers and of position encodings that transformers has renamed."""
TOKENIZER_HEADER = "torchbft_tokenizer"
"""The key under which the header of exported weights has the tokenizer's signed settings."""
_TOKENIZER_SETTINGS = (
    *("vocabulary size", "vocabulary", "bos_token", "eos_token", "chat_template"),
    "encoding of a sample text",
)
_LATEST = formats.of(LATEST_VERSION)
_PROBE = "The naïve Tokenizer's 12345 tests:\n\tmixed  CASE, 文字."

_log = logging.getLogger(__name__)


class SettingsCheck(NamedTuple):
    """How stored config files compare with the signed settings.

    Attributes:
        differences: Describes the values that differ.
        missing: The signed values that they lack. Their names are signed only as hashes.
        unsigned: The names of their other settings.
        unknown: The files that the signed model does not have.
    """

    differences: str
    missing: list[str]
    unsigned: list[str]
    unknown: list[str]


def save_configuration(
    model: nn.Module,
    tokenizer: object,
    folder: Path,
    flags: Format = _LATEST,
    declared: SiteLists = (),
) -> None:
    """Write what the member's node compares with the others. Not collective.

    Raises:
        MisuseError: The tokenizer is of an unknown kind.
    """
    tokenizer = tokenizer_of(model) if tokenizer is None else tokenizer
    found = tokenizer_settings(tokenizer) if tokenizer is not None else {}
    try:
        found |= _of_model(model, flags)
    except Exception as error:  # noqa: BLE001  (the model's own hooks have run)
        _log.warning("the model's configuration cannot be compared with the others': %s", error)
    if accepted := [*filter(configuration.is_accepted, found)]:
        _log.warning("not compared with the other members: %s", ", ".join(accepted))
    found = {name: value for name, value in found.items() if name not in accepted}
    found = {f"{configuration.DECLARED}: {each.key}": _summary(each) for each in declared} | found
    total = len(found)
    while len(encode(configuration.entries_of(found))) > configuration.MAX_ENTRIES_BYTES:
        found.popitem()
    if len(found) < total:
        _log.warning("only the first %d of the model's %d settings are compared", len(found), total)

    def fill(draft: Path) -> None:
        draft.write_text(json.dumps(found, indent=2))

    save_lists(folder, declared)
    path = folder / configuration.CONFIGURATION_FILE
    if found:
        replace_file(path, fill)
    else:
        path.unlink(missing_ok=True)


def save_lists(folder: Path, lists: SiteLists) -> None:
    """Write the lists that the member's node compares with the others."""
    replace_file(folder / LISTS_FILE, lambda draft: draft.write_bytes(msgspec.json.encode(lists)))


def _summary(declared: SiteList) -> str:
    is_short = declared.length == 1 and len(declared.entries[0]) <= configuration.MAX_VALUE_CHARS
    text = declared.entries[0] if is_short else f"digest {declared.digest}"
    return text[: configuration.MAX_VALUE_CHARS]


def tokenizer_of(owner: object) -> object:
    """Return the tokenizer or processor that a model, a task or a Trainer holds, or None."""
    held = (getattr(owner, name, None) for name in ("processing_class", "tokenizer", "processor"))
    return next(filter(is_tokenizer, held), None)


def is_tokenizer(value: object) -> bool:
    """Return whether something is a Hugging Face tokenizer or processor."""
    return hasattr(getattr(value, "tokenizer", value), "get_vocab")


def check_settings(config: ModelConfig, signed: Entries, flags: Format) -> SettingsCheck:
    """Compare a member's stored config files with the signed settings. Raises DecodeError."""
    found = _of_files(config, flags)
    own = {name: value for name, value in found.items() if not configuration.is_accepted(name)}
    differences = configuration.describe_differences(own, signed, "in the signed configuration")
    names = [name for file, table in _tables(config) for name, _, _ in _flattened(file, table)]
    prefixes = {name.rstrip(string.ascii_letters + string.digits + "_") for name in names}
    defaults = configuration.entries_of(
        {x + key: _text(value) for x in prefixes for key, value in _OMITTED_DEFAULTS.items()}
    )
    absent = configuration.missing_entries([*names, *dict(_tables(config))], signed)
    missing = sorted(value for _, value in absent.items() - defaults)
    hashes = dict(signed)
    unsigned = [x for x in names if x not in own or configuration.hash_name(x) not in hashes]
    return SettingsCheck(differences, missing, unsigned, configuration.unknown_sources(own, signed))


def _of_model(model: nn.Module, flags: Format) -> Configuration:
    inner: dict[str, Any] = dict(library_models(model))
    found = _of_files(SavedForm(model).config, flags) if inner else {}
    # A config file leaves out some defaults, and an adapter's says nothing of its base model.
    for path, item in inner.items():
        if hasattr(config := getattr(item, "config", None), "to_json_string"):
            whole = decode_python_json(config.to_json_string(use_diff=False))  # type: ignore[union-attr]
            found = {**found, **dict(_settings(f"{path}config.json: ", whole, flags)), **found}
    return found


def _of_files(config: ModelConfig, flags: Format = _LATEST) -> dict[str, str]:
    found: dict[str, str] = {}
    for prefix, table in _tables(config):
        if not prefix.endswith("generation_config.json: "):
            found.update(_settings(prefix, table, flags))
    return found


def _tables(config: ModelConfig, adapter: str = "") -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield each file's settings, after what precedes their names."""
    for name, table in file_settings(config).items():
        yield f"{config.module}{adapter}{name}: ", table
    for directory, part in config.parts.items():
        yield from _tables(part, f"{directory}/" if config.library == "peft" else "")


def _flattened(prefix: str, table: Mapping[str, Any]) -> Iterator[tuple[str, str, Any]]:
    """Yield each setting's full name, key and value, and then those inside it."""
    for key, value in table.items():
        yield prefix + key, key, value
        if _is_nested(key, value):
            yield from _flattened(f"{prefix}{key}.", value)


def _is_nested(key: str, value: object) -> bool:
    is_table = isinstance(value, dict) and bool(value)
    return is_table and key.endswith(_NESTED) and not _IRRELEVANT.fullmatch(key)


def _settings(prefix: str, table: Mapping[str, Any], flags: Format) -> Iterator[tuple[str, str]]:
    for name, key, value in _flattened(prefix, table):
        if _IRRELEVANT.fullmatch(key) or value in _UNSET.get(key, ()):
            continue
        if _is_nested(key, value):
            yield name, "set"
        elif flags.signs_export_forms and key.endswith(("_type", "_types")):
            yield name, _text(_common_spelling(value))
        else:
            yield name, _text(value)


def _common_spelling(value: object) -> object:
    """Older versions of transformers give a vision tower the type of the whole model."""
    if isinstance(value, list):
        return [*map(_common_spelling, value)]
    return _SYNONYMS.get(value, value).removesuffix("_vision") if isinstance(value, str) else value


def tokenizer_settings(given: Any) -> dict[str, str]:
    """Describe what a tokenizer does, since its files differ between library versions."""
    if not is_tokenizer(given):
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
    return {f"tokenizer: {name}": _text(value) for name, value in settings.items()}


def has_other_template(part: ModelConfig, signed: Entries) -> bool:
    """Return whether a directory's stored chat templates are not the signed ones."""
    name, files = "tokenizer: chat_template", part.companions.items()
    found = {
        Path(x).stem: data.decode(errors="replace") for x, data in files if x.endswith(".jinja")
    }
    templates = {"default" if x == "chat_template" else x: text for x, text in found.items()}
    own = _text(templates["default"] if [*templates] == ["default"] else templates or None)
    is_compared = "tokenizer_config.json" in part.companions and not configuration.is_accepted(name)
    return is_compared and dict(signed).get(configuration.hash_name(name), own) != own


def tokenizer_header(signed: Entries) -> dict[str, str]:
    """Return what an export's header records of a signed configuration."""
    values, names = dict(signed), (f"tokenizer: {name}" for name in _TOKENIZER_SETTINGS)
    found = {name: values[x] for name in names if (x := configuration.hash_name(name)) in values}
    return {TOKENIZER_HEADER: json.dumps(found)} if found else {}


def canonical_json(value: object, *, is_ascii: bool = False) -> str:
    """Return JSON with sorted keys, in which 16.0 is 16."""

    def number(text: str) -> float:
        return int(found) if (found := float(text)).is_integer() else found

    plain = decode_python_json(json.dumps(value), number)
    text = json.dumps(plain, sort_keys=True, ensure_ascii=is_ascii)
    return text.encode(errors="backslashreplace").decode()  # a file's name may not be UTF-8


def _text(value: object) -> str:
    """Return canonical JSON, or a digest if that is long."""
    text = canonical_json(value, is_ascii=True)
    if len(text) <= configuration.MAX_VALUE_CHARS:
        return text
    digest = base64.urlsafe_b64encode(sha256("configuration/value", text.encode())).decode()
    return f"digest {digest}"[: configuration.MAX_VALUE_CHARS]

"""What decides a model's function besides its tensors, in the form in which members compare it.

A *configuration* maps names such as ``adapter_config.json: lora_alpha`` to short texts. Library
versions add and drop settings, so two configurations differ only in the names that both have. On
the wire each name is a hash, so that a large model's configuration fits in one statement.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Annotated

import msgspec

from torchbft.primitives.digests import sha256
from torchbft.primitives.errors import ConfigError, DecodeError
from torchbft.primitives.nesting import decode_json
from torchbft.primitives.printable import printable
from torchbft.primitives.wire import Bytes32, Wire, decode, encode

CONFIGURATION_FILE = "configuration.json"
FORM_FILE = "model_config.digests"
ACCEPT_VARIABLE = "TORCHBFT_ACCEPT_DIFFERENCES"
ACCEPT_HINT = f"If a setting does not affect the model, name it in {ACCEPT_VARIABLE}=NAME,NAME"
MAX_VALUE_CHARS = 24
MAX_ENTRIES = 400
MAX_ENTRIES_BYTES = 3700
"""What a transaction has left beside its header and its signature."""
NAMED_DIFFERENCES = 5
DECLARED = "same"
"""The source of the settings that a script passes to ``join``."""

_SOURCE_BYTES, _NAME_BYTES = 2, 7

Configuration = Mapping[str, str]
_Name = Annotated[bytes, msgspec.Meta(min_length=_NAME_BYTES, max_length=_NAME_BYTES)]
_Value = Annotated[str, msgspec.Meta(max_length=MAX_VALUE_CHARS)]
Entries = Annotated[tuple[tuple[_Name, _Value], ...], msgspec.Meta(max_length=MAX_ENTRIES)]


class ExportForm(Wire, frozen=True):
    """The digests of all that an export takes from a member, besides the agreed tensors.

    Attributes:
        tensors: That of the tensors' keys, the constants and the directories.
        files: That of the config files.
        bases: That of the adapters' base models, whose paths often differ between members.
    """

    tensors: Bytes32
    files: Bytes32
    bases: Bytes32


def hash_name(name: str) -> bytes:
    """Return a name's wire form, which begins with that of its source, such as a file."""
    source = sha256("configuration/source", name.partition(": ")[0].encode())[:_SOURCE_BYTES]
    return (source + sha256("configuration/name", name.encode()))[:_NAME_BYTES]


def entries_of(own: Configuration) -> Entries:
    """Return a configuration's wire form."""
    return tuple(sorted({hash_name(name): value for name, value in own.items()}.items()))


def are_compatible(first: Entries, second: Entries) -> bool:
    """Return whether two configurations agree wherever both have a value."""
    values = dict(first)
    return all(values.get(name, value) == value for name, value in second)


def missing_entries(own: Iterable[str], other: Entries) -> dict[bytes, str]:
    """Return the other's entries that ``own`` lacks, although it has their source."""
    names = {*map(hash_name, own)}
    sources = {name[:_SOURCE_BYTES] for name in names}
    return {x: value for x, value in other if x not in names and x[:_SOURCE_BYTES] in sources}


def unknown_sources(own: Configuration, signed: Entries) -> list[str]:
    """Return the files of which nothing is signed, although all of the model's settings fit."""
    fileless = {hash_name(source)[:_SOURCE_BYTES] for source in ("tokenizer", DECLARED)}
    sources = {name[:_SOURCE_BYTES] for name, _ in signed} - fileless
    may_be_cut = len(encode(signed)) > MAX_ENTRIES_BYTES * 3 // 4
    if may_be_cut or not sources:
        return []
    unknown = (name for name in own if hash_name(name)[:_SOURCE_BYTES] not in sources)
    return sorted({name.partition(": ")[0] for name in unknown})


def without_declared(own: Configuration) -> Configuration:
    """Return the settings of the model and the tokenizer."""
    return {name: value for name, value in own.items() if not name.startswith(f"{DECLARED}: ")}


def is_accepted(name: str) -> bool:
    """Return whether the user accepts a difference in a setting, by its full name or its end."""
    given = filter(None, map(str.strip, os.environ.get(ACCEPT_VARIABLE, "").split(",")))
    return any(name == end or name.endswith((f": {end}", f".{end}")) for end in given)


def accept_hint(*names: str) -> str:
    """Return how a user opts out of the errors about these subjects."""
    return f"set {ACCEPT_VARIABLE}={','.join(names)}"


def describe_differences(own: Configuration, other: Entries, where: str, here: str = "here") -> str:
    """Name the settings that differ, with both values. ``where`` says who has ``other``.

    Example:
        >>> describe_differences({"r": "8", "alpha": "64"}, entries_of({"alpha": "16"}), "at b")
        'alpha is 64 here, but 16 at b'
    """
    values = dict(other)
    pairs = ((name, value, values.get(hash_name(name), value)) for name, value in own.items())
    found = [f"{name} is {a} {here}, but {b} {where}" for name, a, b in pairs if a != b]
    if len(found) > NAMED_DIFFERENCES:
        found[NAMED_DIFFERENCES:] = [f"and {len(found) - NAMED_DIFFERENCES} more"]
    return printable("; ".join(found))


def mismatch_error(differences: str) -> ConfigError:
    """Return the error for a member whose model computes another function."""
    what = f"the members' models are configured differently: {differences}"
    hint = (
        "build the model and the tokenizer alike at every member, and start the script again."
        f" {ACCEPT_HINT}"
    )
    if differences.startswith(f"{DECLARED}: "):
        hint = "declare the same value at every member. Only a new run can change a signed one"
    return ConfigError(what, hint=hint, code="configuration-differs")


def load_configuration(folder: Path) -> Configuration:
    """Return what the trainer has written into its member's directory, if anything."""
    try:
        return decode_json((folder / CONFIGURATION_FILE).read_bytes(), dict[str, _Value])
    except FileNotFoundError:
        return {}


def load_form(folder: Path) -> ExportForm | None:
    """Return the digests that the trainer has written into its member's directory, if any."""
    try:
        return decode((folder / FORM_FILE).read_bytes(), ExportForm)
    except OSError, DecodeError:
        return None

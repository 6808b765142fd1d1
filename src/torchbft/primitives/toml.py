"""Read untrusted, hand-edited TOML, such as run files, requests and key files, and write it.

Reading has three steps, each of which raises only ``DecodeError`` for bad input: ``read_text``
decodes the bytes, ``decode_toml`` parses the text, and ``convert`` checks it against a type.
"""

from __future__ import annotations

import json
import re
import tomllib
import unicodedata
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
from msgspec import inspect

from torchbft.primitives.errors import DecodeError
from torchbft.primitives.nesting import check_depth
from torchbft.primitives.spelling import choices_hint

MAX_KEY_PARTS = 16
"""The parser needs memory quadratic in the parts of a dotted key: 435 MB for 10,000."""
MAX_TABLES = 20_000
"""Limit on the dots and opening brackets in a file. Each can cost the parser a kilobyte."""

# The closing quotes are optional, so that an unterminated string is not scanned repeatedly.
_STRING_OR_COMMENT = re.compile(
    r'"""(?:[^"\\]|\\.|"(?!""))*"{0,5}'
    r"|'''(?:[^']|'(?!''))*'{0,5}"
    r'|"(?:[^"\\\n]|\\.)*"?'
    r"|'[^'\n]*'?"
    r"|#[^\n]*",
    re.DOTALL,
)
_UNQUOTED = (inspect.IntType, inspect.FloatType, inspect.BoolType)
_PATTERNS = {
    r"^[0-9a-f]{64}\Z": "64 lowercase hex digits",
    r"^[0-9a-f]{128}\Z": "128 lowercase hex digits",
    r"^([0-9a-f]{40})?\Z": "40 lowercase hex digits",
    r"^[a-z0-9]([a-z0-9-]{0,30}[a-z0-9])?\Z": "1 to 32 characters of a-z, 0-9 and inner '-'",
}
"""Descriptions of the regular expressions that string fields must match."""


def read_text(path: Path, max_bytes: int) -> str:
    """Read a text file in UTF-8, UTF-16 or UTF-32, with or without a byte-order mark.

    Raises:
        DecodeError: The file is too large (``file-too-large``), or cannot be read or decoded
            (``unreadable-file``).
    """
    try:
        with path.open("rb") as file:
            data = file.read(max_bytes + 1)
    except OSError as error:
        what = f"cannot read the file: {error.strerror}"
        raise DecodeError(what, code="unreadable-file") from None
    if len(data) > max_bytes:
        what = f"file is larger than the limit of {max_bytes:,} bytes"
        raise DecodeError(what, code="file-too-large")
    try:
        text = data.decode(json.detect_encoding(data)).lstrip("\ufeff")
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        what = f"line {line} is not {error.encoding.upper()} text"
        raise DecodeError(what, code="unreadable-file", hint="save the file as UTF-8") from None
    if not text.strip():
        raise DecodeError("the file is empty", code="unreadable-file", hint="save or copy it again")
    return text if "\n" in text else text.replace("\r", "\n")


def unicode_forms(text: str) -> list[str]:
    """Return ``text`` and its other spellings with composed (NFC) or decomposed (NFD) accents.

    Editors and mail programs convert between them, which changes the signed bytes invisibly.
    """
    forms = (text, unicodedata.normalize("NFC", text), unicodedata.normalize("NFD", text))
    return list(dict.fromkeys(forms))


def decode_toml[T](text: str, type_: type[T]) -> T:
    """Parse ``text`` in linear time and memory, and convert it to ``type_``.

    Raises:
        DecodeError: For any invalid input. No other exception escapes.
    """
    text = text.removeprefix("\ufeff")
    syntax = _STRING_OR_COMMENT.sub(lambda match: "s" + "\n" * match[0].count("\n"), text)
    _check_structure(syntax)
    try:
        document = tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise DecodeError(f"not valid TOML: {error}"[:300], hint=_syntax_hint(syntax)) from None
    except ValueError:  # Python limits the digits of an integer literal
        raise DecodeError("an integer has too many digits") from None
    return convert(document, type_)


def _check_structure(syntax: str) -> None:
    """Reject text that is expensive to parse. ``syntax`` has no strings or comments."""
    if sum(map(syntax.count, ".[{")) > MAX_TABLES:
        raise DecodeError(f"has more than {MAX_TABLES:,} tables, arrays and dots")
    if any(key.count(".") >= MAX_KEY_PARTS for key in re.split(r"[=,\n]", syntax)):
        raise DecodeError(f"a dotted key has more than {MAX_KEY_PARTS} parts")
    try:
        check_depth(syntax)
    except msgspec.DecodeError as error:
        raise DecodeError(str(error)) from None


def _syntax_hint(syntax: str) -> str:
    """Name what a chat program or word processor added, such as a curly quote."""
    if syntax.lstrip().startswith("```"):
        return "remove the ``` lines around the text"
    if (found := re.search(r"[^\x00-\x7f]", syntax)) is None:
        return ""
    line, name = syntax.count("\n", 0, found.start()) + 1, unicodedata.name(found[0], "character")
    return f"line {line} has a {name.lower()} (U+{ord(found[0]):04X}); retype it in plain ASCII"


def convert[T](document: object, type_: type[T]) -> T:
    """Convert parsed TOML to ``type_``.

    Raises:
        DecodeError: It does not fit. The error names the key and its value, and its hint has the
            valid choices for an unknown key or value.
    """
    try:
        return msgspec.convert(document, type_)
    except msgspec.ValidationError as error:
        raise _explain(str(error), document, inspect.type_info(type_)) from None


def _explain(message: str, value: Any, root: inspect.Type) -> DecodeError:
    """Rewrite one of msgspec's messages, which end with the path of the offending value."""
    # First, because the name of a top-level key could imitate a path.
    if "unknown field" in message and (key := _unknown_key(value, root)) is not None:
        return DecodeError(f"unknown key {_show(key)}", hint=_key_hint(key, root, root))
    found = re.fullmatch(r"(.*) - at `\$([\w.\[\]]+)`", message, re.DOTALL)
    problem, path = (found[1], found[2].lstrip(".")) if found else (message, "")
    kind, at = root, f"{path.partition('[...]')[0]}: " if path else ""
    hint = ""
    if "[...]" not in path:  # msgspec does not name the key of a free-form table
        for name, index in re.findall(r"(\w+)|\[(\d+)\]", path):
            value = value[name or int(index)]
            kind = _fields(kind)[name] if name else getattr(kind, "item_type", kind)
        if "unknown field" in problem and (key := _unknown_key(value, kind)) is not None:
            return DecodeError(f"{at}unknown key {_show(key)}", hint=_key_hint(key, kind, root))
        if isinstance(kind, inspect.LiteralType):
            hint = choices_hint(_show(value).strip("'"), [str(item) for item in kind.values])
            return DecodeError(f"{at}invalid value {_show(value)}", hint=hint)
        if isinstance(kind, inspect.StrType) and kind.pattern in _PATTERNS:
            problem = f"expected a string of {_PATTERNS[kind.pattern]}"
        if problem.lower().startswith("expected"):
            problem = f"{problem.partition(', got')[0]}, got {_show(value)}"
        if isinstance(value, str) and isinstance(kind, _UNQUOTED):
            hint = "write numbers, true and false without quotes"
    problem = problem.replace("Object missing required field", "missing key").replace("`", "")
    return DecodeError(f"{at}{problem[:1].lower()}{problem[1:200]}", hint=hint)


def _fields(kind: inspect.Type) -> dict[str, inspect.Type]:
    """Return the keys of a table, or of the tables in an array, with their types."""
    kind = getattr(kind, "item_type", kind)
    return {f.encode_name: f.type for f in kind.fields} if type(kind) is inspect.StructType else {}


def _unknown_key(value: object, kind: inspect.Type) -> str | None:
    known = _fields(kind)
    keys = value if known and isinstance(value, dict) else ()
    return next((str(key) for key in keys if key not in known), None)


def _key_hint(key: str, table: inspect.Type, root: inspect.Type) -> str:
    if places := " or ".join(_places(key, root)):
        return f"move {key} {places}"
    return choices_hint(key, _fields(table))


def _places(key: str, root: inspect.Type) -> Iterator[str]:
    """Yield where in the file ``key`` would be valid."""
    if key in _fields(root):
        yield "above the first table"
    for name, kind in _fields(root).items():
        if key in _fields(kind):
            yield f"under [[{name}]]" if hasattr(kind, "item_type") else f"under [{name}]"


def _show(value: object) -> str:
    if isinstance(value, dict | list):
        return "a table" if isinstance(value, dict) else f"an array of length {len(value)}"
    if isinstance(value, int) and value.bit_length() > 256:
        return f"an integer of {value.bit_length()} bits"
    text = repr(value) if isinstance(value, str) else str(value).lower()
    return text if len(text) <= 80 else f"{text[:80]}…"


def dump_toml(value: object) -> str:
    """Return a struct or a dict as a TOML document."""
    import tomlkit  # slow to import, and most commands only read

    return tomlkit.dumps(msgspec.to_builtins(value))

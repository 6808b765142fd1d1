"""Decode untrusted JSON with a fixed limit on nesting.

JSON parsers recurse in C and stop only at Python's recursion limit. web3.py raises that to 100,000,
at which the stack overflows and the process dies.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from functools import cache
from itertools import accumulate
from typing import Any, overload

import msgspec

MAX_DEPTH = 64

_Text = bytes | bytearray | memoryview | str | msgspec.Raw
_STEPS = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")
_OTHER = bytes(set(range(256)) - set(b'"[{]}'))
_STRING = re.compile(rb'"[^"]*"?')
_decoder = cache(msgspec.json.Decoder)


def check_depth(text: _Text) -> None:
    """Raise ``msgspec.DecodeError`` if brackets outside strings nest deeper than ``MAX_DEPTH``."""
    data = text.encode(errors="replace") if isinstance(text, str) else bytes(text)
    if data.count(b"[") + data.count(b"{") <= MAX_DEPTH:
        return
    syntax = data.replace(b"\\\\", b"").replace(b'\\"', b"").translate(_STEPS, _OTHER)
    steps = memoryview(_STRING.sub(b"", syntax.replace(b'""', b""))).cast("b")
    if max(accumulate(steps, initial=0)) > MAX_DEPTH:
        raise msgspec.DecodeError(f"values are nested more than {MAX_DEPTH} deep")


@overload
def decode_json[T](text: _Text, type_: type[T]) -> T: ...
@overload
def decode_json(text: _Text, type_: Any = ...) -> Any: ...
def decode_json(text: _Text, type_: Any = Any) -> Any:
    """Like ``msgspec.json.decode``, but any invalid input raises ``msgspec.DecodeError``.

    Example:
        >>> decode_json(b"[1, 2]", tuple[int, int])
        (1, 2)
    """
    check_depth(text)
    try:
        return _decoder(type_).decode(text)
    except UnicodeError as error:
        raise msgspec.DecodeError(str(error)) from None


def decode_python_json(text: str, parse_float: Callable[[str], float] = float) -> Any:
    """Like ``json.loads``, which also reads NaN and Infinity, but with the limit on nesting."""
    check_depth(text)
    return json.loads(text, parse_float=parse_float)

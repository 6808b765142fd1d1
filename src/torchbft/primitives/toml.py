"""Parse untrusted TOML, such as run files and membership requests, into typed values."""

from __future__ import annotations

import tomllib
from typing import TypeVar

import msgspec

from torchbft.primitives.errors import DecodeError

_T = TypeVar("_T")


def decode_toml(text: str, type_: type[_T]) -> _T:
    """Parse ``text`` and convert it to ``type_``.

    Raises:
        DecodeError: For any invalid input. No other exception escapes.
    """
    try:
        return msgspec.convert(tomllib.loads(text), type_)
    except (tomllib.TOMLDecodeError, msgspec.ValidationError, RecursionError) as error:
        raise DecodeError(str(error)) from None
    except ValueError:  # Python limits the digits of an integer literal
        raise DecodeError("an integer has too many digits") from None

"""Untrusted TOML yields a value or a DecodeError."""

import msgspec
import pytest

from torchbft.primitives.errors import DecodeError
from torchbft.primitives.toml import decode_toml
from torchbft.primitives.wire import Count


class Small(msgspec.Struct, frozen=True):
    size: Count


def test_a_value_is_read() -> None:
    assert decode_toml("size = 3", Small) == Small(3)


@pytest.mark.parametrize(
    "text",
    [
        "size = ",
        "size = 'x'",
        "size = " + "1" * 5000,
        "size = 0x" + "f" * 5000,
        "size = -" + "9" * 5000,
        "size = 1\nwhen = 2024-13-45",
        "size = " + "[" * 5000,
        "\0",
    ],
)
def test_anything_else_is_one_error(text: str) -> None:
    with pytest.raises(DecodeError):
        decode_toml(text, Small)

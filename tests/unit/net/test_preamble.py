"""The connection preamble: cheap to check, and bound to one listener."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from checks import raises
from torchbft.net import preamble
from torchbft.net.preamble import (
    MAGIC,
    PREAMBLE_BYTES,
    PreambleReader,
    encode_preamble,
)
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.keys import SigningKey

ME, OTHER, OUTSIDER = (SigningKey.derive(bytes(32), name) for name in ("me", "other", "outsider"))
GOOD = encode_preamble(OTHER, ME.public, 2)


def new_reader() -> PreambleReader:
    return PreambleReader(ME.public, frozenset([ME.public, OTHER.public]))


def test_a_valid_preamble_yields_the_member_and_service() -> None:
    assert len(GOOD) == PREAMBLE_BYTES
    assert new_reader().read(GOOD) == (OTHER.public, 2)


@pytest.mark.parametrize(
    ("data", "code"),
    [
        (b"x" + GOOD[1:], "bad-magic"),
        (encode_preamble(OUTSIDER, ME.public, 1), "not-a-member"),
        (encode_preamble(ME, ME.public, 1), "own-key"),
        (encode_preamble(OTHER, OUTSIDER.public, 1), "bad-preamble"),
        (GOOD[:-1] + bytes([GOOD[-1] ^ 1]), "bad-preamble"),
    ],
)
def test_an_invalid_preamble_is_rejected(data: bytes, code: str) -> None:
    with raises(DecodeError, code):
        new_reader().read(data)


def test_a_known_signature_is_compared_without_verification(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    reader = new_reader()
    reader.read(GOOD)
    monkeypatch.setattr(preamble, "verify", None)
    assert reader.read(GOOD) == (OTHER.public, 2)
    with raises(DecodeError, "bad-preamble"):
        reader.read(GOOD[:-1] + bytes([GOOD[-1] ^ 1]))


@given(st.binary(min_size=PREAMBLE_BYTES, max_size=PREAMBLE_BYTES), st.booleans())
def test_random_bytes_raise_a_decode_error(data: bytes, has_magic: bool) -> None:
    with pytest.raises(DecodeError):
        new_reader().read(MAGIC + data[len(MAGIC) :] if has_magic else data)

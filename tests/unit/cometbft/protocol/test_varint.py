"""The bounded varint decoder. The encoder's test vectors are in the conformance tests."""

import pytest

from checks import raises
from torchbft.cometbft.protocol.varint import decode_varint, encode_varint
from torchbft.primitives.errors import DecodeError


@pytest.mark.parametrize("number", [0, 1, 127, 128, 300, 2**21, 2**28 - 1])
def test_decoding_inverts_encoding_and_ignores_trailing_bytes(number: int) -> None:
    data = encode_varint(number)
    assert decode_varint(data + b"\xff\xff", max_bytes=4) == (number, len(data))


@pytest.mark.parametrize("length", range(4))
def test_a_truncated_varint_is_incomplete(length: int) -> None:
    assert decode_varint(encode_varint(2**28 - 1)[:length], max_bytes=4) is None


@pytest.mark.parametrize("data", [encode_varint(2**28), b"\x80" * 4])
def test_a_varint_beyond_the_bound_is_rejected(data: bytes) -> None:
    with raises(DecodeError, "varint-too-long"):
        decode_varint(data, max_bytes=4)

"""Answers as bytes: read back as they were, and any bytes at all are an answer or a DecodeError."""

import contextlib
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from torchbft.primitives.errors import DecodeError, PreconditionError
from torchbft.primitives.wire import encode
from torchbft.tensors.verification.output_codec import DTYPES, decode_output, encode_output
from torchbft.tensors.verification.tolerance import same

ANSWERS: list[Any] = [
    "",
    "In the beginning",
    torch.tensor(1.5),
    torch.zeros(0, 3),
    ("a", torch.randn(2, 3)),
    *(torch.arange(6).reshape(2, 3).to(dtype) for dtype in DTYPES.values()),
]


@pytest.mark.parametrize("answer", ANSWERS)
def test_answers_are_read_back(answer: Any) -> None:
    data = encode_output(answer)
    assert same(decode_output(data), answer)
    assert same(decode_output(memoryview(data)), answer)


@pytest.mark.parametrize("answer", [None, 3, b"x", ("a",), (torch.ones(1), torch.ones(1))])
def test_other_values_are_no_answers(answer: Any) -> None:
    with pytest.raises(PreconditionError, match="text, a tensor"):
        encode_output(answer)
    with pytest.raises(PreconditionError, match="no bool"):
        encode_output(torch.ones(1, dtype=torch.bool))


SIZES = st.lists(st.integers(0, 2**62) | st.integers(0, 3), max_size=17)


@given(
    st.none() | st.text(max_size=3),
    st.sampled_from(["", "float32", "int8", "complex64"]),
    SIZES,
    st.binary(max_size=12),
)
def test_a_liar_s_fields_are_an_answer_or_refused(
    text: str | None, dtype: str, shape: list[int], data: bytes
) -> None:
    written = encode([text, dtype, shape, data])
    with contextlib.suppress(DecodeError):
        assert encode_output(decode_output(written)) == written


@pytest.mark.parametrize("shape", [(1 << 40, 0), (0, 1 << 21), (1 << 11, 0, 1 << 11)])
def test_no_shape_is_larger_than_its_bytes_vouch_for(shape: tuple[int, ...]) -> None:
    with pytest.raises(DecodeError, match="no tensor has the shape"):
        decode_output(encode_output(torch.zeros(shape)))


@given(st.binary(max_size=60))
def test_any_bytes_are_an_answer_or_refused(data: bytes) -> None:
    with contextlib.suppress(DecodeError):
        assert encode_output(decode_output(data)) == data

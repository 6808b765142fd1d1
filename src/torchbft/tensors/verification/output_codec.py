"""The bytes of an answer to a request: a text, a tensor, or both.

One canonical byte string for each answer, a total decoder, and nothing that runs code.
"""

from __future__ import annotations

import math
from typing import Annotated, Any

import msgspec
import torch
from torch import Tensor

from torchbft.primitives.digests import Buffer
from torchbft.primitives.errors import DecodeError, PreconditionError
from torchbft.primitives.wire import Count, Wire, decode, encode
from torchbft.tensors.layout import FLOAT_DTYPES, INT_DTYPES, MAX_DIMENSIONS

Answer = str | Tensor | tuple[str, Tensor]

DTYPES = {name: dtype for name, dtype in (FLOAT_DTYPES | INT_DTYPES).items() if name != "bool"}
"""All but bool, whose bytes are not all valid."""

MAX_EMPTY = 1 << 20
"""Product of the other sizes of an empty tensor: no bytes vouch for them, and who reduces over the
empty dimension makes so many values. A text of no tokens has the logits (0, V)."""


class _Encoded(Wire, frozen=True):
    text: str | None
    dtype: Annotated[str, msgspec.Meta(max_length=16)]
    """Empty for an answer without a tensor."""
    shape: Annotated[tuple[Count, ...], msgspec.Meta(max_length=MAX_DIMENSIONS)]
    data: bytes


def encode_output(answer: Any) -> bytes:
    """The canonical bytes of an ``Answer``. Raises PreconditionError for anything else."""
    if isinstance(answer, str):
        return encode(_Encoded(answer, "", (), b""))
    text, tensor = answer if isinstance(answer, tuple) and len(answer) == 2 else (None, answer)
    if not isinstance(tensor, Tensor) or not isinstance(text, str | None):
        raise PreconditionError(
            "an output must be a str, a tensor or a (str, tensor) pair, got"
            f" {type(answer).__name__}",
            code="unsupported-output",
        )
    dtype = str(tensor.dtype).removeprefix("torch.")
    if dtype not in DTYPES:
        raise PreconditionError(
            f"an output cannot have dtype {dtype}",
            code="unsupported-output",
            hint=f"use one of {', '.join(DTYPES)}",
        )
    flat = tensor.detach().cpu().contiguous().reshape(-1).view(torch.uint8)
    return encode(_Encoded(text, dtype, tuple(tensor.shape), flat.numpy().tobytes()))


def decode_output(data: Buffer) -> Answer:
    """The answer of canonical bytes, however long. Raises DecodeError, and nothing else."""
    found = decode(bytes(data), _Encoded, limit=len(data))
    if not found.dtype:
        if found.text is None or found.shape or found.data:
            raise DecodeError("an output without a dtype must have text, and no shape or data")
        return found.text
    dtype = DTYPES.get(found.dtype)
    if dtype is None or math.prod(found.shape) * dtype.itemsize != len(found.data):
        raise DecodeError(f"{len(found.data)} bytes do not match {found.dtype} {found.shape}")
    if not found.data and math.prod(max(1, size) for size in found.shape) > MAX_EMPTY:
        raise DecodeError(f"empty tensor of oversized shape {found.shape}", code="output-too-large")
    raw = torch.frombuffer(bytearray(found.data or bytes(dtype.itemsize)), dtype=dtype)
    tensor = raw[: math.prod(found.shape)].view(found.shape)
    return tensor if found.text is None else (found.text, tensor)

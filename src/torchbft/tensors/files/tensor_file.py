"""A streaming writer and a zero-copy reader for the safetensors format.

The safetensors library builds the whole file in memory and maps files only by path. The output of
this writer is byte-for-byte identical to the library's.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Annotated

import msgspec
import torch
from torch import Tensor

from torchbft.primitives.errors import DecodeError
from torchbft.primitives.filemap import evict
from torchbft.primitives.nesting import decode_json
from torchbft.tensors.files.state_root import tensor_view

MAX_HEADER_BYTES = 1 << 26
"""Limit on the header of an untrusted file: enough for 65,536 names of 1 KiB."""
MAX_EXTENT = 1 << 40
"""Limit on the product of a tensor's nonzero dimensions. The file's size does not bound those of
an empty tensor, whose strides can overflow."""
STREAMED_VALUES = 1 << 20
"""Values converted, hashed or written at a time."""

_DTYPES = {
    "I64": torch.int64,
    "F64": torch.float64,
    "F32": torch.float32,
    "I32": torch.int32,
    "BF16": torch.bfloat16,
    "F16": torch.float16,
    "I16": torch.int16,
    "I8": torch.int8,
    "U8": torch.uint8,
    "BOOL": torch.bool,
}
"""In the library's storage order: widest first, which keeps every tensor aligned."""
_NAMES = {dtype: name for name, dtype in _DTYPES.items()}
_METADATA = "__metadata__"
_Size = Annotated[int, msgspec.Meta(ge=0, le=2**62)]


@dataclass(frozen=True)
class TensorEntry:
    """A tensor to write: the concatenation of ``parts``, converted to ``dtype``."""

    dtype: torch.dtype
    shape: tuple[int, ...]
    parts: Iterable[Tensor]

    @staticmethod
    def of(tensor: Tensor) -> TensorEntry:
        """Return the entry that writes ``tensor`` unchanged."""
        return TensorEntry(tensor.dtype, tuple(tensor.shape), (tensor,))


class _Stored(msgspec.Struct, forbid_unknown_fields=True):
    dtype: str
    shape: Annotated[tuple[_Size, ...], msgspec.Meta(max_length=16)]
    data_offsets: tuple[_Size, _Size]


def stream(tensor: Tensor, dtype: torch.dtype) -> Iterator[memoryview]:
    """Yield the bytes of a tensor on any device as ``dtype``, in blocks, in constant memory."""
    flat = tensor.detach().reshape(-1)
    for start in range(0, len(flat), STREAMED_VALUES):
        block = flat[start : start + STREAMED_VALUES]
        yield tensor_view(block.to("cpu", dtype))
        evict_tensor(block)


def evict_tensor(tensor: Tensor) -> None:
    """Drop a contiguous tensor from resident memory if it is a view of a mapped file."""
    if tensor.is_cpu:
        evict(tensor.data_ptr(), tensor.numel() * tensor.element_size())


def encode(entries: Mapping[str, TensorEntry], metadata: Mapping[str, str]) -> Iterator[memoryview]:
    """Yield a safetensors file in chunks."""
    head, offsets = encode_head(entries, metadata)
    yield memoryview(head)
    for name in offsets:
        for part in entries[name].parts:
            yield from stream(part, entries[name].dtype)


def encode_head(
    entries: Mapping[str, TensorEntry], metadata: Mapping[str, str]
) -> tuple[bytes, dict[str, int]]:
    """Return the bytes before the first tensor, and each tensor's offset in the file, in order."""
    order = list(_NAMES)
    names = sorted(entries, key=lambda name: (order.index(entries[name].dtype), name))
    header: dict[str, object] = {_METADATA: metadata}
    offset = 0
    starts = {}
    for name in names:
        entry = entries[name]
        end = offset + math.prod(entry.shape) * entry.dtype.itemsize
        header[name] = _Stored(_NAMES[entry.dtype], entry.shape, (offset, end))
        starts[name] = offset
        offset = end
    text = msgspec.json.encode(header)
    text += b" " * (-len(text) % 8)
    head = len(text).to_bytes(8, "little") + text
    return head, {name: len(head) + start for name, start in starts.items()}


def decode(data: memoryview) -> tuple[dict[str, Tensor], dict[str, str]]:
    """Return the tensors, as views of the writable buffer ``data``, and the metadata.

    Raises:
        DecodeError: ``data`` is not exactly one safetensors file.
    """
    size = int.from_bytes(data[:8], "little")
    if not 2 <= size <= min(data.nbytes - 8, MAX_HEADER_BYTES):
        raise DecodeError(f"{data.nbytes} bytes are not a safetensors file")
    try:
        header = decode_json(data[8 : 8 + size], dict[str, msgspec.Raw])
        metadata = decode_json(header.pop(_METADATA, b"{}"), dict[str, str])
        stored = {name: decode_json(raw, _Stored) for name, raw in header.items()}
    except msgspec.MsgspecError as error:
        raise DecodeError(f"invalid safetensors header: {error}") from None
    body = data[8 + size :]
    tensors = {}
    offset = 0
    for name, entry in sorted(stored.items(), key=lambda item: item[1].data_offsets):
        dtype = _DTYPES.get(entry.dtype)
        count = math.prod(entry.shape)
        if dtype is None:
            raise DecodeError(f"tensor {name[:80]!r} has the unknown dtype {entry.dtype[:20]!r}")
        if math.prod(size or 1 for size in entry.shape) > MAX_EXTENT:
            raise DecodeError(f"tensor {name[:80]!r} has the impossible shape {entry.shape}")
        end = offset + count * dtype.itemsize
        if entry.data_offsets != (offset, end) or end > body.nbytes:
            raise DecodeError(f"the offsets of tensor {name[:80]!r} do not match its shape")
        tensors[name] = tensor_from_bytes(body[offset:end], dtype).view(entry.shape)
        offset = end
    if offset != body.nbytes:
        raise DecodeError(f"{body.nbytes - offset} bytes follow the last tensor")
    return tensors, metadata


def tensor_from_bytes(data: memoryview, dtype: torch.dtype) -> Tensor:
    """Return the values in a writable buffer as a flat tensor, copying only if it is unaligned."""
    if not data.nbytes:
        return torch.zeros(0, dtype=dtype, device="cpu")
    raw = torch.frombuffer(data, dtype=torch.uint8)
    return (raw.clone() if raw.data_ptr() % dtype.itemsize else raw).view(dtype)

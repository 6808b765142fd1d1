"""Files in which a trainer keeps local tensors across restarts.

Each is a safetensors file with a JSON header and a checksum, and is replaced atomically. Losing one
costs a member some local state and nothing else, so callers log damage and continue.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import msgspec
import torch
from torch import Tensor

from torchbft.primitives.digests import blake3_digest
from torchbft.primitives.errors import INPUT_ERRORS, DecodeError
from torchbft.primitives.filesync import write_all, write_chunks
from torchbft.primitives.nesting import decode_json
from torchbft.storage.fsync import replace_file
from torchbft.tensors.files import tensor_file
from torchbft.tensors.files.state_root import tensor_view
from torchbft.tensors.files.tensor_file import TensorEntry
from torchbft.tensors.state import values_digest, values_hasher


class FileHeader(msgspec.Struct):
    """What the header of every file starts with."""

    run_id: bytes


class TensorForm(NamedTuple):
    """A tensor's dtype and whole shape."""

    dtype: torch.dtype
    shape: tuple[int, ...]

    @staticmethod
    def of(tensor: Tensor) -> TensorForm:
        """Return the form of a tensor."""
        return TensorForm(tensor.dtype, tuple(tensor.shape))


def write_tensors(
    path: Path, kind: str, fields: FileHeader, entries: Mapping[str, TensorEntry]
) -> None:
    """Stream blocks on the CPU to a file that only its owner can read. Raises StorageError."""
    header = msgspec.json.encode(fields).decode()
    hashers = {key: values_hasher() for key in entries}

    def hashed(key: str) -> Iterator[Tensor]:
        for block in entries[key].parts:
            hashers[key].update(tensor_view(block))
            yield block

    def chunks() -> Iterator[memoryview]:
        """Return the file, whose first chunk has the checksum of the blocks read before."""
        digest = _digest(kind, header, {key: hasher.digest() for key, hasher in hashers.items()})
        tapped = {key: replace(entry, parts=hashed(key)) for key, entry in entries.items()}
        return tensor_file.encode(tapped, {"header": header, "digest": digest})

    def fill(draft: Path) -> None:
        with open(draft, "wb", buffering=0, opener=_open_private) as file:
            write_chunks(file.fileno(), chunks())
            write_all(file.fileno(), next(chunks()), 0)  # the header again, with its checksum

    replace_file(path, fill)


def _open_private(name: str, flags: int) -> int:
    return os.open(name, flags, 0o600)


def decode_tensors[H: FileHeader](
    data: memoryview, kind: str, header_type: type[H], run_id: bytes, *, is_checked: bool = True
) -> tuple[H, dict[str, Tensor]] | None:
    """Return a file's header and views of its tensors, or None if it belongs to another run.

    Without ``is_checked``, the checksum is left to another rank.

    Raises:
        DecodeError: The file is damaged.
    """
    try:
        tensors, metadata = tensor_file.decode(data)
        header = decode_json(metadata.get("header", ""), header_type)
    except (msgspec.MsgspecError, *INPUT_ERRORS) as error:
        raise DecodeError(str(error)) from None
    if header.run_id != run_id:
        return None
    if not is_checked:
        return header, tensors
    digests = {key: values_digest(values, values.dtype) for key, values in tensors.items()}
    if metadata.get("digest") != _digest(kind, metadata["header"], digests):
        raise DecodeError("its checksum is wrong")
    return header, tensors


def _digest(kind: str, header: str, digests: Mapping[str, bytes]) -> str:
    parts = (key.encode() + digests[key] for key in sorted(digests))
    return blake3_digest(f"{kind}/file", header.encode(), *parts).hex()

"""Files in which a trainer keeps local tensors across restarts.

Each is a safetensors file with a JSON header and a checksum, and is replaced atomically. Losing one
costs a member some local state and nothing else, so callers log damage and continue.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, TypeVar

import msgspec
from torch import Tensor

from torchbft.primitives.digests import blake3_digest
from torchbft.primitives.errors import INPUT_ERRORS, DecodeError, StorageError
from torchbft.primitives.filemap import map_file
from torchbft.primitives.nesting import decode_json
from torchbft.storage.fsync import replace_file
from torchbft.tensors import tensor_file
from torchbft.tensors.state import values_digest

Share = Callable[[memoryview], memoryview]
"""Returns rank 0's argument on every rank of a DDP job."""

SHARED_BYTES = 64 << 20
"""Bytes per broadcast. With NCCL they pass through the GPU."""

_log = logging.getLogger(__name__)


class FileHeader(msgspec.Struct):
    """What the header of every file starts with."""

    run_id: bytes


class RoundHeader(FileHeader):
    """The header of a ``RoundFiles`` file. ``body`` is its owner's JSON."""

    inner_step: int
    body: Any


_H = TypeVar("_H", bound=FileHeader)


def write_tensors(path: Path, kind: str, fields: FileHeader, tensors: Mapping[str, Tensor]) -> None:
    """Stream tensors on any device to a file that only its owner can read. Raises StorageError."""
    header = msgspec.json.encode(fields).decode()
    entries = {key: tensor_file.TensorEntry.of(values) for key, values in tensors.items()}
    metadata = {"header": header, "digest": _digest(kind, header, tensors)}

    def fill(draft: Path) -> None:
        with open(draft, "wb", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
            file.writelines(tensor_file.encode(entries, metadata))

    replace_file(path, fill)


def decode_tensors(
    data: memoryview, kind: str, header_type: type[_H], run_id: bytes
) -> tuple[_H, dict[str, Tensor]] | None:
    """Return a file's header and views of its tensors, or None if it belongs to another run.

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
    if metadata.get("digest") != _digest(kind, metadata["header"], tensors):
        raise DecodeError("its checksum is wrong")
    return header, tensors


def _digest(kind: str, header: str, tensors: Mapping[str, Tensor]) -> str:
    parts = (k.encode() + values_digest(tensors[k], tensors[k].dtype) for k in sorted(tensors))
    return blake3_digest(f"{kind}/file", header.encode(), *parts).hex()


class RoundFiles:
    """Local state as of the start and the end of the latest round, in two alternating files.

    The end of a round is saved before its update leaves the process, and so before it is known
    whether the round counts. Each file names the agreed inner step from which it applies. That step
    does not advance in a void round, so it alone selects the file to continue from.

    Args:
        folder: The member's directory, or None to keep nothing.
        kind: Names the files, ``KIND-0.safetensors`` and ``KIND-1.safetensors``, and the state in
            warnings.
        run_id: Files of another run are ignored.
    """

    def __init__(self, folder: Path | None, kind: str, run_id: bytes) -> None:
        self._paths = [folder / f"{kind}-{slot}.safetensors" for slot in (0, 1)] if folder else []
        self._kind, self._run_id = kind, run_id
        self._steps: dict[Path, int] = {}
        self._has_warned = False

    def save(self, start: int, end: int, body: Any, tensors: Mapping[str, Tensor]) -> None:
        """Save the state at inner step ``end``, and keep the file that applies at ``start``."""
        kept = self._newest(start)
        if (path := next((each for each in self._paths if each != kept), None)) is None:
            return
        try:
            write_tensors(path, self._kind, RoundHeader(self._run_id, end, body), tensors)
            self._steps[path] = end
        except (OSError, StorageError) as error:
            self.discard(str(error))

    def load(self, inner_step: int, share: Share | None) -> tuple[Any, dict[str, Tensor]] | None:
        """Return the latest body and tensors up to a step. With ``share``, every rank must call it.

        The tensors are views of the file, to be copied.
        """
        files, self._steps = {}, {}
        for path in filter(Path.exists, self._paths):
            try:
                if found := self._decode(data := map_file(path)):
                    files[path], self._steps[path] = (data, found), found[0].inner_step
            except (OSError, DecodeError) as error:
                _log.warning("%s is damaged (%s) and is ignored", path, error)
                with suppress(OSError):
                    path.unlink()
        newest = self._newest(inner_step)
        data, found = files[newest] if newest else (memoryview(b""), None)
        if share is not None:
            received, offset = bytearray(), 0
            while piece := share(data[offset : offset + SHARED_BYTES]):
                received += b"" if data else piece
                offset += SHARED_BYTES
            found = self._decode(memoryview(received)) if received else found
        return (found[0].body, found[1]) if found else None

    def discard(self, reason: str) -> None:
        """Delete the files because the state cannot be saved, and warn the first time."""
        self.clear()
        if self._paths and not self._has_warned:
            self._has_warned = True
            _log.warning(
                "cannot save the %s state (%s); training continues, but a restart would lose it",
                self._kind, reason,
            )  # fmt: skip

    def clear(self) -> None:
        """Delete the files, and any draft that a crash left."""
        self._steps = {}
        for path in self._paths:
            for each in (path, path.with_name(path.name + ".tmp")):
                with suppress(OSError):
                    each.unlink()

    def _decode(self, data: memoryview) -> tuple[RoundHeader, dict[str, Tensor]] | None:
        return decode_tensors(data, self._kind, RoundHeader, self._run_id)

    def _newest(self, inner_step: int) -> Path | None:
        reached = (path for path, step in self._steps.items() if step <= inner_step)
        return max(reached, key=self._steps.__getitem__, default=None)

"""Files in which a trainer keeps local tensors across restarts.

Each is a safetensors file with a JSON header and a checksum, and is replaced atomically. Losing one
costs a member some local state and nothing else, so callers log damage and continue. Rank 0
keeps the files, and they hold whole tensors, so a member can restart with any number of ranks.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

import msgspec
import torch
from torch import Tensor

from torchbft.primitives.digests import blake3_digest
from torchbft.primitives.errors import INPUT_ERRORS, DecodeError, StorageError
from torchbft.primitives.filemap import map_file
from torchbft.primitives.nesting import decode_json
from torchbft.pytorch.sharding.ranks import Ranks
from torchbft.pytorch.sharding.whole import Shard, WholeTensor, assemble
from torchbft.storage.fsync import replace_file
from torchbft.tensors.dtensors import local_values
from torchbft.tensors.files import tensor_file
from torchbft.tensors.files.state_root import tensor_view
from torchbft.tensors.files.tensor_file import TensorEntry
from torchbft.tensors.state import values_digest, values_hasher

_log = logging.getLogger(__name__)


class FileHeader(msgspec.Struct):
    """What the header of every file starts with."""

    run_id: bytes


class RoundHeader(FileHeader):
    """The header of a ``RoundFiles`` file. ``body`` is its owner's JSON."""

    inner_step: int
    body: Any


class TensorForm(NamedTuple):
    """A tensor's dtype and whole shape."""

    dtype: torch.dtype
    shape: tuple[int, ...]

    @staticmethod
    def of(tensor: Tensor) -> TensorForm:
        """Return the form of a tensor."""
        return TensorForm(tensor.dtype, tuple(tensor.shape))


_H = TypeVar("_H", bound=FileHeader)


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
        digest = _digest(kind, header, {key: each.digest() for key, each in hashers.items()})
        tapped = {key: replace(entry, parts=hashed(key)) for key, entry in entries.items()}
        return tensor_file.encode(tapped, {"header": header, "digest": digest})

    def fill(draft: Path) -> None:
        with open(draft, "wb", opener=_open_private) as file:
            file.writelines(chunks())
            file.seek(0)
            file.write(next(chunks()))  # the header again, now that the checksum is known

    replace_file(path, fill)


def _open_private(name: str, flags: int) -> int:
    return os.open(name, flags, 0o600)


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
    digests = {key: values_digest(values, values.dtype) for key, values in tensors.items()}
    if metadata.get("digest") != _digest(kind, metadata["header"], digests):
        raise DecodeError("its checksum is wrong")
    return header, tensors


def _digest(kind: str, header: str, digests: Mapping[str, bytes]) -> str:
    parts = (key.encode() + digests[key] for key in sorted(digests))
    return blake3_digest(f"{kind}/file", header.encode(), *parts).hex()


@dataclass(frozen=True)
class SavedState:
    """One ``RoundFiles`` file.

    Attributes:
        body: Its owner's JSON.
        forms: Each tensor's dtype and whole shape.
        tensors: On rank 0, views of the file.
    """

    body: Any
    forms: Mapping[str, TensorForm]
    tensors: Mapping[str, Tensor]
    ranks: Ranks

    def copy_to(self, name: str, target: Tensor) -> Tensor:
        """Overwrite and return a tensor of the saved shape, which may be sharded. Collective."""
        values = local_values(target)
        contiguous = values.contiguous()
        shards = {name: Shard.over(self.ranks.splits([target])[0], contiguous)}
        assemble(self.ranks, shards, lambda whole: whole[name].fill(self.tensors[name]))
        if contiguous is not values:
            values.copy_(contiguous)
        return target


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
        ranks: The member's processes. Only rank 0 has a ``folder``, and all take part in creating
            this object, ``save`` and ``load``.

    Attributes:
        is_enabled: Whether there is a directory.
    """

    def __init__(
        self, folder: Path | None, kind: str, run_id: bytes, ranks: Ranks | None = None
    ) -> None:
        self._ranks = ranks or Ranks()
        self.is_enabled = self._ranks.broadcast(folder is not None)
        self._paths = [folder / f"{kind}-{slot}.safetensors" for slot in (0, 1)] if folder else []
        self._kind = kind
        self._run_id = run_id
        self._steps: dict[Path, int] = {}
        """The inner step from which each file applies."""
        self._has_warned = False

    def save(
        self,
        start: int,
        end: int,
        body: Any,
        tensors: Mapping[str, Tensor],
        substitutes: Mapping[Tensor, Tensor] | None = None,
    ) -> None:
        """Save the state at inner step ``end``, and keep the file that applies at ``start``.

        ``substitutes`` has the local values to save in place of some of the tensors.
        """

        def write(whole: dict[str, WholeTensor]) -> None:
            kept = self._newest(start)
            path = next(each for each in self._paths if each != kept)
            entries = {name: tensor.entry() for name, tensor in whole.items()}
            try:
                write_tensors(path, self._kind, RoundHeader(self._run_id, end, body), entries)
                self._steps[path] = end
            except (OSError, StorageError) as error:
                self.discard(str(error))

        if not self.is_enabled:
            return
        substitutes = substitutes or {}
        splits = self._ranks.splits([*tensors.values()])
        shards = {}
        for (name, tensor), split in zip(tensors.items(), splits, strict=True):
            shards[name] = Shard.over(split, substitutes.get(tensor, tensor))
        assemble(self._ranks, shards, write)

    def load(self, inner_step: int) -> SavedState | None:
        """Return the latest state up to a step, if there is one."""
        found = self._ranks.lead(lambda: self._find(inner_step))
        tensors: dict[str, Tensor] = {}
        message = None
        if found is not None:
            header, tensors = found
            plain = {name: (str(each.dtype), tuple(each.shape)) for name, each in tensors.items()}
            message = header.body, plain
        message = self._ranks.broadcast(message)
        if message is None:
            return None
        body, plain = message
        forms = {
            name: TensorForm(getattr(torch, dtype.removeprefix("torch.")), tuple(shape))
            for name, (dtype, shape) in plain.items()
        }
        return SavedState(body, forms, tensors, self._ranks)

    def discard(self, reason: str) -> None:
        """Delete the files because the state cannot be saved, and warn the first time."""
        self.clear()
        if self._paths and not self._has_warned:
            self._has_warned = True
            _log.warning(
                "cannot save the %s state (%s); training continues, but a restart would lose it",
                self._kind,
                reason,
            )

    def clear(self) -> None:
        """Delete the files, and any draft that a crash left."""
        self._steps = {}
        for path in self._paths:
            for each in (path, path.with_name(path.name + ".tmp")):
                with suppress(OSError):
                    each.unlink()

    def _find(self, inner_step: int) -> tuple[RoundHeader, dict[str, Tensor]] | None:
        """On rank 0: read both files, and return the one that applies at a step."""
        files = {}
        self._steps = {}
        for path in filter(Path.exists, self._paths):
            try:
                found = decode_tensors(map_file(path), self._kind, RoundHeader, self._run_id)
            except (OSError, DecodeError) as error:
                _log.warning("%s is damaged (%s) and is ignored", path, error)
                with suppress(OSError):
                    path.unlink()
                continue
            if found is not None:
                header, _ = found
                files[path] = found
                self._steps[path] = header.inner_step
        newest = self._newest(inner_step)
        return None if newest is None else files[newest]

    def _newest(self, inner_step: int) -> Path | None:
        reached = (path for path, step in self._steps.items() if step <= inner_step)
        return max(reached, key=lambda path: self._steps[path], default=None)

"""The rounds that a node has applied since its last checkpoint, so that a restart can repeat them.

    replay/R/record   the inputs of round R
    replay/R/ROOT     hard links to its payloads, which pruning therefore cannot take away

A round is recorded before its root leaves the node.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path

import msgspec

from torchbft.primitives.errors import StorageError
from torchbft.primitives.ids import PeerId
from torchbft.storage.atomic_file import load_value, save_value
from torchbft.storage.checkpoints import REPLAY_DIRECTORY, recorded_rounds
from torchbft.storage.fsync import link_file, storage_error, sync_directory
from torchbft.tensors.advance import LedgerFields

_RECORD = "record"
_HINT = "the node fetches the agreed state from the other members instead"


class RoundInputs(msgspec.Struct, frozen=True):
    """What the state after a round follows from.

    Attributes:
        from_root: The root of the state that the round starts from.
        accepted: The author and payload root of each accepted update.
        f: The number of Byzantine updates that the rule must tolerate.
        aggregate: With light members, the payload root of the aggregate, in place of ``accepted``.
    """

    round: int
    from_root: bytes
    ledger: LedgerFields
    accepted: tuple[tuple[PeerId, bytes], ...] = ()
    f: int = 0
    aggregate: bytes = b""


class ReplayLog:
    """The ``replay`` directory of a member. Disk failures raise ``StorageError``."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder / REPLAY_DIRECTORY

    def rounds(self) -> list[int]:
        """Return the rounds that have a directory, in ascending order."""
        return recorded_rounds(self._folder.parent)

    def payload(self, round_: int, root: bytes) -> Path:
        """Return the file of a recorded round's payload."""
        return self._folder / str(round_) / root.hex()

    def append(self, inputs: RoundInputs, file_of: Callable[[bytes], Path]) -> None:
        """Record a round durably, given the file of each of its payloads."""
        own = self._folder / str(inputs.round)
        roots = [inputs.aggregate] if inputs.aggregate else [root for _, root in inputs.accepted]
        try:
            for root in roots:
                link_file(file_of(root), self.payload(inputs.round, root))
            for directory in (own, self._folder, self._folder.parent):
                sync_directory(directory)
        except OSError as error:
            raise storage_error(error, own, "recording a round") from error
        save_value(own / _RECORD, msgspec.msgpack.encode(inputs))

    def read(self, round_: int) -> RoundInputs | None:
        """Return a round's record, or None if a crash came before it."""
        path = self._folder / str(round_) / _RECORD
        data = load_value(path, _HINT)
        try:
            return None if data is None else msgspec.msgpack.decode(data, type=RoundInputs)
        except msgspec.DecodeError as error:
            what = f"this is not the record of a round: {error}"
            raise StorageError(what, where=str(path), hint=_HINT, code="corrupt-file") from None

    def drop(self, before: float = float("inf")) -> None:
        """Delete the rounds before one, by default all."""
        for round_ in self.rounds():
            if round_ < before:
                shutil.rmtree(self._folder / str(round_), ignore_errors=True)

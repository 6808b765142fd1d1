"""Make a node's agreed states durable, as checkpoints or as rounds that a restart replays.

The next state goes to one of two places:

* An image in shared memory, if the machine can spare that. The image is written as a checkpoint
  from time to time, and the rounds in between go to the ``ReplayLog``.
* Otherwise its checkpoint. The state is then only ever a memory map of that file, so a round needs
  little more memory than its aggregate.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from io import BufferedReader
from pathlib import Path

from torch import Tensor

from torchbft.node.checkpoint_schedule import CheckpointSchedule
from torchbft.node.machine_share import MachineShare
from torchbft.node.replay_log import ReplayLog, RoundInputs
from torchbft.primitives.errors import DecodeError, StorageError
from torchbft.primitives.ids import Round
from torchbft.primitives.machine import LocalSettings
from torchbft.primitives.runspec import RunSpec
from torchbft.storage.checkpoints import CheckpointStore
from torchbft.storage.fsync import storage_error
from torchbft.storage.payloads import PayloadStore
from torchbft.storage.retention import Retention
from torchbft.storage.state_images import StateImage, StateImages
from torchbft.tensors.state import AgreedState
from torchbft.tensors.step.state_stream import StateStream


@dataclass(frozen=True, slots=True)
class StoredState:
    """An agreed state with its open file, which stays unchanged for as long as this exists.

    The node passes the file to the trainer, so it never encodes a model on the event loop.
    """

    state: AgreedState
    file: BufferedReader
    path: Path
    """Where another process finds the file: a checkpoint if there is one, or else an image."""
    start: BufferedReader | None = None
    """In a version 2 run, the file of the start state, which holds the frozen tensors."""

    @staticmethod
    def open(state: AgreedState, path: Path) -> StoredState:
        """Open the file that holds a state. Raises StorageError."""
        try:
            return StoredState(state, path.open("rb"), path.absolute())
        except OSError as error:
            raise storage_error(error, path, "reading the agreed state") from error


@dataclass(frozen=True, slots=True)
class DraftState:
    """A next state that is not durable yet.

    Attributes:
        image: Holds it. Otherwise it is in a temporary file beside the checkpoints.
    """

    stored: StoredState
    image: StateImage | None

    def discard(self) -> None:
        """Delete its temporary file, if it still has one."""
        if self.image is None:
            self.stored.path.unlink(missing_ok=True)


class StateDisk:
    """The checkpoints and the replay log of a peer directory.

    For each round call ``draft``, ``settle``, ``record`` and ``install``, in this order.

    Args:
        run: The run file.
        folder: The peer directory.
        payloads: Holds the payloads that a recorded round needs.
        share: The node's share of its machine. Without one, no state is kept in memory.

    Attributes:
        retention: Chooses the checkpoints that are kept.
        log: The rounds since a checkpoint.
        load_errors: One message for each saved state or round that could not be read.
    """

    def __init__(
        self, run: RunSpec, folder: Path, payloads: PayloadStore, share: MachineShare | None
    ) -> None:
        self._payloads = payloads
        self.retention = Retention(run, folder)
        self._checkpoints = CheckpointStore(folder / "checkpoints", choose=self.retention.choose)
        self.log = ReplayLog(folder)
        self._images = StateImages(share.may_hold) if share else None
        self._schedule = CheckpointSchedule(run, share.settings if share else LocalSettings())
        self._saved_round = 0
        """The rounds before the newest checkpoint that the current state follows from."""
        self._unsaved: StateImage | None = None
        """The image of the current state, unless that has a checkpoint."""
        self.load_errors: list[str] = []

    def load(self, path: Path, initial_values: Mapping[str, Tensor]) -> StoredState | None:
        """Load a state, or return None if its file is missing or unreadable."""
        try:
            if not path.exists():
                return None
            state = AgreedState.load(path, initial_values=initial_values, trusted=True)
        except (DecodeError, StorageError) as error:
            self.load_errors.append(str(error))
            return None
        return StoredState.open(state, path)

    def states(self, last: float, start: StoredState | None) -> Iterator[StoredState]:
        """Yield the readable states of at most ``last`` rounds, from the newest to ``start``."""
        initial_values = start.state.initial_values if start else {}
        rounds = (x for x in reversed(self._checkpoints.rounds()) if x <= last)
        for path in map(self._checkpoints.path, rounds):
            if (stored := self.load(path, initial_values)) is not None:
                yield stored
        if start is not None:
            yield start

    def continue_from(self, state: AgreedState) -> None:
        """Note that the current state is now one that is on disk."""
        self._saved_round = state.round
        self._unsaved = None

    def delete_after(self, state: AgreedState) -> None:
        """Delete the checkpoints of later rounds."""
        for later in self._checkpoints.rounds():
            if later > state.round:
                self._checkpoints.path(later).unlink(missing_ok=True)

    def save(self, state: AgreedState, initial_values: Mapping[str, Tensor]) -> StoredState:
        """Write a state's checkpoint, and return the state as a memory map of that file."""
        path = self._checkpoints.save(Round(state.round), state.encode_chunks())
        return StoredState.open(state.remap(path, initial_values), path)

    def save_missing(self, stored: StoredState | None, *, only_best: bool = False) -> None:
        """Give an earlier state a checkpoint if it has none."""
        if stored is None or (number := stored.state.round) in (0, *self._checkpoints.rounds()):
            return
        if not only_best or self.retention.is_best(number - 1):
            self._checkpoints.save(Round(number), stored.state.encode_chunks())

    def save_current(self, current: StoredState) -> StoredState:
        """Give the current state a checkpoint if it has none, and return it with its new path."""
        if self._unsaved is not None:
            current = self._checkpointed(current, self._unsaved.copy_to)
            self._unsaved = None
        return current

    def draft(self, stream: StateStream) -> DraftState:
        """Compute the next state, into an image if the machine can spare one."""
        image = None
        if self._images and self._schedule.wants_image(stream.file_bytes):
            image = self._images.claim(stream.file_bytes)
        if image is None:
            path = self._checkpoints.draft(stream.write)
            return DraftState(StoredState.open(stream.load(path), path), None)
        stored = StoredState(*image.fill(stream.file_bytes, stream.fill), image.path)
        return DraftState(stored, image)

    def settle(self, current: StoredState) -> StoredState:
        """Before ``record``, act on the current state being signed. Returns as ``save_current``."""
        self.log.drop(before=self._saved_round)  # no rollback can need an earlier checkpoint
        # A script names a round only once it has seen its model.
        if self._unsaved and self.retention.names(current.state.round - 1):
            return self.save_current(current)
        return current

    def record(self, draft: DraftState, inputs: RoundInputs, payload_bytes: int) -> bool:
        """Log a draft's round unless a checkpoint is due, and return whether one is."""
        round_bytes = payload_bytes * max(len(inputs.accepted), 1)
        is_due = self._schedule.is_due(self._saved_round, inputs.ledger.round, round_bytes)
        is_due = is_due or self.retention.names(inputs.round)
        if draft.image is not None and not is_due:
            try:
                self.log.append(inputs, self._payloads.path)
            except StorageError:  # such as a payload that was pruned during the step
                return True
        return is_due

    def install(self, draft: DraftState, *, is_due: bool) -> StoredState:
        """Make a draft the current state. One in an image gets a checkpoint if ``is_due``."""
        stored = draft.stored
        image = draft.image
        if image is None:
            stored = self._checkpointed(stored, stored.path.replace)
        elif is_due:
            with self._schedule.pace.saving(image.capacity):
                stored = self._checkpointed(stored, image.copy_to)
        self._unsaved = None if is_due else image
        return stored

    def _checkpointed(self, stored: StoredState, write: Callable[[Path], object]) -> StoredState:
        path = self._checkpoints.save(Round(stored.state.round), write)
        self._saved_round = stored.state.round
        return replace(stored, path=path.absolute())

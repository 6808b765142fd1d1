"""The node's keeper of the agreed state: checks payloads, applies rounds, saves checkpoints.

Runs on one thread of its own, so that tensors never delay a vote. Payloads are validated and
aggregated block by block from their files, and between rounds the state is only a mapping of its
checkpoint, so memory does not grow with the number of members.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from io import BufferedReader
from pathlib import Path

import torch

from torchbft.primitives.errors import DecodeError, HaltError, MisuseError, StorageError
from torchbft.primitives.ids import PeerId, Round
from torchbft.primitives.runspec import RunSpec
from torchbft.storage.checkpoints import CheckpointStore
from torchbft.storage.fsync import storage_error
from torchbft.storage.payloads import PayloadStore
from torchbft.tensors.advance import Advanced, LedgerFields, advance
from torchbft.tensors.compression.reader import PayloadReader
from torchbft.tensors.pipeline import UpdatePipeline
from torchbft.tensors.state import AgreedState
from torchbft.tensors.state_file import START_FILE
from torchbft.tensors.workspace import lazy_zeros

START = START_FILE
"""The state before round 0, never pruned: a verifier replays the run from it."""
START_ROUNDING = 1e-4
"""Of a tensor's largest value: normal values that AVX2 drew differ by 1e-6 from those without."""
GONE = "no longer held"
"""No verdict: the store let go of a payload before it was looked at, so nobody waits for it."""


@dataclass(frozen=True, slots=True)
class AppliedRound:
    """A round applied here: the new root, and what the rule made of each contribution."""

    round: int
    root: bytes
    advanced: Advanced
    seconds: float


@dataclass(frozen=True, slots=True)
class StoredState:
    """The agreed state and the file that holds it, which stays readable after its name is gone:
    given to the trainer, so that nobody encodes a model on the event loop."""

    state: AgreedState
    file: BufferedReader
    start: BufferedReader | None = None
    """The start state of a version 2 run, which holds the frozen tensors."""


class ModelStore:
    """Holds the agreed state after ``state.round`` rounds."""

    def __init__(
        self,
        run: RunSpec,
        recipe: UpdatePipeline,
        folder: Path,
        checkpoints: CheckpointStore,
        store: PayloadStore,
    ) -> None:
        self._run, self._recipe, self._store = run, recipe, store
        self._start, self._checkpoints = folder / START, checkpoints
        self._own_start = self._start.with_suffix(".own")
        self._valid: set[bytes] = set()
        """Payloads that were validated since the last round was applied."""
        self._first: StoredState | None = None
        self._before: AgreedState | None = None
        self._held: StoredState | None = None
        self.unusable: list[str] = []
        """One line for each saved state that could not be read."""

    @property
    def ready(self) -> bool:
        return self.state is not None

    def current(self) -> AgreedState:
        """The agreed state. Raises MisuseError before ``begin`` or ``resume``."""
        return self.saved().state

    def saved(self) -> StoredState:
        """The agreed state and its file. Raises MisuseError before ``begin`` or ``resume``."""
        if self._held is None:
            raise MisuseError("the model is not there yet", where="node")
        return self._held

    @property
    def state(self) -> AgreedState | None:
        """The agreed state; None before ``begin`` or ``resume``."""
        return self._held.state if self._held is not None else None

    @property
    def _initial_values(self) -> Mapping[str, torch.Tensor]:
        return self._first.state.initial_values if self._first else {}

    def _hold(self, state: AgreedState, path: Path) -> None:
        """Go on with a state that was saved at ``path``."""
        first = self._first if state.layout.version > 1 else None
        self._held = StoredState(state, _open(path), first.file if first else None)

    def _begin_with(self, start: AgreedState, path: Path) -> None:
        start.save(path)
        self._first = StoredState(start.remap(path, {}), _open(path))
        self._hold(self._first.state, path)

    def _load(self, path: Path) -> AgreedState | None:
        """A state on the disk; one that cannot be read is noted and passed over."""
        try:
            if path.exists():
                return AgreedState.load(path, initial_values=self._initial_values, trusted=True)
        except (DecodeError, StorageError) as error:
            self.unusable.append(str(error))
        return None

    def resume(self) -> bool:
        """Take up the newest usable checkpoint, and the one before it, for others may need that:
        its root may be the newest that is signed. False if there is none: a fresh peer."""
        if (start := self._load(self._start)) is not None:
            self._first = StoredState(start, _open(self._start))
        saved = self._on_disk()
        for state, path in saved:
            self._hold(state, path)
            self._before = next((before for before, _ in saved), None)
            break
        return self.ready

    def _on_disk(self) -> Iterator[tuple[AgreedState, Path]]:
        """The usable states on the disk, newest first."""
        for path in map(self._checkpoints.path, reversed(self._checkpoints.rounds())):
            if (state := self._load(path)) is not None:
                yield state, path
        if self._first is not None:
            yield self._first.state, self._start

    def begin(self, initial: AgreedState) -> None:
        """Start from the trainer's initial state; the run file may name another (``lacks``)."""
        named = self._run.task.start_root
        path = self._start if named in ("", initial.root().hex()) else self._own_start
        self._begin_with(initial, path)

    @property
    def missing_start_root(self) -> bytes | None:
        """The root of the start state, where the model here began with another and has to be
        replaced by a copy of that one: equal seeds draw equal values on one kind of processor."""
        named, state = self._run.task.start_root, self.state
        if not named or state is None or state.round or state.root().hex() == named:
            return None
        return bytes.fromhex(named)

    def inspect(self, root: bytes) -> str | None:
        """Validate a stored payload: None, the reason why it is malformed, or ``GONE``."""
        try:
            self._read(root)
        except DecodeError as error:
            return error.what
        except StorageError:
            if self._store.has(root):
                raise
            return GONE
        return None

    def _read(self, root: bytes) -> PayloadReader:
        """Raises DecodeError for a malformed payload, and StorageError for a damaged file."""
        layout, codec = self.current().layout, self._recipe.codec
        most = min(self._run.transport.max_payload_bytes, codec.max_bytes(layout))
        if self._store.length(root) > most:
            raise DecodeError("oversized")
        self._store.chunks(root)  # hashes a file that was stored before this process started
        try:
            reader = codec.open(self._store.path(root), layout, validated=root in self._valid)
        except DecodeError:
            self._store.check(root)  # the author is not to blame for this member's disk
            raise
        self._store.make_permanent(root)
        self._valid.add(root)
        return reader

    def by_root(self, root: bytes) -> AgreedState | None:
        """The state of this root, if it is the newest, the one before, or the start."""
        known = (self.state, self._before, self._first and self._first.state)
        return next((state for state in known if state and state.root() == root), None)

    def adopt(self, state: AgreedState) -> None:
        """Go on from a state whose root the caller has checked against a signed one. What was
        saved of later rounds is removed, or a restart would take it up. Raises HaltError if the
        trainer here has another model."""
        self._check_same_model(state)
        for later in self._checkpoints.rounds():
            if later > state.round:
                self._checkpoints.path(later).unlink(missing_ok=True)
        if self._first is not None and state.root() == self._first.state.root():
            state = self._first.state
            self._hold(state, self._start)
        elif state.root().hex() == self._run.task.start_root:
            self._begin_with(state, self._start)
        else:
            self._save(state)
        self._own_start.unlink(missing_ok=True)
        self._before = None

    def _check_same_model(self, state: AgreedState) -> None:
        if self.state is not None and state.layout.architecture != self.state.layout.architecture:
            raise HaltError(
                "this run has another model",
                where="initial model",
                hint="build it as the other members do, or use the run's task",
            )
        if self.missing_start_root and not _is_rounding(self.current(), state):
            raise HaltError(
                f"this model starts at root {self.current().root().hex()[:16]}…, the run file names"
                f" {state.root().hex()[:16]}…, and they differ by more than rounding",
                where="initial model",
                hint="use the task and the torch version that the run was made with",
            )
        if self.missing_start_root or self._first is None:
            return
        own, agreed = self._first.state.layout, state.layout
        for spec in agreed.frozen:
            if not own.is_initial(spec, agreed.initial_digest[spec.name]):
                raise HaltError(
                    f"the frozen tensor {spec.name!r} differs from the other members'",
                    where="initial model",
                    hint="frozen tensors are not sent: load the same pretrained weights or use the"
                    f" same seed, delete {self._start} and the checkpoints, and join again",
                )

    def _save(self, state: AgreedState) -> None:
        path = self._checkpoints.save(Round(state.round), state.encode_chunks())
        self._hold(state.remap(path, self._initial_values), path)
        self._valid.clear()

    def rollback(self, round_: int) -> bool:
        """Undo a round that votes voided after it was fixed; False if it was not applied here."""
        if self.state is None or self.state.round != round_ + 1:
            return False
        saved = (state for state, _ in self._on_disk() if state.round <= round_)
        before = self._before or next(saved, None)
        if before is None:
            return False
        self.adopt(before)
        return True

    def apply(
        self,
        round_: int,
        from_root: bytes,
        accepted: Sequence[tuple[PeerId, bytes]],
        f: int,
        ledger: LedgerFields,
    ) -> AppliedRound | None:
        """Apply a fixed round's accepted set (member, payload root) to the state of ``from_root``;
        every payload was held. None if a copy took the place of that state meanwhile, or if the
        round was pruned: the ledger is then two rounds ahead, and this member copies the state."""
        before = self.current()
        if before.root() != from_root:
            return None
        started, updates = time.perf_counter(), []
        for peer, root in accepted:
            try:
                updates.append((peer, self._read(root)))
            except DecodeError as error:
                raise HaltError(
                    f"the accepted payload of {peer} is malformed: {error.what}", where="node"
                ) from None
            except StorageError:
                if self._store.has(root):
                    raise
                return None
        after, advanced = advance(
            before, updates, rule=self._recipe.rule, f=f, outer=self._recipe.outer, ledger=ledger
        )
        root = after.root()
        self._save(after)
        self._before = before
        return AppliedRound(round_, root, advanced, time.perf_counter() - started)


def _is_rounding(own: AgreedState, other: AgreedState) -> bool:
    """Whether two start states are one draw, rounded by different processors: whoever wrote the run
    file could otherwise name weights of its own making."""
    for spec in own.layout.all_tensors:
        mine, theirs = own.value(spec.name), other.value(spec.name)
        if not spec.size or spec.kind == "int_buffer":
            if not torch.equal(mine.long(), theirs.long()):
                return False
        elif not (mine.float() - theirs).abs().max() <= START_ROUNDING * mine.abs().max():
            return False
    nothing_D = lazy_zeros(other.layout.parameter_count)
    alike = replace(
        own,
        layout=other.layout,
        parameters_D=other.parameters_D,
        float_buffers_B=other.float_buffers_B,
        int_buffers_I=other.int_buffers_I,
        outer_momentum_D=nothing_D,
        rule_state=dict.fromkeys(own.rule_state, nothing_D),
    )
    return alike.root() == other.root()


def _open(path: Path) -> BufferedReader:
    try:
        return path.open("rb")
    except OSError as error:
        raise storage_error(error, path, "reading the agreed state") from error

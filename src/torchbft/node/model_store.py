"""Hold the agreed state of one node: validate payloads, apply rounds and write checkpoints.

The slow methods run on the worker thread, so that tensor work never delays a vote. Payloads are
validated and aggregated block by block, and the next state goes to one of two places:

* An image in shared memory, if the machine can spare that. The image is written as a checkpoint
  from time to time, and the rounds in between go to the ``ReplayLog``.
* Otherwise its checkpoint. The state is then only ever a memory map of that file, so a round needs
  little more memory than its aggregate.

Either way a root is durable before it is reported, and so is the state before it. With screening,
the next state is first a *candidate*, which is not computed again if the judges accept it.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from io import BufferedReader
from pathlib import Path

import torch

from torchbft.node import model_checks
from torchbft.node.checkpoint_schedule import CheckpointSchedule
from torchbft.node.machine_share import MachineShare
from torchbft.node.payload_readers import PayloadReaders
from torchbft.node.replay_log import ReplayLog, RoundInputs
from torchbft.primitives.errors import (
    DecodeError,
    HaltError,
    MisuseError,
    StorageError,
)
from torchbft.primitives.filemap import map_file
from torchbft.primitives.ids import PeerId, Round
from torchbft.primitives.machine import LocalSettings
from torchbft.primitives.runspec import RunSpec
from torchbft.protocols.round.ledger.state import LedgerSummary
from torchbft.protocols.round.roles.aggregates import SERVED_ROUNDS
from torchbft.protocols.round.roles.interface import Advance
from torchbft.storage.atomic_file import save_value
from torchbft.storage.checkpoints import CheckpointStore
from torchbft.storage.fsync import storage_error, sync_directory
from torchbft.storage.payloads import PayloadStore, check_file
from torchbft.storage.retention import Retention
from torchbft.storage.state_images import StateImage, StateImages
from torchbft.tensors.advance import Advanced, LedgerFields, aggregate_round, step_stream
from torchbft.tensors.compression.reader import PayloadReader
from torchbft.tensors.files.state_file import START_FILE
from torchbft.tensors.layout import StateLayout
from torchbft.tensors.pipeline import UpdatePipeline
from torchbft.tensors.state import AgreedState
from torchbft.tensors.step.round_aggregate import RoundAggregate

START = START_FILE
"""The file of the state before round 0. Never pruned, because the verifier replays the run from it.
"""
EVICTED = "evicted"
"""Returned instead of a verdict for a payload that was evicted before it could be validated."""


@dataclass(frozen=True, slots=True)
class AppliedRound:
    """The result of applying a round: the new root, and the rule's weight for each update.

    Attributes:
        aggregate: The payload root and the length of the aggregate, if it was stored for others.
    """

    round: int
    root: bytes
    advanced: Advanced
    aggregate: tuple[bytes, int] | None = None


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


@dataclass(frozen=True, slots=True)
class _Candidate:
    """A next state that is not durable yet.

    Attributes:
        image: Holds it. Otherwise it is in a temporary file beside the checkpoints.
        rounded: In a run with light members, the encoded aggregate if this node computed it.
    """

    inputs: RoundInputs
    stored: StoredState
    image: StateImage | None
    advanced: Advanced
    rounded: memoryview | None = None


class ModelStore:
    """The agreed state after ``state.round`` rounds, backed by the checkpoints of a peer directory.

    Args:
        run: The run file.
        pipeline: The run's codec, aggregation rule and outer optimizer.
        folder: The peer directory.
        store: Holds the payloads to validate and aggregate.
        share: The node's share of its machine. Without one, no state is kept in memory.
    """

    def __init__(
        self,
        run: RunSpec,
        pipeline: UpdatePipeline,
        folder: Path,
        store: PayloadStore,
        share: MachineShare | None = None,
    ) -> None:
        self._run = run
        self._pipeline = pipeline
        self.rule = pipeline.rule
        self._store = store
        self.start_path = folder / START
        self.retention = Retention(run, folder)
        self._checkpoints = CheckpointStore(folder / "checkpoints", choose=self.retention.choose)
        self._own_start_path = self.start_path.with_suffix(".own")
        self._pending_path = self.start_path.with_suffix(".pending")
        self.is_start_pending = False
        """The start state is this member's proposal, which a restart forgets."""
        self.start_holders = "the other members"
        """Who has the start state that is being fetched in its place."""
        self._log = ReplayLog(folder)
        self._images = StateImages(share.may_hold) if share else None
        self._schedule = CheckpointSchedule(run, share.settings if share else LocalSettings())
        self._saved_round = 0
        """The rounds before the newest checkpoint that the current state follows from."""
        self._unsaved: StateImage | None = None
        """The image of the current state, unless that has a checkpoint."""
        self._readers = PayloadReaders(run, pipeline, store)
        self._start: StoredState | None = None
        self._previous: StoredState | None = None
        self._current: StoredState | None = None
        self._candidate: _Candidate | None = None
        self.expected: StateLayout | None = None
        """The model of a trainer that has no weights."""
        self.load_errors: list[str] = []
        """One message for each saved state that could not be read."""

    @property
    def ready(self) -> bool:
        """Whether a state has been loaded, by ``resume`` or ``attach``."""
        return self.state is not None

    def current(self) -> AgreedState:
        """Return the agreed state. Raises MisuseError unless ``ready``."""
        return self.saved().state

    def saved(self) -> StoredState:
        """Return the agreed state with its file. Raises MisuseError unless ``ready``."""
        if self._current is None:
            raise MisuseError("the model has not been loaded yet", where="node")
        return self._current

    @property
    def state(self) -> AgreedState | None:
        """The agreed state, or None unless ``ready``."""
        return self._current.state if self._current is not None else None

    @property
    def max_payload_bytes(self) -> int:
        """The size of the largest valid payload for this model and the run's codec."""
        return self._pipeline.codec.max_bytes(self.current().layout)

    @property
    def _initial_values(self) -> Mapping[str, torch.Tensor]:
        return self._start.state.initial_values if self._start else {}

    def _set_current(self, stored: StoredState) -> None:
        first = self._start if stored.state.layout.format.omits_frozen_tensors else None
        self._current = replace(stored, start=first.file if first else None)
        self._readers.forget()
        self._drop_candidate()

    def _set_start(self, start: AgreedState, path: Path) -> None:
        start.save(path)
        self._start = _stored(start.remap(path, {}), path)
        self._set_current(self._start)

    def _load(self, path: Path) -> AgreedState | None:
        """Load a state, or return None if its file is missing or unreadable."""
        try:
            if path.exists():
                return AgreedState.load(path, initial_values=self._initial_values, trusted=True)
        except (DecodeError, StorageError) as error:
            self.load_errors.append(str(error))
        return None

    def resume(self, on_replay: Callable[[int], None] = lambda round_: None) -> bool:
        """Load the newest readable checkpoint, and replay the rounds since. Return ``ready``.

        The state before the newest is loaded too. Its root may be the newest signed one, which
        lagging peers request.

        Args:
            on_replay: Called with the number of each round before it is replayed.
        """
        if self._pending_path.exists():  # the script may have been corrected since
            return False
        if (start := self._load(self.start_path)) is not None:
            self._start = _stored(start, self.start_path)
        self._restore(math.inf, on_replay)
        return self.ready

    def _restore(self, last: float, on_replay: Callable[[int], None]) -> None:
        """Continue from the newest state of at most ``last`` rounds that the disk can give."""
        saved = self._saved_states(last)
        recorded = self._log.rounds()
        if (newest := next(saved, None)) is None:
            return
        if recorded and recorded[-1] < newest.state.round:  # they lead to the state before it
            self._restore(newest.state.round - 1, on_replay)
            self._previous = self._current
        else:
            self._previous = next(saved, None)
        self._set_current(newest)
        self._saved_round = newest.state.round
        self._unsaved = None
        try:
            for round_ in (x for x in recorded if newest.state.round <= x < last):
                inputs = self._log.read(round_)
                if inputs is not None and inputs.from_root == self.current().root():
                    on_replay(round_)
                    self._replay(inputs)
        except (DecodeError, StorageError) as error:
            self.load_errors.append(str(error))

    def _saved_states(self, last: float) -> Iterator[StoredState]:
        """Yield the readable checkpoints of at most ``last`` rounds, newest first."""
        rounds = (x for x in reversed(self._checkpoints.rounds()) if x <= last)
        for path in map(self._checkpoints.path, rounds):
            if (state := self._load(path)) is not None:
                yield _stored(state, path)
        if self._start is not None:
            yield self._start

    def _replay(self, inputs: RoundInputs) -> None:
        """Repeat a recorded round. Raises StorageError or DecodeError if a file is damaged."""
        before = self.current()
        pipeline = self._pipeline

        def checked(root: bytes) -> Path:
            check_file(path := self._log.payload(inputs.round, root), root)
            return path

        if pipeline.rounding is not None:
            aggregate = pipeline.rounding.decode(map_file(checked(inputs.aggregate)), before)
        else:
            updates = [
                (peer, pipeline.codec.open(checked(root), before.layout, validated=True))
                for peer, root in inputs.accepted
            ]
            aggregate = self._aggregate(updates, inputs)
        self._install(self._step(aggregate, inputs), is_due=False)

    def attach(self, initial: AgreedState, *, is_pending: bool = False) -> bool:
        """Start from the trainer's initial state, or check it against the resumed one.

        The run file may name a different start state; see ``missing_start_root``. A start state
        that ``is_pending`` may be replaced until ``confirm_start``.

        Returns:
            Whether ``initial`` became the agreed state.

        Raises:
            ConfigError: The resumed state has a different architecture.
        """
        if self.state is None:
            if is_pending:
                self.is_start_pending = True
                save_value(self._pending_path, b"")
            is_start = self._run.task.start_root in ("", initial.root().hex())  # caches the root
            self._set_start(initial, self.start_path if is_start else self._own_start_path)
            return True
        model_checks.check_architecture(self.state.layout, initial.layout)
        return False

    def confirm_start(self) -> None:
        """Keep the start state from now on, also after a restart."""
        self._pending_path.unlink(missing_ok=True)
        sync_directory(self._pending_path.parent)
        self.is_start_pending = False

    def expect(self, layout: StateLayout) -> None:
        """Like ``attach``, for a trainer without weights.

        Unless this member has resumed, it is not ``ready`` until the start state has been fetched.
        """
        self.expected = layout
        if self.state is not None:
            model_checks.check_architecture(self.state.layout, layout)

    @property
    def missing_start_root(self) -> bytes | None:
        """The run file's start root if the local initial model has another one, else None.

        That state must then be fetched: equal seeds give bitwise identical weights only on the same
        type of CPU.
        """
        named = self._run.task.start_root
        state = self.state
        if state is None:
            return bytes.fromhex(named) if named and self.expected else None
        if not named or state.round or state.root().hex() == named:
            return None
        return bytes.fromhex(named)

    def payload_error(self, root: bytes) -> str | None:
        """Return why a stored payload is malformed, None if it is valid, or ``EVICTED``."""
        try:
            reader = self._readers.open(root, self.current().layout)
        except DecodeError as error:
            return error.what
        return EVICTED if reader is None else None

    def by_root(self, root: bytes) -> AgreedState | None:
        """Return the current, previous or start state if it has this root, else None."""
        found = self.stored_by_root(root)
        return found.state if found else None

    def stored_by_root(self, root: bytes) -> StoredState | None:
        """Like ``by_root``, with the state's file. An empty root is that of the start state."""
        if not root:
            return self._start
        known = (self._current, self._previous, self._start)
        return next((entry for entry in known if entry and entry.state.root() == root), None)

    def adopt(self, state: AgreedState) -> None:
        """Continue from a state whose root the caller has checked against a signed one.

        Checkpoints of later rounds are deleted, or a restart would resume from them.

        Raises:
            HaltError: The state belongs to a different model than the local trainer's.
        """
        is_proposal = self.is_start_pending and not state.round
        self._check_same_model(state, is_proposal=is_proposal)
        for later in self._checkpoints.rounds():
            if later > state.round:
                self._checkpoints.path(later).unlink(missing_ok=True)
        if self._start is not None and state.root() == self._start.state.root():
            self._set_current(self._start)
        elif is_proposal:  # no root covers which tensors its file marks as frozen
            self._set_start(state.select(self.current().layout.slices), self.start_path)
        elif state.root().hex() == self._run.task.start_root:
            self._set_start(state, self.start_path)
        else:
            path = self._checkpoints.save(Round(state.round), state.encode_chunks())
            self._set_current(_stored(state.remap(path, self._initial_values), path))
        self._own_start_path.unlink(missing_ok=True)
        self._previous = self._unsaved = None
        self._saved_round = state.round
        self._log.drop()

    def _check_same_model(self, state: AgreedState, *, is_proposal: bool) -> None:
        """Check a fetched state. One that ``is_proposal`` would replace a pending start state."""
        rule = self.rule
        if self.state is None:
            if self.expected is not None:
                model_checks.check_pinned_start(state, self.expected, rule)
            return
        if is_proposal:
            model_checks.check_proposed_start(state, self.state, rule, self.start_holders)
            return
        model_checks.check_fetched_architecture(state.layout, self.state.layout)
        if self.missing_start_root:
            model_checks.check_initial_weights(state, self.state)
        elif self._start is not None:
            own = self._start.state.layout
            model_checks.check_frozen_tensors(state.layout, own, self.start_path)

    def rollback(self, round_: int) -> bool:
        """Undo a round that was voided after it was decided, and return whether it had been
        applied.
        """
        if self._candidate is not None and self._candidate.inputs.round == round_:
            self._drop_candidate()
        if self.state is None or self.state.round != round_ + 1:
            return False
        before = self._previous or next(self._saved_states(round_), None)
        if before is None:
            return False
        self.adopt(before.state)
        return True

    def apply(
        self,
        round_: int,
        from_root: bytes,
        accepted: Sequence[tuple[PeerId, bytes]],
        f: int,
        ledger: LedgerFields,
    ) -> AppliedRound | None:
        """Aggregate a decided round, take the outer step and make the result durable.

        Args:
            round_: The round's number.
            from_root: The root of the state that the round starts from.
            accepted: The author and payload root of each accepted update. All were stored.
            f: The number of Byzantine updates that the rule must tolerate.
            ledger: The ledger's part of the new state.

        Returns:
            The result, or None if state sync has replaced the starting state or a payload has been
            pruned. In the second case the ledger is two rounds ahead, and this peer will fetch the
            state.

        Raises:
            HaltError: An accepted payload is malformed.
        """
        self.prepare(RoundInputs(round_, from_root, ledger, tuple(accepted), f))
        if (candidate := self._candidate) is None:
            return None
        if (rounded := candidate.rounded) is None:
            return self._commit(candidate)
        root = self._store.put(rounded, Round(round_ + SERVED_ROUNDS), transient=True)
        inputs = RoundInputs(round_, from_root, ledger, aggregate=root)
        applied = self._commit(replace(candidate, inputs=inputs))
        return replace(applied, aggregate=(root, len(rounded)))

    def prepare(self, inputs: RoundInputs) -> StoredState | None:
        """Compute the state that ``apply`` would give, and keep it for that call."""
        if self._candidate is not None and self._candidate.inputs == inputs:
            return self._candidate.stored
        self._drop_candidate()
        before = self.current()
        if before.root() != inputs.from_root:
            return None
        updates = []
        for peer, root in inputs.accepted:
            try:
                reader = self._readers.open(root, before.layout)
            except DecodeError as error:
                raise HaltError(
                    f"the accepted payload of {peer} is malformed: {error.what}",
                    where="node",
                    code="accepted-payload-malformed",
                ) from None
            if reader is None:
                return None
            updates.append((peer, reader))
        self._readers.make_room(len(updates))
        aggregate = self._aggregate(updates, inputs)
        rounded = None
        if (rounding := self._pipeline.rounding) is not None:
            rounded = rounding.encode(aggregate)
            del aggregate  # before its rounded copy is allocated
            aggregate = rounding.decode(rounded, before)
        self._candidate = replace(self._step(aggregate, inputs), rounded=rounded)
        return self._candidate.stored

    def _drop_candidate(self) -> None:
        if self._candidate is not None and self._candidate.image is None:
            self._candidate.stored.path.unlink(missing_ok=True)
        self._candidate = None

    def apply_aggregate(
        self, round_: int, from_root: bytes, root: bytes, ledger: LedgerFields
    ) -> AppliedRound | None:
        """Like ``apply``, for a light member that has fetched the aggregate with this root."""
        before = self.current()
        rounding = self._pipeline.rounding
        assert rounding is not None, "only runs with light members have aggregates"
        if before.root() != from_root or not self._store.has(root):
            return None
        try:
            aggregate = rounding.decode(map_file(self._store.path(root)), before)
        except DecodeError as error:
            what = f"the validators' aggregate of round {round_} is malformed: {error.what}"
            raise HaltError(what, where="node", code="accepted-payload-malformed") from None
        self._drop_candidate()
        inputs = RoundInputs(round_, from_root, ledger, aggregate=root)
        return self._commit(self._step(aggregate, inputs))

    def _aggregate(
        self, updates: Sequence[tuple[PeerId, PayloadReader]], inputs: RoundInputs
    ) -> RoundAggregate:
        pipeline = self._pipeline
        return aggregate_round(
            self.current(),
            updates,
            rule=pipeline.rule,
            f=inputs.f,
            outer=pipeline.outer,
            ledger=inputs.ledger,
            bounds_tensors=pipeline.bounds_tensors,
        )

    def _step(self, aggregate: RoundAggregate, inputs: RoundInputs) -> _Candidate:
        """Take the outer step."""
        stream = step_stream(self.current(), aggregate, self._pipeline.outer, inputs.ledger)
        # Only now is it known whether the previous state beats the current one.
        _save_missing(self._checkpoints, self._previous, only_if=self.retention.is_best)
        self._previous = None  # frees its image. Peers ask for the newest signed state, the current
        image = None
        if self._images and self._schedule.wants_image(stream.file_bytes):
            image = self._images.claim(stream.file_bytes)
        if image is None:
            path = self._checkpoints.draft(stream.write)
            stored = _stored(stream.load(path), path)
        else:
            stored = StoredState(*image.fill(stream.file_bytes, stream.fill), image.path)
        stored.state.root()  # cached before the event loop can ask for it
        return _Candidate(inputs, stored, image, aggregate.advanced)

    def _commit(self, candidate: _Candidate) -> AppliedRound:
        """Continue from a candidate, and record its round or write its checkpoint."""
        inputs = candidate.inputs
        # The state before this round is signed, so no rollback can need an earlier checkpoint.
        self._log.drop(before=self._saved_round)
        if self._unsaved and self.retention.names(self.current().round - 1):
            self._save_current()  # a script names a round only once it has seen its model
        size = self._pipeline.codec.payload_bytes(self.current().layout)
        round_bytes = size * max(len(inputs.accepted), 1)
        is_due = self._schedule.is_due(self._saved_round, inputs.ledger.round, round_bytes)
        is_due = is_due or self.retention.names(inputs.round)
        if candidate.image is not None and not is_due:
            try:
                self._log.append(inputs, self._store.path)
            except StorageError:  # such as a payload that was pruned during the step
                is_due = True
        self._install(candidate, is_due=is_due)
        return AppliedRound(inputs.round, self.current().root(), candidate.advanced)

    def _install(self, candidate: _Candidate, *, is_due: bool) -> None:
        """Make a candidate the current state. One in an image gets a checkpoint if ``is_due``."""
        stored = candidate.stored
        image = candidate.image
        if image is None:
            stored = self._checkpointed(stored, stored.path.replace)
        elif is_due:
            with self._schedule.pace.saving(image.capacity):
                stored = self._checkpointed(stored, image.copy_to)
        self._unsaved = None if is_due else image
        self._previous = self.saved()
        self._set_current(stored)

    def _checkpointed(self, stored: StoredState, write: Callable[[Path], object]) -> StoredState:
        path = self._checkpoints.save(Round(stored.state.round), write)
        self._saved_round = stored.state.round
        return replace(stored, path=path.absolute())

    @property
    def is_replayed_on_restart(self) -> bool:
        """Whether ``save_final`` has anything to do."""
        return bool(self._log.rounds())

    def save_final(self) -> None:
        """Give the current state, which is signed, a checkpoint if it has none.

        The state before it gets one too, or ``verify`` could repeat no round after pruning.
        """
        _save_missing(self._checkpoints, self._previous, only_if=lambda _: True)
        self._save_current()
        self._log.drop()

    def _save_current(self) -> None:
        if self._unsaved is not None:
            self._current = self._checkpointed(self.saved(), self._unsaved.copy_to)
            self._unsaved = None


def ledger_fields(
    run: RunSpec,
    before: AgreedState,
    round_: int,
    summary: LedgerSummary,
    steps: Iterable[tuple[str, int]] = (),
    left_out: tuple[str, ...] = (),
) -> LedgerFields:
    """Return the ledger's part of the agreed state after a decided round."""
    return LedgerFields(
        round=round_ + 1,
        inner_step=before.inner_step + run.training.inner_steps * run.rounds_per_ledger_round,
        pass_index=summary.pass_index,
        cursor=summary.cursor,
        membership_digest=summary.membership_digest,
        credit_digest=summary.credit_digest,
        steps=dict(steps),
        weights=run.aggregation.member_weights or {},
        left_out=left_out,
    )


def round_inputs(run: RunSpec, before: AgreedState, effect: Advance) -> RoundInputs:
    """Return what the state after a round follows from, for a node that has its payloads."""
    ledger = ledger_fields(run, before, effect.round, effect.ledger, effect.steps, effect.left_out)
    accepted = tuple((PeerId(item.author), item.payload_root) for item in effect.accepted)
    return RoundInputs(effect.round, effect.from_root, ledger, accepted, effect.f)


def _save_missing(
    checkpoints: CheckpointStore, stored: StoredState | None, only_if: Callable[[int], bool]
) -> None:
    """Give a state a checkpoint if it has none. ``only_if`` takes the round that led to it."""
    if stored is None:
        return
    number = stored.state.round
    if number not in (0, *checkpoints.rounds()) and only_if(number - 1):
        checkpoints.save(Round(number), stored.state.encode_chunks())


def _stored(state: AgreedState, path: Path) -> StoredState:
    try:
        return StoredState(state, path.open("rb"), path.absolute())
    except OSError as error:
        raise storage_error(error, path, "reading the agreed state") from error

"""Hold the agreed state of one node: validate payloads, apply rounds and write checkpoints.

The slow methods run on the worker thread, so that tensor work never delays a vote. Payloads are
validated and aggregated block by block.

``StateDisk`` makes a root durable before it is reported, and the state before it. With screening,
the next state is first a *candidate*, which is not computed again if the judges accept it.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from torchbft.node import model_checks
from torchbft.node.machine_share import MachineShare
from torchbft.node.payload_readers import PayloadReaders
from torchbft.node.replay_log import RoundInputs
from torchbft.node.start_state import StartState
from torchbft.node.state_disk import DraftState, StateDisk, StoredState
from torchbft.primitives.errors import (
    DecodeError,
    HaltError,
    MisuseError,
    StorageError,
)
from torchbft.primitives.filemap import map_file
from torchbft.primitives.ids import PeerId, Round
from torchbft.primitives.runspec import RunSpec
from torchbft.protocols.round.ledger.state import LedgerSummary
from torchbft.protocols.round.roles.aggregates import SERVED_ROUNDS
from torchbft.protocols.round.roles.interface import Advance
from torchbft.storage.payloads import PayloadStore, check_file
from torchbft.tensors.advance import LedgerFields, aggregate_round, step_stream
from torchbft.tensors.compression.reader import PayloadReader
from torchbft.tensors.layout import StateLayout
from torchbft.tensors.pipeline import UpdatePipeline
from torchbft.tensors.state import AgreedState
from torchbft.tensors.step.round_aggregate import Advanced, RoundAggregate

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
class _Candidate:
    """A next state, with what it follows from.

    Attributes:
        rounded: In a run with light members, the encoded aggregate if this node computed it.
    """

    inputs: RoundInputs
    draft: DraftState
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

    Attributes:
        start: The state before round 0.
        disk: The later states and rounds that a restart finds.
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
        self.start = StartState(run, pipeline.rule, folder)
        self.disk = StateDisk(run, folder, store, share)
        self._readers = PayloadReaders(run, pipeline, store)
        self._previous: StoredState | None = None
        self._current: StoredState | None = None
        self._candidate: _Candidate | None = None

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

    def _set_current(self, stored: StoredState) -> None:
        first = self.start.stored if stored.state.layout.format.omits_frozen_tensors else None
        self._current = replace(stored, start=first.file if first else None)
        self._readers.forget()
        self._drop_candidate()

    def resume(self, on_replay: Callable[[int], None] = lambda round_: None) -> bool:
        """Load the newest readable checkpoint, and replay the rounds since. Return ``ready``.

        The state before the newest is loaded too. Its root may be the newest signed one, which
        lagging peers request.

        Args:
            on_replay: Called with the number of each round before it is replayed.
        """
        if self.start.is_unconfirmed_on_disk():  # the script may have been corrected since
            return False
        self.start.stored = self.disk.load(self.start.path, {})
        self._restore(math.inf, on_replay)
        return self.ready

    def _restore(self, last: float, on_replay: Callable[[int], None]) -> None:
        """Continue from the newest state of at most ``last`` rounds that the disk can give."""
        saved = self.disk.states(last, self.start.stored)
        recorded = self.disk.log.rounds()
        if (newest := next(saved, None)) is None:
            return
        if recorded and recorded[-1] < newest.state.round:  # they lead to the state before it
            self._restore(newest.state.round - 1, on_replay)
            self._previous = self._current
        else:
            self._previous = next(saved, None)
        self._set_current(newest)
        self.disk.continue_from(newest.state)
        try:
            for round_ in (x for x in recorded if newest.state.round <= x < last):
                inputs = self.disk.log.read(round_)
                if inputs is not None and inputs.from_root == self.current().root():
                    on_replay(round_)
                    self._replay(inputs)
        except (DecodeError, StorageError) as error:
            self.disk.load_errors.append(str(error))

    def _replay(self, inputs: RoundInputs) -> None:
        """Repeat a recorded round. Raises StorageError or DecodeError if a file is damaged."""
        before = self.current()
        pipeline = self._pipeline

        def checked(root: bytes) -> Path:
            check_file(path := self.disk.log.payload(inputs.round, root), root)
            return path

        if pipeline.rounding is not None:
            aggregate = pipeline.rounding.decode(map_file(checked(inputs.aggregate)), before)
        else:
            updates = [
                (peer, pipeline.codec.open(checked(root), before.layout, validated=True))
                for peer, root in inputs.accepted
            ]
            aggregate = self._aggregate(updates, inputs)
        self._install(self._step(aggregate, inputs).draft, is_due=False)

    def attach(self, initial: AgreedState, *, is_pending: bool = False) -> bool:
        """Start from the trainer's initial state, or check it against the resumed one.

        The run file may name a different start state; see ``missing_start_root``. A start state
        that ``is_pending`` may be replaced until ``StartState.confirm``.

        Returns:
            Whether ``initial`` became the agreed state.

        Raises:
            ConfigError: The resumed state has a different architecture.
        """
        if self.state is None:
            self._set_current(self.start.propose(initial, is_pending=is_pending))
            return True
        model_checks.check_architecture(self.state.layout, initial.layout)
        return False

    def expect(self, layout: StateLayout) -> None:
        """Like ``attach``, for a trainer without weights.

        Unless this member has resumed, it is not ``ready`` until the start state has been fetched.
        """
        self.start.expected = layout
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
            return bytes.fromhex(named) if named and self.start.expected else None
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
            return self.start.stored
        known = (self._current, self._previous, self.start.stored)
        return next((entry for entry in known if entry and entry.state.root() == root), None)

    def adopt(self, state: AgreedState) -> None:
        """Continue from a state whose root the caller has checked against a signed one.

        Checkpoints of later rounds are deleted, or a restart would resume from them.

        Raises:
            HaltError: The state belongs to a different model than the local trainer's.
        """
        self.start.check(state, self.state, is_missing=bool(self.missing_start_root))
        self.disk.delete_after(state)
        stored = self.start.adopt(state, self.state)
        self._set_current(stored or self.disk.save(state, self.start.initial_values))
        self.start.delete_own()
        self._previous = None
        self.disk.continue_from(state)
        self.disk.log.drop()

    def rollback(self, round_: int) -> bool:
        """Undo a round that was voided after it was decided, and return whether it had been
        applied.
        """
        if self._candidate is not None and self._candidate.inputs.round == round_:
            self._drop_candidate()
        if self.state is None or self.state.round != round_ + 1:
            return False
        before = self._previous or next(self.disk.states(round_, self.start.stored), None)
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
            return self._candidate.draft.stored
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
        return self._candidate.draft.stored

    def _drop_candidate(self) -> None:
        if self._candidate is not None:
            self._candidate.draft.discard()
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
        self.disk.save_missing(self._previous, only_best=True)
        self._previous = None  # frees its image. Peers ask for the newest signed state, the current
        draft = self.disk.draft(stream)
        draft.stored.state.root()  # cached before the event loop can ask for it
        return _Candidate(inputs, draft, aggregate.advanced)

    def _commit(self, candidate: _Candidate) -> AppliedRound:
        """Continue from a candidate, and record its round or write its checkpoint."""
        inputs = candidate.inputs
        self._current = self.disk.settle(self.saved())
        size = self._pipeline.codec.payload_bytes(self.current().layout)
        is_due = self.disk.record(candidate.draft, inputs, size)
        self._install(candidate.draft, is_due=is_due)
        return AppliedRound(inputs.round, self.current().root(), candidate.advanced)

    def _install(self, draft: DraftState, *, is_due: bool) -> None:
        stored = self.disk.install(draft, is_due=is_due)
        self._previous = self.saved()
        self._set_current(stored)

    def save_final(self) -> None:
        """Give the current state, which is signed, a checkpoint if it has none.

        The state before it gets one too, or ``verify`` could repeat no round after pruning.
        """
        self.disk.save_missing(self._previous)
        self._current = self.disk.save_current(self.saved())
        self.disk.log.drop()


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

"""Hold the agreed state of one node: validate payloads, apply rounds and write checkpoints.

The slow methods run on the worker thread, so that tensor work never delays a vote. Payloads are
validated and aggregated block by block from their files, and the next state goes block by block
to its checkpoint. A state is only ever a memory map of that file, so a round needs little more
memory than its aggregate.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from io import BufferedReader
from pathlib import Path

import torch

from torchbft.primitives.errors import (
    ConfigError,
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
from torchbft.storage.checkpoints import CheckpointStore
from torchbft.storage.fsync import storage_error
from torchbft.storage.payloads import PayloadStore
from torchbft.storage.retention import Retention
from torchbft.tensors.advance import Advanced, LedgerFields, aggregate_round, step_stream
from torchbft.tensors.compression.reader import PayloadReader
from torchbft.tensors.exact import spans
from torchbft.tensors.files.state_file import START_FILE
from torchbft.tensors.files.tensor_file import STREAMED_VALUES, evict_tensor
from torchbft.tensors.layout import StateLayout, first_difference
from torchbft.tensors.pipeline import UpdatePipeline
from torchbft.tensors.state import AgreedState, is_start_state
from torchbft.tensors.step.round_aggregate import RoundAggregate
from torchbft.tensors.workspace import lazy_zeros

START = START_FILE
"""The file of the state before round 0. Never pruned, because the verifier replays the run from it.
"""
START_ROUNDING = 1e-4
"""How far two initial models may differ, relative to a tensor's largest value. Normal samples drawn
with and without AVX2 differ by about 1e-6.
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
    """An agreed state with its open file, which stays readable even after it is deleted.

    The node passes the file to the trainer, so it never encodes a model on the event loop.
    """

    state: AgreedState
    file: BufferedReader
    start: BufferedReader | None = None
    """In a version 2 run, the file of the start state, which holds the frozen tensors."""


class ModelStore:
    """The agreed state after ``state.round`` rounds, backed by the checkpoints of a peer directory.

    Args:
        run: The run file.
        pipeline: The run's codec, aggregation rule and outer optimizer.
        folder: The peer directory.
        store: Holds the payloads to validate and aggregate.
    """

    def __init__(
        self, run: RunSpec, pipeline: UpdatePipeline, folder: Path, store: PayloadStore
    ) -> None:
        self._run, self._pipeline, self._store = run, pipeline, store
        self.start_path = folder / START
        self.retention = Retention(run, folder)
        self._checkpoints = CheckpointStore(folder / "checkpoints", choose=self.retention.choose)
        self._own_start_path = self.start_path.with_suffix(".own")
        self._validated: set[bytes] = set()
        """Payloads that were validated since the last round was applied."""
        self._start: StoredState | None = None
        self._previous: AgreedState | None = None
        self._current: StoredState | None = None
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

    def _set_current(self, state: AgreedState, path: Path) -> None:
        """Continue from a state that is saved at ``path``."""
        first = self._start if state.layout.format.omits_frozen_tensors else None
        self._current = StoredState(state, _open(path), first.file if first else None)

    def _set_start(self, start: AgreedState, path: Path) -> None:
        start.save(path)
        self._start = StoredState(start.remap(path, {}), _open(path))
        self._set_current(self._start.state, path)

    def _load(self, path: Path) -> AgreedState | None:
        """Load a state, or return None if its file is missing or unreadable."""
        try:
            if path.exists():
                return AgreedState.load(path, initial_values=self._initial_values, trusted=True)
        except (DecodeError, StorageError) as error:
            self.load_errors.append(str(error))
        return None

    def resume(self) -> bool:
        """Load the newest readable checkpoint, and return whether there was one.

        The checkpoint before it is loaded too. Its root may be the newest signed one, which lagging
        peers request.
        """
        if (start := self._load(self.start_path)) is not None:
            self._start = StoredState(start, _open(self.start_path))
        saved = self._saved_states()
        for state, path in saved:
            self._set_current(state, path)
            self._previous = next((before for before, _ in saved), None)
            break
        return self.ready

    def _saved_states(self) -> Iterator[tuple[AgreedState, Path]]:
        """Yield the readable states on disk, newest first."""
        for path in map(self._checkpoints.path, reversed(self._checkpoints.rounds())):
            if (state := self._load(path)) is not None:
                yield state, path
        if self._start is not None:
            yield self._start.state, self.start_path

    def attach(self, initial: AgreedState) -> bool:
        """Start from the trainer's initial state, or check it against the resumed one.

        The run file may name a different start state; see ``missing_start_root``.

        Returns:
            Whether ``initial`` became the agreed state.

        Raises:
            ConfigError: The resumed state has a different architecture.
        """
        if self.state is None:
            is_start = self._run.task.start_root in ("", initial.root().hex())  # caches the root
            self._set_start(initial, self.start_path if is_start else self._own_start_path)
            return True
        self._check_architecture(self.state.layout, initial.layout)
        return False

    def expect(self, layout: StateLayout) -> None:
        """Like ``attach``, for a trainer without weights.

        Unless this member has resumed, it is not ``ready`` until the start state has been fetched.
        """
        self.expected = layout
        if self.state is not None:
            self._check_architecture(self.state.layout, layout)

    def _check_architecture(self, agreed: StateLayout, own: StateLayout) -> None:
        if own.architecture == agreed.architecture:
            return
        hint = (
            "a new model needs a new run: change the seed in run.toml, sign it with torchbft admit,"
            " and start again"
        )
        what = f"the model's architecture is not the run's: {first_difference(agreed, own)}"
        raise ConfigError(what, hint=hint, code="model-mismatch")

    @property
    def missing_start_root(self) -> bytes | None:
        """The run file's start root if the local initial model has another one, else None.

        That state must then be fetched: equal seeds give bitwise identical weights only on the same
        type of CPU.
        """
        named, state = self._run.task.start_root, self.state
        if state is None:
            return bytes.fromhex(named) if named and self.expected else None
        if not named or state.round or state.root().hex() == named:
            return None
        return bytes.fromhex(named)

    def payload_error(self, root: bytes) -> str | None:
        """Return why a stored payload is malformed, None if it is valid, or ``EVICTED``."""
        try:
            self._open_payload(root)
        except DecodeError as error:
            return error.what
        except StorageError:
            if self._store.has(root):
                raise
            return EVICTED
        return None

    def _open_payload(self, root: bytes) -> PayloadReader:
        """Raises DecodeError for a malformed payload, and StorageError for a damaged file."""
        layout, codec = self.current().layout, self._pipeline.codec
        limit = min(self._run.transport.max_payload_bytes, self.max_payload_bytes)
        if self._store.length(root) > limit:
            raise DecodeError("oversized")
        self._store.chunks(root)  # hashes a file that was stored before this process started
        try:
            reader = codec.open(self._store.path(root), layout, validated=root in self._validated)
        except DecodeError:
            self._store.check(root)  # do not blame the author for damage on the local disk
            raise
        self._store.make_permanent(root)
        self._validated.add(root)
        return reader

    def by_root(self, root: bytes) -> AgreedState | None:
        """Return the current, previous or start state if it has this root, else None."""
        known = (self.state, self._previous, self._start and self._start.state)
        return next((state for state in known if state and state.root() == root), None)

    def adopt(self, state: AgreedState) -> None:
        """Continue from a state whose root the caller has checked against a signed one.

        Checkpoints of later rounds are deleted, or a restart would resume from them.

        Raises:
            HaltError: The state belongs to a different model than the local trainer's.
        """
        self._check_same_model(state)
        for later in self._checkpoints.rounds():
            if later > state.round:
                self._checkpoints.path(later).unlink(missing_ok=True)
        if self._start is not None and state.root() == self._start.state.root():
            state = self._start.state
            self._set_current(state, self.start_path)
        elif state.root().hex() == self._run.task.start_root:
            self._set_start(state, self.start_path)
        else:
            self._save(state)
        self._own_start_path.unlink(missing_ok=True)
        self._previous = None

    def _check_same_model(self, state: AgreedState) -> None:
        if self.state is None and self.expected is not None:
            self._check_architecture(state.layout, self.expected)
            if not is_start_state(state, self._pipeline.rule):
                raise HaltError(
                    "the pinned start state holds more than weights, such as outer momentum",
                    where="task.start_root",
                    hint="create the run with torchbft init --weights",
                    code="initial-weights-mismatch",
                )
            return
        if self.state is not None and state.layout.architecture != self.state.layout.architecture:
            raise HaltError(
                "the model's architecture differs from the other members'",
                where="initial model",
                hint="build it as the other members do, or use the run's task",
                code="model-mismatch",
            )
        if self.missing_start_root and not _differs_only_by_rounding(self.current(), state):
            raise HaltError(
                f"the initial weights (root {self.current().root().hex()[:16]}…) differ from the"
                f" run file's (root {state.root().hex()[:16]}…) by more than rounding",
                where="initial model",
                hint="use the task and the torch version that the run was created with",
                code="initial-weights-mismatch",
            )
        if self.missing_start_root or self._start is None:
            return
        own, agreed = self._start.state.layout, state.layout
        for spec in agreed.frozen:
            if not own.is_initial(spec, agreed.initial_digest[spec.name]):
                raise HaltError(
                    f"the frozen tensor {spec.name!r} differs from the other members'",
                    where="initial model",
                    hint="frozen tensors are not sent: load the same pretrained weights or use the"
                    f" same seed, delete {self.start_path} and the checkpoints, and join again",
                    code="frozen-tensor-mismatch",
                )

    def _save(self, state: AgreedState) -> None:
        path = self._checkpoints.save(Round(state.round), state.encode_chunks())
        self._set_current(state.remap(path, self._initial_values), path)
        self._validated.clear()

    def rollback(self, round_: int) -> bool:
        """Undo a round that was voided after it was decided, and return whether it had been
        applied.
        """
        if self.state is None or self.state.round != round_ + 1:
            return False
        saved = (state for state, _ in self._saved_states() if state.round <= round_)
        before = self._previous or next(saved, None)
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
        """Aggregate a decided round, take the outer step and write the checkpoint.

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
        before = self.current()
        if before.root() != from_root:
            return None
        updates = []
        for peer, root in accepted:
            try:
                updates.append((peer, self._open_payload(root)))
            except DecodeError as error:
                raise HaltError(
                    f"the accepted payload of {peer} is malformed: {error.what}",
                    where="node",
                    code="accepted-payload-malformed",
                ) from None
            except StorageError:
                if self._store.has(root):
                    raise
                return None
        pipeline = self._pipeline
        aggregate = aggregate_round(
            before, updates, rule=pipeline.rule, f=f, outer=pipeline.outer, ledger=ledger
        )
        if pipeline.rounding is None:
            return self._step(round_, aggregate, ledger)
        encoded = pipeline.rounding.encode(aggregate)
        del aggregate  # before its rounded copy is allocated
        root = self._store.put(encoded, Round(round_ + SERVED_ROUNDS), transient=True)
        applied = self._step(round_, pipeline.rounding.decode(encoded, before), ledger)
        return replace(applied, aggregate=(root, len(encoded)))

    def apply_aggregate(
        self, round_: int, from_root: bytes, root: bytes, ledger: LedgerFields
    ) -> AppliedRound | None:
        """Like ``apply``, for a light member that has fetched the aggregate with this root."""
        before, rounding = self.current(), self._pipeline.rounding
        assert rounding is not None, "only runs with light members have aggregates"
        if before.root() != from_root or not self._store.has(root):
            return None
        try:
            aggregate = rounding.decode(map_file(self._store.path(root)), before)
        except DecodeError as error:
            what = f"the validators' aggregate of round {round_} is malformed: {error.what}"
            raise HaltError(what, where="node", code="accepted-payload-malformed") from None
        return self._step(round_, aggregate, ledger)

    def _step(self, round_: int, aggregate: RoundAggregate, ledger: LedgerFields) -> AppliedRound:
        before = self.current()
        stream = step_stream(before, aggregate, self._pipeline.outer, ledger)
        path = self._checkpoints.save(Round(ledger.round), stream.write)
        after = stream.load(path)
        root = after.root()  # cached before the event loop can ask for it
        self._set_current(after, path)
        self._validated.clear()
        self._previous = before
        return AppliedRound(round_, root, aggregate.advanced)


def ledger_fields(
    run: RunSpec,
    before: AgreedState,
    round_: int,
    summary: LedgerSummary,
    steps: Iterable[tuple[str, int]] = (),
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
    )


def _differs_only_by_rounding(own: AgreedState, other: AgreedState) -> bool:
    """Return whether two start states are the same random draw, rounded by different CPUs.

    Without this check, the author of the run file could name initial weights of their own choosing.
    """
    for spec in own.layout.all_tensors:
        tolerance = 0.0 if spec.kind == "int_buffer" else START_ROUNDING
        if not _is_close(own.value(spec.name), other.value(spec.name), tolerance):
            return False
    zeros_D = lazy_zeros(other.layout.parameter_count)
    alike = replace(
        own,
        layout=other.layout,
        parameters_D=other.parameters_D,
        float_buffers_B=other.float_buffers_B,
        int_buffers_I=other.int_buffers_I,
        outer_momentum_D=zeros_D,
        rule_state=dict.fromkeys(own.rule_state, zeros_D),
    )
    return alike.root() == other.root()


def _is_close(mine: torch.Tensor, theirs: torch.Tensor, tolerance: float) -> bool:
    """Compare flat tensors in blocks, relative to the largest of ``mine``, or as integers."""
    errors, largest = [], []
    for span in spans(len(mine), STREAMED_VALUES):
        if tolerance:
            errors.append((mine[span].float() - theirs[span]).abs().max())
            largest.append(mine[span].abs().max())
        elif not torch.equal(mine[span].long(), theirs[span].long()):
            return False
        evict_tensor(mine[span])
        evict_tensor(theirs[span])
    return not errors or bool(torch.stack(errors).max() <= tolerance * torch.stack(largest).max())


def _open(path: Path) -> BufferedReader:
    try:
        return path.open("rb")
    except OSError as error:
        raise storage_error(error, path, "reading the agreed state") from error

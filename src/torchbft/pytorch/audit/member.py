"""One member's audit duties: keep its transcripts, open them, and replay the other members."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from torchbft.primitives import wire
from torchbft.primitives.digests import payload_root
from torchbft.primitives.errors import DecodeError, StorageError
from torchbft.primitives.filemap import map_file
from torchbft.primitives.printable import printable_record
from torchbft.primitives.runspec import RunSpec
from torchbft.primitives.wire import Count, Wire
from torchbft.protocols.round.features.audit import commitments
from torchbft.protocols.round.features.audit.interface import AuditResult, AuditTask, Duty
from torchbft.protocols.round.features.audit.records import AuditSettings, Claim
from torchbft.pytorch.audit import snapshots
from torchbft.pytorch.audit.audited_round import AuditedRound
from torchbft.pytorch.audit.bundle import BundleWriter, read_sections, read_snapshot
from torchbft.pytorch.audit.evidence import write_evidence
from torchbft.pytorch.audit.generators import checking_step
from torchbft.pytorch.audit.opening import (
    Opening,
    OpeningHeader,
    Transcript,
    header_limit,
    read_opening,
)
from torchbft.pytorch.audit.replica import Replica, Steps, Subject
from torchbft.pytorch.audit.snapshots import Snapshot
from torchbft.pytorch.data import Batch, MapStyle
from torchbft.pytorch.hooks import TrainBatch
from torchbft.pytorch.links.base import RoundStart, TrainerHook
from torchbft.pytorch.round.local_round import Contribution, standard_tensor_defaults
from torchbft.pytorch.task import Task
from torchbft.storage.audit_files import AuditFiles, AuditJob
from torchbft.storage.fsync import replace_file
from torchbft.tensors.state import AgreedState

MAX_JOB_BYTES = 1 << 20

_log = logging.getLogger(__name__)
_log.addFilter(printable_record)


class OwnRecord(Wire, frozen=True):
    """What a member needs to repeat one of its rounds. Its file also holds the round's carry.

    Attributes:
        previous: The trace root of the round whose carry it began with. Empty if there was none.
        threads: torch's thread count, on which the bits of native arithmetic depend.
    """

    transcript: Transcript
    previous: bytes
    threads: Count


class OwnRounds:
    """A member's stored transcripts.

    Only digests are kept. The states are computed again if a round is disputed, which gives the
    same bits on the same machine.
    """

    def __init__(self, files: AuditFiles, steps: int) -> None:
        self._files, self._steps = files, steps

    def save(self, number: int, record: OwnRecord, carry: Snapshot) -> None:
        """Store a round durably. An earlier attempt at it was never submitted, and is deleted."""

        def fill(path: Path) -> None:
            with path.open("wb") as file:
                writer = BundleWriter(file)
                writer.add_snapshot(carry)
                writer.add([wire.encode(record)])
                writer.close()

        self._files.prune_own(lambda earlier, _: earlier != number)
        replace_file(self._files.own_path(number, record.transcript.root()), fill)

    def root_of(self, number: int) -> bytes:
        """Return the trace root of a stored round, or nothing."""
        return dict(self._files.own()).get(number, b"")

    def load(self, root: bytes) -> tuple[OwnRecord, Snapshot]:
        """Return the record and the carry with a trace root. Raises StorageError without them."""
        for number in (number for number, known in self._files.own() if known == root):
            with suppress(OSError, DecodeError, ValueError):
                tensors, header = read_sections(map_file(self._files.own_path(number, root)))
                record = wire.decode(header, OwnRecord, limit=header_limit(self._steps))
                carry, transcript = read_snapshot(tensors), record.transcript
                if (transcript.root(), transcript.carry_root) == (root, snapshots.digest(carry)):
                    return record, carry
        what = f"this member's transcript {root.hex()[:16]}… is missing or damaged"
        raise StorageError(what, where=str(self._files.directory("own")), code="transcript-lost")


class MemberRound(AuditedRound):
    """The member's own training. It takes its carry from, and stores each round in, ``own``."""

    own: OwnRounds
    carries: bool

    def resume(self, state: AgreedState) -> None:
        """Continue from an agreed state. Unlike without audits, a restart loses no local state."""
        self.load(state)

    def begin(self, start: RoundStart) -> None:
        """Begin a round from the carry of the last accepted update."""
        self._previous, carry = self.own.root_of(start.last_accepted) * self.carries, Snapshot()
        try:
            carry = self.own.load(self._previous)[1] if self._previous else {}
        except StorageError as error:
            _log.warning("%s, so its residual and kept optimizer state restart at zero", error)
        if not carry or snapshots.has_nan(carry):
            self._previous, carry = b"", {}
        self.begin_with(start, carry)

    def finish(self) -> Contribution:
        """Return the round's contribution, once the member could answer an audit of it."""
        contribution = super().finish()
        if self.transcript is None:
            return contribution
        record = OwnRecord(self.transcript, self._previous, torch.get_num_threads())
        try:
            self.own.save(self._round, record, self.carry)
        except (OSError, StorageError) as error:
            return replace(contribution, fault=f"cannot store the round's transcript: {error}")
        return contribution

    @property
    def state(self) -> AgreedState:
        """The latest agreed state."""
        return self._state


class MemberAudits:
    """Connects one member's trainer to the audits of a run.

    Args:
        task: The task that the run pins.
        run: The run's settings. It must have audits.
        name: The member's name.
        folder: Its peer directory.
        train_set: The assigned dataset, if it is not ``task.train_set``.
        hook: A simulated attacker, which cheats again when the member repeats its own round.

    Attributes:
        replica: The second copy of the model, on which replays run.
    """

    def __init__(
        self,
        task: Task,
        run: RunSpec,
        name: str,
        folder: Path,
        train_set: MapStyle | None = None,
        hook: TrainerHook | None = None,
    ) -> None:
        settings = AuditSettings.from_run(run)
        assert settings is not None
        assert run.audit is not msgspec.UNSET
        self._run, self._table, self._settings = run, run.audit, settings
        self._name, self._hook, self._files = name, hook, AuditFiles(folder)
        self._own = OwnRounds(self._files, run.training.inner_steps)
        self.replica = Replica(task, run, train_set)
        self._round: MemberRound | None = None

    def local_round(
        self,
        model: nn.Module,
        optimizers: Sequence[Optimizer],
        schedulers: object,
        run: RunSpec,
        **options: Any,
    ) -> MemberRound:
        """Create the member's ``LocalRound``. A task has no schedulers."""
        work = self._round = MemberRound(model, optimizers, run, **options)
        work.member, work.own, work.carries = self._name, self._own, self._settings.carries
        return work

    def recording(self, train: TrainBatch) -> TrainBatch:
        """Wrap the member's training step, so that the transcript gets its losses."""

        def recorded(batch: Batch, *, round: int, index: int, base: int) -> Tensor:
            assert self._round is not None, "local_round has been called"
            with checking_step(self._run, round, index, self._name, self._hook):
                self._round.record(loss := train(batch, round=round, index=index, base=base))
            return loss

        return recorded

    def run_job(self, request: bytes) -> Steps[bytes]:
        """Handle an ``AuditJob``, and return its encoded ``AuditResult``."""
        job = wire.decode(request, AuditJob, limit=MAX_JOB_BYTES)
        return wire.encode((yield from self.run_task(job.task, Path(job.payload))))

    def run_task(self, task: AuditTask, payload: Path) -> Steps[AuditResult]:
        """Do one audit duty. Raises if this member lacks a file that it needs."""
        if task.duty == Duty.ANSWER:
            transcript = self._own.load(task.claim.trace_root)[0].transcript
            return AuditResult(
                witness=transcript.witness,
                states_root=commitments.states_root(transcript.states),
                carry_root=transcript.carry_root,
            )
        if task.duty in (Duty.OPEN_CARRY, Duty.OPEN_ALL):
            return (yield from self._open(task.claim, is_full=task.duty == Duty.OPEN_ALL))
        state, data = self._start_state(task.claim), memoryview(b"")
        if task.opening_root:
            data = _read_checked(self._files.path("openings", task.opening_root), task.opening_root)
        if task.duty == Duty.REPLAY:
            return (yield from self._replay(task.claim, state, data, payload))
        return (yield from self._judge(task, state, data))

    @standard_tensor_defaults()
    def _start_state(self, claim: Claim) -> AgreedState:
        known = self._round.state if self._round else self.replica.initial
        path = self._files.path("states", claim.start_root)
        values = known.initial_values
        state = AgreedState.load(path, known.layout, initial_values=values, trusted=True)
        if state.root() != claim.start_root:
            raise StorageError("this file is damaged", where=str(path), code="corrupt-file")
        return state

    def _open(self, claim: Claim, *, is_full: bool) -> Steps[AuditResult]:
        record, link, carry = self._own.load(claim.trace_root)[0], b"", Snapshot()
        if record.previous:
            earlier, carry = self._own.load(record.previous)
            link = earlier.transcript.steps_root()
        draft = self._files.directory("openings") / "own.part"
        with draft.open("wb") as file:
            writer = BundleWriter(file)
            writer.add_snapshot(carry)
            transcript = record.transcript if is_full else None
            if is_full and not self._settings.exact:
                subject = Subject(claim, self._start_state(claim), carry)
                transcript = yield from self._repeat(subject, record, writer)
            writer.add([wire.encode(OpeningHeader(link, transcript))])
            writer.close()
        data = map_file(draft)
        root = payload_root(data)
        replace_file(self._files.path("openings", root), draft.replace)
        return AuditResult(opening_root=root, opening_length=data.nbytes)

    def _repeat(self, subject: Subject, record: OwnRecord, out: BundleWriter) -> Steps[Transcript]:
        """Train the member's own round again, write each state, and return all their digests."""
        replica, work = self.replica, self.replica.work
        replica.begin(subject, self._hook)
        work.keeps_gradient = True
        for _ in range(subject.claim.steps):
            threads = torch.get_num_threads()
            torch.set_num_threads(record.threads)
            try:
                list(replica.step())
            finally:
                torch.set_num_threads(threads)
            out.add_snapshot(replica.state())
            yield
        transcript = msgspec.structs.replace(record.transcript, states=tuple(work.step_digests))
        if record.transcript not in (transcript, transcript.shortened()):
            raise StorageError(
                f"round {subject.claim.round} now gives another result, so this member cannot"
                " answer its audit",
                hint="use the machine and the torch version that trained that round",
                code="not-reproducible",
            )
        return transcript

    @standard_tensor_defaults()
    def _read(self, data: memoryview, claim: Claim, state: AgreedState, *, full: bool) -> Opening:
        return read_opening(data, claim, state.layout, is_full=full, is_exact=self._settings.exact)

    def _replay(
        self, claim: Claim, state: AgreedState, data: memoryview, payload: Path
    ) -> Steps[AuditResult]:
        replica, settings = self.replica, self._settings
        try:
            carry = self._read(data, claim, state, full=False).carry if settings.carries else {}
            own = yield from replica.replay(Subject(claim, state, carry))
        except DecodeError as error:
            _log.warning("audit of %s in round %d: %s", claim.member, claim.round, error.what)
            return AuditResult(is_failure=True)
        is_match = payload_root(own.payload) == claim.payload_root
        if (
            carry or replica.work.carry
        ):  # the next one is not opened, so only equal bits vouch for it
            is_match = is_match and own.trace_root == claim.trace_root
        elif settings.exact:
            is_match = is_match and (not settings.carries or own.trace_root == claim.trace_root)
        elif not is_match:
            with suppress(StorageError, DecodeError):  # without the payload, the dispute decides
                distance = replica.payload_distance(_read_checked(payload, claim.payload_root), own)
                is_match = distance <= self._table.round_tolerance
        transcript = replica.work.transcript
        return AuditResult(not is_match, witness=transcript.witness if transcript else b"")

    def _judge(self, task: AuditTask, state: AgreedState, data: memoryview) -> Steps[AuditResult]:
        """Find a wrong step, or as a panel member check the one that the auditor named."""
        claim, replica, tolerance = task.claim, self.replica, self._table.tolerance
        is_panel, before = task.duty == Duty.JUDGE, None
        try:
            opening = self._read(data, claim, state, full=True)
        except DecodeError as error:
            _log.warning("audit of %s in round %d: %s", claim.member, claim.round, error.what)
            wrong: int | None = 0
        else:
            subject, transcript = Subject(claim, state, opening.carry), opening.transcript
            assert transcript is not None, "the opening is a full one"
            if self._settings.exact:
                last = task.step if is_panel else claim.steps + 1
                wrong = yield from replica.first_wrong_step(subject, transcript, last)
                before = (
                    (yield from replica.state_before(subject, wrong or 0)) if is_panel else None
                )
            elif is_panel:
                error_size = yield from replica.step_error(subject, opening, task.step, tolerance)
                wrong = task.step if error_size > tolerance else None
            else:
                wrong = yield from replica.worst_step(subject, opening, tolerance)
        if wrong is not None and is_panel and self._settings.exact:
            path = self._files.path("drafts", claim.digest())
            write_evidence(path, self._run, task, wrong, data, state, before)
        return AuditResult(wrong is not None, wrong or 0)


def _read_checked(path: Path, root: bytes) -> memoryview:
    """Map a file with a payload root. Damage on this disk must not be blamed on its author."""
    with suppress(OSError):
        if payload_root(data := map_file(path)) == root:
            return data
    raise StorageError("this file is missing or damaged", where=str(path), code="corrupt-file")

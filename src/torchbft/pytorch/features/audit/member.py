"""One member's audit duties: open its own rounds, and replay those of the other members."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import cast

import msgspec
import torch
from msgspec.structs import replace

from torchbft.primitives import wire
from torchbft.primitives.digests import payload_root
from torchbft.primitives.errors import DecodeError, StorageError
from torchbft.primitives.filemap import map_file
from torchbft.primitives.printable import printable_record
from torchbft.primitives.runspec import RunSpec
from torchbft.protocols.round.features.audit import commitments
from torchbft.protocols.round.features.audit.bisection import exhaustive_step
from torchbft.protocols.round.features.audit.interface import AuditResult, AuditTask, Duty
from torchbft.protocols.round.features.audit.records import AuditSettings, Claim
from torchbft.pytorch.features.audit.bundle import BundleWriter, read_sections, read_snapshot
from torchbft.pytorch.features.audit.evidence import write_evidence
from torchbft.pytorch.features.audit.opening import (
    NotedHeader,
    Opening,
    OpeningHeader,
    RoundNotes,
    read_opening,
    read_state,
)
from torchbft.pytorch.features.audit.own_rounds import OwnRecord, OwnRounds
from torchbft.pytorch.features.audit.replica import BaseReplica, Steps, Subject
from torchbft.pytorch.features.audit.snapshots import Snapshot
from torchbft.pytorch.features.audit.tolerance import Dispute
from torchbft.pytorch.links.base import TrainerHook
from torchbft.storage.audit_files import AuditFiles, AuditJob
from torchbft.storage.fsync import replace_file
from torchbft.tensors.defaults import standard_tensor_defaults
from torchbft.tensors.files.state_file import START_FILE
from torchbft.tensors.state import AgreedState

MAX_JOB_BYTES = 1 << 20

FAR_DRIFT = 0.02
"""A round that is further from its replay passes only once every one of its steps has."""

_log = logging.getLogger(__name__)
_log.addFilter(printable_record)


class AuditDuties:
    """Does the audit jobs of one member. All its ranks call the same methods.

    Args:
        replica: Runs the replays.
        run: The run's settings. It must have audits.
        folder: The member's directory, which only rank 0 uses.
        hook: A simulated attacker, which cheats again when the member repeats its own round.
        share_state: Gives every rank its form of rank 0's agreed state.

    Attributes:
        replica: As given.
        own: The member's stored rounds.
    """

    def __init__(
        self,
        replica: BaseReplica,
        run: RunSpec,
        folder: Path,
        hook: TrainerHook | None = None,
        share_state: Callable[[AgreedState | None], AgreedState] | None = None,
    ) -> None:
        settings = AuditSettings.from_run(run)
        assert settings is not None
        assert run.audit is not msgspec.UNSET
        self._run, self._table, self._settings = run, run.audit, settings
        self._folder, self._files, self._hook = folder, AuditFiles(folder), hook
        self.replica, self.own = replica, OwnRounds(self._files, run.training.inner_steps)
        self._collectives, self._share_state = replica.work.collectives, share_state

    def run_job(self, request: bytes) -> Steps[bytes]:
        """Handle an ``AuditJob``, and return its encoded ``AuditResult``."""
        job = wire.decode(request, AuditJob, limit=MAX_JOB_BYTES)
        return wire.encode((yield from self.run_task(job.task, Path(job.payload))))

    def run_task(self, task: AuditTask, payload: Path) -> Steps[AuditResult]:
        """Do one audit duty. Raises if this member lacks a file that it needs."""
        claim = task.claim
        if task.duty == Duty.ANSWER:
            transcript = self._record(claim).transcript
            states_root = commitments.states_root(transcript.states)
            return AuditResult(False, 0, transcript.witness, states_root, transcript.carry_root)
        if task.duty == Duty.OPEN_STATE:
            return (yield from self._open_state(task))
        if task.duty in (Duty.OPEN_CARRY, Duty.OPEN_ALL):
            return (yield from self._open(claim, is_full=task.duty == Duty.OPEN_ALL))
        state = self.agreed_state(claim.start_root)
        try:
            subject, opening = self.read(task, state)
        except DecodeError as error:
            self._report(claim, error)
            return self._verdict(task, 0, state, None)
        if task.duty == Duty.REPLAY:
            is_review = task.step == exhaustive_step(claim.steps)
            return (yield from self._replay(subject, payload, FAR_DRIFT * is_review))
        if self._settings.exact:
            return (yield from self._judge_exactly(task, subject, opening))
        found = yield from self._judge(task, Dispute(self.replica, subject, opening))
        if task.high and task.duty == Duty.LOCATE and not found.is_failure:
            is_far = (yield from self._replay(subject, payload, FAR_DRIFT)).is_failure
            return AuditResult(is_far, exhaustive_step(claim.steps) * is_far)
        return found

    def agreed_state(self, root: bytes) -> AgreedState:
        """Return a kept state. Without a root, that is the one before round 0."""

        @standard_tensor_defaults()
        def load() -> AgreedState:
            known = self._known_state()
            path = self._files.path("states", root) if root else self._folder / START_FILE
            values = known.initial_values
            state = AgreedState.load(path, known.layout, initial_values=values, trusted=True)
            if root and state.root() != root:
                raise StorageError("this file is damaged", where=str(path), code="corrupt-file")
            return state

        state = self._collectives.ranks.lead(load)
        return self._share_state(state) if self._share_state else cast(AgreedState, state)

    def _known_state(self) -> AgreedState:
        return self.replica.initial

    # --- The member's own rounds ------------------------------------------------------------------

    def _record(self, claim: Claim) -> OwnRecord:
        encoded = self._collectives.decide(
            lambda: wire.encode(self.own.load(claim.trace_root).record)
        )
        return wire.decode(encoded, OwnRecord, limit=len(encoded))

    def _own_start(self, claim: Claim) -> tuple[Snapshot, NotedHeader]:
        """On rank 0: return the carry that one of the member's rounds began with."""
        own = self.own.load(claim.trace_root)
        if not own.record.previous:
            return {}, NotedHeader(b"", None, own.notes)
        earlier = self.own.load(own.record.previous)
        notes = replace(own.notes, carried_sketch=earlier.notes.sketch)
        return earlier.carry, NotedHeader(earlier.record.transcript.steps_root(), None, notes)

    def _own_subject(self, claim: Claim) -> Subject:
        found = self._collectives.ranks.lead(lambda: self._own_start(claim))
        opening = Opening(found[0], None, {}, found[1].notes) if found else None
        return self._shared(claim, self.agreed_state(claim.start_root), opening)[0]

    def _open(self, claim: Claim, *, is_full: bool) -> Steps[AuditResult]:
        record, ranks, work = self._record(claim), self._collectives.ranks, self.replica.work
        found = ranks.lead(lambda: self._own_start(claim))
        carry, header = found or ({}, NotedHeader(b"", None, RoundNotes()))
        transcript = record.transcript if is_full else None
        with open(self._draft() if ranks.is_first else os.devnull, "wb") as file:
            writer = BundleWriter(file)
            writer.add_snapshot(carry)
            if is_full and not self._settings.exact:
                self.replica.begin(self._own_subject(claim), self._hook)
                work.digests_steps = True
                for step in range(1, claim.steps + 1):
                    writer.add_snapshot((yield from self._repeat(step, record)))
                transcript = replace(record.transcript, states=tuple(work.step_digests))
                _check_repeated(claim, record.transcript in (transcript, transcript.shortened()))
            plain, noted = (
                OpeningHeader(header.link, transcript),
                replace(header, transcript=transcript),
            )
            writer.add([wire.encode(plain if header.notes == RoundNotes() else noted)])
            writer.close()
        return ranks.lead(self._publish) or AuditResult()

    def _open_state(self, task: AuditTask) -> Steps[AuditResult]:
        """Train part of the member's own round again, from the last state that it has opened."""
        claim, record, collectives = task.claim, self._record(task.claim), self._collectives
        subject, before = self._own_subject(claim), Snapshot()
        for low in (x for x in task.opened if x.step == task.low > 0 and self._hook is None):
            with suppress(StorageError):  # it then starts from the round's first step
                whole = collectives.read(lambda: _first_snapshot(self._opened(low.root)))  # noqa: B023
                before = collectives.scatter(whole)
        if before:
            self.replica.jump(subject, task.low, before)
        else:
            self.replica.begin(subject, self._hook)
        state = yield from self._repeat(task.step, record)
        if task.step == claim.steps:
            _check_repeated(claim, (self.replica.work.last_digest,) == record.transcript.states)

        def write() -> AuditResult:
            with self._draft().open("wb") as file:
                writer = BundleWriter(file)
                writer.add_snapshot(state)
                writer.add([wire.encode(record.transcript)])
                writer.close()
            return self._publish()

        return collectives.ranks.lead(write) or AuditResult()

    def _repeat(self, step: int, record: OwnRecord) -> Steps[Snapshot]:
        """Advance to a step, with as many threads as the round had."""
        steps = self.replica.advance(step)
        while True:
            with _threads(record.threads):
                try:
                    next(steps)
                except StopIteration as finished:
                    state: Snapshot = finished.value
                    return state
            yield

    def _draft(self) -> Path:
        return self._files.directory("openings") / "own.part"

    def _publish(self) -> AuditResult:
        data = map_file(draft := self._draft())
        root = payload_root(data)
        replace_file(self._files.path("openings", root), draft.replace)
        return AuditResult(opening_root=root, opening_length=data.nbytes)

    # --- The other members' rounds ----------------------------------------------------------------

    def read(self, task: AuditTask, state: AgreedState) -> tuple[Subject, Opening]:
        """Return the round that a task's openings describe. Raises DecodeError for a bad one."""
        claim, is_exact = task.claim, self._settings.exact

        @standard_tensor_defaults()
        def read() -> Opening:
            roots = {x.step: x.root for x in task.opened} if task.high else {0: task.opening_root}
            files = {step: self._opened(root) for step, root in roots.items() if root}
            opening, is_full = Opening({}, None, {}), task.duty != Duty.REPLAY and not task.high
            if (data := files.pop(0, None)) is not None:
                opening = read_opening(
                    data, claim, state.layout, is_full=is_full, is_exact=is_exact
                )
            states, transcript = dict(opening.states), opening.transcript
            for step, data in files.items():
                states[step], transcript = read_state(data, claim, step, state.layout)
            return Opening(opening.carry, transcript, states, opening.notes)

        return self._shared(claim, state, self._collectives.ranks.lead(read))

    def _shared(
        self, claim: Claim, state: AgreedState, opening: Opening | None
    ) -> tuple[Subject, Opening]:
        """Give the other ranks what they need of rank 0's opening."""
        header = opening and wire.encode(NotedHeader(b"", opening.transcript, opening.notes))
        if (encoded := self._collectives.ranks.broadcast(header)) and opening is None:
            shared = wire.decode(encoded, NotedHeader, limit=len(encoded))
            opening = Opening({}, shared.transcript, {}, shared.notes)
        assert opening is not None, "rank 0 has it"
        return Subject(
            claim, state, self._collectives.scatter(opening.carry), opening.notes
        ), opening

    def _report(self, claim: Claim, error: DecodeError) -> None:
        if self._collectives.ranks.is_first:
            _log.warning("audit of %s in round %d: %s", claim.member, claim.round, error.what)

    def _opened(self, root: bytes) -> memoryview:
        return _read_checked(self._files.path("openings", root), root)

    def _replay(self, subject: Subject, payload: Path, allowed: float) -> Steps[AuditResult]:
        """Fail a round whose drift exceeds both ``allowed`` and the run's tolerance."""
        claim, replica, settings = subject.claim, self.replica, self._settings
        try:
            own = yield from replica.replay(subject)
        except DecodeError as error:
            self._report(claim, error)
            return AuditResult(is_failure=True)

        def is_match() -> bool:
            is_sent = payload_root(own.payload) == claim.payload_root
            has_carry = bool(subject.carry or replica.work.carry)
            if is_sent and own.trace_root == claim.trace_root:
                return True
            if settings.exact:
                return is_sent and not settings.carries
            if is_sent and not has_carry:
                return True
            if has_carry and self._run.version < 3:  # it has no sketch to vouch for the next carry
                return False
            try:
                drift = replica.drift(_read_checked(payload, claim.payload_root), own)
            except (StorageError, DecodeError):  # without the payload, the dispute decides
                return False
            return drift <= max(allowed, self._table.round_tolerance)

        witness = replica.work.transcript.witness if replica.work.transcript else b""
        return AuditResult(not self._collectives.decide(is_match), witness=witness)

    def _judge(self, task: AuditTask, dispute: Dispute) -> Steps[AuditResult]:
        """Find a wrong step, or as a panel member check the one that the auditor named."""
        tolerance = self._table.tolerance
        if task.duty == Duty.JUDGE:
            error = yield from dispute.step_error(task.step, tolerance)
            wrong = task.step if error > tolerance else None
        elif task.high:
            ends = sorted({task.low, task.step, task.high})
            noise = min(tolerance, self._table.round_tolerance)
            wrong = yield from dispute.suspect(ends, tolerance, noise)
        else:
            wrong = yield from dispute.worst_step(tolerance)
        return AuditResult(wrong is not None, wrong or 0)

    def _judge_exactly(
        self, task: AuditTask, subject: Subject, opening: Opening
    ) -> Steps[AuditResult]:
        assert opening.transcript is not None, "the opening is a full one"
        is_panel = task.duty == Duty.JUDGE
        last = task.step if is_panel else task.claim.steps + 1
        wrong = yield from self.replica.first_wrong_step(subject, opening.transcript, last)
        if wrong is None:
            return AuditResult()
        before = (yield from self.replica.state_before(subject, wrong)) if is_panel else None
        return self._verdict(task, wrong, subject.state, before)

    def _verdict(
        self, task: AuditTask, wrong: int, state: AgreedState, before: Snapshot | None
    ) -> AuditResult:
        """Fail an audit. A panel member of the exact tier also writes the evidence."""
        if task.duty == Duty.JUDGE and self._settings.exact:
            path, data = self._files.path("drafts", task.claim.digest()), task.opening_root
            write_evidence(path, self._run, task, wrong, self._opened(data), state, before)
        return AuditResult(True, wrong)


def _first_snapshot(data: memoryview) -> Snapshot:
    return read_snapshot(read_sections(data)[0])


@contextmanager
def _threads(count: int) -> Iterator[None]:
    before = torch.get_num_threads()
    torch.set_num_threads(count)
    try:
        yield
    finally:
        torch.set_num_threads(before)


def _check_repeated(claim: Claim, is_equal: bool) -> None:
    if not is_equal:
        raise StorageError(
            f"round {claim.round} now gives another result, so this member cannot answer its"
            " audit and will be suspended",
            hint="use the script, the machine and the torch version that trained that round",
            code="not-reproducible",
        )


def _read_checked(path: Path, root: bytes) -> memoryview:
    """Map a file with a payload root. Damage on this disk must not be blamed on its author."""
    with suppress(OSError):
        if payload_root(data := map_file(path)) == root:
            return data
    raise StorageError("this file is missing or damaged", where=str(path), code="corrupt-file")

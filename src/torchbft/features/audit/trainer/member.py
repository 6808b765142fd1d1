"""One member's audit duties: open its own rounds, and replay those of the other members."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple, cast

import msgspec
from msgspec.structs import replace

from torchbft.features.audit.interface import AuditResult, AuditTask, Duty
from torchbft.features.audit.ledger import commitments
from torchbft.features.audit.ledger.bisection import exhaustive_step
from torchbft.features.audit.ledger.records import AuditSettings, Claim
from torchbft.features.audit.storage import AuditFiles, AuditJob
from torchbft.features.audit.trainer.bundle import BundleWriter, read_sections, read_snapshot
from torchbft.features.audit.trainer.drift import FAR_DRIFT
from torchbft.features.audit.trainer.evidence import write_evidence
from torchbft.features.audit.trainer.opening import (
    NotedHeader,
    Opening,
    OpeningHeader,
    RoundNotes,
    Subject,
    Transcript,
    decode_noted_header,
    read_opening,
    read_state,
)
from torchbft.features.audit.trainer.own_rounds import OwnRecord, OwnRounds
from torchbft.features.audit.trainer.replica import OPENING_STEP, BaseReplica, Steps, with_threads
from torchbft.features.audit.trainer.snapshots import TensorSnapshot
from torchbft.features.audit.trainer.tolerance import Dispute
from torchbft.primitives import wire
from torchbft.primitives.digests import payload_root
from torchbft.primitives.errors import DecodeError, StorageError
from torchbft.primitives.filemap import map_file
from torchbft.primitives.printable import printable_record
from torchbft.primitives.runspec import RunSpec
from torchbft.pytorch.links.base import TrainerHook
from torchbft.pytorch.round.local_round import Contribution
from torchbft.storage.fsync import replace_file
from torchbft.tensors.defaults import standard_tensor_defaults
from torchbft.tensors.files.state_file import START_FILE
from torchbft.tensors.layout import StateLayout
from torchbft.tensors.state import AgreedState

MAX_JOB_BYTES = 1 << 20

_log = logging.getLogger(__name__)
_log.addFilter(printable_record)


class _OwnStart(NamedTuple):
    """The carry that one of the member's rounds began with, and its opening's link and notes."""

    carry: TensorSnapshot
    link: bytes
    notes: RoundNotes

    def encode_header(self, transcript: Transcript | None) -> bytes:
        """Return the opening's last section. Empty notes are left out, as version 2 requires."""
        if self.notes == RoundNotes():
            return wire.encode(OpeningHeader(self.link, transcript))
        return wire.encode(NotedHeader(self.link, transcript, self.notes))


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
        self._run = run
        self._settings = settings
        self._tolerance = run.audit.tolerance
        self._round_tolerance = run.audit.round_tolerance
        self._folder = folder
        self._files = AuditFiles(folder)
        self._hook = hook
        self.replica = replica
        self.own = OwnRounds(self._files, run.training.inner_steps)
        self._collectives = replica.work.collectives
        self._ranks = self._collectives.ranks
        self._share_state = share_state

    def run_job(self, request: bytes) -> Steps[bytes]:
        """Handle an ``AuditJob``, and return its encoded ``AuditResult``."""
        job = wire.decode(request, AuditJob, limit=MAX_JOB_BYTES)
        result = yield from self.run_task(job.task, Path(job.payload))
        return wire.encode(result)

    def run_task(self, task: AuditTask, payload: Path) -> Steps[AuditResult]:
        """Do one audit duty. Raises if this member lacks a file that it needs."""
        if task.duty == Duty.ANSWER:
            return self._answer(task.claim)
        if task.duty == Duty.OPEN_STATE:
            return (yield from self._open_state(task))
        if task.duty in (Duty.OPEN_CARRY, Duty.OPEN_ALL):
            return (yield from self._open(task.claim, is_full=task.duty == Duty.OPEN_ALL))
        return (yield from self._audit(task, payload))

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

        state = self._ranks.lead(load)
        if self._share_state is not None:
            return self._share_state(state)
        return cast(AgreedState, state)

    def _known_state(self) -> AgreedState:
        return self.replica.initial

    # --- The member's own rounds ------------------------------------------------------------------

    def _answer(self, claim: Claim) -> AuditResult:
        transcript = self._record(claim).transcript
        return AuditResult(
            witness=transcript.witness,
            states_root=commitments.states_root(transcript.states),
            carry_root=transcript.carry_root,
        )

    def _record(self, claim: Claim) -> OwnRecord:
        """Return the record of one of the member's rounds on every rank."""

        def load() -> bytes:
            return wire.encode(self.own.load(claim.trace_root).record)

        encoded = self._collectives.decide(load)
        return wire.decode(encoded, OwnRecord, limit=len(encoded))

    def _own_start(self, claim: Claim) -> _OwnStart:
        """On rank 0: read what one of the member's rounds began with."""
        own = self.own.load(claim.trace_root)
        if not own.record.previous:
            return _OwnStart({}, b"", own.notes)
        earlier = self.own.load(own.record.previous)
        notes = replace(own.notes, carried_sketch=earlier.notes.sketch)
        return _OwnStart(earlier.carry, earlier.record.transcript.steps_root(), notes)

    def _own_subject(self, claim: Claim) -> Subject:
        start = self._ranks.lead(lambda: self._own_start(claim))
        opening = None if start is None else Opening(start.carry, None, {}, start.notes)
        subject, _ = self._shared(claim, self.agreed_state(claim.start_root), opening)
        return subject

    def _open(self, claim: Claim, *, is_full: bool) -> Steps[AuditResult]:
        """Open a round's carry and, if ``is_full``, what is needed to check every step."""
        record = self._record(claim)
        start = self._ranks.lead(lambda: self._own_start(claim))
        if start is None:
            start = _OwnStart({}, b"", RoundNotes())
        transcript = record.transcript if is_full else None
        # The other ranks take part in repeating the round, and have nothing to write.
        path = self._draft() if self._ranks.is_first else os.devnull
        with open(path, "wb") as file:
            writer = BundleWriter(file)
            writer.add_snapshot(start.carry)
            if is_full and not self._settings.exact:
                transcript = yield from self._write_states(writer, claim, record)
            writer.add([start.encode_header(transcript)])
            writer.close()
        return self._ranks.lead(self._publish) or AuditResult()

    def _write_states(
        self, writer: BundleWriter, claim: Claim, record: OwnRecord
    ) -> Steps[Transcript]:
        """Repeat a round, write the state after each step, and return a transcript of them all."""
        work = self.replica.work
        self.replica.begin(self._own_subject(claim), self._hook)
        work.digests_steps = True  # after ``begin``, which resets it
        for step in range(1, claim.steps + 1):
            writer.add_snapshot((yield from self._repeat(step, record)))
        transcript = replace(record.transcript, states=tuple(work.step_digests))
        _check_repeated(claim, record.transcript in (transcript, transcript.shortened()))
        return transcript

    def _open_state(self, task: AuditTask) -> Steps[AuditResult]:
        """Train part of the member's own round again, from the last state that it has opened."""
        claim = task.claim
        record = self._record(claim)
        subject = self._own_subject(claim)
        before = self._state_at_low(task)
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

        return self._ranks.lead(write) or AuditResult()

    def _state_at_low(self, task: AuditTask) -> TensorSnapshot:
        """Return this rank's part of the opened state at which a bisection's interval begins.

        Returns nothing if the round must be repeated from its first step.
        """
        if task.low == 0 or self._hook is not None:
            return {}
        root = next((opened.root for opened in task.opened if opened.step == task.low), None)
        if root is None:
            return {}
        try:
            whole = self._collectives.read(lambda: _first_snapshot(self._opened(root)))
            return self._collectives.scatter(whole)
        except StorageError:
            return {}

    def _repeat(self, step: int, record: OwnRecord) -> Steps[TensorSnapshot]:
        """Advance to a step, with as many threads as the round had."""
        return with_threads(record.threads, self.replica.advance(step))

    def _draft(self) -> Path:
        return self._files.directory("openings") / "own.part"

    def _publish(self) -> AuditResult:
        draft = self._draft()
        data = map_file(draft)
        root = payload_root(data)
        replace_file(self._files.path("openings", root), draft.replace)
        return AuditResult(opening_root=root, opening_length=data.nbytes)

    # --- The other members' rounds ----------------------------------------------------------------

    def _audit(self, task: AuditTask, payload: Path) -> Steps[AuditResult]:
        """Do a duty of an auditor or of a panel member."""
        claim = task.claim
        state = self.agreed_state(claim.start_root)
        try:
            subject, opening = self.read(task, state)
        except DecodeError as error:
            self._report(claim, error)
            return self._verdict(task, OPENING_STEP, state, None)
        if task.duty == Duty.REPLAY:
            is_review = task.step == exhaustive_step(claim.steps)
            return (yield from self._replay(subject, payload, FAR_DRIFT if is_review else 0.0))
        if self._settings.exact:
            return (yield from self._judge_exactly(task, subject, opening))
        result = yield from self._judge(task, Dispute(self.replica, subject, opening))
        if _is_bisection(task) and task.duty == Duty.LOCATE and not result.is_failure:
            # A cheater can lead the search away from its wrong steps, so the round must be close.
            replay = yield from self._replay(subject, payload, FAR_DRIFT)
            if replay.is_failure:
                return AuditResult(is_failure=True, step=exhaustive_step(claim.steps))
        return result

    def read(self, task: AuditTask, state: AgreedState) -> tuple[Subject, Opening]:
        """Return the round that a task's openings describe. Raises DecodeError for a bad one."""
        opening = self._ranks.lead(lambda: self._read_openings(task, state.layout))
        subject, opening = self._shared(task.claim, state, opening)
        if subject.carry and not self._settings.exact:
            if not self.replica.knows_start_gradient and (start := self._start_state()):
                self.replica.learn_start_gradient(Subject(subject.claim, start, {}))
            self.replica.check_carry(subject, opening.carry)
        return subject, opening

    def _start_state(self) -> AgreedState | None:
        """Return the state before round 0, if this member has it."""
        has_file = self._collectives.decide((self._folder / START_FILE).exists)
        return self.agreed_state(b"") if has_file else None

    @standard_tensor_defaults()
    def _read_openings(self, task: AuditTask, layout: StateLayout) -> Opening:
        """On rank 0: check a task's openings, and merge them into one."""
        if _is_bisection(task):
            roots = {opened.step: opened.root for opened in task.opened}
        else:
            roots = {OPENING_STEP: task.opening_root}
        files = {step: self._opened(root) for step, root in roots.items() if root}
        opening = Opening({}, None, {})
        if OPENING_STEP in files:
            opening = read_opening(
                files.pop(OPENING_STEP),
                task.claim,
                layout,
                is_full=task.duty != Duty.REPLAY and not _is_bisection(task),
                is_exact=self._settings.exact,
            )
        states = dict(opening.states)
        transcript = opening.transcript
        for step, data in files.items():
            states[step], transcript = read_state(data, task.claim, step, layout)
        return Opening(opening.carry, transcript, states, opening.notes)

    def _shared(
        self, claim: Claim, state: AgreedState, opening: Opening | None
    ) -> tuple[Subject, Opening]:
        """Give the other ranks what they need of rank 0's opening."""
        header = None
        if opening is not None:
            header = wire.encode(NotedHeader(b"", opening.transcript, opening.notes))
        header = self._ranks.broadcast(header)
        if opening is None:
            assert header is not None, "rank 0 has the opening"
            shared = decode_noted_header(header, len(header))
            opening = Opening({}, shared.transcript, {}, shared.notes)
        carry = self._collectives.scatter(opening.carry)
        return Subject(claim, state, carry, opening.notes, whole_carry=opening.carry), opening

    def _report(self, claim: Claim, error: DecodeError) -> None:
        if self._ranks.is_first:
            _log.warning("audit of %s in round %d: %s", claim.member, claim.round, error.what)

    def _opened(self, root: bytes) -> memoryview:
        return _read_checked(self._files.path("openings", root), root)

    def _replay(self, subject: Subject, payload: Path, allowed: float) -> Steps[AuditResult]:
        """Fail a round whose drift exceeds both ``allowed`` and the run's tolerance."""
        try:
            own = yield from self.replica.replay(subject)
        except DecodeError as error:
            self._report(subject.claim, error)
            return AuditResult(is_failure=True)
        transcript = self.replica.work.transcript
        witness = transcript.witness if transcript else b""
        decide = self._collectives.decide
        if decide(lambda: _is_identical(own, subject.claim)):
            return AuditResult(witness=witness)
        if not (self._settings.exact or self.replica.has_fresh_scales(subject)):
            yield from self.replica.learn_fresh_scales(subject)
        is_match = decide(lambda: self._is_match(subject, own, payload, allowed))
        return AuditResult(is_failure=not is_match, witness=witness)

    def _is_match(self, subject: Subject, own: Contribution, payload: Path, allowed: float) -> bool:
        """On rank 0: compare the member's round with a finished replay that is not identical."""
        claim = subject.claim
        is_same_payload = payload_root(own.payload) == claim.payload_root
        has_carry = bool(subject.carry or self.replica.work.carry)
        if self._settings.exact:
            return is_same_payload and not self._settings.carries
        if is_same_payload and not has_carry:
            return True
        if has_carry and not self._run.format.has_carry_sketches:
            return False  # nothing could vouch for the next carry
        try:
            drift = self.replica.drift(_read_checked(payload, claim.payload_root), own)
        except StorageError, DecodeError:  # without the payload, the dispute decides
            return False
        return drift.is_within(max(allowed, self._round_tolerance))

    def _judge(self, task: AuditTask, dispute: Dispute) -> Steps[AuditResult]:
        """Find a wrong step, or as a panel member check the one that the auditor named."""
        tolerance = self._tolerance
        if task.duty == Duty.JUDGE:
            error = yield from dispute.step_error(task.step, tolerance)
            wrong = task.step if error > tolerance else None
        elif _is_bisection(task):
            ends = sorted({task.low, task.step, task.high})
            noise = min(tolerance, self._round_tolerance)
            wrong = yield from dispute.suspect(ends, tolerance, noise)
        else:
            wrong = yield from dispute.worst_step(tolerance)
        if wrong is None:
            return AuditResult()
        return AuditResult(is_failure=True, step=wrong)

    def _judge_exactly(
        self, task: AuditTask, subject: Subject, opening: Opening
    ) -> Steps[AuditResult]:
        assert opening.transcript is not None, "the opening is a full one"
        is_panel = task.duty == Duty.JUDGE
        last = task.step if is_panel else task.claim.steps + 1
        wrong = yield from self.replica.first_wrong_step(subject, opening.transcript, last)
        if wrong is None:
            return AuditResult()
        before = None
        if is_panel:  # for the evidence
            before = yield from self.replica.state_before(subject, wrong)
        return self._verdict(task, wrong, subject.state, before)

    def _verdict(
        self, task: AuditTask, wrong: int, state: AgreedState, before: TensorSnapshot | None
    ) -> AuditResult:
        """Fail an audit. A panel member of the exact tier also writes the evidence."""
        if task.duty == Duty.JUDGE and self._settings.exact:
            path = self._files.path("drafts", task.claim.digest())
            opening = self._opened(task.opening_root)
            write_evidence(path, self._run, task, wrong, opening, state, before)
        return AuditResult(is_failure=True, step=wrong)


def _is_identical(own: Contribution, claim: Claim) -> bool:
    return own.trace_root == claim.trace_root and payload_root(own.payload) == claim.payload_root


def _is_bisection(task: AuditTask) -> bool:
    return task.high > 0


def _first_snapshot(data: memoryview) -> TensorSnapshot:
    return read_snapshot(read_sections(data)[0])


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
        data = map_file(path)
        if payload_root(data) == root:
            return data
    raise StorageError("this file is missing or damaged", where=str(path), code="corrupt-file")

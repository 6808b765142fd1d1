"""Evidence that convicts in the exact tier: one step that a member committed to, and got wrong.

An evidence file is a ``bundle`` of the member's opening, the agreed state at the start of the
round, the state before the wrong step, an ``EvidenceHeader``, and a checksum. The member's
signature on its opening covers the claim, and the claim fixes everything else by hash. So nothing
in the file has to be taken on trust, and it holds no code.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from torchbft.features.audit.interface import AuditTask
from torchbft.features.audit.ledger.records import Claim
from torchbft.features.audit.ledger.statements import AuditOpening
from torchbft.features.audit.trainer.bundle import BundleWriter, read_sections, read_snapshot
from torchbft.features.audit.trainer.opening import Subject, check_state, read_opening
from torchbft.features.audit.trainer.replica import OPENING_STEP, Replica, run_to_end
from torchbft.features.audit.trainer.snapshots import TensorSnapshot
from torchbft.primitives import wire
from torchbft.primitives.digests import Buffer, blake3_digest, payload_root
from torchbft.primitives.errors import DecodeError, StorageError, TorchbftError
from torchbft.primitives.filemap import map_file
from torchbft.primitives.runspec import MAX_RUN_FILE_BYTES, RunSpec, dump_run, parse_run
from torchbft.primitives.wire import Count, Wire
from torchbft.protocols.round.ledger.messages import ParsedTx, parse
from torchbft.storage.fsync import replace_file
from torchbft.tensors.files import tensor_file
from torchbft.tensors.state import AgreedState

SECTIONS = 5


class EvidenceHeader(Wire, frozen=True):
    """The accusation.

    Attributes:
        run: The signed run file.
        opening_tx: The member's signed ``AuditOpening``.
        step: The wrong step. 0 is the opening itself, and ``claim.steps + 1`` the encoding.
    """

    run: str
    claim: Claim
    opening_tx: bytes
    step: Count


@dataclass(frozen=True)
class EvidenceFile:
    """Evidence whose parts fit together. Its signature and its step have not been checked yet."""

    run: RunSpec
    claim: Claim
    signed: ParsedTx
    step: int
    opening: memoryview
    start: memoryview
    before: memoryview


def write_evidence(
    path: Path,
    run: RunSpec,
    task: AuditTask,
    step: int,
    opening: memoryview,
    start: AgreedState,
    before: TensorSnapshot | None,
) -> None:
    """Write the evidence against a claim. Every honest auditor writes the same bytes."""
    entries = {name: tensor_file.TensorEntry.of(values) for name, values in (before or {}).items()}
    header = EvidenceHeader(dump_run(run), task.claim, task.opening_tx, step)
    state = b"".join(tensor_file.encode(entries, {}))
    sections: list[Buffer] = [opening, start.encode(), state, wire.encode(header)]

    def fill(temporary: Path) -> None:
        with temporary.open("wb") as file:
            writer = BundleWriter(file)
            for section in sections:
                writer.add([section])
            writer.add([blake3_digest("audit/evidence", *sections)])
            writer.close()

    replace_file(path, fill)


def read_evidence(path: Path) -> EvidenceFile:
    """Read an untrusted evidence file, and check everything that needs neither key nor task.

    Raises:
        StorageError: The file cannot be read.
        DecodeError: It is damaged, or its parts do not belong together.
    """
    try:
        if not path.is_file():
            raise OSError(0, "not a file")
        data = map_file(path)
    except OSError as error:
        raise StorageError(
            f"cannot read it: {error.strerror}",
            where=str(path),
            hint="name a file in peers/NAME/evidence/",
            code="evidence-unreadable",
        ) from None
    try:
        return _decode(data)
    except TorchbftError as error:
        code = "evidence-other-run" if error.code == "evidence-other-run" else "evidence-malformed"
        raise DecodeError(
            f"not valid evidence: {error.what}",
            where=str(path),
            hint="get the file again from an auditor",
            code=code,
        ) from None


def _decode(data: memoryview) -> EvidenceFile:
    *sections, checksum = read_sections(data)
    if len(sections) != SECTIONS - 1 or checksum != blake3_digest("audit/evidence", *sections):
        raise DecodeError("its checksum is wrong")
    opening, start, before, encoded = sections
    header = wire.decode(encoded, EvidenceHeader, limit=2 * MAX_RUN_FILE_BYTES)
    run = parse_run(header.run)
    signed = parse(header.opening_tx)
    run.check_signed()
    evidence = EvidenceFile(run, header.claim, signed, header.step, opening, start, before)
    _check_statement(evidence)
    _check_steps(evidence)
    return evidence


def _check_statement(evidence: EvidenceFile) -> None:
    """Raise DecodeError unless the statement is about this exact run, claim and opening."""
    statement = evidence.signed.statement
    claim = evidence.claim
    if statement.run_id != evidence.run.run_id:
        raise DecodeError("the opening was signed for another run", code="evidence-other-run")
    if not evidence.run.is_exact:
        raise DecodeError("its run does not use exact arithmetic, so no replay convicts")
    if not (isinstance(statement, AuditOpening) and statement.is_full):
        raise DecodeError("the signed statement is not the opening of a transcript")
    if statement.author != claim.member or statement.claim != claim.digest():
        raise DecodeError("the opening was signed for another claim")
    if statement.root != payload_root(evidence.opening):
        raise DecodeError("the opening is not the one that was signed")


def _check_steps(evidence: EvidenceFile) -> None:
    """Raise DecodeError unless the run can have the claimed round, and that the accused step."""
    claim = evidence.claim
    inner_steps = evidence.run.training.inner_steps
    steps_fit = 0 < claim.steps <= inner_steps and evidence.step <= inner_steps + 1
    if not (steps_fit and _has_valid_assignment(claim, evidence.run)):
        raise DecodeError("its steps or samples do not fit the run")
    if evidence.step > claim.steps + 1:
        raise DecodeError(f"the round has no step {evidence.step}")


def _has_valid_assignment(claim: Claim, run: RunSpec) -> bool:
    for part in claim.assignment:
        if part.samples != run.data.samples or part.start + part.count > part.samples:
            return False
    samples = claim.steps * run.training.accumulate * run.training.batch_size
    return samples == sum(part.count for part in claim.assignment)


def find_fault(evidence: EvidenceFile, replica: Replica) -> str | None:
    """Replay the accused step, and return what the member did wrong, or None if nothing.

    Raises:
        DecodeError: The evidence does not hold the states that the member committed to.
    """
    claim = evidence.claim
    step = evidence.step
    initial = replica.initial
    state = AgreedState.decode(
        evidence.start, initial.layout, initial_values=initial.initial_values
    )
    if state.root() != claim.start_root:
        raise DecodeError("the start state is not the agreed one", code="evidence-malformed")
    try:
        opening = read_opening(evidence.opening, claim, state.layout, is_full=True, is_exact=True)
    except DecodeError as error:
        if step != OPENING_STEP:
            raise
        return f"signed an invalid opening: {error.what}"
    assert opening.transcript is not None, "the opening is a full one"
    before = None
    if step > 1:
        before = check_state(evidence.before, opening.transcript, step - 1, state.layout)
    elif read_snapshot(evidence.before):
        raise DecodeError(f"step {step} starts from no opened state", code="evidence-malformed")
    subject = Subject(claim, state, opening.carry, opening.notes)
    if not run_to_end(replica.is_wrong_step(subject, opening.transcript, step, before)):
        return None
    if step > claim.steps:
        return "sent a payload, or kept a state, that is not the encoding of its training"
    if step != OPENING_STEP:
        return f"committed to a state that step {step} of {claim.steps} does not lead to"
    return "carried a state into the round that does not fit the run"

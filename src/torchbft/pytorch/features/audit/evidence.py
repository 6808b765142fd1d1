"""Evidence that convicts in the exact tier: one step that a member committed to, and got wrong.

An evidence file is a ``bundle`` of the member's opening, the agreed state at the start of the
round, the state before the wrong step, an ``EvidenceHeader``, and a checksum. The member's
signature on its opening covers the claim, and the claim fixes everything else by hash. So nothing
in the file has to be taken on trust, and it holds no code.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from torchbft.primitives import wire
from torchbft.primitives.digests import Buffer, blake3_digest, payload_root
from torchbft.primitives.errors import DecodeError, StorageError, TorchbftError
from torchbft.primitives.filemap import map_file
from torchbft.primitives.runspec import MAX_RUN_FILE_BYTES, RunSpec, dump_run, parse_run
from torchbft.primitives.wire import Count, Wire
from torchbft.protocols.round.features.audit.interface import AuditTask
from torchbft.protocols.round.features.audit.records import Claim
from torchbft.protocols.round.features.audit.statements import AuditOpening
from torchbft.protocols.round.ledger.messages import ParsedTx, parse
from torchbft.pytorch.features.audit.bundle import BundleWriter, read_sections, read_snapshot
from torchbft.pytorch.features.audit.opening import check_state, read_opening
from torchbft.pytorch.features.audit.replica import Replica, Subject, run_to_end
from torchbft.pytorch.features.audit.snapshots import Snapshot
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
    before: Snapshot | None,
) -> None:
    """Write the evidence against a claim. Every honest auditor writes the same bytes."""
    entries = {name: tensor_file.TensorEntry.of(values) for name, values in (before or {}).items()}
    header = EvidenceHeader(dump_run(run), task.claim, task.opening_tx, step)
    state = b"".join(tensor_file.encode(entries, {}))
    sections: list[Buffer] = [opening, start.encode(), state, wire.encode(header)]

    def fill(temporary: Path) -> None:
        with temporary.open("wb") as file:
            writer = BundleWriter(file)
            for section in (*sections, blake3_digest("audit/evidence", *sections)):
                writer.add([section])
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
        what, hint = f"cannot read it: {error.strerror}", "name a file in peers/NAME/evidence/"
        raise StorageError(what, where=str(path), hint=hint, code="evidence-unreadable") from None
    try:
        return _decode(data)
    except TorchbftError as error:
        code = "evidence-other-run" if error.code == "evidence-other-run" else "evidence-malformed"
        what, hint = f"not valid evidence: {error.what}", "get the file again from an auditor"
        raise DecodeError(what, where=str(path), hint=hint, code=code) from None


def _decode(data: memoryview) -> EvidenceFile:
    *sections, checksum = read_sections(data)
    if len(sections) != SECTIONS - 1 or checksum != blake3_digest("audit/evidence", *sections):
        raise DecodeError("its checksum is wrong")
    opening, start, before, encoded = sections
    header = wire.decode(encoded, EvidenceHeader, limit=2 * MAX_RUN_FILE_BYTES)
    run, claim, signed = parse_run(header.run), header.claim, parse(header.opening_tx)
    run.check_signed()
    statement, training = signed.statement, run.training
    if statement.run_id != run.run_id:
        raise DecodeError("the opening was signed for another run", code="evidence-other-run")
    if not run.is_exact:
        raise DecodeError("its run does not use exact arithmetic, so no replay convicts")
    if not (isinstance(statement, AuditOpening) and statement.is_full):
        raise DecodeError("the signed statement is not the opening of a transcript")
    if (statement.author, statement.claim) != (claim.member, claim.digest()):
        raise DecodeError("the opening was signed for another claim")
    if statement.root != payload_root(opening):
        raise DecodeError("the opening is not the one that was signed")
    samples = claim.steps * training.accumulate * training.batch_size
    parts_fit = all(p.start + p.count <= p.samples == run.data.samples for p in claim.assignment)
    is_assigned = parts_fit and samples == sum(part.count for part in claim.assignment)
    if not (is_assigned and 0 < claim.steps <= training.inner_steps >= header.step - 1):
        raise DecodeError("its steps or samples do not fit the run")
    if header.step > claim.steps + 1:
        raise DecodeError(f"the round has no step {header.step}")
    return EvidenceFile(run, claim, signed, header.step, opening, start, before)


def find_fault(evidence: EvidenceFile, replica: Replica) -> str | None:
    """Replay the accused step, and return what the member did wrong, or None if nothing.

    Raises:
        DecodeError: The evidence does not hold the states that the member committed to.
    """
    claim, step, initial = evidence.claim, evidence.step, replica.initial
    state = AgreedState.decode(
        evidence.start, initial.layout, initial_values=initial.initial_values
    )
    if state.root() != claim.start_root:
        raise DecodeError("the start state is not the agreed one", code="evidence-malformed")
    try:
        opening = read_opening(evidence.opening, claim, state.layout, is_full=True, is_exact=True)
    except DecodeError as error:
        if step:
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
    if step:
        return f"committed to a state that step {step} of {claim.steps} does not lead to"
    return "carried a state into the round that does not fit the run"

"""Read and check a peer's logs and payload files, all of which are untrusted."""

from __future__ import annotations

import os
import stat
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

from torchbft.primitives.digests import DIGEST_BYTES, root_of_chunks
from torchbft.primitives.errors import DecodeError, StorageError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import RunSpec
from torchbft.protocols.pbft.certificates import (
    certificate_error,
    timeout_certificate_error,
)
from torchbft.protocols.pbft.messages import (
    PreparedRecord,
    Proposal,
    SignerRecord,
    Timeout,
    TimeoutCertificate,
    Vote,
    VoteKind,
    decode_vote_record,
    vote_is_signed,
)
from torchbft.protocols.round.ledger.messages import parse
from torchbft.storage.payloads import INCOMING, TRANSIENT, hash_file
from torchbft.storage.wal import HEAD_BYTES, MAGIC, read_log
from torchbft.verify.findings import Findings
from torchbft.verify.validator_sets import ValidatorSets

VotingKeys = Callable[[str], Iterable[bytes]]
"""Returns every public voting key that a member has had."""


@dataclass(frozen=True, slots=True)
class LogRecord:
    """A log record, with its file, index and byte offset as text for problem reports."""

    place: str
    data: bytes


def log_records(path: Path, findings: Findings) -> Iterator[LogRecord]:
    """Yield a log's records and report the first damaged one. A missing log is empty."""
    if not path.exists():
        return
    offset = len(MAGIC)
    try:
        for index, data in enumerate(read_log(path, strict=True)):
            findings.count("log records")
            yield LogRecord(f"{path}, record {index} (byte {offset})", data)
            offset += HEAD_BYTES + len(data) + DIGEST_BYTES
    except StorageError as error:
        findings.problem(error.where or str(path), error.what)


def check_votes(
    path: Path, run: RunSpec, sets: ValidatorSets, findings: Findings
) -> list[TimeoutCertificate]:
    """Check a validator's vote log, and return the timeout certificates in it."""
    timeouts: list[TimeoutCertificate] = []
    run_id = run.run_id  # each access hashes the run file
    for record in log_records(path, findings):
        try:
            entry = decode_vote_record(record.data)
        except DecodeError as error:
            findings.problem(record.place, f"not a vote record: {error.what}")
            continue
        if isinstance(entry, SignerRecord):
            reason = None if entry.run_id == run_id else "the log belongs to another run"
        elif isinstance(entry, PreparedRecord):
            validators = sets.at(entry.certificate.height)
            reason = certificate_error(entry.certificate, VoteKind.PREPARE, validators, run_id)
        elif isinstance(entry, TimeoutCertificate):
            timeouts.append(entry)
            reason = timeout_certificate_error(entry, sets.at(entry.height), run_id)
        else:
            reason = _vote_error(entry, sets, run_id, timeouts)
        if reason:
            findings.problem(record.place, reason)
        else:
            findings.count("votes")
    return timeouts


def _vote_error(
    entry: Vote | Proposal | Timeout,
    sets: ValidatorSets,
    run_id: bytes,
    timeouts: list[TimeoutCertificate],
) -> str | None:
    vote = entry if isinstance(entry, Vote) else entry.vote
    validators = sets.at(vote.height)
    public = validators.publics.get(PeerId(vote.author))
    if public is None or not vote_is_signed(public, run_id, vote):
        return f"{vote.author} did not sign this vote"
    if isinstance(entry, Proposal) and entry.justification is not None:
        timeouts.append(entry.justification)
        return timeout_certificate_error(entry.justification, validators, run_id)
    return None


def check_statements(path: Path, run: RunSpec, voting_keys: VotingKeys, findings: Findings) -> None:
    """Check that every record of a statement log is signed by its author for this run."""
    for record in log_records(path, findings):
        reason = transaction_error(record.data, run, voting_keys)
        if reason:
            findings.problem(record.place, reason)
        else:
            findings.count("statements")


def transaction_error(tx: bytes, run: RunSpec, voting_keys: VotingKeys) -> str | None:
    """Return why ``tx`` is not a statement that a member signed for this run, or None if it is."""
    try:
        parsed = parse(tx)
    except DecodeError as error:
        return f"not a statement: {error.what}"
    statement = parsed.statement
    if statement.run_id != run.run_id:
        return "the statement belongs to another run"
    if not any(parsed.is_signed_by(public) for public in voting_keys(statement.author)):
        return f"{statement.author} did not sign this statement"
    return None


def check_payloads(folder: Path, findings: Findings, max_bytes: int) -> dict[bytes, Path]:
    """Hash a peer's payload files, and return the paths of those that match their name, by root.

    A file larger than ``max_bytes`` is reported without being read.
    """
    valid: dict[bytes, Path] = {}
    for path in sorted(folder.glob("*/*")):
        if path.parent.name in (INCOMING, TRANSIENT):
            continue
        try:
            status = path.stat()
            if not stat.S_ISREG(status.st_mode) or status.st_size > max_bytes:
                findings.problem(str(path), f"not a regular file of at most {max_bytes:,} bytes")
                continue
            root = root_of_chunks(*hash_file(path))
        except OSError as error:
            if os.path.lexists(path):  # otherwise a running node has just pruned it
                findings.problem(str(path), f"cannot be read ({error.strerror})")
            continue
        if root.hex() != path.name:
            findings.problem(str(path), f"its root {root.hex()[:16]}… does not match its name")
            continue
        findings.count("payload files")
        valid[root] = path
    return valid

"""A vote among the members of a group: all lead it alike, those who are drawn answer. Sans-I/O.

Each member runs ``steps`` with the same arguments but its own secret and worker. What it yields are
*gathers*: collective calls in which contributions are committed to before any is opened, and after
which all honest members have the same rows. So nobody copies an answer, whoever sees the others'
and keeps its own back is replaced, and all come to the same decision without another word.

The first gather fixes the request and makes the randomness of the draw: a secret of each member,
opened once all requests are committed to. Whoever opens last may keep its secret back, so w missing
members leave 2^w draws to choose from; ``risk`` counts them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Generator, Mapping
from dataclasses import dataclass, replace

from torchbft.primitives.digests import DIGEST_BYTES, sha256
from torchbft.primitives.errors import DecodeError, PreconditionError, UserCodeError
from torchbft.primitives.ids import PeerId
from torchbft.protocols.redundancy.interface import (
    AskWorkers,
    BeginVote,
    Together,
    VoteResult,
    WorkerAnswered,
    WorkerFailed,
)
from torchbft.protocols.redundancy.machine import VotingMachine
from torchbft.tensors.verification.output_codec import decode_output, encode_output

LENGTH_BYTES = 8
EXACT, NEAR = b"\x01", b"\x00"
SUBJECT_BYTES = 1 + DIGEST_BYTES
"""What a row begins with: whether honest answers have equal bits, and a digest of the request and
the draw. Only *exact* rows are ever held against anyone."""

HEAD_BYTES = SUBJECT_BYTES + LENGTH_BYTES

BROKE_DOWN = "its worker broke down"
OTHER_REQUEST = "this member was asked something else than most"


@dataclass(frozen=True, slots=True)
class Gather:
    """Let ``authors`` (all members if empty) contribute ``size`` bytes each; ``row`` is ours."""

    authors: tuple[PeerId, ...]
    size: int
    row: bytes | None


@dataclass(frozen=True, slots=True)
class GatherResult:
    """What came of it: the same at all honest members."""

    rows: Mapping[PeerId, bytes]
    excluded: Mapping[PeerId, str]
    openings: Mapping[PeerId, bytes]
    """What the authors signed; see ``VoteResult.signed``."""


VoteSteps = Generator[Gather, GatherResult, VoteResult]


@dataclass(frozen=True, slots=True)
class Ballot:
    """Answers to one request as rows of ``room`` bytes: subject, length, answer, zeros."""

    subject: bytes
    room: int

    def filled(self, answer: object) -> bytes:
        """The row of an answer. Raises PreconditionError if it takes more room."""
        data = encode_output(answer)
        if HEAD_BYTES + len(data) > self.room:
            raise PreconditionError(
                f"an answer of {len(data)} bytes where {self.room - HEAD_BYTES} fit",
                hint="give all members of the vote more room",
            )
        row = self.subject + len(data).to_bytes(LENGTH_BYTES, "big") + data
        return row.ljust(self.room, b"\0")

    def own(self, answer: Callable[[], object]) -> bytes:
        """The row of what the own worker finds. If it breaks down that is all zeros, which is never
        held against anyone."""
        try:
            return self.filled(answer())
        except UserCodeError:
            return bytes(self.room)

    def heard(self, worker: PeerId, gathered: GatherResult) -> WorkerAnswered | WorkerFailed:
        """What a worker's row says. Equal answers have equal rows."""
        row = gathered.rows.get(worker)
        if row is None:
            return WorkerFailed(worker, gathered.excluded.get(worker, "did not contribute"))
        if not any(row):
            return WorkerFailed(worker, BROKE_DOWN)
        if not row.startswith(self.subject):
            return WorkerFailed(worker, "answered something else than it was asked")
        end = HEAD_BYTES + int.from_bytes(row[SUBJECT_BYTES:HEAD_BYTES], "big")
        try:
            answer = decode_output(row[HEAD_BYTES:end])
        except DecodeError as error:
            return WorkerFailed(worker, error.what)
        return (
            WorkerFailed(worker, "bytes after its answer")
            if any(row[end:])
            else WorkerAnswered(worker, answer)
        )


def vote_steps(
    machine: VotingMachine,
    me: PeerId,
    request: bytes,
    secret: bytes,
    answer: Callable[[], object],
    *,
    room: int,
    exact: bool,
    last: Collection[PeerId] = (),
) -> VoteSteps:
    """request: its digest; secret: 32 bytes known to nobody else; answer: the own worker, which may
    raise ForeignError; room: bytes that the largest answer takes with its head; exact: honest
    answers have equal bits."""
    begun = yield Gather((), 2 * DIGEST_BYTES, request + secret)
    asked = Counter(row[:DIGEST_BYTES] for row in begun.rows.values()).most_common(1)[0][0]
    beacon = sha256("voting/beacon", *(begun.rows[peer] for peer in sorted(begun.rows)))

    def ballot(request: bytes) -> Ballot:
        kind = EXACT if exact else NEAR
        return Ballot(kind + sha256("voting/subject", request, beacon), room)

    workers = {*machine.committee.workers}
    there = {peer for peer, row in begun.rows.items() if row[:DIGEST_BYTES] == asked}
    effects = machine.handle(BeginVote(beacon, frozenset(workers - there | {*last})), 0.0)
    signed: dict[PeerId, tuple[bytes, bytes]] = {}
    while isinstance(effect := effects[0], AskWorkers):
        row = ballot(request).own(answer) if me in effect.workers else None
        gathered = yield Gather(effect.workers, room, row)
        signed |= {peer: (row, gathered.openings[peer]) for peer, row in gathered.rows.items()}
        heard = [ballot(asked).heard(worker, gathered) for worker in effect.workers]
        effects = machine.handle(Together(tuple(heard)), 0.0)
    assert isinstance(effect, VoteResult)
    draws = 2 ** len(workers - {*begun.rows})
    decided = replace(effect, risk=1 - (1 - effect.risk) ** draws, signed=signed)
    return decided if asked == request else replace(decided, answer=None, failure=OTHER_REQUEST)

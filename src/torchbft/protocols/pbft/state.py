"""Configuration, effects and per-height state of the PBFT machine."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from torchbft.primitives.abci import FinalizeResult
from torchbft.primitives.digests import DIGEST_BYTES
from torchbft.primitives.errors import MisuseError, PreconditionError
from torchbft.primitives.evidence import Evidence
from torchbft.primitives.ids import Height, PeerId, View
from torchbft.primitives.wire import WIRE_VERSION
from torchbft.protocols.pbft.certificates import ValidatorSet, block_error
from torchbft.protocols.pbft.messages import (
    MAX_BLOCK_BYTES,
    NO_DIGEST,
    Certificate,
    PbftBlock,
    TimeoutCertificate,
    Vote,
    VoteKind,
)
from torchbft.protocols.pbft.safety import VotingRecord

VIEWS_BEHIND = 2
"""Votes from this many past views still count, because late finalize votes can decide a height."""

VIEWS_AHEAD = 8
"""Votes for this many future views are kept. A validator that is further behind catches up through
the next resent certificate.
"""

MAX_BODIES = 64
"""Blocks kept per height, one per view. With doubling timeouts it takes an hour to reach view 64.
"""

MAX_VIEW_DOUBLINGS = 5
"""A view lasts at most 32 times as long as the first, enough for any link that can carry a block.
"""


@dataclass(frozen=True, slots=True)
class PbftConfig:
    """Settings of one validator. Durations are in seconds.

    Attributes:
        run_id: Identifies the chain. Every vote signs it.
        me: This validator's name.
        proposal_wait: How long a leader waits for the gate to open.
        view_timeout: The length of view 0. It must exceed ``proposal_wait`` by three message
            delays, or healthy leaders are replaced.
        resend: The initial interval at which the messages of an undecided height are resent.
        max_block_bytes: The limit on the total size of a block's transactions.
        names: Peer names by public key, for validators that the application adds later. It is read
            when the update happens, so it may be a live view.
    """

    run_id: bytes
    me: PeerId
    proposal_wait: float = 0.5
    view_timeout: float = 2.0
    resend: float = 0.5
    max_block_bytes: int = MAX_BLOCK_BYTES
    names: Mapping[bytes, PeerId] = field(default_factory=dict)

    def __post_init__(self) -> None:
        if not 0 <= self.proposal_wait < self.view_timeout or self.resend <= 0:
            raise PreconditionError(
                "PBFT requires 0 <= proposal_wait < view_timeout and resend > 0, got "
                f"{self.proposal_wait}, {self.view_timeout} and {self.resend}",
                code="invalid-pbft-config",
            )
        if not 0 < self.max_block_bytes <= MAX_BLOCK_BYTES:
            what = f"max_block_bytes must be 1 to {MAX_BLOCK_BYTES}, got {self.max_block_bytes}"
            raise PreconditionError(what, code="invalid-pbft-config")

    def view_seconds(self, view: View) -> float:
        """Return the timeout of a view. It doubles with each view, up to a limit."""
        return float(self.view_timeout * 2 ** min(view, MAX_VIEW_DOUBLINGS))


@dataclass(frozen=True, slots=True)
class Finalized:
    """Effect: the application has executed this block.

    Attributes:
        view: The view of this peer's certificate. Other peers may hold one from another view.
        seconds_pending: The time from the first work at this height until finalization.
    """

    height: Height
    view: View
    block: PbftBlock
    result: FinalizeResult
    seconds_pending: float


@dataclass(frozen=True, slots=True)
class PbftAccusation:
    """Effect: evidence that ``is_double_vote_proof`` accepts. Emitted once per author."""

    evidence: Evidence


@dataclass(frozen=True, slots=True)
class PbftSuspicion:
    """Effect: a peer sent something that no honest peer sends, but this cannot be proved."""

    peer: PeerId
    fault: str
    reason: str


@dataclass(frozen=True, slots=True)
class Tip:
    """The last finalized block (height 0 before the first) and the application hash after it."""

    height: Height
    digest: bytes
    app_hash: bytes

    @property
    def next_height(self) -> Height:
        """The height of the block that extends this tip."""
        return Height(self.height + 1)

    def __post_init__(self) -> None:
        if len(self.app_hash) != DIGEST_BYTES:
            raise MisuseError(f"app_hash must be {DIGEST_BYTES} bytes, got {len(self.app_hash)}")

    def make_block(self, run_id: bytes, proposer: PeerId, txs: Sequence[bytes]) -> PbftBlock:
        """Return a block that extends this tip."""
        height = self.next_height
        return PbftBlock(
            WIRE_VERSION, run_id, height, self.digest, self.app_hash, proposer, tuple(txs)
        )

    def successor_error(self, block: PbftBlock, run_id: bytes) -> str | None:
        """Return why a block does not extend this tip, or None."""
        if error := block_error(block, run_id, self.next_height):
            return error
        if block.previous != self.digest:
            return "wrong previous block digest"
        return None if block.app_hash == self.app_hash else "wrong application hash"


GENESIS_DIGEST = NO_DIGEST
"""The ``previous`` field of the block at height 1."""


@dataclass(slots=True)
class HeightState:
    """What a validator knows about the height being decided."""

    height: Height
    validators: ValidatorSet
    signed: VotingRecord = field(default_factory=VotingRecord)
    view: View = View(0)  # noqa: RUF009 - an int
    justification: TimeoutCertificate | None = None
    """The timeout certificate that started ``view``, if any."""

    votes: dict[tuple[VoteKind, View], dict[PeerId, Vote]] = field(default_factory=dict)
    """Each author's first vote per slot. Surplus votes for a certified block are unverified."""
    certified: dict[tuple[VoteKind, View], Certificate] = field(default_factory=dict)
    timeouts: dict[PeerId, View] = field(default_factory=dict)
    """The highest view in which each author has timed out."""
    bodies: dict[bytes, PbftBlock] = field(default_factory=dict)
    own_messages: dict[tuple[VoteKind, View], bytes] = field(default_factory=dict)
    """This validator's encoded messages, kept so that they are resent byte for byte."""
    voters: set[PeerId] = field(default_factory=set)
    """The other validators from which a vote has been admitted."""
    wanted: bytes | None = None
    """The digest of a certified block that this validator lacks."""
    final: Certificate | None = None
    """A finalize certificate whose block is still missing."""

    forwarded: set[tuple[PeerId, View]] = field(default_factory=set)
    """The validators to which the leader's vote was forwarded, per view."""

    def in_window(self, view: View) -> bool:
        """Return whether votes for this view are kept."""
        return self.view - VIEWS_BEHIND <= view <= max(self.view, self.signed.closed) + VIEWS_AHEAD

    def reserve(self, vote: Vote) -> bool:
        """Return whether a vote may be stored, evicting an older one if necessary.

        One timeout per author is kept beyond the window, so that a validator that is far behind
        learns that the others have moved on.
        """
        if self.in_window(vote.view):
            return True
        if vote.kind is not VoteKind.TIME_OUT or vote.view < self.view:
            return False
        for (kind, view), votes in list(self.votes.items()):
            if kind is VoteKind.TIME_OUT and not self.in_window(view):
                votes.pop(PeerId(vote.author), None)
                if not votes:
                    del self.votes[kind, view]
        return True

    def slot(self, kind: VoteKind, view: View) -> dict[PeerId, Vote]:
        """Return the votes in a slot by author, creating the slot if needed."""
        return self.votes.setdefault((kind, view), {})

    def record_own(self, vote: Vote, message: bytes) -> None:
        """Record one of this validator's votes and the message that carries it."""
        self.signed.record(vote)
        self.own_messages[vote.slot] = message
        self.slot(*vote.slot)[PeerId(vote.author)] = vote

    def abandoned_view(self) -> View | None:
        """Return the highest view that more than f validators, hence an honest one, have left."""
        power = 0
        for author, view in sorted(self.timeouts.items(), key=lambda item: -item[1]):
            power += self.validators.powers.get(author, 0)
            if power >= self.validators.faults.one_honest:
                return view
        return None

    def keep_body(self, digest: bytes, block: PbftBlock) -> None:
        """Store a block. Beyond ``MAX_BODIES``, evict the oldest one that is not locked."""
        self.bodies[digest] = block
        if len(self.bodies) > MAX_BODIES:
            high = self.signed.high
            pinned = {digest, high.digest if high else digest}
            del self.bodies[next(d for d in self.bodies if d not in pinned)]

    def enter(self, view: View, justification: TimeoutCertificate | None) -> None:
        """Move to a later view and drop the votes of views that no longer count."""
        self.view, self.justification = view, justification
        floor = view - VIEWS_BEHIND
        self.votes = {slot: votes for slot, votes in self.votes.items() if slot[1] >= floor}
        self.certified = {slot: c for slot, c in self.certified.items() if slot[1] >= floor}

    def messages_to_resend(self) -> list[bytes]:
        """Return our messages from the current view onwards, plus our latest finalize vote."""
        last = max((v for kind, v in self.own_messages if kind is VoteKind.FINALIZE), default=-1)
        return [
            message
            for (kind, view), message in sorted(self.own_messages.items())
            if view >= self.view or (kind is VoteKind.FINALIZE and view == last)
        ]

"""The inputs of ``RoundMachine``, and its effects other than ``Persist`` and ``Broadcast``."""

from __future__ import annotations

from dataclasses import dataclass

from torchbft.primitives.evidence import Evidence, Fault
from torchbft.primitives.ids import Height, PeerId, Round
from torchbft.primitives.keys import SigningKey
from torchbft.protocols.round.ledger.assignment import Assignment
from torchbft.protocols.round.ledger.changes import Proposal
from torchbft.protocols.round.ledger.events import Event
from torchbft.protocols.round.ledger.state import LedgerSummary, PayloadRef

GENESIS_ROUND = Round(-1)
"""The round number that stands for the run's initial state."""


# --- Inputs -------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class LedgerAdvanced:
    """The application committed a block, which produced these events in order."""

    height: Height
    events: tuple[Event, ...]


@dataclass(frozen=True, slots=True)
class StartChosen:
    """This peer has chosen the initial model with this root. See ``protocols.initial_model``."""

    root: bytes


@dataclass(frozen=True, slots=True)
class Trained:
    """This peer's payload for a round is stored durably."""

    round: Round
    payload_length: int
    payload_root: bytes
    trace_root: bytes
    seconds: float = 0.0
    """How long its steps took."""
    steps: int = 0
    """After ``StopTraining``, the steps that it took, if those were fewer than it was assigned."""


@dataclass(frozen=True, slots=True)
class Abstained:
    """This peer's trainer has no update for a round, for example because it was NaN."""

    round: Round
    reason: str
    steps: int = 0
    """After ``StopTraining``, the steps that it had taken."""


@dataclass(frozen=True, slots=True)
class StopRequested:
    """This peer's user votes to end the run early. A second request asks to end it at once.

    Attributes:
        is_withdrawn: The user takes its vote back instead.
    """

    is_withdrawn: bool = False


@dataclass(frozen=True, slots=True)
class MetricsReported:
    """This peer's metrics of the model after a round, for a run that shares them."""

    round: int
    values: dict[str, float | None]
    samples: int


@dataclass(frozen=True, slots=True)
class ConnectionsChanged:
    """This peer now has a connection to exactly these members."""

    peers: tuple[PeerId, ...]


@dataclass(frozen=True, slots=True)
class TransferProgressed:
    """More of a requested blob, or the end of any, has arrived, or its checks are still running."""

    root: bytes


@dataclass(frozen=True, slots=True)
class PayloadStored:
    """A payload is stored durably and has passed the content checks."""

    round: Round
    author: PeerId
    payload_root: bytes


@dataclass(frozen=True, slots=True)
class PayloadRejected:
    """A payload was received and is malformed. ``reason`` is a short code."""

    round: Round
    author: PeerId
    payload_root: bytes
    reason: str


@dataclass(frozen=True, slots=True)
class AggregateStored:
    """In a run with light members, a round's aggregate is stored as a transient payload.

    Report it for ``FetchAggregate``, and before ``StateAdvanced`` if this peer computed it.
    """

    round: Round
    root: bytes
    length: int


@dataclass(frozen=True, slots=True)
class StateAdvanced:
    """This peer now durably holds the model state after ``round``, which has this root.

    The host must also report its state before or right after ``start``, with ``GENESIS_ROUND`` for
    the initial state.
    """

    round: Round
    root: bytes


@dataclass(frozen=True, slots=True)
class EvidenceFound:
    """The consensus engine found evidence, such as a double vote, that should go on the ledger."""

    evidence: Evidence


@dataclass(frozen=True, slots=True)
class TxReceived:
    """A transaction arrived on the control channel."""

    tx: bytes


@dataclass(frozen=True, slots=True)
class VoidRequested:
    """This validator's operator votes to void a decided round instead of waiting for its root."""

    round: Round
    reason: str


@dataclass(frozen=True, slots=True)
class SetProposals:
    """This peer's operator approves exactly these membership changes."""

    changes: tuple[Proposal, ...]


@dataclass(frozen=True, slots=True)
class KeyAdded:
    """This peer has a new voting key, to be used once the ledger lists it."""

    key: SigningKey


# --- Effects ------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class SubmitTx:
    """Send a transaction to all members and to this peer's own consensus engine.

    The machine repeats this until the transaction is final or too late, so duplicates are normal.
    """

    tx: bytes


@dataclass(frozen=True, slots=True)
class StartTraining:
    """Train on these samples from the state with this root. Answer ``Trained`` or ``Abstained``."""

    round: Round
    assignment: Assignment
    from_root: bytes
    upcoming: Assignment = ()
    """With overlap, the samples of the next round."""
    batches: tuple[int, ...] | None = None
    """If set, the numbers of batches that the trainer holds, which replace the samples."""
    keeps_carry: bool = True
    """If not, the trainer begins as if none of its updates had ever been accepted."""
    byte_limit: int = 0
    """Unless 0, a payload should be no larger, since only then it is sure to count."""


@dataclass(frozen=True, slots=True)
class StopTraining:
    """This peer has no more time for a round, unless it has just finished.

    Answer ``Trained`` after the step in progress if the run has short rounds, else ``Abstained``.
    """

    round: Round


@dataclass(frozen=True, slots=True)
class OfferPayload:
    """Push this peer's payload to the other members on the data plane."""

    round: Round
    payload_root: bytes
    length: int
    to: tuple[PeerId, ...] = ()
    """The recipients, or empty for all neighbours."""


@dataclass(frozen=True, slots=True)
class FetchPayload:
    """Fetch a payload from any of ``holders``. Answer ``PayloadStored`` or ``PayloadRejected``.

    A later request for the same root replaces the holders.
    """

    round: Round
    author: PeerId
    payload_root: bytes
    length: int
    holders: tuple[PeerId, ...]

    @classmethod
    def of(cls, number: int, item: PayloadRef, holders: tuple[PeerId, ...]) -> FetchPayload:
        """Return the request for a revealed payload."""
        author = PeerId(item.author)
        return cls(Round(number), author, item.payload_root, item.payload_length, holders)


@dataclass(frozen=True, slots=True)
class FetchAggregate:
    """Fetch a round's aggregate from any of ``holders``. Answer ``AggregateStored``."""

    round: Round
    root: bytes
    length: int
    holders: tuple[PeerId, ...]


@dataclass(frozen=True, slots=True)
class Advance:
    """Aggregate a decided round and take the outer step. Answer ``StateAdvanced``.

    Attributes:
        accepted: The payloads to aggregate. All are stored, unless there is an ``aggregate``.
        ledger: The ledger's part of the new state.
        from_root: The root of the state to apply them to.
        f: The number of Byzantine updates that the aggregation rule must tolerate.
        steps: Each contributor's inner steps. Empty if the run does not adapt them.
        aggregate: For a light member, the payload root of the stored aggregate.
        left_out: The authors in ``accepted`` that screening has left out.
    """

    round: Round
    accepted: tuple[PayloadRef, ...]
    ledger: LedgerSummary
    from_root: bytes
    f: int
    steps: tuple[tuple[str, int], ...] = ()
    aggregate: bytes = b""
    left_out: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class DropRound:
    """A round is void, so this peer's update goes back into its error-feedback residual.

    If the round was already applied, restore the state before it and answer ``StateAdvanced``.
    """

    round: Round
    reason: str


@dataclass(frozen=True, slots=True)
class CatchUp:
    """This peer is behind. Copy the state with this root and answer ``StateAdvanced``."""

    round: Round
    root: bytes
    holders: tuple[PeerId, ...]


@dataclass(frozen=True, slots=True)
class Diverged:
    """This peer's root differs from the signed one. Copy the signed state as for ``CatchUp``."""

    round: Round
    own_root: bytes
    signed_root: bytes
    holders: tuple[PeerId, ...]


@dataclass(frozen=True, slots=True)
class RootAgreed:
    """A quorum signed this root. ``on_ledger`` is whether its certificate is final."""

    round: Round
    root: bytes
    on_ledger: bool


@dataclass(frozen=True, slots=True)
class Halt:
    """The run cannot continue safely.

    Attributes:
        reason: A message for the user that names the members involved.
        mute: Whether this peer may have signed something that it no longer remembers, and must sign
            nothing more. Otherwise it keeps serving lagging peers, which need the same blocks to
            reach the same conclusion.
    """

    reason: str
    mute: bool = False


@dataclass(frozen=True, slots=True)
class Finished:
    """The run is over, and this peer holds the final state."""

    rounds: int
    """How much of ``training.rounds`` was used: from version 2 on, the rounds that counted."""
    reason: str = ""
    """Why the run ended before its last round; empty if it did not."""


@dataclass(frozen=True, slots=True)
class ReportFault:
    """A peer misbehaved. ``named`` is True if there is evidence, and False for a suspicion."""

    peer: PeerId
    round: Round
    fault: Fault
    named: bool
    reason: str
    evidence: Evidence | None = None


@dataclass(frozen=True, slots=True)
class ProposalStatus:
    """An approved membership change is in force, or is invalid for now because of ``reason``."""

    change: Proposal
    in_force: bool
    reason: str


@dataclass(frozen=True, slots=True)
class Delayed:
    """A phase that has ended took longer because of one member.

    Attributes:
        phase: ``commit``, ``open``, ``attest`` (for payloads) or ``screen``.
        cause: ``machine``, ``link``, ``fetch``, or ``absent`` if the member is not connected.
    """

    round: Round
    phase: str
    member: PeerId
    seconds: float
    cause: str


@dataclass(frozen=True, slots=True)
class Waiting:
    """The current phase has not completed for a while.

    Attributes:
        phase: The slot that is awaited, or ``ledger`` if only a block is missing.
        for_whom: The members that have not sent it.
        until: When this peer will stop waiting for them. None if it cannot continue without them.
        are_needed: They are connected, and no round can count without them.
    """

    round: Round
    phase: str
    for_whom: tuple[PeerId, ...]
    until: float | None
    are_needed: bool = False

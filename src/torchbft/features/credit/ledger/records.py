"""What credit and stake keep in the genesis and the ledger state, and what their statements carry.

The structs are hashed or signed, so their fields must not change.
"""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

from torchbft.features.credit.ledger.accounts import Accounts
from torchbft.primitives.incentives import DEFAULT_SILENCE_LIMIT
from torchbft.primitives.runspec import RunSpec
from torchbft.primitives.wire import Bytes32, Bytes64, Count, Name, Wire
from torchbft.protocols.round.ledger.changes import Admit

MAX_CLAIM_BYTES = 1024
"""Enough for an encoded ``SeatClaim`` with the longest name and host."""

Address = Annotated[bytes, msgspec.Meta(min_length=20, max_length=20)]
AddressOrNone = Annotated[bytes, msgspec.Meta(max_length=20)]


class CreditSettings(Wire, frozen=True, tag="credit"):
    """The part of the run file's ``[credit]`` table that the ledger needs."""

    probation_rounds: Count


class StakeSettings(Wire, frozen=True, tag="stake"):
    """The run file's ``[stake]`` table. ``is_open`` stands for ``admission = "stake"``."""

    minimum: Count
    reward: Count
    is_open: bool
    unbonding_rounds: Count
    reporter_percent: Count
    probation_limit: Count
    on_chain: bool
    balances: tuple[tuple[Bytes32, Count], ...] = ()
    addresses: tuple[tuple[Name, Address], ...] = ()


class SilenceSettings(Wire, frozen=True, tag="silence"):
    """``stake.silence_limit``. Only version 3 runs with stake and exact audits have it."""

    seconds: float


class GrantSettings(Wire, frozen=True, tag="grants"):
    """``stake.grants``. Only runs that set it have this."""

    seats: Count


def credit_features(run: RunSpec) -> tuple[Wire, ...]:
    """Return the ledger settings of a run's ``[credit]`` and ``[stake]`` tables."""
    credit, stake = run.scoring, run.stake
    if credit is None:
        return ()
    if stake is msgspec.UNSET:
        return (CreditSettings(credit.probation_rounds),)
    settings: tuple[Wire, ...] = (
        CreditSettings(credit.probation_rounds),
        StakeSettings(
            stake.minimum,
            stake.reward,
            stake.admission == "stake",
            stake.unbonding_rounds,
            stake.reporter_percent,
            stake.probation_limit,
            stake.on_chain,
            tuple(sorted((bytes.fromhex(key), units) for key, units in stake.balances.items())),
            tuple(
                sorted((name, bytes.fromhex(text[2:])) for name, text in stake.addresses.items())
            ),
        ),
    )
    if run.format.slashes_silence and run.is_exact:
        settings += (SilenceSettings(float(stake.silence_limit or DEFAULT_SILENCE_LIMIT)),)
    return (*settings, GrantSettings(stake.grants)) if stake.grants else settings


# --- Credit ---------------------------------------------------------------------------------------


class CreditStanding(Wire, frozen=True):
    """A member's reputation and credit, both in thousandths.

    Attributes:
        credit: The sum over all of its rated updates.
        on_probation: Whether it is unpaid, and left out of the aggregate where that is possible.
        probation_rounds: Its rated updates since the probation began.
    """

    name: Name
    reputation: Count
    credit: Count = 0
    on_probation: bool = False
    probation_rounds: Count = 0


class RoundScores(Wire, frozen=True):
    """A decided round that is being scored. Its scores are statements of the round after it.

    Attributes:
        base: The root of the state that its updates started from. Empty for the initial state.
        authors: The members whose updates are scored, in the order of the scores.
        scorers: The members that may score them.
        f: How many of the scorers may be Byzantine.
        sealed: Whether the commitments are final, so that scores may be revealed.
    """

    round: Count
    base: bytes
    authors: tuple[Name, ...]
    scorers: tuple[Name, ...]
    f: Count
    sealed: bool = False


class CreditState(Wire, frozen=True, tag="credit"):
    """The standings, sorted by name, and the rounds that are being scored, oldest first."""

    standings: tuple[CreditStanding, ...] = ()
    scorings: tuple[RoundScores, ...] = ()


# --- Stake ----------------------------------------------------------------------------------------


class SeatClaim(Wire, frozen=True):
    """An identity key's consent to be bound to a chain address, to be seated by stake, or both."""

    identity: Bytes32
    address: AddressOrNone
    admit: Admit | None
    signature: Bytes64


class ChainEvent(Wire, frozen=True):
    """An event of the run's contract, which numbers them from 0.

    Attributes:
        kind: A deposit of stake, a deposit into the reward pool, or a slashing by the contract.
        data: For a deposit of stake, an encoded ``SeatClaim`` or nothing.
    """

    index: Count
    kind: Literal["stake", "pool", "slash"]
    address: Address
    amount: Count
    data: Annotated[bytes, msgspec.Meta(max_length=MAX_CLAIM_BYTES)] = b""


class Signer(Wire, frozen=True):
    """A validator as the contract knows it."""

    name: Name
    address: Address
    power: Count


class Position(Wire, frozen=True):
    """One address's units.

    Attributes:
        deposited: The total of its deposits that the ledger credited.
        released: The total that it may withdraw while the run goes on. Never decreases.
        held: Its stake, unbonding and escrow.
        slashed: The total that it has lost.
    """

    address: Address
    deposited: Count
    released: Count
    held: Count
    slashed: Count


class Settlement(Wire, frozen=True):
    """What the validators sign for the contract. It is cumulative, so some may be skipped.

    Attributes:
        number: Counts the settlements from 1.
        round: The newest signed round.
        contributions_root: The Merkle root of that round's accepted updates.
        final: Whether the run is over.
        events: The number of ``ChainEvent``s that the ledger has taken.
        validators: Who signs later settlements, sorted by name.
        accounts: Sorted by address.
    """

    number: Count
    round: Count
    model_root: Bytes32
    contributions_root: Bytes32
    final: bool
    events: Count
    pool: Count
    pool_deposited: Count
    burned: Count
    validators: tuple[Signer, ...]
    accounts: tuple[Position, ...]


class Newcomer(Wire, frozen=True):
    """A member admitted by stake that is on its first probation, since round ``since``."""

    admit: Admit
    since: Count


class Leaver(Wire, frozen=True):
    """A member that gives up its seat. From round ``since`` on it is left out and unpaid."""

    name: Name
    since: Count


class StakeState(Wire, frozen=True, tag="stake"):
    """The accounts and the admissions. See ``staking.stake_state`` for the value at genesis.

    Attributes:
        queue: Applicants that have bonded the minimum and wait for a seat, in order of arrival.
        admissions: How many have been given one.
        events: The number of ``ChainEvent``s taken.
        settlement: The newest settlement, in a run on a chain.
        leavers: They stay members until the audits of their earlier updates are over.
    """

    funds: Accounts = Accounts()
    queue: tuple[Admit, ...] = ()
    newcomers: tuple[Newcomer, ...] = ()
    admissions: Count = 0
    events: Count = 0
    settlement: Settlement | None = None
    leavers: tuple[Leaver, ...] = ()


class GrantState(Wire, frozen=True, tag="grants"):
    """Admission without stake of one's own.

    Attributes:
        holders: The identity keys of the applicants and members that hold a grant.
        tokens: The public guest key of each validator's public token, sorted by name.
        idle: For each seated holder, the decided rounds since its last accepted update.
    """

    holders: tuple[Bytes32, ...] = ()
    tokens: tuple[tuple[Name, Bytes32], ...] = ()
    idle: tuple[tuple[Name, Count], ...] = ()

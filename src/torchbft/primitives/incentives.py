"""The run file's ``[credit]`` and ``[stake]`` tables. See ``docs/guides/public-runs.md``."""

from __future__ import annotations

from typing import Annotated, Any, Literal

import msgspec

from torchbft.primitives.wire import Name

MAX_AMOUNT = 2**48
"""The largest amount in a run file. Sums of such amounts stay far below 2**62."""
MAX_BALANCES = 256
"""The most entries of ``stake.balances``."""
MAX_GRANTS = 256
DEFAULT_SILENCE_LIMIT = 86_400.0
"""It is part of the genesis of runs that do not set ``silence_limit``, so it never changes."""

_Silence = Annotated[float, msgspec.Meta(ge=1.0, le=30 * 86_400.0)]
_Amount = Annotated[int, msgspec.Meta(ge=1, le=MAX_AMOUNT)]
_Rounds = Annotated[int, msgspec.Meta(ge=1, le=4096)]
_Identity = Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{64}\Z")]
_Address = Annotated[str, msgspec.Meta(pattern=r"^0x[0-9a-fA-F]{40}\Z")]


class Credit(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Loss-aware credit and reputation. ``[stake]`` implies it."""

    batches: Annotated[int, msgspec.Meta(ge=0, le=4096)] = 0
    """Batches on which a scorer evaluates each update. 0 chooses between 2 and 16, so that scoring
    takes a few percent of a round's compute.
    """
    step: Annotated[float, msgspec.Meta(gt=0.0, le=1.0)] = 0.15
    """How far a scorer moves along an update, as a fraction of the outer learning rate."""
    probation_rounds: _Rounds = 4
    """The fewest scored rounds before a newcomer, or a member that lost its place, is aggregated
    and paid.
    """


class Stake(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Stake, rewards and slashing, in integer units."""

    minimum: _Amount = 10_000
    """The stake for one seat. Only members that have bonded it are paid. Without a chain, each
    member of the run file starts with it.
    """
    reward: _Amount = 1_000
    """The reward for one round. It is shared by credit or, with audits, mostly by
    the samples trained. Without a chain, the pool starts with enough for all rounds.
    """
    admission: Literal["vote", "stake"] = "vote"
    """With ``stake``, anyone who bonds ``minimum`` becomes a contributor without a vote."""
    unbonding_rounds: _Rounds = 32
    """Rounds for which unbonded stake and new rewards can still be slashed. Must be longer than the
    audit window.
    """
    reporter_percent: Annotated[int, msgspec.Meta(ge=0, le=50)] = 10
    """The share of a slashed amount that goes to the reporter. The rest is burned. At most 25 on a
    chain.
    """
    probation_limit: _Rounds = 64
    """Rounds after which a member admitted by stake loses its seat if it is still on probation."""
    balances: Annotated[dict[_Identity, _Amount], msgspec.Meta(max_length=MAX_BALANCES)] = {}
    """Without a chain, the free units that each public identity key starts with."""
    on_chain: bool = False
    """Units enter only as deposits in the run's contract, so nobody starts with any."""
    addresses: dict[Name, _Address] = {}
    """With ``on_chain``, each member's chain address by name. Every validator needs one."""
    silence_limit: _Silence | msgspec.UnsetType = msgspec.UNSET
    """With exact audits, the seconds after which a member that does not answer one is slashed. An
    honest member that is offline for that long can be too. By default a day.
    """
    grants: Annotated[int, msgspec.Meta(ge=1, le=MAX_GRANTS)] | msgspec.UnsetType = msgspec.UNSET
    """How many applicants and members at a time may hold a seat without stake of their own. Needs
    ``admission = "stake"``, audits, and no chain.
    """


PUBLIC_STAKE = Stake(admission="stake", grants=64, unbonding_rounds=64, probation_limit=128)
"""The table of ``--preset public``. A granted seat risks only its escrow, so that is held long."""


def default_tables(*, credit: bool, stake: bool, public: bool = False) -> dict[str, Any]:
    """Return the fields of ``RunSpec`` for ``--credit``, ``--stake`` and ``--preset public``."""
    if stake or public:
        return {"credit": Credit(), "stake": PUBLIC_STAKE if public else Stake()}
    return {"credit": Credit()} if credit else {}

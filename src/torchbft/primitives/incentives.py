"""The run file's ``[credit]`` and ``[stake]`` tables. See ``docs/guides/stake.md``."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Any, Literal

import msgspec

from torchbft.primitives.errors import ConfigError
from torchbft.primitives.wire import Name

if TYPE_CHECKING:
    from torchbft.primitives.runspec import RunSpec

MAX_AMOUNT = 2**48
"""The largest amount in a run file. Sums of such amounts stay far below 2**62."""
MAX_BALANCES = 256
"""The most entries of ``stake.balances``."""
MAX_POOL = 2**59
SCORING_DELAY = 2
"""An update is rated at most this many rounds after its own."""
MAX_CHAIN_PERCENT = 25
"""The ledger and the contract each pay a reporter, so a validator can recover twice the share."""
DEFAULT_SILENCE_LIMIT = 86_400.0
"""It is part of the genesis of runs that do not set ``silence_limit``, so it never changes."""

_Silence = Annotated[float, msgspec.Meta(ge=1.0, le=30 * 86_400.0)]
_Amount = Annotated[int, msgspec.Meta(ge=1, le=MAX_AMOUNT)]
_Rounds = Annotated[int, msgspec.Meta(ge=1, le=4096)]
_Identity = Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{64}\Z")]
_Address = Annotated[str, msgspec.Meta(pattern=r"^0x[0-9a-fA-F]{40}\Z")]


class Credit(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Loss-aware credit and reputation. Needs ``version = 2``. ``[stake]`` implies it."""

    batches: Annotated[int, msgspec.Meta(ge=0, le=4096)] = 0
    """Batches on which a scorer evaluates each update. 0 chooses between 1 and 16, so that scoring
    takes a few percent of a round's compute.
    """
    step: Annotated[float, msgspec.Meta(gt=0.0, le=1.0)] = 0.15
    """How far a scorer moves along an update, as a fraction of the outer learning rate."""
    probation_rounds: _Rounds = 4
    """The fewest scored rounds before a newcomer, or a member that lost its place, is aggregated
    and paid.
    """


class Stake(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Stake, rewards and slashing, in integer units. Needs ``version = 2``."""

    minimum: _Amount = 10_000
    """The stake for one seat. Only members that have bonded it are paid. Without a chain, each
    member of the run file starts with it.
    """
    reward: _Amount = 1_000
    """The reward for one round, shared in proportion to credit. Without a chain, the pool starts
    with enough for all rounds.
    """
    admission: Literal["vote", "stake"] = "vote"
    """With ``stake``, anyone who bonds ``minimum`` becomes a contributor without a vote."""
    unbonding_rounds: _Rounds = 32
    """Rounds for which unbonded stake and new rewards can still be slashed. Must be longer than the
    audit window.
    """
    reporter_percent: Annotated[int, msgspec.Meta(ge=0, le=50)] = 10
    """The share of a slashed amount that goes to the reporter. The rest is burned. At most 25 on a
    chain, from version 3 on.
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
    honest member that is offline for that long can be too. By default a day. Needs ``version = 3``.
    """


def default_tables(*, credit: bool, stake: bool) -> dict[str, Any]:
    """Return the fields of ``RunSpec`` that ``--credit`` and ``--stake`` stand for."""
    if stake:
        return {"credit": Credit(), "stake": Stake()}
    return {"credit": Credit()} if credit else {}


def incentives_error(run: RunSpec) -> ConfigError | None:
    """Return why a run's ``[credit]`` and ``[stake]`` tables do not fit it, or None."""
    if run.scoring is None:
        return None
    if run.version == 1:
        what = "[credit] and [stake] need version = 2, got 1"
        return _invalid(what, "set version = 2", code="needs-version-2")
    return None if run.stake is msgspec.UNSET else _stake_error(run, run.stake, run.scoring)


def _stake_error(run: RunSpec, stake: Stake, credit: Credit) -> ConfigError | None:
    if stake.reward * run.training.rounds > MAX_POOL:
        what = f"stake.reward = {stake.reward:,} for {run.training.rounds:,} rounds exceeds 2**59"
        return _invalid(what, "use a larger unit", code="reward-too-large")
    if stake.unbonding_rounds <= run.audit_rounds:
        what = (
            f"stake.unbonding_rounds must be above audit.window = {run.audit_rounds},"
            f" got {stake.unbonding_rounds}"
        )
        return _invalid(
            what, "raise it, or a cheat can leave before its audit", code="unbonding-short"
        )
    audited = 0 if run.audit is msgspec.UNSET else run.audit.probation
    if stake.probation_limit <= (needed := max(credit.probation_rounds, audited) + SCORING_DELAY):
        what = f"stake.probation_limit must be above {needed}, got {stake.probation_limit}"
        return _invalid(
            what, "raise it, or nobody can complete a probation", code="probation-limit"
        )
    if stake.silence_limit and run.version < 3:
        what = f"stake.silence_limit needs version = 3, got {run.version}"
        return _invalid(what, "remove it, or set version = 3", code="needs-version-3")
    if stake.on_chain and stake.reporter_percent > MAX_CHAIN_PERCENT and run.version > 2:
        what = (
            f"stake.reporter_percent must be at most {MAX_CHAIN_PERCENT} on a chain,"
            f" got {stake.reporter_percent}"
        )
        hint = "lower it, or a validator that reports itself recovers most of its stake"
        return _invalid(what, hint, code="reporter-share")
    if stake.on_chain and stake.balances:
        what = "stake.balances would create units that no deposit backs"
        return _invalid(what, "remove it, or set on_chain = false", code="balances-on-chain")
    if stake.addresses and not stake.on_chain:
        what = "stake.addresses needs on_chain = true"
        return _invalid(what, "set it, or remove the addresses", code="stake-addresses")
    return _addresses_error(run, stake) if stake.on_chain else None


def _addresses_error(run: RunSpec, stake: Stake) -> ConfigError | None:
    unknown = sorted(stake.addresses.keys() - {member.name for member in run.members})
    missing = [member.name for member in run.validators if member.name not in stake.addresses]
    problems = {
        f"has no entry for the validators {', '.join(missing)}": missing,
        f"lists {', '.join(unknown)}, which the run file has no members for": unknown,
        "has an address twice": len({*map(str.lower, stake.addresses.values())})
        < len(stake.addresses),
    }
    for what in (what for what, applies in problems.items() if applies):
        hint = "give every validator its own address"
        return _invalid(f"stake.addresses {what}", hint, code="stake-addresses")
    return None


def _invalid(what: str, remedy: str, *, code: str) -> ConfigError:
    return ConfigError(what, where="run file", hint=f"{remedy}, and sign again", code=code)

"""Check that a run's ``[stake]`` table fits the rest of its run file."""

from __future__ import annotations

from msgspec import UNSET

from torchbft.primitives.incentives import Stake
from torchbft.primitives.runspec import RunSpec, invalid_setting

MAX_POOL = 2**59
SCORING_DELAY = 2
"""An update is rated at most this many rounds after its own."""
MAX_CHAIN_PERCENT = 25
"""The ledger and the contract each pay a reporter, so a validator can recover twice the share."""


def check_stake(run: RunSpec) -> None:
    """Raise ConfigError if a run's ``[stake]`` table does not fit it."""
    stake, credit = run.stake, run.scoring
    assert stake is not UNSET
    assert credit is not None, "stake implies credit"
    if stake.reward * run.training.rounds > MAX_POOL:
        what = f"stake.reward = {stake.reward:,} for {run.training.rounds:,} rounds exceeds 2**59"
        raise invalid_setting(what, "use a larger unit", code="reward-too-large")
    if stake.unbonding_rounds <= run.audit_rounds:
        what = (
            f"stake.unbonding_rounds must be above audit.window = {run.audit_rounds},"
            f" got {stake.unbonding_rounds}"
        )
        raise invalid_setting(
            what, "raise it, or a cheat can leave before its audit", code="unbonding-short"
        )
    audited = 0 if run.audit is UNSET else run.audit.probation
    if stake.probation_limit <= (needed := max(credit.probation_rounds, audited) + SCORING_DELAY):
        what = f"stake.probation_limit must be above {needed}, got {stake.probation_limit}"
        raise invalid_setting(
            what, "raise it, or nobody can complete a probation", code="probation-limit"
        )
    is_limited = stake.on_chain and run.format.limits_reporter_share
    if is_limited and stake.reporter_percent > MAX_CHAIN_PERCENT:
        what = (
            f"stake.reporter_percent must be at most {MAX_CHAIN_PERCENT} on a chain,"
            f" got {stake.reporter_percent}"
        )
        hint = "lower it, or a validator that reports itself recovers most of its stake"
        raise invalid_setting(what, hint, code="reporter-share")
    if stake.silence_limit and not run.is_exact:
        what = "stake.silence_limit applies only to exact audits, which this run does not have"
        raise invalid_setting(
            what, "remove it, or set exact = true under [audit]", code="needs-exact"
        )
    if stake.on_chain and stake.balances:
        what = "stake.balances would create units that no deposit backs"
        raise invalid_setting(what, "remove it, or set on_chain = false", code="balances-on-chain")
    if stake.addresses and not stake.on_chain:
        what = "stake.addresses needs on_chain = true"
        raise invalid_setting(what, "set it, or remove the addresses", code="stake-addresses")
    if stake.on_chain:
        _check_addresses(run, stake)
    if stake.grants:
        _check_grants(run, stake)


def _check_grants(run: RunSpec, stake: Stake) -> None:
    for is_wrong, what, hint in (
        (stake.admission != "stake", "seats that need no vote", 'set admission = "stake"'),
        (not run.audit, "audits, or a granted seat costs nothing", "add [audit] with a rate"),
        (stake.on_chain, "a run without a chain", "set on_chain = false"),
    ):
        if is_wrong:
            raise invalid_setting(
                f"stake.grants needs {what}", f"{hint}, or remove it", code="bad-grants"
            )


def _check_addresses(run: RunSpec, stake: Stake) -> None:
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
        raise invalid_setting(f"stake.addresses {what}", hint, code="stake-addresses")

"""Simulated runs with credit and stake."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from torchbft.features.credit.ledger.summary import summarize_accounts
from torchbft.features.credit.simulator.part import Scores
from torchbft.primitives.account_rows import AccountRow
from torchbft.primitives.chain_settings import Chain
from torchbft.primitives.incentives import Credit, Stake
from torchbft.primitives.runspec import LATEST_VERSION, RunSpec
from torchbft.sim.round.harness import RoundHarness, simulated_run

NAMES = ("a", "b", "c", "d")


def staked_run(
    rounds: int, names: tuple[str, ...] = NAMES, *, version: int = LATEST_VERSION, **stake: Any
) -> RunSpec:
    """Return a run with stake, in which a probation takes two rounds."""
    run = simulated_run(names, rounds=rounds, version=version)
    run = replace(run, credit=Credit(probation_rounds=2), stake=Stake(**stake))
    run = replace(run, chain=Chain(chain_id=1)) if run.stake.on_chain else run
    run.check()
    return run


def credit_harness(run: RunSpec, *quality: Any, **options: Any) -> RoundHarness:
    """Return a harness whose updates have a given quality; see ``Scores``."""
    return RoundHarness(run, parts=[Scores(*quality)], **options)


def play(harness: RoundHarness, until: Callable[[], bool] | None = None) -> RoundHarness:
    """Run until a condition holds, by default to the end, and require that no checker objects."""
    harness.start()
    founders = {member.name for member in harness.run.members}.intersection(harness.honest)
    done = until or (lambda: founders <= harness.finished)
    assert harness.cluster.run(600.0, done), harness.halted
    assert harness.violations() == []
    return harness


def events_of(harness: RoundHarness, kind: type) -> list[Any]:
    return [event for event in harness.events if isinstance(event, kind)]


def accounts_of(harness: RoundHarness) -> dict[str, AccountRow]:
    return summarize_accounts(harness.state).accounts


def in_round(harness: RoundHarness, number: int) -> Callable[[], bool]:
    return lambda: harness.state is not None and harness.state.current.number >= number

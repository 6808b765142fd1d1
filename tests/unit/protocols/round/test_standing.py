"""One query says whether a member counts, and the ledger and the views agree with it."""

import pytest
from msgspec.structs import replace

from credit_runs import accounts_of, play, staked_run
from torchbft.features.audit.simulator.part import Audits, audited_run
from torchbft.features.credit.ledger.summary import summarize_accounts
from torchbft.features.rollouts.simulator import SimulatedRollouts, rollout_run
from torchbft.primitives.incentives import Credit
from torchbft.protocols.round.ledger.standing import standing, standings
from torchbft.report.standings import describe_standings
from torchbft.sim.round.harness import RoundHarness


def rights(one):
    return one.counted, one.aggregated, one.paid, one.may_judge


def test_a_member_without_a_restriction_has_every_right():
    found = standings(play(RoundHarness(staked_run(2))).state)
    assert {(x.status, rights(x), x.reasons) for x in found.values()} == {
        ("active", (True,) * 4, ())
    }
    assert describe_standings(found) == []


@pytest.mark.slow
def test_a_suspended_worker_is_not_active_in_the_accounts():
    run = replace(rollout_run(4, 3, rounds=6), credit=Credit())
    part = SimulatedRollouts(
        lambda _, order: "wrong-tokens" if order.ticket.worker == "w0" else "pass"
    )
    state = play(RoundHarness(run, parts=[part])).state
    assert (standing(state, "w0").status, standing(state, "w0").paid) == ("suspended", False)
    assert (standing(state, "w1").status, standing(state, "w1").paid) == ("active", True)
    accounts = summarize_accounts(state).accounts
    assert (accounts["w0"].status, accounts["w1"].status) == ("suspended", "active")


def cheated(**audit):
    run = replace(audited_run("abcd", rounds=12, rate=1.0, **audit), credit=Credit())
    harness = RoundHarness(run, parts=[Audits(lambda claim: claim.member == "d")])
    harness.start()
    assert harness.cluster.run(600.0, lambda: set("abc") <= harness.finished)
    return harness


@pytest.mark.slow
def test_the_ledger_leaves_out_whom_the_standing_does_not_aggregate():
    harness = cheated()
    assert rights(standing(harness.state, "d")) == (True, False, False, False)
    assert "d" not in harness.sets.decided[11]
    assert accounts_of(harness)["d"].status == "suspended"
    (line,) = describe_standings(standings(harness.state))
    assert line.startswith("d: suspended (not aggregated, not paid, not a judge): it failed an")


@pytest.mark.slow
def test_a_convicted_member_has_no_right():
    one = standing(cheated(exact=True).state, "d")
    assert (one.status, rights(one)) == ("convicted", (False,) * 4)

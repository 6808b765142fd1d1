"""Trials without an alarm are drawn within the run's budget, and the last round has one."""

import pytest
from msgspec.structs import replace

from checks import raises
from torchbft.features.credit.simulator.churn import Churn, Visit
from torchbft.features.screening.ledger.draws import Draws
from torchbft.features.screening.ledger.history import ScreeningHistory
from torchbft.features.screening.ledger.schedule import (
    SPARE_DRAWS,
    BudgetedSchedule,
    FixedSchedule,
    budget_of,
    schedule_of,
)
from torchbft.features.screening.ledger.summary import summarize
from torchbft.features.screening.ledger.transition import open_screening
from torchbft.features.screening.simulator import SimulatedJudges
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.formats import LATEST_VERSION
from torchbft.primitives.incentives import Credit, Stake
from torchbft.primitives.screening import Screening
from torchbft.primitives.wire import encode
from torchbft.protocols.round.ledger.queries import matching_reveals
from torchbft.protocols.round.ledger.state import decode_state, extension
from torchbft.pytorch.solo import local_run
from torchbft.sim.round.harness import RoundHarness, SimulatedTrainer, identity_of, simulated_run

ROUNDS = 4000


def schedule(inner_steps, **screening):
    run = local_run(4, training={"inner_steps": inner_steps}, screening=screening)
    return schedule_of(budget_of(run))


def drawn_rounds(schedule, updates=4, choices=1, rounds=ROUNDS):
    """Colluders choose among so many beacons, to cause as many trials as they can."""
    draws, found = Draws(), []
    for number in range(rounds):
        beacons = (encode((number, choice)) for choice in range(choices))
        results = (schedule.draw(ScreeningHistory(), draws, number, updates, x) for x in beacons)
        is_due, draws = max(results, key=lambda result: result[0])
        found += [number] * is_due
    return found


@pytest.mark.parametrize(("inner_steps", "updates"), [(20, 4), (200, 4), (200, 40)])
def test_drawn_trials_cost_their_share_of_the_training(inner_steps, updates):
    trials = len(drawn_rounds(schedule(inner_steps, trial_share=0.03), updates))
    forward_passes = trials * (min(updates, 10) + 2) * Screening().batches
    assert forward_passes / 3 / (ROUNDS * inner_steps) == pytest.approx(0.03, rel=0.1)


def test_a_share_of_zero_draws_nothing_and_long_rounds_always_have_a_trial():
    assert drawn_rounds(schedule(1000, trial_share=0.0)) == []
    assert len(drawn_rounds(schedule(1000))) == ROUNDS


def test_the_round_after_a_trial_is_no_safer_than_another():
    rounds = drawn_rounds(schedule(200))
    repeats = len({number + 1 for number in rounds}.intersection(rounds))
    assert repeats / len(rounds) == pytest.approx(len(rounds) / ROUNDS, rel=0.2)


def test_colluders_that_bias_the_beacon_at_most_double_the_cost():
    fair = 0.05 * 300
    biased = drawn_rounds(schedule(20, trial_share=0.02), choices=64, rounds=300)
    assert 2 * fair <= len(biased) <= 2 * fair + SPARE_DRAWS + 1


def test_version_5_keeps_its_schedule_and_rejects_a_budget():
    fixed = schedule_of(budget_of(local_run(4, screening={}, version=5)))
    assert isinstance(fixed, FixedSchedule)
    assert [x for x in range(10) if fixed.is_known(ScreeningHistory(), x)] == [0, 1, 2, 4, 8]
    after_trial = ScreeningHistory(was_tried=True)
    assert not any(fixed.draw(after_trial, Draws(), 11, 4, bytes([x]))[0] for x in range(200))
    with raises(ConfigError, "needs-version-6"):
        local_run(4, screening={"trial_share": 0.1}, version=5).check_training()


@pytest.mark.parametrize(
    ("share", "harmful", "tried", "drawn"), [(0.0, "", 1, 0), (0.0, "d", 3, 0), (1.0, "", 6, 6)]
)
def test_the_ledger_tries_the_drawn_rounds_those_with_an_alarm_and_the_last(
    share, harmful, tried, drawn
):
    run = simulated_run("abcd", rounds=6)
    training = replace(run.training, inner_steps=20)
    run = replace(run, screening=Screening(trial_share=share), training=training)
    judges = SimulatedJudges()
    judges.harmful.update(harmful)
    harness = RoundHarness(run, trainer=SimulatedTrainer(5), parts=[judges])
    harness.start()
    assert harness.cluster.run(5000.0, lambda: set(harness.honest) <= harness.finished)
    assert harness.violations() == []
    assert summarize(harness.state).tried == tried
    assert extension(harness.state, Draws).count == drawn
    assert decode_state(encode(harness.state)) == harness.state


def test_the_first_draw_does_not_follow_from_the_run_file(monkeypatch):
    """Until round 0 has ended, the beacon has no member's secret."""
    seen = []
    draw = BudgetedSchedule.draw
    monkeypatch.setattr(BudgetedSchedule, "draw", lambda *x: seen.append(x[-1]) or draw(*x))
    run = replace(simulated_run("abcd", rounds=2), screening=Screening())
    harness = RoundHarness(run, trainer=SimulatedTrainer(5), parts=[SimulatedJudges()])
    harness.start()
    assert harness.cluster.run(5000.0, lambda: open_screening(harness.state) is not None)
    salts = [reveal.salt for reveal in matching_reveals(harness.state.round_of(0)).values()]
    assert len(salts) == 4
    assert all(salt in seen[0] for salt in salts)


@pytest.mark.parametrize(("version", "is_mixed"), [(6, True), (LATEST_VERSION, False)])
def test_a_newcomers_salt_does_not_enter_the_draw(version, is_mixed, monkeypatch):
    seen = []
    draw = BudgetedSchedule.draw
    monkeypatch.setattr(BudgetedSchedule, "draw", lambda *x: seen.append(x[-1]) or draw(*x))
    stake = Stake(admission="stake", balances={identity_of("x").public.hex(): 10_000})
    run = simulated_run("abcd", rounds=8, version=version)
    run = replace(run, screening=Screening(), credit=Credit(probation_rounds=8), stake=stake)
    harness = RoundHarness(run, joiners="x")
    Churn(harness, {"x": Visit(0, 100)})
    harness.start()

    def reveals():
        found = open_screening(harness.state)
        return matching_reveals(found[1]) if found else {}

    assert harness.cluster.run(5000.0, lambda: "x" in reveals())
    assert reveals()["a"].salt in seen[-1]
    assert (reveals()["x"].salt in seen[-1]) == is_mixed

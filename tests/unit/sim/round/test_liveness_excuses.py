"""The fuzzers excuse some halts and stalls. None of the excuses hides a broken ledger."""

from dataclasses import replace

import pytest

from torchbft.protocols.round.ledger import progress, transition
from torchbft.protocols.round.ledger.state import RoundPhase
from torchbft.sim.round import feature_fuzz
from torchbft.sim.round.feature_fuzz import FeatureFuzzer
from torchbft.sim.round.fuzz import RoundFuzzer, RoundScenario


@pytest.fixture(autouse=True)
def calm_scenarios(monkeypatch):
    draw = RoundScenario.draw
    calm = {"version": 1, "rounds": 4, "changes": (), "stop_share": 0.0, "abstention_rate": 0.0}
    monkeypatch.setattr(RoundScenario, "draw", lambda *given: replace(draw(*given), **calm))


@pytest.fixture
def void_rounds(monkeypatch):
    monkeypatch.setattr(transition, "is_attested", lambda *_: False)


def failures_without_faults(fuzzer):
    fuzzer.harness.start()
    return fuzzer.liveness_phase()


def test_a_sound_ledger_has_no_failure():
    assert failures_without_faults(RoundFuzzer(0, 2, 0)) == []


@pytest.mark.usefixtures("void_rounds")
def test_ending_untrained_is_no_excuse_if_there_were_rounds_left():
    fuzzer = RoundFuzzer(0, 2, 0)
    assert failures_without_faults(fuzzer)
    assert fuzzer.harness.halts.ended_untrained


@pytest.mark.usefixtures("void_rounds")
@pytest.mark.parametrize("seed", [0, feature_fuzz.OUTNUMBERED_PHASE])
def test_a_halt_that_recurs_after_the_restart_is_a_failure(seed):
    fuzzer = FeatureFuzzer(seed, 4, 1, ["light_members"], 5)
    assert failures_without_faults(fuzzer)
    assert fuzzer.was_halted


@pytest.mark.slow
def test_a_light_majority_that_halts_alone_is_restarted():
    fuzzer = FeatureFuzzer(feature_fuzz.OUTNUMBERED_PHASE, 4, 1, ["light_members"], 5)
    harness = fuzzer.harness
    harness.abstention_rate = 1.0
    harness.start()
    assert fuzzer.cluster.run(600.0, lambda: len(harness.sets.void) == 3)
    fuzzer.outage()  # the honest peers forget those void rounds
    harness.start()
    assert fuzzer.cluster.run(600.0, lambda: harness.halted_attackers == {*harness.byzantine})
    assert not harness.halted
    assert fuzzer.liveness_phase() == []
    assert fuzzer.was_halted


def test_guests_that_are_switched_off_do_not_excuse_the_others(monkeypatch):
    monkeypatch.setitem(transition._PHASE_RULES, RoundPhase.READY, lambda _: None)
    fuzzer = FeatureFuzzer(feature_fuzz.CHURN_PHASE, 1, 0, ["stake"], 5)
    assert fuzzer.harness.switched_off
    assert failures_without_faults(fuzzer)


def test_finishing_is_no_excuse_if_it_comes_too_early(monkeypatch):
    monkeypatch.setattr(progress, "has_rounds_left", lambda _: False)
    fuzzer = FeatureFuzzer(0, 2, 0, ["overlap"], 5)
    assert not failures_without_faults(fuzzer)
    assert fuzzer.harness.violations()

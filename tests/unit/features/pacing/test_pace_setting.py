"""A member that does not count cannot set a run's pace, and an honest one still gets in."""

import statistics
from itertools import pairwise

import pytest
from msgspec.structs import replace

from torchbft.features.credit.ledger.claims import Seat
from torchbft.features.credit.simulator.part import Stakes, application_of
from torchbft.primitives.formats import LATEST_VERSION
from torchbft.primitives.incentives import Credit, Stake
from torchbft.primitives.runspec import Audit
from torchbft.protocols.round.ledger import liveness
from torchbft.protocols.round.ledger.jury import jury_of
from torchbft.protocols.round.roles import waits
from torchbft.sim.round.harness import RoundHarness, SimulatedTrainer, simulated_run

TRAINING_SECONDS = 10.0
ROUNDS = 8


def with_newcomer(slowness, version=LATEST_VERSION, probation=64):
    """Return a harness after some rounds, and their durations in virtual time."""
    run = simulated_run("abcd", rounds=ROUNDS + 3, version=version)
    stake = Stake(admission="stake", grants=64, probation_limit=128)
    run = replace(
        run,
        credit=Credit(probation_rounds=probation),
        stake=stake,
        audit=Audit(rate=0.1, probation=1),
    )
    harness = RoundHarness(run, joiners=["e"], trainer=SimulatedTrainer(TRAINING_SECONDS))
    harness.slowness["e"] = slowness
    harness.start()
    harness.part(Stakes).order("a", Seat(application_of(run, "e"), sponsored=False))
    times = []
    for number in range(1, ROUNDS + 1):
        assert harness.cluster.run(600.0, lambda at=number: harness.state.current.number >= at)
        times.append(harness.cluster.clock.now)
    assert harness.state.current.member("e") is not None
    return harness, [after - before for before, after in pairwise(times)]


@pytest.mark.covering
@pytest.mark.parametrize("version", [3, LATEST_VERSION])
@pytest.mark.parametrize("slowness", [1.14, 2.8])
def test_a_newcomer_on_probation_lengthens_a_round_by_at_most_the_grace(version, slowness):
    _, durations = with_newcomer(slowness, version)
    assert max(durations) < 1.3 * TRAINING_SECONDS


@pytest.mark.slow
def test_without_the_grace_it_would_set_the_pace(monkeypatch):
    monkeypatch.setattr(waits, "GRACE_SHARE", 100.0)
    harness, durations = with_newcomer(2.8)
    assert statistics.median(durations) > harness.run.timing.factor * TRAINING_SECONDS


def test_a_newcomer_that_is_a_little_slower_completes_its_probation():
    harness, _ = with_newcomer(1.1, probation=2)
    assert "e" in jury_of(harness.state, harness.state.current).members
    assert harness.violations() == []


def test_absent_newcomers_do_not_use_up_the_places_of_absent_jurors():
    members = RoundHarness(simulated_run("abcdef", rounds=1)).state.members
    absences = {"d": liveness.ABSENT_ROUNDS, "e": 9, "f": 9}
    members = tuple(replace(x, absent=absences.get(x.name, 0)) for x in members)

    def inactive(records):
        return "".join(member.name for member in records if member.inactive)

    assert inactive(liveness.update_inactive(members, None, 1)) == "e"
    marked = liveness.update_inactive(members, None, 1, uncounted="ef")
    assert inactive(marked) == "def"
    assert inactive(liveness.expect_again(marked, "e")) == "df"

"""A run's health names who costs time."""

import pytest

from torchbft.node.telemetry.health import RunSymptoms, diagnose
from torchbft.primitives.telemetry import Delay, RoundEnded
from torchbft.sim.round.harness import simulated_run


@pytest.mark.parametrize(
    ("seconds", "line", "needs_action"),
    [
        (120.0, "c costs 40 % of each round (slow link; late by 120 s in transfers)", True),
        (6.0, "c costs 2 % of each round (slow link; late by 6.00 s in transfers)", False),
        (1.0, "", False),
    ],
)
def test_a_delay_is_named_if_it_matters(seconds, line, needs_action):
    delays = (Delay("c", "attest", seconds, "link"),)
    rounds = [RoundEnded(at=300.0 * x, round=x, void=False, delays=delays) for x in range(6)]
    health = diagnose(RunSymptoms(simulated_run("abcd", rounds=9), rounds))
    assert (health.worst_delays, health.needs_action) == (line, needs_action)

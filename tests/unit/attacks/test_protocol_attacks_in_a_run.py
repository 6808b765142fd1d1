"""Protocol attacks in a complete simulated run: training continues and attackers are reported."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from torchbft import attacks
from torchbft.primitives.evidence import Fault

AGENTS = [name for name, attack in attacks.known().items() if attack.kind == "agent"]
ROUNDS = 4
SLOW = pytest.mark.slow
EVIDENCE = {
    "equivocator": Fault.EQUIVOCATION,
    "double_voter": Fault.DOUBLE_VOTE,
    "bad_opener": Fault.BAD_OPENING,
}
LONGER = {"crasher": {"rounds": 12, "strength": 2.5}}
"""The crasher's outages are random, and its default suits rounds that take seconds."""

Make = Callable[..., Any]


def test_nobody_is_accused_without_attackers(attacked_run: Make) -> None:
    honest = attacked_run(rounds=ROUNDS)
    assert honest.run_to_end()
    assert len(honest.finished) == 7
    assert (honest.named, honest.suspected, honest.sets.void) == ({}, {}, {})
    assert [len(authors) for authors in honest.sets.decided.values()] == [7] * ROUNDS
    assert honest.violations() == []


@pytest.mark.parametrize(
    "name", [n if n in EVIDENCE else pytest.param(n, marks=SLOW) for n in AGENTS]
)
def test_two_attackers_of_seven_harm_only_themselves(attacked_run: Make, name: str) -> None:
    attacked = attacked_run(name, **({"rounds": ROUNDS} | LONGER.get(name, {})))
    assert attacked.run_to_end(), attacked.halted
    assert attacked.finished == set(attacked.honest)
    assert attacked.violations() == []
    assert len({attacked.models[peer].root for peer in attacked.honest}) == 1
    assert attacked.sets.void == {}
    for accepted in attacked.sets.decided.values():
        assert set(attacked.honest) <= set(accepted)

    expected = attacks.get(name).expected
    byzantine = set(attacked.byzantine)
    assert set(attacked.named) == (byzantine if expected.named else set())
    assert set(attacked.suspected) <= byzantine
    if expected.suspected:
        assert set(attacked.suspected) == byzantine
    if expected.named:
        assert all(EVIDENCE[name] in faults for faults in attacked.named.values())


@pytest.mark.parametrize("name", ["withholder", "double_voter", "bad_opener"])
def test_more_than_f_attackers_stall_or_are_convicted_but_stay_safe(
    attacked_run: Make, name: str
) -> None:
    """Four peers tolerate f=1, and two of them attack."""
    byzantine = ("peer-1", "peer-2")
    beyond = attacked_run(name, rounds=ROUNDS, peers=4, byzantine=byzantine)
    beyond.run_to_end(seconds=900.0)
    assert set(beyond.named) <= set(byzantine)
    assert beyond.sets.violations == []
    assert beyond.roots.violations == []
    stopped = beyond.halted or beyond.sets.void or not beyond.finished
    assert stopped or len(beyond.named) >= 2


def test_the_same_seed_gives_the_same_run(attacked_run: Make) -> None:
    def trace() -> str:
        run = attacked_run("forger", rounds=2, peers=4, byzantine=("peer-2",))
        run.run_to_end()
        return str(run.cluster.trace_hash)

    assert trace() == trace()

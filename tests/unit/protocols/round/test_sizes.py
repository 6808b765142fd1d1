"""The limit on a payload's size, and what a member knows of it in advance."""

from __future__ import annotations

import pytest

from torchbft.primitives.formats import LATEST_VERSION
from torchbft.protocols.round.roles import interface as io
from torchbft.sim.round.harness import RoundHarness, SimulatedTrainer, simulated_run

NAMES = ("a", "b", "c", "d")
USUAL = 100_000


def play(sizes_in, version=LATEST_VERSION, rounds=8):
    """Return the accepted payloads' sizes in each round. ``sizes_in`` gives multiples of USUAL."""
    run = simulated_run(NAMES, rounds=rounds, version=version)
    harness = RoundHarness(run, trainer=SimulatedTrainer(payload_bytes=USUAL))
    accepted = {}

    def listen(peer, effect):
        if isinstance(effect, io.StartTraining):
            harness.payload_bytes[peer] = USUAL * sizes_in(effect.round).get(peer, 1)
        if isinstance(effect, io.Advance):
            accepted[effect.round] = {x.author: x.payload_length / USUAL for x in effect.accepted}

    harness.listeners.append(listen)
    harness.start()
    assert harness.cluster.run(3600.0, lambda: len(harness.finished) == 4)
    assert harness.violations() == []
    return [accepted[number] for number in range(rounds)]


@pytest.mark.parametrize(("version", "expected"), [(LATEST_VERSION, 2), (7, None)])
def test_a_large_member_sends_what_fits_from_the_second_round(version, expected):
    sizes = [each.get("a") for each in play(lambda _: {"a": 9}, version)]
    assert sizes == [None] + [expected] * 7


def test_all_payloads_may_grow_at_once():
    rounds = play(lambda number: dict.fromkeys(NAMES, 1 if number < 3 else 50))
    assert rounds[3] == dict.fromkeys(NAMES, 50)


@pytest.mark.parametrize("period", [2, 3])
def test_another_member_cannot_make_a_large_one_miss_by_changing_its_own_size(period):
    rounds = play(lambda number: {"a": 9, "d": 9 if number % period == 1 else 1})
    assert all("a" in each for each in rounds[1:])

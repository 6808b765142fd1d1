"""A member that would be too late sends the steps that it has taken."""

from __future__ import annotations

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from round_world import World
from torchbft.features.pacing.ledger.records import PaceSettings
from torchbft.features.pacing.ledger.statements import Pace
from torchbft.features.short_rounds.ledger import ShortRoundSettings, encode_steps
from torchbft.primitives.runspec import Audit, Data, Gossip
from torchbft.primitives.wire import encode
from torchbft.protocols.round.ledger.messages import Commitment, commitment_digest
from torchbft.protocols.round.ledger.rules import steps_of
from torchbft.protocols.round.roles import interface as io
from torchbft.runfile.new_run import RunSettings
from torchbft.sim.round.harness import RoundHarness, SimulatedTrainer, simulated_run

NAMES = ("a", "b", "c", "d")
SETTINGS = ShortRoundSettings(steps=10, step_samples=4)


def steps_after_reveals(world, committed, revealed):
    """Let peer-0 commit to one number of steps, and reveal another."""
    number = world.state.current.number
    first, second = (
        replace(world.reveal_of("peer-0", number), trace_root=encode_steps(steps))
        for steps in (committed, revealed)
    )
    others = world.names[1:]
    unsigned = world.state.unsigned_round
    world.block(
        *([world.rooted(world.certifier(unsigned), unsigned.number)] if unsigned else []),
        world.sign(Commitment(*world.head("peer-0", number), commitment_digest(first), b"")),
        *(world.commit(name, number) for name in others),
    )
    world.block(world.sign(second), *(world.open(name, number) for name in others))
    assert world.state.phase == "attest"
    return list(steps_of(world.genesis, world.state.current).values())


@pytest.mark.parametrize("genesis", [{}, {"assigned": False, "samples": 0}])
@pytest.mark.parametrize(("claimed", "expected"), [(0, []), (3, [3, 10, 10, 10]), (2**256 - 1, [])])
def test_a_reveal_can_only_lower_its_authors_steps(genesis, claimed, expected):
    world = World(features=(SETTINGS,), **genesis).start()
    assert steps_after_reveals(world, claimed, claimed) == expected


def test_nobody_can_change_its_steps_after_committing():
    world = World(features=(SETTINGS,)).start()
    assert steps_after_reveals(world, 3, 4) == []
    assert "peer-0" not in [item.author for item in world.state.current.revealed]


def test_nobody_can_claim_more_steps_than_it_was_assigned():
    world = World(features=(PaceSettings(4, True, False), SETTINGS)).start()
    world.block(world.sign(Pace(*world.head("peer-0", 0), 2)))
    world.play_round(0)
    assert steps_after_reveals(world, 9, 9) == [2, 10, 10, 10]


def test_other_runs_read_no_steps_from_a_reveal():
    assert steps_after_reveals(World().start(), 3, 3) == []


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, True),
        ({"overlap": True}, True),
        ({"audit": Audit(0.5)}, UNSET),
        ({"gossip": Gossip()}, UNSET),
    ],
)
def test_a_new_run_has_short_rounds_where_it_can(settings, expected):
    members = simulated_run(NAMES, rounds=1).members
    run = RunSettings(**settings).draft("new", bytes(32), members, Data(samples=1000))
    assert run.training.short_rounds is expected


def test_the_encodings_are_pinned():
    assert encode(SETTINGS).hex() == "93ac73686f72745f726f756e64730a04"
    assert encode_steps(258).hex() == "00" * 30 + "0102"


class Simulation:
    """Rounds of 100 steps, which take 30 s unless a member is slow."""

    def __init__(self, slowness, rounds=10, **training):
        run = simulated_run(NAMES, rounds=rounds)
        training = {"inner_steps": 100, "short_rounds": True} | training
        run = replace(run, training=replace(run.training, **training))
        self.harness = RoundHarness(run, trainer=SimulatedTrainer(seconds=30.0, spread=0.6))
        self.harness.slowness = slowness
        self.harness.listeners.append(self._listen)
        self.counted = {name: {} for name in NAMES}
        """Each member's steps in the rounds in which it counts."""

    def _listen(self, peer, effect):
        if isinstance(effect, io.Advance):
            for item in effect.accepted:
                self.counted[item.author][effect.round] = dict(effect.steps).get(item.author, 100)

    def finish(self):
        harness = self.harness
        assert harness.cluster.run(36_000.0, lambda: len(harness.finished) == 4)
        assert (harness.violations(), harness.sets.void) == ([], {})
        self.seconds = harness.cluster.clock.now
        return self

    def run(self):
        self.harness.start()
        return self.finish()


@pytest.mark.parametrize("overlap", [False, True])
@pytest.mark.parametrize("slowness", [5.0, 20.0])
def test_a_slow_member_counts_in_every_round_within_the_bound(slowness, overlap):
    equal = Simulation({}, overlap=overlap).run()
    unequal = Simulation({"d": slowness}, overlap=overlap).run()
    assert {n for own in equal.counted.values() for n in own.values()} == {100}
    assert list(unequal.counted["a"].values()) == [100] * 10
    assert len(unequal.counted["d"]) == 10
    assert all(100 / slowness <= n < 100 for n in unequal.counted["d"].values())
    assert unequal.seconds < unequal.harness.run.timing.factor * equal.seconds


def test_without_short_rounds_it_never_counts():
    assert Simulation({"d": 5.0}, short_rounds=False).run().counted["d"] == {}


def test_a_member_that_is_somewhat_slower_takes_all_its_steps():
    assert list(Simulation({"d": 1.6}).run().counted["d"].values()) == [100] * 10


def test_members_that_the_round_needs_take_all_their_steps():
    counted = Simulation({"c": 5.0, "d": 5.0}, rounds=3).run().counted
    assert [*counted["c"].values(), *counted["d"].values()] == [100] * 6


def test_a_member_that_commits_at_once_shortens_nobodys_round():
    counted = Simulation({"a": 0.001, "d": 1.6}).run().counted
    assert {n for own in counted.values() for n in own.values()} == {100}


def test_a_slow_member_counts_again_after_an_absence():
    simulation = Simulation({"d": 5.0}, rounds=12)
    harness = simulation.harness
    harness.start("a", "b", "c")
    assert harness.cluster.run(3600.0, lambda: len(harness.sets.decided) == 4)
    assert "d" not in harness.state.current.expected
    harness.start("d")
    assert {9, 10, 11} <= simulation.finish().counted["d"].keys()


def test_with_adaptive_steps_it_counts_from_the_first_round():
    assert len(Simulation({"d": 10.0}, adaptive_steps=True).run().counted["d"]) == 10

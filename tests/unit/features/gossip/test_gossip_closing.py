"""How members get from gossip to the closing round when faults cut the graph."""

from dataclasses import replace

import pytest
from torch import nn

from checks import raises
from gossip_faults import closers, counting_world, heartbeat, repeat, rounds_trained, vote
from torchbft.features.gossip.protocol import interface as io
from torchbft.features.gossip.protocol import messages as m
from torchbft.primitives.errors import HaltError
from torchbft.primitives.runspec import Gossip

RING = Gossip(topology="ring", byzantine=0)


def without(world, faulty):
    return [name for name in world.names if name not in faulty]


@pytest.mark.parametrize(
    ("topology", "n", "b"), [("ring", 7, 0), ("torus", 12, 1), ("exponential", 16, 3)]
)
def test_a_member_that_lost_its_neighbours_trains_on_and_is_marked_as_starved(topology, n, b):
    world = counting_world(Gossip(topology=topology, byzantine=b), n, rounds=8)
    victim = world.names[0]
    down = world.config.topology.neighbours[victim][: (n - 1) // 3]
    world.cluster.start()
    assert world.cluster.run(60, lambda: rounds_trained(world, victim) >= 2)
    for name in down:
        world.cluster.crash(name)
    assert world.run(names=without(world, down))
    assert rounds_trained(world, victim) == 8
    assert not closers(world)[victim].has_mixed
    assert any(over.has_mixed for over in closers(world).values())


def test_a_restart_remembers_whether_the_member_was_starved():
    world = counting_world(RING, 7, rounds=6)
    alive = without(world, world.config.topology.neighbours[world.names[0]])
    assert world.run(names=alive)
    before = closers(world)
    for name in alive:
        world.cluster.crash(name)
        world.cluster.start(name)
    assert closers(world) == before
    assert [over.has_mixed for over in before.values()] == [False] + [True] * 4


def test_stop_votes_cross_a_cut():
    world = counting_world(RING, 7, rounds=5000)
    alive = without(world, [world.names[0], world.names[3]])
    world.cluster.start(*alive)
    for name in alive:
        world.cluster.feed(name, io.StopWanted(), 15.0)
    assert world.run(30, alive)
    assert {over.early for over in closers(world).values()} == {True}


def test_f_members_and_the_one_that_they_surround_cannot_end_the_training_of_the_others():
    world = counting_world(Gossip(topology="torus", byzantine=1), 16, rounds=12)
    victim = world.names[0]
    byzantine = [*world.config.topology.neighbours[victim], world.names[10]]
    honest = without(world, byzantine)
    world.cluster.start(*honest)
    for name in byzantine:
        near = world.config.topology.neighbours[name]
        targets = [x for x in honest if x == victim or x not in near]
        repeat(world, name, targets, m.CLOSING, vote(world, name, "stop"))
    assert world.run(names=honest)
    assert rounds_trained(world, victim) == 0
    assert not closers(world)[victim].has_mixed
    assert {rounds_trained(world, name) for name in honest[1:]} == {12}


def test_slow_members_beyond_a_cut_follow_as_soon_as_the_closing_round_can_start():
    """Otherwise f members could start that round without them, and void it until the run halts."""
    world = counting_world(RING, 7, rounds=20)
    byzantine, slow, fast = world.names[0:4:3], world.names[1:3], world.names[4:]
    world.seconds |= dict.fromkeys(slow, 1000.0)
    world.cluster.start(*slow, *fast)
    assert world.cluster.run(60, lambda: all(rounds_trained(world, x) == 20 for x in fast))
    assert not world.cluster.run(200, lambda: bool(closers(world)))
    waiting = world.reports(fast[0], io.GossipWaiting)[-1]
    assert (waiting.phase, set(waiting.for_whom)) == ("drain", {*byzantine, *slow})
    for name in byzantine:
        repeat(world, name, fast, m.CLOSING)
    assert world.run(3, [*slow, *fast])
    assert [closers(world)[name].has_mixed for name in slow] == [False, False]


@pytest.mark.parametrize(("sender", "follows"), [(3, True), (2, False)])
def test_members_in_the_closing_round_count_by_voting_power(sender, follows):
    world = counting_world(RING, 7)
    world.config = replace(world.config, powers={world.names[3]: 2, world.names[4]: 2})
    world.cluster.start(world.names[0])
    repeat(world, world.names[sender], world.names[:1], m.CLOSING)
    assert world.run(5, world.names[:1]) == follows


@pytest.mark.parametrize("claimants", [2, 3])
def test_only_more_than_f_members_with_another_model_make_a_member_halt(claimants):
    world = counting_world(RING, 7, rounds=4)
    others = [world.names[index] for index in (1, 6, 3)][:claimants]
    honest = without(world, others)
    world.cluster.start(*honest)
    for name in others:
        repeat(world, name, honest[:1], heartbeat(origin=bytes(32)))
    if claimants == 2:
        assert world.run(names=honest)
    else:
        with raises(HaltError, "model-mismatch"):
            world.run(names=honest)


def test_a_member_with_another_model_learns_it_from_beyond_its_neighbours():
    world = counting_world(RING, 7, rounds=4)
    odd = world.names[0]
    start = world.starts[odd]
    world.starts[odd] = start.initial(nn.Linear(2, 2))
    with raises(HaltError, "model-mismatch"):
        world.run(30)


def test_without_faults_only_neighbours_hear_from_a_member_until_it_is_done():
    world = counting_world(RING, 7, rounds=200)
    world.cluster.start()
    world.cluster.run(15)
    machine = world.cluster.nodes[world.names[0]].machine
    assert [name for name, other in machine._distant.items() if other.heard_at > 0] == []

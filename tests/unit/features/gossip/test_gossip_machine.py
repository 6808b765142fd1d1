"""Whole gossip runs in the simulator, with the real machine and tensor code."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from simulations.gossip_world import GossipWorld

from checks import raises
from thinning import further
from torchbft.features.gossip.attacks import Dissensus
from torchbft.features.gossip.protocol import interface as io
from torchbft.features.gossip.protocol import messages as m
from torchbft.features.gossip.protocol.machine import GossipMachine
from torchbft.primitives.effects import Received
from torchbft.primitives.errors import HaltError
from torchbft.primitives.evidence import Fault
from torchbft.primitives.runspec import Gossip
from torchbft.sim.runtime.faults import HEALTHY
from torchbft.tensors.state import AgreedState

STARTS = torch.randn(16, 64, generator=torch.Generator().manual_seed(0))


def scatter(name, number, model_D):
    """Pure averaging: round 0 gives each member a value of its own, and nothing trains."""
    return -STARTS[int(name[1:])] * (number == 0)


def descend(name, number, model_D):
    """Each member is drawn towards its own noisy copy of the all-ones vector."""
    return 0.2 * (model_D - 1 - 0.1 * STARTS[int(name[1:])])


def world_of(members, train, *, rounds=10, codec="float32", seed=0, **settings):
    return GossipWorld(
        Gossip(**settings), members, train, size=64, rounds=rounds, codec=codec, seed=seed
    )


def faults(world, names=None):
    reports = (world.reports(name, io.NeighbourFault) for name in names or world.names)
    return {(each.peer, each.fault, each.named) for found in reports for each in found}


def rounds_of(world, name):
    return [each.round for each in world.reports(name, io.RoundMixed)]


def last_mixed(world, name):
    return set(world.reports(name, io.RoundMixed)[-1].mixed.weights)


def error(world, names=None):
    return float((world.models(names) - 1).abs().max())


@pytest.mark.parametrize(("topology", "steps", "weight"), [("ring", 1, 1.0), ("torus", 3, 0.5)])
def test_averaging_is_multiplication_by_the_mixing_matrix(topology, steps, weight):
    world = world_of(6, scatter, rounds=3, topology=topology, steps=steps, weight=weight)
    world.cluster.network.conditions = replace(HEALTHY, jitter=0.0)  # in order, as over TCP
    world.seconds[world.names[0]] = 0.4
    assert world.run()
    matrix = np.linalg.matrix_power(world.config.topology.matrix(), 3 * steps)
    assert np.allclose(world.models(), matrix @ STARTS[:6].double().numpy(), atol=1e-5)
    assert faults(world) == set()


def test_lost_and_reordered_messages_are_made_up_for():
    world = world_of(4, descend, rounds=20, codec="int8", topology="ring")
    world.cluster.network.conditions = replace(HEALTHY, loss=0.2, duplicate=0.1, reorder=0.1)
    assert world.run()
    assert error(world) < 0.3
    assert {fault for _, fault, _ in faults(world)} <= {Fault.LATE}


def test_one_crash_makes_no_other_member_miss_a_step():
    world = world_of(6, descend, rounds=16, topology="ring")
    dead, *alive = world.names
    world.cluster.clock.at(1.5, lambda: world.cluster.crash(dead))
    world.cluster.start(dead)
    assert world.run(names=alive)
    assert faults(world, alive) == {(dead, Fault.LATE, False)}


def test_compressed_gossip_converges_to_the_exact_mean_with_fewer_bytes():
    world = world_of(4, scatter, rounds=40, codec="topk:64:24", topology="ring", weight=0.6)
    assert world.run()
    assert torch.allclose(world.models(), STARTS[:4].mean(dim=0), atol=1e-3)
    machine = world.cluster.nodes[world.names[0]].machine
    latest = [each.announced[39][0] for each in machine.neighbours.values()]
    assert all(each.delta.length < world.replicas[each.author].info.model_bytes for each in latest)


def test_nobody_starts_before_a_quorum_is_ready_and_the_wait_is_reported():
    world = world_of(4, descend, topology="ring")
    a, b, c, d = world.names
    assert not world.run(20, [a, b])
    assert rounds_of(world, a) == []
    assert world.reports(a, io.GossipWaiting)[-1].for_whom == (c, d)
    assert world.run(names=[a, b, c])
    assert last_mixed(world, a) == {b}


@pytest.mark.parametrize("effects", [further(0), 8, further(15)])
def test_a_crashed_member_catches_up_and_never_signs_twice(effects):
    world = world_of(4, descend, rounds=30, codec="int8", byzantine=1, seed=effects)
    victim, other = world.names[:2]
    world.cluster.clock.at(0.5, lambda: world.cluster.crash_in(victim, effects))
    world.cluster.clock.at(4.5, lambda: world.cluster.start(victim))
    assert world.run()
    assert {fault[1:] for fault in faults(world)} <= {(Fault.LATE, False)}
    assert 10 < len(rounds_of(world, victim)) < len(rounds_of(world, other))
    assert victim in last_mixed(world, other)
    assert error(world) < 0.3
    logged = map(m.decode_record, world.cluster.nodes[victim].disk.read()[m.LOG])
    own = [r.statement for r in logged if isinstance(r, m.SignedStatement)]
    steps = [s.step for s in own if isinstance(s, m.Announcement) and s.author == victim]
    assert steps == sorted(set(steps))


def test_the_weight_of_a_missing_neighbour_stays_with_the_member():
    world = world_of(5, scatter, rounds=25, topology="ring")
    alive = world.names[1:]
    assert world.run(names=alive)
    assert torch.allclose(world.models(alive).mean(dim=0), STARTS[1:5].mean(dim=0), atol=1e-5)
    assert float(world.models(alive).std(dim=0).max()) < 0.02


@pytest.mark.parametrize("apart", [1, 3])
def test_a_partition_heals(apart):
    world = world_of(6, descend, rounds=60, topology="ring")
    network, clock = world.cluster.network, world.cluster.clock
    clock.at(0.5, lambda: network.partition(world.names[:apart]))
    clock.at(6.5, lambda: network.heal(HEALTHY))
    assert world.run()
    assert all(len(last_mixed(world, name)) == 2 for name in world.names)
    assert error(world) < 0.3


def test_a_member_that_is_cut_off_waits_instead_of_training_alone():
    world = world_of(4, descend, rounds=200, topology="ring", staleness=4)
    alone = world.names[0]
    world.cluster.clock.at(0.5, lambda: world.cluster.network.partition([alone]))
    assert not world.run(8)
    assert len(rounds_of(world, alone)) < 40 < len(rounds_of(world, world.names[2]))


def test_nan_from_a_neighbour_is_left_out():
    def train(name, number, model_D):
        return descend(name, number, model_D) * (torch.nan if name == "m0000" else 1)

    world = world_of(4, train, rounds=20, codec="int8")
    bad, *honest = world.names
    assert world.run()
    assert faults(world, honest) == {(bad, Fault.MALFORMED_PAYLOAD, False)}
    assert error(world, honest) < 0.3


def test_a_neighbour_with_another_model_is_left_out_and_halts():
    world = world_of(4, descend, rounds=20)
    odd, *others = world.names
    world.starts[odd] = AgreedState.initial(torch.nn.ParameterList([torch.ones(64)]))
    with raises(HaltError, "model-mismatch") as caught:
        world.run()
    assert caught.value.what.endswith("initial weights")
    world.cluster.crash(odd)
    assert world.run(names=others)
    assert faults(world, others) == {(odd, "other-model", False)}


@pytest.mark.parametrize("rule", ["clip", "nearest"])
def test_the_mixing_rule_withstands_what_ruins_plain_averaging(rule):
    def outcome(byzantine):
        def train(name, number, model_D):
            return model_D + 50 if name == "m0000" else descend(name, number, model_D)

        world = world_of(5, train, rounds=20, byzantine=byzantine, rule=rule)
        assert world.run()
        return error(world, world.names[1:])

    assert outcome(1) < 0.5
    assert outcome(0) > 10


def test_different_models_for_different_neighbours_convict_their_author_everywhere():
    world = world_of(8, descend, byzantine=1)
    attacker, *honest = world.names
    world.machines[attacker] = Dissensus(None, [attacker]).build
    assert world.run(names=world.names[::-1])
    for name in honest:
        assert {f for f in faults(world, [name]) if f[2]} == {(attacker, Fault.EQUIVOCATION, True)}
        assert attacker not in last_mixed(world, name)


def test_the_dissensus_attack_cancels_the_honest_pull():
    topology = world_of(8, descend).config.topology
    attacker, target = list(topology.neighbours)[:2]
    known = dict(zip(topology.neighbours, STARTS, strict=False))
    known[attacker] = Dissensus(None, [attacker]).forge(topology, target, known)
    pulls = sum(known[name] - known[target] for name in topology.neighbours[target])
    assert float(pulls.abs().max()) < 1e-5


def test_forged_and_malformed_messages_convict_nobody_and_change_nothing():
    world = world_of(4, scatter, rounds=30, byzantine=1)
    forger, victim, target, _ = world.names
    run_id = world.config.run_id

    def claim(model, key, run=run_id, author=victim, step=2):
        statement = m.Announcement(run, author, step, bytes([model]) * 32, None)
        return m.sign_statement(statement, world.keys[key])

    stop = m.sign_statement(m.GossipVote(run_id, victim, "stop"), world.keys[forger])
    messages = [
        claim(1, forger),
        claim(1, victim, run=bytes(32)),
        m.TwoModels(claim(1, forger), claim(2, forger)),
        m.TwoModels(claim(1, victim), claim(1, victim)),
        m.TwoModels(claim(1, victim), claim(2, victim, step=3)),
        m.TwoModels(stop, claim(1, victim)),
        claim(1, forger, author=forger, step=2**40),
        stop,
    ]
    world.cluster.start()
    for data in (*map(m.encode_message, messages), m.GOSSIP, m.GOSSIP + bytes(5000)):
        world.cluster.feed(target, Received(forger, data), 0.3)
    assert world.run()
    assert {(peer, named) for peer, _, named in faults(world)} == {(forger, False)}
    assert rounds_of(world, target) == list(range(30))


def test_a_synchronous_member_does_not_mix_a_model_of_another_step():
    world = world_of(4, descend, rounds=6, byzantine=1)
    early, *honest = world.names
    world.machines[early] = lambda *arguments: GossipMachine(*arguments[:-1], saved_round=5)
    world.cluster.start(early)
    assert world.run(names=honest)
    mixes = world.reports(honest[0], io.RoundMixed)
    assert [early in each.mixed.weights for each in mixes] == [False] * 5 + [True]


def test_one_byzantine_neighbour_cannot_make_a_member_skip_rounds():
    world = world_of(4, descend, byzantine=1)
    byzantine, *honest = world.names
    world.cluster.start(*honest)
    for name in honest:
        world.cluster.feed(name, Received(byzantine, b"\x01as if in the closing round"), 0.01)
    assert world.run(names=honest)
    assert rounds_of(world, honest[0]) == list(range(10))


@pytest.mark.parametrize("is_limited", [True, False])
def test_a_neighbour_that_trickles_its_model_does_not_set_the_wait(is_limited, monkeypatch):
    monkeypatch.setattr("torchbft.features.gossip.protocol.machine.SLOWEST_LINK", 1.0)
    world = world_of(4, descend, rounds=3, byzantine=1)
    world.config = replace(world.config, limits_transfers=is_limited)
    byzantine, *honest = world.names
    request = world._request
    world._request = lambda name, effect, delay: request(
        name, effect, 1e6 if effect.announcement.author == byzantine else delay
    )
    world.cluster.start(byzantine)
    assert world.run(300.0, names=honest) == is_limited


def test_asynchronous_members_do_not_wait_for_a_slow_one_and_still_use_its_models():
    def run(staleness):
        world = world_of(5, descend, rounds=30, staleness=staleness)
        world.seconds[world.names[0]] = 1.0
        assert world.run()
        assert error(world) < 0.4
        mixes = world.reports(world.names[1], io.RoundMixed)
        return world.cluster.clock.now, sum(world.names[0] in each.mixed.weights for each in mixes)

    (seconds, used), (_, used_if_fresh) = run(16), run(2)
    assert seconds < 4, "waiting for it would take 30 seconds"
    assert used >= 2
    assert used_if_fresh == 0


@pytest.mark.parametrize(("voters", "stops"), [(4, False), (5, True)])
def test_a_quorum_of_stop_votes_ends_the_run_at_every_member(voters, stops):
    world = world_of(7, descend, rounds=15, topology="ring")
    world.cluster.start()
    for name in world.names[:voters]:
        world.cluster.feed(name, io.StopWanted(), 0.5)
    assert world.run()
    assert {world.reports(name, io.GossipOver)[0].early for name in world.names} == {stops}
    assert (len(rounds_of(world, world.names[-1])) < 10) == stops


def test_a_member_that_restarts_after_its_last_step_goes_straight_to_the_closing_round():
    world = world_of(3, descend, rounds=2)
    assert world.run()
    world.cluster.crash(world.names[0])
    world.cluster.start(world.names[0])
    assert world.reports(world.names[0], io.GossipOver) == [io.GossipOver(False, True)] * 2

"""Each gossip member's track record of its neighbours, in the simulator."""

import pytest
import torch
from simulations.gossip_world import GossipWorld

from torchbft.features.gossip.protocol import interface as io
from torchbft.primitives.runspec import Gossip

FAULTY = "m0003"


def play(factor, members=4, topology="complete", codec="float32", staleness=0, until=12):
    """Return an honest neighbour's mixes. Until that round, one member multiplies its update."""
    random = torch.Generator().manual_seed(0)

    def train(name, number, _):
        update_D = 1 + 0.5 * torch.randn(256, generator=random)
        return factor * update_D if name == FAULTY and number < until else update_D

    settings = Gossip(topology=topology, byzantine=1, rule="clip", staleness=staleness)
    world = GossipWorld(settings, members, train, size=256, rounds=12, codec=codec)
    assert world.run()
    return [report.mixed for report in world.reports("m0002", io.RoundMixed)]


def found(mixes):
    return {(symptom.member, symptom.kind) for mixed in mixes for symptom in mixed.symptoms}


@pytest.mark.parametrize("codec", ["float32", "int8"])
@pytest.mark.parametrize(("members", "topology"), [(4, "complete"), (9, "exponential")])
def test_a_reversed_neighbour_is_left_out_and_honest_ones_are_not(members, topology, codec):
    mixes = play(-1, members, topology, codec)
    assert found(mixes) == {(FAULTY, "opposed")}
    assert all(mixed.weights[FAULTY] == 0 for mixed in mixes)
    assert not found(play(1, members, topology, codec))


def test_a_neighbour_that_has_mended_its_fault_returns():
    first, *_, last = play(-1, until=2)
    assert (first.excluded, last.excluded) == ((FAULTY,), ())


def test_a_high_learning_rate_shows_in_the_size():
    assert found(play(30)) == {(FAULTY, "size")}


def test_stale_models_give_no_record():
    assert not found(play(-1, staleness=4))

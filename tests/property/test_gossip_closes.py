"""With at most f faults, of any kind and anywhere, all honest members reach the closing round."""

from dataclasses import replace
from functools import partial
from random import Random

import networkx as nx
import pytest

from gossip_faults import closers, counting_world, heartbeat, repeat, vote
from thinning import further
from torchbft.features.gossip.protocol import messages as m
from torchbft.features.gossip.protocol.machine import GossipMachine
from torchbft.features.gossip.protocol.topology import build_topology
from torchbft.primitives.runspec import Gossip, Timing
from torchbft.sim.runtime.faults import HEALTHY

GRAPHS = (nx.path_graph, lambda n: nx.star_graph(n - 1), lambda n: nx.barbell_graph(3, n - 6))


def draw_world(random):
    n, kind = random.choice((8, 10)), random.choice(("ring", "torus", "exponential", "random", ""))
    names = [f"m{index:04d}" for index in range(n)]
    edges = () if kind else tuple((names[a], names[b]) for a, b in random.choice(GRAPHS)(n).edges)
    settings = {"topology": kind or "edges", "edges": edges, "staleness": random.choice((0, 0, 4))}
    seed = random.randrange(1000)
    bound = random.randint(0, build_topology(Gossip(**settings), names, seed).tolerance)
    loss = (lambda _, __: random.random()) if seed % 2 else None  # excludes at random
    world = counting_world(Gossip(**settings, byzantine=bound), n, rounds=6, seed=seed, loss=loss)
    world.config = replace(world.config, timing=Timing(first_round=4.0))
    world.cluster.network.conditions = replace(HEALTHY, loss=random.choice((0.0, 0.1)))
    world.seconds = {name: random.choice((0.1, 0.5, 3.0)) for name in names}
    return world


def draw_faulty(random, world):
    """Return f members: first those around one member or in a smallest cut, then any."""
    topology, names = world.config.topology, world.names
    cut = sorted(nx.minimum_node_cut(nx.Graph(topology.edges)))
    first = random.choice((topology.neighbours[random.choice(names)], cut, ()))
    return list(dict.fromkeys([*first, *random.sample(names, len(names))]))[: (len(names) - 1) // 3]


def fail(random, world, name):
    """Crash a member, and perhaps go on to lie in its name to some of the others."""
    origin = world.replicas[name].info.origin
    lies = (
        heartbeat(origin=origin),
        heartbeat(origin=origin, done=True),
        heartbeat(origin=bytes(32)),
        vote(world, name, "stop"),
        m.CLOSING,
    )
    world.cluster.crash(name)
    targets = random.sample(world.names, random.randint(1, len(world.names)))
    repeat(world, name, targets, *random.sample(lies, random.choice((0, 0, 1, 2))))


def check(seed):
    random = Random(seed)
    world = draw_world(random)
    faulty, cluster = draw_faulty(random, world), world.cluster
    honest, f = [name for name in world.names if name not in faulty], len(faulty)
    for name in faulty:
        cluster.clock.at(
            random.choice((0, 4 * random.random())), partial(fail, random, world, name)
        )
    cluster.start()
    assert cluster.run(300, lambda: bool(closers(world, honest)))
    done = [name for name in honest if cluster.nodes[name].machine._done]
    assert len(done) >= len(honest) - f, "nobody leaves before n - f members claim to be done"
    assert cluster.run(300, lambda: len(closers(world, honest)) > f)
    assert world.run(2, honest), "the rest follow before the closing round can time out"


# Seed 9 cuts a member off from its neighbours, so that it must ask distant members.
@pytest.mark.parametrize("seed", [x if x < 6 or x == 9 else further(x) for x in range(20)])
def test_all_honest_members_reach_the_closing_round_together(seed):
    check(seed)


def test_asking_only_neighbours_is_reported(monkeypatch):
    monkeypatch.setattr(GossipMachine, "_needs_distant_members", lambda self, now: False)
    with pytest.raises(AssertionError):
        list(map(check, range(20)))

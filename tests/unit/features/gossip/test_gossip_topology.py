"""The graphs of gossip runs, their weights, and the bounds that they can meet."""

import math
from itertools import combinations

import numpy as np
import pytest

from checks import raises
from torchbft.features.gossip.protocol.topology import build_topology
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.runspec import Gossip


def graph(n, seed=0, **settings):
    return build_topology(Gossip(**settings), [f"m{index:02d}" for index in range(n)], seed)


def listed(names, *edges):
    return build_topology(Gossip(topology="edges", edges=tuple(map(tuple, edges))), list(names))


@pytest.mark.parametrize(
    ("topology", "n", "degree", "tolerance"),
    [
        ("ring", 9, 2, 0),
        ("torus", 12, 4, 1),
        ("torus", 6, 3, 1),
        ("complete", 6, 5, 2),
        ("exponential", 8, 5, 2),
        ("exponential", 16, 7, 3),
        ("random", 12, 4, 1),
    ],
)
def test_named_graphs_are_regular_and_doubly_stochastic(topology, n, degree, tolerance):
    found = graph(n, topology=topology)
    assert set(map(len, found.neighbours.values())) == {degree}
    assert found.tolerance == tolerance
    matrix = found.matrix()
    assert (matrix >= 0).all()
    assert np.allclose(matrix, matrix.T)
    assert np.allclose(matrix.sum(axis=0), 1)


@pytest.mark.parametrize("weight", [1.0, 0.25])
def test_the_gap_of_a_ring_is_the_analytic_one(weight):
    ring = graph(12, topology="ring", weight=weight)
    gap = weight * 2 / 3 * (1 - math.cos(2 * math.pi / 12))
    assert ring.spectral_gap == pytest.approx(gap)
    assert ring.rate(3) == pytest.approx((1 - gap) ** 3)


def test_an_edge_is_weighted_by_its_busier_end():
    star = listed("abcd", "ab", "ac", "ad", "cd")
    assert (star.weight("b", "a"), star.weight("c", "d")) == (1 / 4, 1 / 3)


def test_the_seed_determines_a_random_graph():
    digests = [graph(12, seed, topology="random").digest for seed in (1, 1, 2)]
    assert digests[0] == digests[1] != digests[2]


@pytest.mark.parametrize(
    ("build", "code"),
    [
        (lambda: graph(2), "graph-needs-members"),
        (lambda: listed("ab", "ab"), "graph-needs-members"),
        (lambda: graph(7, topology="torus"), "graph-needs-members"),
        (lambda: graph(4, topology="random"), "graph-needs-members"),
        (lambda: graph(7, topology="random", degree=3), "graph-needs-members"),
        (lambda: listed("abc", "ab", "bz"), "graph-needs-members"),
        (lambda: listed("abc", "ab", "bc", "cc"), "graph-self-loop"),
        (lambda: listed("abcd", "ab", "cd"), "graph-disconnected"),
        (lambda: listed("abc"), "graph-disconnected"),
    ],
)
def test_impossible_graphs_are_rejected(build, code):
    with raises(ConfigError, code):
        build()


def test_a_weak_graph_is_rejected_naming_the_weak_member():
    clique = ["ab", "ac", "ad", "bc", "bd", "cd"]
    listed("abcd", *clique).check_bound(1)
    with raises(ConfigError, "graph-too-weak") as caught:
        listed("abcdz", *clique, "az", "bz").check_bound(1)
    assert caught.value.what.startswith("z ")
    bowtie = [*combinations("abcz", 2), *combinations("defz", 2)]
    with raises(ConfigError, "graph-too-weak") as caught:
        listed("abcdefz", *bowtie).check_bound(1)
    assert " z," in caught.value.what
    with raises(ConfigError, "graph-too-weak"):
        graph(8, topology="ring").check_bound(1)

"""The graph of a gossip run: who averages with whom, with which weights, and how fast that mixes.

Nothing here imports torch, unless the run has a codec.

The weight of a missing neighbour stays with the member. That needs no agreement: the matrix is
doubly stochastic again once both ends have dropped the edge. A bound b needs a vertex connectivity
of 2b + 1, or b members could outnumber the honest ones on the only paths between two parts.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache
from typing import Any

import networkx as nx
import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from torchbft.primitives.digests import sha256
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import Gossip, RunSpec
from torchbft.primitives.wire import encode
from torchbft.primitives.wording import plural

MIN_MEMBERS = 3
MAX_DRAWS = 100
"""Random graphs to try until one is connected. From degree 3 on, nearly all are."""
WHERE = "run file, [gossip]"


@dataclass(frozen=True, eq=False)
class Topology:
    """A connected, undirected graph with Metropolis weights (Xiao and Boyd 2004).

    Attributes:
        neighbours: Each member's neighbours. Members and neighbours are sorted by name.
        scale: The mixing weight γ, a factor on every edge's weight.

    Example:
        >>> ring = build_topology(Gossip(topology="ring"), ["a", "b", "c", "d"])
        >>> ring.neighbours["a"], round(ring.weight("a", "b"), 3), round(ring.spectral_gap, 3)
        (('b', 'd'), 0.333, 0.667)
    """

    neighbours: Mapping[PeerId, tuple[PeerId, ...]]
    scale: float = 1.0

    @cached_property
    def index(self) -> dict[PeerId, int]:
        """Each member's position in the order of names."""
        return {name: number for number, name in enumerate(self.neighbours)}

    @cached_property
    def edges(self) -> tuple[tuple[PeerId, PeerId], ...]:
        """Each edge once, with the lower name first."""
        return tuple((a, b) for a, others in self.neighbours.items() for b in others if a < b)

    @cached_property
    def digest(self) -> bytes:
        """A digest of the edges. Two versions of networkx may draw different random graphs."""
        return sha256("gossip/graph", encode(self.edges))

    def weight(self, a: PeerId, b: PeerId) -> float:
        """Return the weight of an edge: γ / (1 + the larger degree of its ends)."""
        return self.scale / (1 + max(len(self.neighbours[a]), len(self.neighbours[b])))

    def matrix(self) -> NDArray[np.float64]:
        """Return the mixing matrix, which is symmetric and whose rows sum to 1."""
        weights_NN = np.zeros((len(self.index), len(self.index)))
        for a, b in self.edges:
            weights_NN[self.index[a], self.index[b]] = self.weight(a, b)
        weights_NN += weights_NN.T
        return np.asarray(weights_NN + np.diag(1 - weights_NN.sum(axis=1)))

    @cached_property
    def spectral_gap(self) -> float:
        """1 minus the second largest magnitude of an eigenvalue of the mixing matrix."""
        return 1 - float(np.sort(np.abs(np.linalg.eigvalsh(self.matrix())))[-2])

    def rate(self, steps: int = 1) -> float:
        """Return the factor by which ``steps`` exact averaging steps shrink any disagreement."""
        return (1 - self.spectral_gap) ** steps

    @cached_property
    def tolerance(self) -> int:
        """The largest b such that removing any 2b members leaves the graph connected."""
        graph, most = nx.Graph(self.edges), min(map(len, self.neighbours.values()))
        least = nx.approximation.node_connectivity(graph)  # a lower bound, and much faster
        is_known = (least - 1) // 2 == (most - 1) // 2
        return int((least if is_known else nx.node_connectivity(graph)) - 1) // 2

    def check_bound(self, byzantine: int) -> None:
        """Raise ConfigError, naming the weak members, unless the graph can tolerate the bound."""
        if not byzantine or byzantine <= self.tolerance:
            return
        needed = 2 * byzantine + 1
        weak, others = min(self.neighbours.items(), key=lambda item: len(item[1]))
        what = f"{weak} has {len(others)} neighbours ({', '.join(others)})"
        if len(others) >= needed:
            cut = sorted(nx.minimum_node_cut(nx.Graph(self.edges)))
            what = f"all paths between two parts of the graph go through {', '.join(cut)}"
        raise ConfigError(
            f"{what}, but tolerating {byzantine} Byzantine per neighbourhood takes {needed}",
            where=WHERE,
            code="graph-too-weak",
            hint=f"this graph tolerates {self.tolerance}; lower the bound, or choose a denser"
            " topology such as exponential",
        )


def build_topology(settings: Gossip, names: Sequence[str], seed: int = 0) -> Topology:
    """Return the graph that ``settings`` describe over these members.

    Raises:
        ConfigError: There is no such graph, or it has a self-loop or is not connected.
    """
    names = sorted(names)
    if settings.topology == "edges":
        graph = _listed_graph(settings.edges, names)
    else:
        _require(len(names) >= MIN_MEMBERS, f"gossip needs at least {MIN_MEMBERS} members", names)
        graph = nx.relabel_nodes(_named_graph(settings, names, seed), dict(enumerate(names)))
    if not nx.is_connected(graph):
        apart = min(map(sorted, nx.connected_components(graph)), key=len)
        raise ConfigError(
            f"the graph is not connected: no path leads from {', '.join(apart)} to the others",
            where=WHERE,
            code="graph-disconnected",
            hint="add an edge between the parts",
        )
    neighbours = {PeerId(name): tuple(sorted(graph[name])) for name in names}
    return Topology(neighbours, settings.weight or 1.0)


def _named_graph(settings: Gossip, names: Sequence[str], seed: int) -> Any:
    """Return a graph over the members' indices."""
    n, degree = len(names), settings.degree
    match settings.topology:
        case "ring":
            return nx.cycle_graph(n)
        case "complete":
            return nx.complete_graph(n)
        case "exponential":
            return nx.circulant_graph(n, [1 << power for power in range((n - 1).bit_length())])
        case "torus":
            rows = max(size for size in range(1, math.isqrt(n) + 1) if n % size == 0)
            _require(rows > 1, "a torus needs rows × columns members, both at least 2", names)
            grid = nx.grid_2d_graph(rows, n // rows, periodic=True)
            return nx.convert_node_labels_to_integers(grid, ordering="sorted")
    even = ", and an even number" if degree % 2 else ""
    what = f"a random graph of degree {degree} needs more than {degree} members{even}"
    _require(n > degree and n * degree % 2 == 0, what, names)
    for draw in range(MAX_DRAWS):
        if nx.is_connected(graph := nx.random_regular_graph(degree, n, seed=seed + draw)):
            break
    return graph


def _listed_graph(edges: Sequence[tuple[str, str]], names: Sequence[str]) -> Any:
    if loop := next((a for a, b in edges if a == b), None):
        what, hint = f"the edge from {loop} to itself is a self-loop", "remove it from edges"
        raise ConfigError(what, where=WHERE, code="graph-self-loop", hint=hint)
    unknown = sorted({name for edge in edges for name in edge} - set(names))
    _require(not unknown, f"edges names {', '.join(unknown[:8])}, not among the members", names)
    _require(len(names) >= MIN_MEMBERS, f"gossip needs at least {MIN_MEMBERS} members", names)
    graph = nx.empty_graph(names)
    graph.add_edges_from(edges)
    return graph


def _require(holds: bool, what: str, names: Sequence[str]) -> None:
    if not holds:
        raise ConfigError(
            f"{what}; the run has {len(names)}",
            where=WHERE,
            code="graph-needs-members",
            hint="add members, or choose another topology",
        )


def gossip_settings(run: RunSpec) -> Gossip:
    """Return the ``[gossip]`` table of a gossip run."""
    assert isinstance(run.gossip, Gossip)
    return run.gossip


def topology_of(run: RunSpec) -> Topology:
    """Return the graph of a gossip run. Raises ConfigError if it is invalid or too weak."""
    names = tuple(member.name for member in run.members)
    return _checked(gossip_settings(run), names, run.seed, run.aggregation.codec)


@lru_cache(maxsize=4)
def _checked(settings: Gossip, names: tuple[str, ...], seed: str, codec: str) -> Topology:
    if not settings.weight and codec != "float32":
        from torchbft.features.gossip.protocol.mixing import mixing_weight

        settings = replace(settings, weight=mixing_weight(codec))
    topology = build_topology(settings, names, int(seed, 16))
    topology.check_bound(max(settings.byzantine, 0))
    return topology


def byzantine_bound(run: RunSpec) -> int:
    """Return how many of each member's neighbours may be Byzantine in a gossip run."""
    declared = gossip_settings(run).byzantine
    return declared if declared >= 0 else min(topology_of(run).tolerance, run.contributor_faults.f)


def describe_mixing(run: RunSpec) -> str:
    """Return one line on the graph of a gossip run, its spectral gap and its rate of consensus."""
    settings, topology = gossip_settings(run), topology_of(run)
    low, high = (pick(map(len, topology.neighbours.values())) for pick in (min, max))
    rate = topology.rate(settings.steps)
    rounds = max(math.ceil(math.log(0.1) / math.log(rate)), 1) if 0 < rate < 1 else 1
    return (
        f"{settings.topology} graph with {low if low == high else f'{low} to {high}'} neighbours"
        f" per member, of which {byzantine_bound(run)} may be Byzantine; mixing weight"
        f" {topology.scale:g}, spectral gap {topology.spectral_gap:.3g}, so exact averaging"
        f" multiplies the consensus distance by {round(rate, 6):.3g} per round (10 times smaller"
        f" after {plural(rounds, 'round')})"
    )

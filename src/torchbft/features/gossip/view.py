"""What the traces say about a gossip run: its graph, consensus distance and traffic per edge."""

from __future__ import annotations

import math
import statistics
from collections import Counter, defaultdict
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass

from torchbft.primitives.errors import TorchbftError
from torchbft.primitives.printable import printable
from torchbft.primitives.telemetry import Gossiped
from torchbft.report.chart import MAX_PLOTTED
from torchbft.report.run_view import RunView, median

Curve = list[tuple[int, float]]
"""Pairs of a round and a value."""


@dataclass(frozen=True, slots=True)
class EdgeTraffic:
    """An edge with its weight, and the model bytes that its ends recorded as received over it."""

    a: str
    b: str
    weight: float
    bytes: int


@dataclass(frozen=True, slots=True)
class GossipView:
    """A gossip run. The field names are the keys of ``gossip`` in ``--json`` output.

    Attributes:
        rule: The mixing rule.
        description: One line on the graph and how fast it mixes.
        byzantine: How many of a member's neighbours may be Byzantine.
        predicted_rate: The factor on the consensus distance per round of exact averaging.
        positions: Where to draw each member, within the unit circle.
        consensus_distance: The root mean square distance of the models from their mean after each
            round, estimated from their sketches. It needs the traces of two members.
        neighbour_distance: The median distance between neighbours before mixing.
        edge_bytes: The mean model bytes per edge and direction.
        relative_weights: Each member's mean weight at its neighbours after the mixing rule, as a
            fraction of its edge's weight.
        rounds: The rounds that some member recorded.
        seconds: The median time from the end of a member's local steps to its mixed model.
        train_seconds: The median time of those local steps.
        sent_bytes: The median bytes that a member sent per round, control messages included.
        screening: One line on the members' checks of their mixed models, or empty without any.
    """

    topology: str
    rule: str
    description: str
    byzantine: int
    spectral_gap: float
    predicted_rate: float
    positions: dict[str, tuple[float, float]]
    edges: list[EdgeTraffic]
    consensus_distance: Curve
    neighbour_distance: Curve
    edge_bytes: Curve
    relative_weights: dict[str, float]
    rounds: int
    seconds: float | None
    train_seconds: float | None
    sent_bytes: float | None
    screening: str


def gossip_view(view: RunView, without: Collection[str] = ()) -> GossipView | None:
    """Return the figures of a gossip run, or None for another run or an invalid graph.

    Args:
        view: The run's traces.
        without: Members whose traces count only for traffic, such as a demo's attackers.
    """
    if (run := view.spec) is None or not run.is_gossip:
        return None
    from torchbft.features.gossip.protocol import topology as graphs  # networkx is slow to import

    try:
        settings, topology = graphs.gossip_settings(run), graphs.topology_of(run)
    except TorchbftError:
        return None
    peers = [peer for name, peer in view.peers.items() if name not in without]
    by_round: dict[int, list[Gossiped]] = defaultdict(list)
    traffic: Counter[frozenset[str]] = Counter()
    shares: dict[str, list[float]] = defaultdict(list)
    for peer in view.peers.values():
        for record in peer.gossip.values():
            traffic.update({frozenset((peer.name, n)): size for n, size in record.received.items()})
    for record in (record for peer in peers for record in peer.gossip.values()):
        by_round[record.round].append(record)
        for name, factor in record.factors.items():
            shares[name].append(factor)
    rounds = sorted(by_round.items())
    costs = [ended for peer in peers for n, ended in peer.rounds.items() if not ended.members]
    angle = 2 * math.pi / len(topology.index)
    return GossipView(
        topology=settings.topology,
        rule=settings.rule,
        description=graphs.describe_mixing(run),
        byzantine=graphs.byzantine_bound(run),
        spectral_gap=topology.spectral_gap,
        predicted_rate=topology.rate(settings.steps),
        positions={
            n: (math.sin(i * angle), -math.cos(i * angle)) for n, i in topology.index.items()
        },
        edges=[
            EdgeTraffic(a, b, topology.weight(a, b), traffic[frozenset((a, b))])
            for a, b in topology.edges
        ],
        consensus_distance=[
            (n, far) for n, record in rounds if (far := _spread(record)) is not None
        ],
        neighbour_distance=[
            (number, statistics.median(distances))
            for number, records in rounds
            if (distances := [far for record in records for far in record.distances.values()])
        ],
        edge_bytes=[
            (number, statistics.fmean(sizes))
            for number, records in rounds
            if (sizes := [size for record in records for size in record.received.values()])
        ],
        relative_weights={name: statistics.fmean(shares[name]) for name in sorted(shares)},
        rounds=len(rounds),
        seconds=median(ended.consensus_seconds for ended in costs),
        train_seconds=median(ended.train_seconds for ended in costs),
        sent_bytes=median(ended.sent_control + ended.sent_payload for ended in costs),
        screening=describe_checks(view, without),
    )


def describe_checks(view: RunView, without: Collection[str] = ()) -> str:
    """Return one line on the screening of gossip rounds, or nothing if there was none."""
    peers = (peer for name, peer in view.peers.items() if name not in without)
    records = [record for peer in peers for record in peer.gossip.values()]
    if not (records and view.spec and view.spec.screening):
        return ""
    reasons = Counter(record.unchecked for record in records if record.unchecked)
    excluded = Counter(name for record in records for name in record.excluded)
    line = f"members checked {len(records) - reasons.total()} of {len(records)} mixed models"
    if reasons:
        line += f" ({reasons.most_common(1)[0][0]})"
    if excluded:
        counts = ", ".join(f"{name} ({count})" for name, count in excluded.most_common(3))
        line += f"; left out most often: {counts}"
    return printable(line)


def gossip_line(view: RunView) -> str:
    """Return one line on a gossip run's graph, bound and latest consensus distance, or its halt."""
    from torchbft.features.gossip.protocol import topology as graphs

    assert view.spec is not None
    line = f"gossip on a graph: {graphs.gossip_settings(view.spec).topology}"
    with suppress(TorchbftError):
        line += f", tolerates {graphs.byzantine_bound(view.spec)} Byzantine per neighbourhood"
    traces = [peer.gossip for peer in view.peers.values() if peer.gossip]
    latest = statistics.median_low(map(max, traces)) if traces else 0
    if (far := _spread([trace[latest] for trace in traces if latest in trace])) is not None:
        line += f"; consensus distance {far:.3g} after round {latest}"
    return line + (f"; {view.end.reason}" if view.end and view.end.status == "halted" else "")


def _spread(records: Sequence[Gossiped]) -> float | None:
    """Return the root mean square distance of the sketches from their mean, if there are two."""
    rows = [r.sketch for r in records if r.sketch and max(map(abs, r.sketch)) < MAX_PLOTTED]
    if len(rows) < 2:
        return None
    total = 0.0
    for column in zip(*rows, strict=False):
        mean = sum(column) / len(column)
        total += sum((value - mean) ** 2 for value in column)
    return math.sqrt(total / len(rows))

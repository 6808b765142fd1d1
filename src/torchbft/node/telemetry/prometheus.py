"""Prometheus metrics of a node, served as ``GET /metrics`` on a loopback port.

The values are derived from the trace records and the traffic meter. Only the health names peers.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.exposition import generate_latest
from prometheus_client.registry import Collector

from torchbft.net.http import HttpRequest, HttpResponse
from torchbft.net.metering import Meter, Plane
from torchbft.node.telemetry.health import Health
from torchbft.primitives import telemetry

CONTENT_TYPE = "text/plain; version=0.0.4"
METRICS = {
    "height": ("Height of the last finalized block",),
    "round": ("Number of the last round that ended",),
    "rounds_total": ("Rounds that ended, counted or void", "outcome"),
    "blocks_total": ("Finalized blocks that contain transactions",),
    "block_seconds_total": ("Time from a block's first pending transaction to its finalization",),
    "consensus_seconds_total": ("Round time other than training, evaluation and stragglers",),
    "train_seconds_total": ("Time spent on inner steps",),
    "proposer_failures_total": ("Leaders that failed before a block was finalized",),
    "accusations_total": ("Faults of other peers, proven or only suspected", "evidence"),
    "sent_bytes_total": ("Bytes sent", "plane"),
    "received_bytes_total": ("Bytes received", "plane"),
}
"""Help text and label names of each metric, without the ``torchbft_`` prefix. A name that ends in
``_total`` is a counter, any other a gauge.
"""


class NodeCollector(Collector):
    """Collects a node's metrics since it started.

    A metric has no sample until its first event, except for the byte counters, which leave out
    CometBFT's own traffic. The label ``outcome`` is ``counted`` or ``void``, ``evidence`` is
    ``true`` or ``false``, and ``plane`` is ``control`` or ``payload``. A health gauge is 1 for what
    holds now, and its ``state`` is ``yes``, ``no``, ``partly`` or ``unknown``. That of ``run`` is
    ``starting``, ``running``, ``stalled``, ``halted``, ``stopped`` or ``finished``.
    """

    def __init__(self, meter: Meter, health: Callable[[], Health | None] = lambda: None) -> None:
        self._health = health
        self._meter = meter
        self._values: defaultdict[tuple[str, str], float] = defaultdict(float)
        """By metric name and label value, which is empty for a metric without a label."""

    def add(self, record: telemetry.Record) -> None:
        """Update the metrics that a trace record affects."""
        values = self._values
        match record:
            case telemetry.BlockFinalized():
                values["height", ""] = record.height
                values["proposer_failures_total", ""] += record.view
                if record.txs:
                    values["blocks_total", ""] += 1
                    values["block_seconds_total", ""] += record.seconds
            case telemetry.Certified():
                values["proposer_failures_total", ""] += record.view
            case telemetry.RoundEnded():
                values["round", ""] = record.round
                values["rounds_total", "void" if record.void else "counted"] += 1
                values["consensus_seconds_total", ""] += record.consensus_seconds or 0.0
                values["train_seconds_total", ""] += record.train_seconds or 0.0
            case telemetry.Accused():
                values["accusations_total", str(record.named).lower()] += 1

    def collect(self) -> Iterator[Metric]:
        """Yield the current value of every metric."""
        if (health := self._health()) is not None:
            yield from _health_metrics(health)
        for plane in Plane:
            total = self._meter.total(plane)
            self._values["sent_bytes_total", str(plane)] = total.sent
            self._values["received_bytes_total", str(plane)] = total.received
        for name, (description, *labels) in METRICS.items():
            kind = CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily
            family = kind(f"torchbft_{name}", description, labels=labels)
            for (metric, label), value in sorted(self._values.items()):
                if metric == name:
                    family.add_metric([label] if labels else [], value)
            yield family

    async def respond(self, request: HttpRequest) -> HttpResponse:
        """Answer ``GET /metrics`` with the Prometheus text format, and anything else with 404."""
        if (request.method, request.target.partition("?")[0]) != ("GET", "/metrics"):
            return HttpResponse(404, b"", CONTENT_TYPE)
        return HttpResponse(200, generate_latest(self), CONTENT_TYPE)


def _health_metrics(health: Health) -> Iterator[Metric]:
    family = GaugeMetricFamily("torchbft_run", "What is the run doing?", labels=["state"])
    family.add_metric([health.run.state], 1)
    yield family
    for name, answer in (("learning", health.learning), ("protected", health.protected)):
        family = GaugeMetricFamily(f"torchbft_{name}", f"Is the run {name}?", labels=["state"])
        family.add_metric([answer.state], 1)
        yield family
    yield GaugeMetricFamily("torchbft_action_needed", "Is there a warning?", health.needs_action)
    family = GaugeMetricFamily("torchbft_finding", "A warning or a note", labels=["code", "member"])
    for finding in health.findings:
        family.add_metric([finding.code, finding.member], 1)
    yield family
    description = "Seconds per round that a member has recently cost"
    labels = ["member", "phase", "cause"]
    family = GaugeMetricFamily("torchbft_delay_seconds", description, labels=labels)
    for delay in health.delays:
        for phase, seconds in delay.phases.items():
            family.add_metric([delay.member, phase, delay.cause], seconds)
    yield family

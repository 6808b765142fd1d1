"""What ``/health`` and ``/metrics`` report. They hold no text of any request."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, generate_latest

from torchbft.inference.jobs import Job

_SECONDS = (0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 120, 300)


class Health(NamedTuple):
    """Whether a server can answer, and how many ranks are reachable and not caught cheating."""

    is_ready: bool
    ranks_up: int


class ServerMetrics:
    """The Prometheus metrics of rank 0.

    Args:
        peers: The number of ranks.
        health: Returns the current health.
        active: Returns the number of requests in progress.
    """

    def __init__(self, peers: int, health: Callable[[], Health], active: Callable[[], int]) -> None:
        self._registry = CollectorRegistry()
        where: dict[str, Any] = {"namespace": "torchbft_serve", "registry": self._registry}
        gauges: dict[tuple[str, str], Callable[[], float]] = {
            ("ready", "1 if requests can be answered."): lambda: health().is_ready,
            ("ranks", "The number of ranks."): lambda: peers,
            ("ranks_up", "Ranks that are reachable and not caught cheating."): lambda: (
                health().ranks_up
            ),
            ("requests_in_progress", "Requests that wait or are being computed."): active,
        }
        for (name, meaning), read in gauges.items():
            Gauge(name, meaning, **where).set_function(read)
        self._requests = Counter("requests", "Finished requests.", ["route", "status"], **where)
        self._seconds = Histogram(
            "request_seconds", "Time to a request's end.", ["route"], buckets=_SECONDS, **where
        )
        self._tokens = Counter("tokens", "Tokens of answered requests.", ["kind"], **where)
        self._outliers = Counter(
            "outliers", "Requests in which a rank was an outlier.", ["rank"], **where
        )

    def record(self, route: str, status: int, seconds: float, job: Job | None) -> None:
        """Count a request that has ended. For a stream, ``status`` is that of its last event."""
        self._requests.labels(route, status).inc()
        self._seconds.labels(route).observe(seconds)
        if job is None or status != 200:
            return
        embedded = 0 if job.tokens is None else int(job.tokens[1].count_nonzero())
        self._tokens.labels("prompt").inc(embedded + sum(len(x.row.prompt) for x in job.choices))
        self._tokens.labels("generated").inc(sum(len(x.row.tokens) for x in job.choices))
        for rank in job.assurance.outliers:
            self._outliers.labels(rank).inc()

    def render(self) -> bytes:
        """Return the text for Prometheus."""
        return generate_latest(self._registry)

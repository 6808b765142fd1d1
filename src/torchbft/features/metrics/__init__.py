"""Shared metrics: the members' signed evaluations of the agreed model."""

from __future__ import annotations

from torchbft.primitives.features import Conflict, Feature
from torchbft.primitives.formats import Format

METRICS = Feature(
    "metrics",
    "[metrics] (--share-metrics)",
    lambda run: run.shares_metrics,
    needs=Format.has_shared_metrics,
    conflicts=(
        Conflict("gossip", "members have no common model to evaluate", code="gossip-unsupported"),
    ),
    parts={
        "ledger": f"{__name__}.ledger:RULES",
        "role": f"{__name__}.role:MetricsRole",
        "node": f"{__name__}.node:MetricsService",
        "verifier": f"{__name__}.verifier:MetricsLog",
        "simulator": f"{__name__}.simulator:SimulatedSites",
    },
)

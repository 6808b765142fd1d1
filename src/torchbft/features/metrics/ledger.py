"""Shared metrics, as the ledger sees them. The reports themselves stay off the ledger."""

from __future__ import annotations

from torchbft.primitives.wire import Wire
from torchbft.protocols.round.ledger.rules import FeatureRules


class MetricsSettings(Wire, frozen=True, tag="metrics"):
    """Marks the genesis of a run that shares metrics."""


RULES = FeatureRules(
    settings=(MetricsSettings,), from_run=lambda run: [MetricsSettings()], follows_secrets=False
)

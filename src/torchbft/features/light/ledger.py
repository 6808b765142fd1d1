"""Light members, as the ledger sees them. ``AggregateExchange`` gets them their aggregates."""

from __future__ import annotations

from torchbft.primitives.wire import Wire
from torchbft.protocols.round.ledger.rules import FeatureRules


class LightSettings(Wire, frozen=True, tag="light"):
    """Marks the genesis of a run that sets ``aggregation.aggregate_bits``."""


RULES = FeatureRules(
    settings=(LightSettings,),
    from_run=lambda run: [LightSettings()],
    follows_secrets=False,
    has_light_members=True,
)

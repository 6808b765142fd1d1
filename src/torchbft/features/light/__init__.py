"""Light members, which download a round's aggregate instead of its updates."""

from __future__ import annotations

from msgspec import UNSET

from torchbft.primitives.features import Conflict, Feature
from torchbft.primitives.formats import Format

LIGHT_MEMBERS = Feature(
    "light_members",
    "aggregation.aggregate_bits (--light-members)",
    lambda run: run.aggregation.aggregate_bits is not UNSET,
    needs=Format.has_light_members,
    conflicts=(Conflict("gossip", "gossip has no common aggregate", code="gossip-unsupported"),),
    parts={
        "ledger": f"{__name__}.ledger:RULES",
        "simulator": f"{__name__}.simulator:LightMembers",
    },
)

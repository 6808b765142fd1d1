"""Why a member judges no updates. Members exchange only these codes, which reveal no data."""

from __future__ import annotations

from typing import Literal

AbstentionCause = Literal[
    "no-loss", "private", "no-data", "raises", "out-of-memory", "varies", "no-signal", "device"
]

CAUSES: dict[AbstentionCause, str] = {
    "no-loss": "its script has supplied no loss",
    "private": "it trains with differential privacy, and has no public data",
    "no-data": "it cannot read batches to judge on",
    "raises": "its loss raises an error",
    "out-of-memory": "its loss runs out of memory",
    "varies": "its loss differs between two calls with the same weights and batch",
    "no-signal": "its loss is NaN, Inf or constant",
    "device": "a model has tripped an assertion on its GPU",
}


def describe_abstention(name: str, cause: AbstentionCause) -> str:
    """Return what the other members are shown."""
    return f"{name} reports that it judges no updates, because {CAUSES[cause]}"

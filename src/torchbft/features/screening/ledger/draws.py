"""The beacon's draws of trials, which ``schedule`` keeps within a budget."""

from __future__ import annotations

from torchbft.primitives.digests import sha256
from torchbft.primitives.wire import Count, Wire


class Draws(Wire, frozen=True, tag="trial-draws"):
    """The trials that the beacon has drawn, and how many were expected, in millionths."""

    count: Count = 0
    expected: Count = 0


def random_number(beacon: bytes) -> int:
    """Return the number that decides a round's draw."""
    return int.from_bytes(sha256("screen/trial", beacon), "big")

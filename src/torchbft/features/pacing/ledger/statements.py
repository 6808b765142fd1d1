"""The statements of unequal steps. They are signed, so their fields must not change."""

from __future__ import annotations

from torchbft.primitives.wire import Count
from torchbft.protocols.round.ledger.messages import Statement


class Pace(Statement, frozen=True, tag="pace"):
    """A contributor declares how many steps it can take in a round, until further notice."""

    steps: Count

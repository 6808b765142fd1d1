"""Distinct types for names and counters, so that the type checker catches mix-ups."""

from __future__ import annotations

import re
from typing import NewType

from torchbft.primitives.errors import DecodeError

PeerId = NewType("PeerId", str)
"""A member's name in the signed run file. Contributions are ordered by it."""

Epoch = NewType("Epoch", int)
"""A span of rounds with the same validator set."""

Round = NewType("Round", int)
"""One cycle of local training, exchange and aggregation."""

Height = NewType("Height", int)
"""A block number, starting at 1."""

View = NewType("View", int)
"""One attempt, under one leader, to finalize the block at a height. Views start at 0."""

Step = NewType("Step", int)
"""One inner optimizer step, counted from the start of the run."""

_PEER_ID = re.compile(r"[a-z0-9](?:[a-z0-9-]{0,30}[a-z0-9])?", re.ASCII)


def parse_peer_id(text: str) -> PeerId:
    """Validate a peer name: 1 to 32 characters of ``a-z 0-9 -``, with no hyphen at either end.

    Raises:
        DecodeError: If the name is invalid.
    """
    if _PEER_ID.fullmatch(text) is None:
        raise DecodeError(
            f"{text[:40]!r} is not a valid peer name",
            code="invalid-peer-name",
            hint="use 1 to 32 characters of a-z, 0-9 and '-', not beginning or ending in '-'",
        )
    return PeerId(text)

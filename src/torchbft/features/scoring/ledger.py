"""The unit and the encoding of scores on the ledger."""

from __future__ import annotations

import struct
from collections.abc import Sequence

UNIT = 1000
"""The score of a typical update."""
MAX_SCORE = 4 * UNIT


def encode_scores(scores: Sequence[int]) -> bytes:
    """Encode scores as big-endian 16-bit integers."""
    return struct.pack(f">{len(scores)}h", *scores)


def decode_scores(data: bytes) -> tuple[int, ...]:
    """Decode the result of ``encode_scores``, which has an even length."""
    return struct.unpack(f">{len(data) // 2}h", data)

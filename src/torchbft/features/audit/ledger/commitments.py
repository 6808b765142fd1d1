"""The hashes from which the ``trace_root`` of an audited update is built.

    trace_root ─┬─ steps_root ─┬─ states_root: the state after every step, or after the last
                │              └─ witness: a few of the round's losses
                └─ carry_root: the state that the member carries into its next round

Each branch can be opened without disclosing the others.

Only the last step needs a commitment: if the payload does not follow from the start, any sequence
of states between them has a wrong step. The exact tier commits to all, which makes a dispute cheap.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Sequence

from torchbft.primitives.digests import sha256

WITNESS_LOSSES = 4
WITNESS_BYTES = 8 * WITNESS_LOSSES

WITNESS_TOLERANCE = 0.01
"""The relative difference up to which two losses agree. An honest auditor reports a match only if
the updates are far closer than that."""

_WITNESS = struct.Struct(f"<{WITNESS_LOSSES}d")


def trace_root(steps_root: bytes, carry_root: bytes) -> bytes:
    """Return the root that a member's reveal carries."""
    return sha256("audit/trace", steps_root, carry_root)


def steps_root(states_root: bytes, witness: bytes) -> bytes:
    """Return the commitment to a round's training."""
    return sha256("audit/steps", states_root, witness)


def states_root(states: Sequence[bytes]) -> bytes:
    """Return the commitment to the digests of the state after each step."""
    return sha256("audit/states", *states)


def witness_batches(batches: int) -> list[int]:
    """Return the batches whose losses form the witness. They are spread evenly up to the last."""
    return [(batches * (part + 1) - 1) // WITNESS_LOSSES for part in range(WITNESS_LOSSES)]


def encode_witness(losses: Sequence[float]) -> bytes:
    """Return the witness that holds the losses of ``witness_batches``."""
    return _WITNESS.pack(*losses)


def witnesses_agree(first: bytes, second: bytes) -> bool:
    """Return whether two witnesses can come from the same training on different hardware."""
    if first == second or not len(first) == len(second) == WITNESS_BYTES:
        return first == second
    pairs = zip(_WITNESS.unpack(first), _WITNESS.unpack(second), strict=True)
    return all(math.isclose(a, b, rel_tol=WITNESS_TOLERANCE, abs_tol=1e-6) for a, b in pairs)

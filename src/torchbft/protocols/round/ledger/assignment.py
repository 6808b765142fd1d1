"""Assign samples to contributors from the ledger's randomness, each sample once per pass.

A pass is one permutation of the N samples. It is computed with the generalised Feistel network of
Black and Rogaway 2002 (method 3): ``FEISTEL_ROUNDS`` rounds on pairs in Z_a × Z_b, with a = ⌈√N⌉
and b = ⌈N/a⌉. Fewer than one pair in √N encodes a number of N or more; those are mapped into [0, N)
by cycle walking (method 2). The network is keyed by the beacon at the start of the pass.

A round first hands out the assignments whose update was not accepted earlier, then the next
positions of the pass. The round's beacon decides who gets which. See ``docs/protocol/round.md``,
"Randomness and sample assignment".
"""

from __future__ import annotations

import math
import struct
from collections.abc import Iterable, Sequence

# Every view of a run imports the ledger, and `--help` must not wait for NumPy.
lazy import numpy as np
lazy from numpy.typing import NDArray

from torchbft.primitives.digests import sha256
from torchbft.primitives.wire import Bytes32, Count, Wire

FEISTEL_ROUNDS = 8
"""Four rounds suffice against chosen inputs and outputs (Luby and Rackoff); this doubles that
because the round function is weak. It must be even, so that both halves end on their own side.
"""

_MIX_1, _MIX_2 = 0xFF51AFD7ED558CCD, 0xC4CEB9FE1A85EC53
_SHIFT = 33
"""The constants of MurmurHash3's 64-bit finalizer (Appleby 2011), which is the round function."""

type Words = NDArray[np.uint64]


class Slice(Wire, frozen=True):
    """``count`` consecutive positions from ``start`` in one pass over ``samples`` samples."""

    pass_key: Bytes32
    pass_index: Count
    samples: Count
    start: Count
    count: Count


Assignment = tuple[Slice, ...]
"""A contributor's samples for a round. It has several slices if it crosses the end of a pass."""


class Cursor(Wire, frozen=True):
    """The next position to assign: ``start`` in pass ``pass_index``, permuted by ``pass_key``."""

    pass_key: Bytes32
    pass_index: Count
    start: Count


def _mix(words: Words, key: int) -> Words:
    x = words ^ np.uint64(key)
    x = (x ^ (x >> _SHIFT)) * _MIX_1
    x = (x ^ (x >> _SHIFT)) * _MIX_2
    return x ^ (x >> _SHIFT)


def _feistel(words: Words, keys: Sequence[int], sides: tuple[int, int]) -> Words:
    """Permute [0, a·b), reading each word as (left, right) = (word mod a, word div a)."""
    right, left = np.divmod(words, np.uint64(sides[0]))
    for number, key in enumerate(keys):
        side = np.uint64(sides[number % 2])
        left, right = right, (left + _mix(right, key) % side) % side
    return left + right * np.uint64(sides[0])


def _round_keys(pass_key: bytes) -> list[int]:
    """Derive one 64-bit key per Feistel round, four from each digest."""
    material = [sha256("round/feistel", pass_key, bytes([i])) for i in range(FEISTEL_ROUNDS // 4)]
    return [word for digest in material for word in struct.unpack(">4Q", digest)]


def sample_indices(part: Slice) -> list[int]:
    """Return the dataset indices of a slice, in order. Distinct positions give distinct indices.

    Example:
        >>> sorted(sample_indices(Slice(bytes(32), 0, samples=5, start=0, count=5)))
        [0, 1, 2, 3, 4]
    """
    side = math.isqrt(part.samples - 1) + 1
    sides, keys = (side, -(-part.samples // side)), _round_keys(part.pass_key)
    words = _feistel(np.arange(part.start, part.start + part.count, dtype=np.uint64), keys, sides)
    while len(outside := np.flatnonzero(words >= part.samples)):
        words[outside] = _feistel(words[outside], keys, sides)
    return [int(word) for word in words.tolist()]


def pass_key(beacon: bytes, run_id: bytes, pass_index: int) -> bytes:
    """Derive the key of a pass's permutation from the beacon at the start of the pass."""
    return sha256("round/pass", beacon, run_id, pass_index.to_bytes(8, "big"))


def genesis_beacon(seed: bytes, run_id: bytes) -> bytes:
    """Return the beacon of round 0, to which no member has contributed yet."""
    return sha256("round/beacon/genesis", seed, run_id)


def mix_beacon(previous: bytes, secrets: Iterable[tuple[str, bytes]], threshold: int) -> bytes:
    """Return the next beacon: the hash of the previous one and the secrets, sorted by author.

    With fewer than ``threshold`` (f + 1) secrets, it is the hash of the previous beacon alone.
    """
    revealed = sorted(secrets)
    if len(revealed) < threshold:
        return sha256("round/beacon/fallback", previous)
    parts = [part for name, secret in revealed for part in (name.encode(), secret)]
    return sha256("round/beacon/mixed", previous, *parts)


def take_samples(
    cursor: Cursor, size: int, samples: int, beacon: bytes, run_id: bytes
) -> tuple[Assignment, Cursor]:
    """Return the next ``size`` positions from the cursor on, and the cursor after them."""
    slices: list[Slice] = []
    while size > 0:
        count = min(size, samples - cursor.start)
        slices.append(Slice(cursor.pass_key, cursor.pass_index, samples, cursor.start, count))
        size -= count
        cursor = Cursor(cursor.pass_key, cursor.pass_index, cursor.start + count)
        if cursor.start == samples:
            following = cursor.pass_index + 1
            cursor = Cursor(pass_key(beacon, run_id, following), following, 0)
    return tuple(slices), cursor


def draw_order(names: Sequence[str], beacon: bytes) -> list[str]:
    """Return the order in which contributors get their samples in a round."""
    return sorted(names, key=lambda name: sha256("round/who", beacon, name.encode()))


def assign_samples(
    names: Sequence[str],
    cursor: Cursor,
    requeue: Sequence[Assignment],
    *,
    size: int,
    samples: int,
    beacon: bytes,
    run_id: bytes,
) -> tuple[tuple[tuple[str, Assignment], ...], Cursor, tuple[Assignment, ...]]:
    """Give each contributor an assignment of ``size`` samples.

    Args:
        names: The contributors.
        cursor: The next unassigned position.
        requeue: Assignments to hand out again before any new ones.
        size: The samples per assignment. One that is larger than a pass spans several passes.
        samples: The size of the dataset, at least 1.
        beacon: The round's randomness.
        run_id: The id of the run.

    Returns:
        The assignments sorted by name, the new cursor, and what is left of ``requeue``.
    """
    assignments = list(requeue[: len(names)])
    while len(assignments) < len(names):
        assignment, cursor = take_samples(cursor, size, samples, beacon, run_id)
        assignments.append(assignment)
    drawn = draw_order(names, beacon)
    return tuple(sorted(zip(drawn, assignments, strict=True))), cursor, tuple(requeue[len(names) :])


def sample_count(assignment: Assignment) -> int:
    """Return the number of samples in an assignment."""
    return sum(part.count for part in assignment)

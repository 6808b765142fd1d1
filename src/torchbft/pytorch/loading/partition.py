"""Split a labelled dataset into non-IID shards, to simulate members with private data.

A shard is a list of sample indices. Together, the shards hold every sample exactly once.
"""

from __future__ import annotations

import math
import warnings

import numpy as np
from torch import Tensor

from torchbft.primitives.errors import PreconditionError

MAX_DRAWS = 200
"""Attempts to reach the minimum shard size. A few suffice for 7 members at alpha = 0.1."""


class EmptyShardWarning(UserWarning):
    """A shard has no samples, so its member will fail to start."""


def dirichlet_shards(
    labels: Tensor, peers: int, alpha: float, *, seed: int, least: int = 1
) -> list[list[int]]:
    """Split each class among the members in Dirichlet-distributed proportions.

    This is the scheme of Hsu, Qi and Brown (2019), section 3.

    Args:
        labels: The int64 class of each sample.
        peers: The number of shards.
        alpha: The concentration, above 0. Smaller is more heterogeneous; 0.5 and 0.1 are common.
        seed: Seeds the draw.
        least: Draw again until every shard has this many samples. With 0, empty shards only cause a
            warning.

    Raises:
        PreconditionError: An argument is out of range, or no draw reached the minimum size.
    """
    if peers < 1 or not (math.isfinite(alpha) and alpha > 0) or least * peers > len(labels):
        raise PreconditionError(
            f"cannot split {len(labels)} samples into {peers} shards of at least {least} with"
            f" alpha={alpha}, which must be above 0",
            where="partition",
            code="invalid-partition",
        )
    generator = np.random.default_rng(seed)
    for _ in range(MAX_DRAWS):
        shards = _draw(labels.numpy(), peers, alpha, generator)
        if min(map(len, shards)) >= least:
            return check_shards(shards, len(labels))
    raise PreconditionError(
        f"each of {MAX_DRAWS} draws at alpha={alpha} left a shard with fewer than {least} samples",
        where="partition",
        hint="use a smaller minimum, fewer peers or a larger alpha",
        code="shard-too-small",
    )


def similarity_shards(labels: Tensor, peers: int, gamma: float, *, seed: int) -> list[list[int]]:
    """Distribute a fraction ``gamma`` of the samples at random, and the rest sorted by label.

    This is the gamma similarity of ByzFL (González et al. 2025), after Hsieh et al. 2020.

    Args:
        labels: The int64 class of each sample.
        peers: The number of shards.
        gamma: 1 gives IID shards, and 0 gives each member a contiguous range of sorted labels.
        seed: Seeds the draw.

    Raises:
        PreconditionError: An argument is out of range.
    """
    if peers < 1 or not 0.0 <= gamma <= 1.0:
        raise PreconditionError(
            f"peers must be at least 1 and gamma between 0 and 1, got {peers} and {gamma}",
            code="invalid-partition",
        )
    order = np.random.default_rng(seed).permutation(len(labels))
    shuffled, rest = np.split(order, [int(gamma * len(order))])
    by_label = rest[np.argsort(labels.numpy()[rest], kind="stable")]
    pieces = zip(np.array_split(shuffled, peers), np.array_split(by_label, peers), strict=True)
    return check_shards([[*a.tolist(), *b.tolist()] for a, b in pieces], len(labels))


def _draw(
    labels: np.ndarray, peers: int, alpha: float, generator: np.random.Generator
) -> list[list[int]]:
    shards: list[list[int]] = [[] for _ in range(peers)]
    for label in np.unique(labels):
        members = generator.permutation(np.flatnonzero(labels == label))
        shares = generator.dirichlet(np.full(peers, alpha))
        ends = np.round(np.cumsum(shares)[:-1] * len(members)).astype(int)
        for shard, piece in zip(shards, np.split(members, ends), strict=True):
            shard.extend(piece.tolist())
    return [sorted(shard) for shard in shards]


def check_shards(shards: list[list[int]], samples: int) -> list[list[int]]:
    """Return ``shards`` after checking that they hold each index once; warn of empty ones."""
    if sorted(index for shard in shards for index in shard) != list(range(samples)):
        raise PreconditionError(
            f"shards of {[len(shard) for shard in shards]} do not hold each of {samples} samples"
            " exactly once",
            where="partition",
            code="invalid-partition",
        )
    empty = [index for index, shard in enumerate(shards) if not shard]
    if empty:
        warnings.warn(
            f"shards {empty} of {len(shards)} are empty, so those peers cannot take part",
            EmptyShardWarning,
            stacklevel=3,
        )
    return shards

"""Shards hold every sample once, and empty ones cause a warning."""

from __future__ import annotations

import pytest
import torch

from checks import raises
from torchbft.primitives.errors import PreconditionError
from torchbft.pytorch.loading.partition import (
    EmptyShardWarning,
    check_shards,
    dirichlet_shards,
)

LABELS = torch.arange(600) % 10


def test_an_empty_shard_is_named_in_a_warning() -> None:
    with pytest.warns(EmptyShardWarning, match=r"\[1\]"):
        assert check_shards([[0, 1], []], 2) == [[0, 1], []]


def test_dirichlet_shards_hold_every_sample_once_and_repeat() -> None:
    shards = dirichlet_shards(LABELS, 7, 0.5, seed=3)
    assert sorted(index for shard in shards for index in shard) == list(range(600))
    assert shards == dirichlet_shards(LABELS, 7, 0.5, seed=3)
    assert shards != dirichlet_shards(LABELS, 7, 0.5, seed=4)


def share_of_largest_class(alpha: float) -> float:
    """Mean over shards and seeds of the most frequent label's share."""
    shares = []
    for seed in range(5):
        for shard in dirichlet_shards(LABELS, 7, alpha, seed=seed):
            counts = torch.bincount(LABELS[shard], minlength=10)
            shares.append(counts.max().item() / counts.sum().item())
    return sum(shares) / len(shares)


def test_a_smaller_alpha_is_more_skewed() -> None:
    low, middle, high = (share_of_largest_class(alpha) for alpha in (0.1, 0.5, 100.0))
    assert low > middle > high
    assert high < 0.2
    assert low > 0.4


def test_shards_are_redrawn_until_they_reach_the_minimum_size() -> None:
    shards = dirichlet_shards(LABELS, 7, 0.1, seed=1, least=20)
    assert min(map(len, shards)) >= 20
    with pytest.warns(EmptyShardWarning):
        dirichlet_shards(LABELS[:8], 7, 0.1, seed=1, least=0)
    with raises(PreconditionError, "shard-too-small") as caught:
        dirichlet_shards(LABELS, 7, 0.05, seed=1, least=80)
    assert "0.05" in str(caught.value)


@pytest.mark.parametrize(("peers", "alpha", "least"), [(0, 1.0, 1), (7, 0.0, 1), (7, 1.0, 100)])
def test_impossible_arguments_are_rejected(peers: int, alpha: float, least: int) -> None:
    with raises(PreconditionError, "invalid-partition"):
        dirichlet_shards(LABELS, peers, alpha, seed=0, least=least)


@pytest.mark.parametrize("shards", [[[0, 1], [1]], [[0], [2]], [[0]]])
def test_shards_that_lose_or_repeat_samples_are_rejected(shards: list[list[int]]) -> None:
    with raises(PreconditionError, "invalid-partition"):
        check_shards(shards, 2 if shards != [[0], [2]] else 3)

"""Keep some of training's batches, for a judge whose data cannot be read by index."""

from __future__ import annotations

import copy
import random
from contextlib import suppress
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils._pytree import tree_map

from torchbft.pytorch.data import Batch
from torchbft.pytorch.loading.prefetch import tensors_in

MIN_BATCHES, MAX_BATCHES = 8, 64
MAX_BYTES = 1 << 30
ROUND_BATCHES = MAX_BATCHES // 2
"""Only a round's last batches are copied, which leaves room for those of the round before."""


def copy_batch(batch: Batch, device: torch.device | None = None) -> Batch:
    """Return a batch that can be changed in place, optionally on another device."""

    def copy_leaf(leaf: Any) -> Any:
        if isinstance(leaf, Tensor):  # a deep copy of a view would have its whole storage
            return (
                leaf.detach()
                .to(device or leaf.device, copy=True)
                .requires_grad_(leaf.requires_grad)
            )
        with suppress(TypeError, RuntimeError):  # it holds a handle, and stays shared
            leaf = copy.deepcopy(leaf)
            if device is not None and hasattr(type(leaf), "to"):
                return leaf.to(device) or leaf
        return leaf

    return tree_map(copy_leaf, batch)


class _KeptBatch(NamedTuple):
    batch: Batch
    round: int
    size: int


class RecentBatches:
    """Copies of the latest batches, on the host.

    Attributes:
        batch_size: The samples in a batch, as far as that is known.
    """

    def __init__(self, batch_size: int) -> None:
        self.batch_size = batch_size
        self._kept: list[_KeptBatch] = []

    def __len__(self) -> int:
        return len(self._kept)

    def offer(self, batch: Batch, round: int, batches_left: int = 0) -> None:
        """Keep a batch in place of the oldest, if its round has few left or there are few yet."""
        kept = self._kept
        if len(kept) >= MIN_BATCHES and batches_left > ROUND_BATCHES:
            return
        is_large = len(kept) >= MIN_BATCHES and sum(sample.size for sample in kept) >= MAX_BYTES
        if is_large or len(kept) >= MAX_BATCHES:
            del kept[0]
        size = sum(tensor.numel() * tensor.element_size() for tensor in tensors_in(batch))
        kept.append(_KeptBatch(copy_batch(batch, torch.device("cpu")), round, size))

    def forget_earlier(self) -> bool:
        """Keep only the latest round's batches. Return whether there were others."""
        latest = [each for each in self._kept if each.round == self._kept[-1].round]
        had_others = len(latest) < len(self._kept)
        self._kept = latest
        return had_others

    def draw(self, count: int, seed: bytes) -> list[Batch]:
        """Return random batches. The latest round's come last, as they favour its own update."""
        drawn = random.Random(seed).sample(self._kept, len(self._kept))
        drawn.sort(key=lambda each: each.round == self._kept[-1].round)
        return [sample.batch for sample in drawn[:count]]

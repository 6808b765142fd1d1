"""Read batches by index, order a member's private data, and hash datasets."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence, Sized
from typing import Any, Protocol

import torch
from torch import Tensor
from torch.utils.data import DataLoader, Dataset, Subset, TensorDataset, default_collate

from torchbft.primitives import wire
from torchbft.primitives.digests import blake3_digest, sha256
from torchbft.primitives.errors import ConfigError, MisuseError
from torchbft.primitives.runspec import RunSpec
from torchbft.tensors.files.state_root import tensor_view

type Batch = Any
"""The result of collating a list of samples."""

_SAME_DATASET = "every member must hold the dataset that the run file describes"


class MapStyle(Sized, Protocol):
    """A map-style dataset: it has a length, and its samples are read by index."""

    def __getitem__(self, index: int, /) -> Any: ...


def is_map_style(source: object) -> bool:
    """Return whether ``source`` has a length and implements indexing."""
    getter = getattr(type(source), "__getitem__", None)
    return hasattr(source, "__len__") and getter not in (None, Dataset.__getitem__)


def check_indexable(train_set: MapStyle, peer: str) -> None:
    """Raise what ``Feed`` raises for a member's dataset."""
    if not is_map_style(train_set):
        raise MisuseError(
            f"{type(train_set).__name__} is not map-style: it needs __len__ and __getitem__",
            where="train_set",
            hint=(
                "pass loader.dataset: the run chooses the indices, so the loader's sampler"
                " cannot apply"
                if isinstance(train_set, DataLoader)
                else "pass a map-style dataset (for Hugging Face datasets, streaming=False)"
            )
            + ". Your own sampler or stream needs private data (torchbft init --private):"
            " pass it to swarm.batches, or loop over it and call swarm.step()",
            code="dataset-not-map-style",
        )
    if len(train_set) == 0:
        raise ConfigError(
            f"no data: the train set{f' of {peer}' if peer else ''} has 0 samples",
            where="train_set",
            hint="check the path or the shard",
            code="empty-dataset",
        )


class Feed:
    """Reads batches of a map-style dataset by index.

    Args:
        train_set: The dataset.
        batch_size: Samples per batch.
        collate: As ``collate_fn`` of a DataLoader.
        peer: The member that owns the data, for error messages.

    Raises:
        MisuseError: The dataset is not map-style.
        ConfigError: The dataset is empty.
    """

    def __init__(
        self,
        train_set: MapStyle,
        batch_size: int,
        collate: Callable[[list[Any]], Batch] | None = None,
        *,
        peer: str = "",
    ) -> None:
        check_indexable(train_set, peer)
        self._set, self.samples = _flatten_subset(train_set), len(train_set)
        self.batch_size, self._collate = batch_size, collate

    @property
    def parts(self) -> tuple[object, ...]:
        """The user's objects that reading a batch calls."""
        return self._set, self._collate

    def batches(self, positions: Sequence[int], workers: int = 0) -> Iterator[Batch]:
        """Return the samples at ``positions`` in batches. The last batch may be smaller.

        Args:
            positions: Dataset indices, in order.
            workers: As ``num_workers`` of a DataLoader. They start immediately, seeded from torch's
                generator.

        Raises:
            ConfigError: An index is out of range.
        """
        batches = self.index_batches(positions)
        if not workers:
            return (self._batch(indices) for indices in batches)
        dataset: Any = self._set
        return iter(
            DataLoader(
                dataset, batch_sampler=batches, num_workers=workers, collate_fn=self._collate
            )
        )

    def index_batches(self, positions: Sequence[int]) -> list[list[int]]:
        """Split ``positions`` into batches. Raises ConfigError if one is out of range."""
        if positions and not 0 <= min(positions) <= max(positions) < self.samples:
            raise ConfigError(
                f"an assigned index is out of range for this train set of {self.samples} samples",
                where="train_set",
                hint=_SAME_DATASET,
                code="dataset-size-mismatch",
            )
        starts = range(0, len(positions), self.batch_size)
        return [list(positions[start : start + self.batch_size]) for start in starts]

    def _batch(self, indices: list[int]) -> Batch:
        if type(self._set) is TensorDataset and self._collate is None:  # subclasses may transform
            rows = torch.tensor(indices, device="cpu")
            return tuple(tensor[rows] for tensor in self._set.tensors)
        get_many = getattr(self._set, "__getitems__", None)
        samples = get_many(indices) if get_many else [self._set[index] for index in indices]
        return (self._collate or default_collate)(samples)


def _flatten_subset(train_set: MapStyle) -> MapStyle:
    """Copy a ``Subset`` of a ``TensorDataset`` into one that can be indexed a batch at a time."""
    if type(train_set) is Subset and type(train_set.dataset) is TensorDataset:
        rows = torch.as_tensor(train_set.indices)
        return TensorDataset(*(tensor[rows] for tensor in train_set.dataset.tensors))
    return train_set


def own_positions(samples: int, round: int, count: int, seed: bytes, offset: int = -1) -> list[int]:
    """Return the indices of a private dataset that a round trains on.

    Each pass over the data has its own permutation, so every sample is used once per pass, and a
    restarted member can continue from the round number alone.

    Args:
        samples: The size of the dataset.
        round: The round's number.
        count: Samples per round.
        seed: Seeds the permutations; see ``private_seed``.
        offset: The samples read in earlier rounds, if those were not ``count`` each.
    """
    positions: list[int] = []
    cursor = round * count if offset < 0 else offset
    while len(positions) < count:
        index, offset = divmod(cursor + len(positions), samples)
        order = permutation(samples, seed, index)
        positions += order[offset : offset + count - len(positions)]
    return positions


def private_seed(run: RunSpec, peer: str) -> bytes:
    """Return the seed of the order in which a member reads its private data."""
    return sha256("data/private", bytes.fromhex(run.seed), peer.encode())


def round_samples(run: RunSpec) -> int:
    """Return the samples per member and round: inner_steps × accumulate × batch_size."""
    training = run.training
    return training.inner_steps * training.accumulate * training.batch_size


def part_of(positions: Sequence[int], batch: int, rank: int, ranks: int) -> Sequence[int]:
    """Return one DDP rank's share of each batch.

    Args:
        positions: The member's dataset indices for a round.
        batch: The run's batch size.
        rank: This process's rank. It takes every ``ranks``-th sample of each batch.
        ranks: The number of processes.

    Raises:
        ConfigError: ``batch`` is not a multiple of ``ranks``.
    """
    if batch % ranks:
        raise ConfigError(
            f"batch_size {batch} is not divisible by the number of ranks, {ranks}",
            where="process_group",
            hint="change either one: unequal parts would weight samples unequally",
            code="batch-not-divisible",
        )
    if ranks == 1:
        return positions
    return [index for offset, index in enumerate(positions) if offset % batch % ranks == rank]


def permutation(samples: int, seed: bytes, pass_index: int) -> list[int]:
    """Return the order of ``samples`` indices in one pass, determined by ``seed``."""
    digest = sha256("data/order", seed, pass_index.to_bytes(8, "big"))
    generator = torch.Generator("cpu").manual_seed(int.from_bytes(digest[:8], "big") >> 1)
    order: list[int] = torch.randperm(samples, generator=generator, device="cpu").tolist()
    return order


def dataset_digest(train_set: MapStyle) -> str:
    """Return the hex digest of all samples in order, which a run file can pin.

    Args:
        train_set: It is read once. Samples are tensors, arrays, numbers, strings or bytes, or
            tuples, lists and dicts of them.

    Raises:
        MisuseError: A sample contains any other type.
    """
    if isinstance(train_set, TensorDataset):
        columns = [_sample_digest(tensor) for tensor in train_set.tensors]
        return blake3_digest("data/columns", *columns).hex()
    rows = [_sample_digest(train_set[index]) for index in range(len(train_set))]
    return blake3_digest("data/rows", *rows).hex()


def _sample_digest(value: object) -> bytes:
    if isinstance(value, Tensor):
        dtype = str(value.dtype).encode()
        shape = wire.encode(tuple(value.shape))
        return blake3_digest("data/tensor", dtype, shape, tensor_view(value.detach().cpu()))
    if isinstance(value, bool | int | float | str | bytes):
        return blake3_digest("data/value", wire.encode(value))
    if isinstance(value, dict):
        pairs = sorted(value.items())
        return blake3_digest(
            "data/nest", *(_sample_digest(part) for pair in pairs for part in pair)
        )
    if isinstance(value, tuple | list):
        return blake3_digest("data/nest", *map(_sample_digest, value))
    if hasattr(value, "__array__"):
        return _sample_digest(torch.as_tensor(value))
    raise MisuseError(
        f"cannot hash a sample's {type(value).__name__}",
        where="train_set",
        code="unhashable-sample",
    )


def check_dataset(train_set: MapStyle, *, samples: int, digest: str) -> None:
    """Check that ``train_set`` is the dataset that the run file describes.

    Args:
        train_set: This member's dataset.
        samples: The expected size, or 0 to accept any.
        digest: The expected ``dataset_digest``, or empty to accept any.

    Raises:
        ConfigError: The size or the digest differs.
    """
    if samples not in (0, len(train_set)):
        raise ConfigError(
            f"has {len(train_set)} samples, but the run's dataset has {samples}",
            where="train_set",
            hint=_SAME_DATASET,
            code="dataset-size-mismatch",
        )
    if digest and dataset_digest(train_set) != digest:
        raise ConfigError(
            f"its digest differs from the run file's, {digest[:16]}…",
            where="train_set",
            hint="compare the data's version, order and preprocessing with the other members",
            code="dataset-digest-mismatch",
        )

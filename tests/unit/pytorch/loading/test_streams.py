"""``swarm.batches`` over DataLoaders, streams and worker processes."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import (
    DataLoader,
    DistributedSampler,
    IterableDataset,
    WeightedRandomSampler,
    get_worker_info,
)

import torchbft
from checks import raises
from torchbft.primitives.errors import ConfigError, MisuseError
from torchbft.pytorch.loading.streams import SampleShare
from torchbft.pytorch.session import Swarm
from torchbft.pytorch.solo import SoloNode, local_run

ROUNDS, STEPS, BATCH = 3, 2, 4
TOTAL = ROUNDS * STEPS * BATCH


def joined(*, private: bool = True) -> Swarm:
    training = {"rounds": ROUNDS, "inner_steps": STEPS, "batch_size": BATCH}
    run = local_run(1, training=training, data={"mode": "private"} if private else {"samples": 10})
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    return torchbft.join(run, model, optimizer, link=SoloNode(run), private=private)


def read(swarm: Swarm, source: Any, **options: Any) -> list[list[int]]:
    batches = [batch.tolist() for batch in swarm.batches(source, **options)]
    assert swarm.state.inner_step == ROUNDS * STEPS
    return batches


def flat(batches: list[list[int]]) -> list[int]:
    return [sample for batch in batches for sample in batch]


class Numbers:
    def __iter__(self) -> Iterator[int]:
        return iter(range(10))


class Stream(Numbers, IterableDataset[int]):
    pass


class SizedStream(Stream):
    def __len__(self) -> int:
        return 10


@pytest.mark.parametrize("source", [Numbers(), Stream(), SizedStream()])
@pytest.mark.parametrize("workers", [0, 1])
def test_a_stream_is_read_pass_after_pass_in_full_batches(source: Any, workers: int) -> None:
    batches = read(joined(), source, num_workers=workers)
    assert {len(batch) for batch in batches} == {BATCH}
    assert flat(batches) == [index % 10 for index in range(TOTAL)]


def test_workers_share_a_plain_iterable() -> None:
    first, second, *_ = read(joined(), Numbers(), num_workers=2)
    assert sorted(first + second) == list(range(2 * BATCH))


def test_ranks_share_a_stream() -> None:
    shares = [SampleShare(Stream(), (rank, 2), splits_workers=False) for rank in (0, 1)]
    assert [[*islice(share, 2)] for share in shares] == [[0, 2], [1, 3]]


@pytest.mark.slow
def test_a_hugging_face_stream_is_reshuffled_for_each_pass() -> None:
    datasets = pytest.importorskip("datasets")
    stream = datasets.Dataset.from_dict({"a": range(12)}).to_iterable_dataset().shuffle(seed=1)
    seen = flat(
        read(joined(), stream, collate_fn=lambda rows: torch.tensor([r["a"] for r in rows]))
    )
    assert sorted(seen[:12]) == sorted(seen[12:]) == list(range(12))
    assert seen[:12] != seen[12:]


def test_a_loader_keeps_its_sampler() -> None:
    sampler = WeightedRandomSampler([0.0] * 9 + [1.0], 8)
    assert flat(read(joined(), DataLoader(range(10), BATCH, sampler=sampler))) == [9] * TOTAL  # type: ignore[arg-type]


def test_a_distributed_sampler_gets_a_new_epoch_for_each_pass() -> None:
    data: Any = range(12)
    seen = flat(read(joined(), DataLoader(data, BATCH, sampler=DistributedSampler(data, 1, 0))))
    assert seen[:12] != seen[12:]


def test_a_loader_with_another_batch_size_warns(caplog: pytest.LogCaptureFixture) -> None:
    read(joined(), DataLoader(Stream(), BATCH + 1))
    assert "batch_size is 5" in caplog.text


def in_worker(samples: list[int]) -> torch.Tensor:
    assert get_worker_info() is not None
    return torch.tensor(samples)


@pytest.mark.parametrize("private", [False, True])
def test_workers_read_the_same_batches_in_other_processes(private: bool) -> None:
    expected = read(joined(private=private), range(10))
    assert read(joined(private=private), range(10), num_workers=2, collate_fn=in_worker) == expected


def test_an_exhausted_generator_is_an_error() -> None:
    with raises(ConfigError, "empty-dataset"):
        read(joined(), (index for index in range(10)))


@pytest.mark.parametrize(
    ("source", "remedy"), [(DataLoader(Stream()), "loader.dataset"), (SizedStream(), "--private")]
)
def test_assigned_data_needs_indices(source: Any, remedy: str) -> None:
    with raises(MisuseError, "dataset-not-map-style") as caught:
        joined(private=False).batches(source)
    assert remedy in caught.value.hint


def test_options_that_cannot_apply_are_rejected() -> None:
    with raises(MisuseError, "loader-options-ignored"):
        joined().batches(DataLoader(Stream()), num_workers=2)
    with raises(ConfigError, "bad-num-workers"):
        joined().batches(range(10), num_workers=-1)

"""The digest with which members compare their assigned datasets."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch
from torch.utils.data import TensorDataset

from torchbft.pytorch.loading import content_digest as module
from torchbft.pytorch.loading.content_digest import content_digest


@pytest.fixture
def _few_rereads() -> None:
    """Override the fixture of ``conftest.py``, so that these tests see the real digest."""


class Made:
    """A dataset that computes its samples, and counts the reads."""

    def __init__(self, make: Callable[[int], Any], length: int = 40) -> None:
        self.make, self.length, self.reads = make, length, 0

    def __len__(self) -> int:
        return self.length

    def __getitem__(self, index: int) -> Any:
        self.reads += 1
        return self.make(index)


def image(index: int) -> Any:
    return pytest.importorskip("PIL.Image").new("RGB", (4, 4), (index, 0, 0))


@pytest.mark.parametrize(
    "make",
    [
        lambda index: (torch.full((3,), index, dtype=torch.bfloat16), 0),
        lambda index: {"ids": [index, 2, 3], "text": "a"},
        lambda index: [np.array([f"{index}"]), np.float32(1)],
        lambda index: (torch.tensor(index), object()),
        lambda index: (image(index), 0),
        lambda index: index,
    ],
)
def test_one_different_sample_changes_the_digest(make: Callable[[int], Any]) -> None:
    digest = content_digest(Made(make))
    assert digest is not None
    assert digest == content_digest(Made(make))
    assert digest != content_digest(Made(lambda index: make(99 if index == 17 else index)))


@pytest.mark.parametrize(
    "augment",
    [
        lambda: torch.rand(3),
        lambda: np.zeros(random.randrange(1, 5)),
        lambda own=np.random.default_rng(0): own.random() < 0.2,  # noqa: B008
        object,
        lambda: f"/data/{random.SystemRandom().random()}/a.png",
    ],
)
def test_random_and_unknown_fields_are_ignored_but_labels_are_not(
    augment: Callable[[], Any],
) -> None:
    def digest(shift: int) -> bytes | None:
        return content_digest(Made(lambda index: (augment(), (index + shift) % 10)))

    assert digest(0) == digest(0) != digest(3)


def test_the_container_does_not_matter(points: TensorDataset) -> None:
    as_list = [points[index] for index in range(len(points))]
    assert content_digest(as_list) == content_digest(points) != content_digest(as_list[::-1])


@pytest.mark.slow
def test_hugging_face_datasets_are_compared_by_content() -> None:
    datasets = pytest.importorskip("datasets")

    def digest(last: str) -> bytes | None:
        return content_digest(datasets.Dataset.from_dict({"text": ["a", last], "ids": [[1], []]}))

    assert digest("b") == digest("b") != digest("c")


def test_the_random_generators_are_left_alone() -> None:
    def draw(index: int) -> tuple[float, ...]:
        return random.random(), np.random.rand(), torch.rand(()).item()

    def after(action: Callable[[], object]) -> tuple[float, ...]:
        for seed in (random.seed, np.random.seed, torch.manual_seed):
            seed(1)
        action()
        return draw(0)

    assert after(lambda: content_digest(Made(draw))) == after(lambda: None)


@pytest.mark.parametrize(
    ("values", "limit"), [(1, module.MAX_SAMPLES), (10_000, module.MAX_LARGE_SAMPLES)]
)
def test_a_huge_dataset_is_sampled(values: int, limit: int) -> None:
    huge = Made(lambda index: np.zeros(values), 10**10)
    assert content_digest(huge)
    assert huge.reads <= 1 + limit + module.REREADS


def test_a_failing_or_slow_dataset_has_no_digest(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    assert content_digest(Made(lambda index: 1 / (index - 3))) is None
    monkeypatch.setattr(module, "MAX_SECONDS", -1.0)
    assert content_digest(Made(int)) is None
    assert len(caplog.messages) == 2

"""Fixtures for the tests of trainers: a small classification problem, and a model for it."""

from __future__ import annotations

import gc

import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import TensorDataset


@pytest.fixture(scope="session")
def points() -> TensorDataset:
    """96 points with 6 features, in three classes."""
    generator = torch.Generator().manual_seed(7)
    labels = torch.arange(96) % 3
    inputs = torch.randn(96, 6, generator=generator) + functional.one_hot(labels, 6) * 3.0
    return TensorDataset(inputs, labels)


@pytest.fixture
def model() -> nn.Module:
    torch.manual_seed(3)
    return nn.Sequential(nn.Linear(6, 8), nn.ReLU(), nn.Linear(8, 3))


@pytest.fixture(autouse=True)
def close_abandoned_loops() -> None:
    """A loop restores the global generators when it is collected, which must not be in a test."""
    gc.collect()


@pytest.fixture(autouse=True)
def few_rereads(monkeypatch: pytest.MonkeyPatch) -> None:
    """The digest of a dataset would otherwise read more samples than a test trains on."""
    monkeypatch.setattr("torchbft.pytorch.loading.content_digest.REREADS", 16)

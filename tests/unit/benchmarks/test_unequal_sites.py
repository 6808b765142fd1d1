"""The sites get their sizes and weights, and the attacker is the largest."""

import pytest
import torch
import unequal_sites
from torch import nn
from torch.utils.data import TensorDataset
from unequal_sites import Case, Sites

SIZES = (400, 10, 10, 10)
INPUTS = torch.randn(600, 16, generator=torch.Generator().manual_seed(0))
LABELS = INPUTS[:, :10].argmax(1)
TINY = Sites(
    lambda: nn.Linear(16, 10),
    TensorDataset(INPUTS[:500], LABELS[:500]),
    LABELS[:500],
    (INPUTS[500:], LABELS[500:]),
    is_accuracy=False,
    rounds=3,
    inner_steps=5,
    batch_size=16,
    learning_rate=3e-2,
    sizes=SIZES,
)


def test_the_last_site_has_the_most_data():
    assert [len(shard) for shard in TINY.shards(4, None, 0)] == [10, 10, 10, 400]


def test_only_the_fedavg_preset_equals_plain_fedavg(monkeypatch):
    monkeypatch.setattr(unequal_sites, "load", lambda sizes: TINY)
    plain, preset, default = (
        unequal_sites.play(Case(SIZES, 0, choice))
        for choice in ("FedAvg", "weights, --preset fedavg", "no weights")
    )
    assert preset == pytest.approx(plain, rel=1e-5)
    assert default != pytest.approx(plain, rel=1e-3)

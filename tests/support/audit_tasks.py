"""Tiny tasks for audit tests."""

import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import TensorDataset

import torchbft
from torchbft.pytorch.solo import local_run

SAMPLES = 96


class Plain(torchbft.Task):
    """An MLP with dropout, AdamW and a learning-rate schedule."""

    def __init__(self):
        generator = torch.Generator().manual_seed(0)
        x = torch.randint(-8, 8, (SAMPLES, 6), generator=generator) / 4
        self.train_set = TensorDataset(x, x[:, :3].argmax(1))

    def build_model(self):
        return nn.Sequential(nn.Linear(6, 8), nn.ReLU(), nn.Dropout(0.25), nn.Linear(8, 3))

    def build_optimizer(self, model):
        return torch.optim.AdamW(model.parameters(), lr=0.01)

    def learning_rate(self, step):
        return 0.02 / (1 + step) if step % 2 else None

    def loss(self, model, batch, rng):
        return functional.cross_entropy(model(batch[0]), batch[1])

    def evaluate(self, model):
        return self.loss(model, self.train_set.tensors, None).item(), None


class Normed(Plain):
    """Has buffers, a frozen tensor, and a bias whose gradient is only rounding noise."""

    def build_model(self):
        model = nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 3))
        model[3].bias.requires_grad_(False)
        return model


def tiny_run(codec="float32", audit=None, **training):
    return local_run(
        training={"inner_steps": 3, "batch_size": 8, **training},
        data={"samples": SAMPLES},
        aggregation={"codec": codec},
        audit={"rate": 1.0, **(audit or {})},
    )

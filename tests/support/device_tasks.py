"""A small model and a task that train on any device."""

import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import TensorDataset

import torchbft
from torchbft.pytorch.solo import local_run

CPU = torch.device("cpu")
SAMPLES, WIDTH = 48, 40
_X = torch.randn(SAMPLES, WIDTH, generator=torch.Generator().manual_seed(0))
DATA = TensorDataset(_X, _X[:, :3].argmax(1))


def small_model(dropout=0.0):
    """Has buffers, a tied weight and a frozen bias. Its weights are drawn on the CPU."""
    with CPU:
        first, tied = nn.Linear(WIDTH, 16, bias=False), [nn.Linear(16, 16, False) for _ in range(2)]
        model = nn.Sequential(
            first, nn.BatchNorm1d(16), nn.Dropout(dropout), *tied, nn.Linear(16, 3)
        )
    tied[1].weight = tied[0].weight
    model[-1].bias.requires_grad_(False)
    return model


def wide_model(width):
    return nn.Sequential(nn.Linear(WIDTH, width), nn.Linear(width, width), nn.Linear(width, 3))


def loss_of(model, batch):
    weight = next(model.parameters())
    return functional.cross_entropy(model(batch[0].to(weight)), batch[1].to(weight.device))


def small_run(codec="float32", tables=None, **training):
    training = {"rounds": 3, "inner_steps": 2, "batch_size": 8} | training
    settings = {"training": training, "data": {"samples": SAMPLES}, "aggregation": {"codec": codec}}
    return local_run(**settings, **(tables or {}))


class Classify(torchbft.Task):
    train_set = DATA

    def __init__(self, device, dropout=0.0):
        self.device, self.dropout = device, dropout

    def build_model(self):
        return small_model(self.dropout).to(self.device)

    def build_optimizer(self, model):
        return torch.optim.AdamW(model.parameters(), lr=0.01)

    def loss(self, model, batch, rng):
        return loss_of(model, batch)

    def evaluate(self, model):
        return loss_of(model, DATA.tensors).item(), None


class Wide(Classify):
    """76,000 parameters and plain SGD, so that batches hardly count among the transfers."""

    def build_model(self):
        return wide_model(256).to(self.device)

    def build_optimizer(self, model):
        return torch.optim.SGD(model.parameters(), lr=0.01)

"""Random draws pass as such, and each trace of training is noticed."""

from functools import partial

import pytest
import torch
from torch import nn

from torchbft.tensors.trained_weights import is_trained


def with_padding_row(values):
    values.normal_()[0] = 0
    return values


INITIALIZERS = {
    "uniform": nn.init.kaiming_uniform_,
    "positive": nn.init.uniform_,
    "normal": nn.init.kaiming_normal_,
    "truncated": nn.init.trunc_normal_,
    "orthogonal": nn.init.orthogonal_,
    "sparse": partial(nn.init.sparse_, sparsity=0.8),
    "near identity": lambda x: x.normal_(0, 0.01) + torch.eye(*x.shape),
    "padded": with_padding_row,
    "bfloat16": lambda x: x.uniform_(-0.1, 0.1).bfloat16(),
}


@pytest.fixture(autouse=True)
def seed():
    torch.manual_seed(0)


@pytest.mark.parametrize("name", INITIALIZERS)
def test_two_draws_of_an_initializer_are_not_trained(name):
    for shape in [(16, 16), (1, 300), (10, 32), (64, 9), (96, 96)] * 4:
        own, other = (INITIALIZERS[name](torch.empty(shape)).double() for _ in range(2))
        assert not is_trained(own, other), shape


def normal():
    return torch.randn(64, 64, dtype=torch.float64)


def uniform():
    return 2 * torch.rand(64, 64, dtype=torch.float64) - 1


TRACES = {
    "low rank": lambda: 0.9 * normal() + 0.4 * normal()[:, :1] * normal()[:1],
    "unequal units": lambda: normal() * torch.linspace(0.4, 1.4, 64)[:, None],
    "unequal inputs": lambda: normal() * torch.linspace(0.4, 1.4, 64),
    "blurred bounds": lambda: uniform() + 0.08 * normal(),
}


@pytest.mark.parametrize("name", TRACES)
def test_independently_trained_matrices_are_noticed(name):
    assert is_trained(TRACES[name](), TRACES[name]())


def test_models_with_one_base_are_noticed_unless_they_differ_by_rounding():
    base = normal()
    assert is_trained(base + 0.01 * normal(), base + 0.01 * normal())
    assert not is_trained(base, base.bfloat16().double())


def test_only_the_matrix_that_has_grown_is_trained():
    grown, drawn = 1.3 * normal(), normal()
    assert is_trained(grown, drawn)
    assert not is_trained(drawn, grown)

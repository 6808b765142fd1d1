"""A member whose update is too large sends what fits, and carries the rest over."""

from __future__ import annotations

from dataclasses import replace

import pytest
import torch
from torch import nn

import torchbft
from small_runs import run_of
from torchbft.pytorch.links.base import RoundStart
from torchbft.pytorch.solo import SoloNode

ROWS, WIDTH, LIMIT = 64, 128, 3000
PLAIN_OUTER = {"learning_rate": 1.0, "momentum": 0.0}


class LimitingNode(SoloNode):
    def __init__(self, run, limit):
        super().__init__(run)
        self.limit, self.sizes = limit, []

    def next_round(self):
        start = super().next_round()
        return replace(start, byte_limit=self.limit) if isinstance(start, RoundStart) else start

    def submit(self, round, payload, *rest):
        self.sizes.append(len(payload))
        super().submit(round, payload, *rest)


def train(limit, rounds, factors=(1.0,)):
    """Move all values by 1 in the first round, and next to nothing in the others."""
    model = nn.ParameterDict({"table": torch.zeros(ROWS, WIDTH), "bias": torch.zeros(WIDTH)})
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    run = run_of(private=True, codec="compact", outer=PLAIN_OUTER, rounds=rounds, inner_steps=1)
    node = LimitingNode(run, limit)
    swarm = torchbft.join(run, model, optimizer, private=True, link=node)
    remaining = iter(factors)
    for _ in swarm.steps():
        optimizer.zero_grad()
        (-next(remaining, 2.0**-20) * (model["table"].sum() + model["bias"].sum())).backward()
        optimizer.step()
    return model, node.sizes


def test_the_largest_tensor_is_cut_to_fit():
    model, (size,) = train(LIMIT, rounds=1)
    moved = int((model["table"] == 1).all(1).sum())
    assert LIMIT - WIDTH < size <= LIMIT
    assert (model["bias"] == 1).all()
    assert 0 < moved == ROWS - int((model["table"] == 0).all(1).sum()) < ROWS


def test_all_values_arrive_once_within_a_few_rounds():
    model, sizes = train(LIMIT, rounds=7)
    assert max(sizes) <= LIMIT
    assert torch.allclose(model["table"], torch.ones(ROWS, WIDTH), atol=0.01)


@pytest.mark.parametrize("limit", [0, 100, 10**6])
def test_without_a_limit_that_it_can_meet_everything_is_sent(limit):
    model, (size,) = train(limit, rounds=1)
    assert size > ROWS * WIDTH
    assert (model["table"] == 1).all()


def test_an_update_with_nan_is_neither_sent_nor_carried_over():
    model, sizes = train(LIMIT, rounds=1, factors=(float("nan"), 1.0))
    assert len(sizes) == 1
    assert set(model["table"].unique().tolist()) == {0, 1}

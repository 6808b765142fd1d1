"""The last round of a model with running statistics has lower learning rates."""

import pytest
import torch
from torch import nn

import torchbft
from torchbft.pytorch.solo import LocalSwarm, local_run


def step_sizes(points, layer, **training):
    """Return the length of each step of a run, and of one step after it."""
    run = local_run(1, training={"rounds": 3, "inner_steps": 2, "batch_size": 8, **training})
    hub = LocalSwarm(run, samples=len(points))
    model = nn.Sequential(nn.Linear(6, 1), layer)
    bias = model[0].bias
    optimizer = torch.optim.SGD([bias], lr=1.0)
    rates = set()
    optimizer.register_step_post_hook(lambda *_: rates.add(optimizer.param_groups[0]["lr"]))

    def step():
        before = bias.item()
        bias.grad = torch.ones(1)
        optimizer.step()
        assert rates == {1.0}
        return round(before - bias.item(), 3)

    swarm = torchbft.join(run, model, optimizer, link=hub.link(hub.peers[0]))
    return [*(step() for _ in swarm.batches(points)), step()]


@pytest.mark.parametrize("more", [{}, {"overlap": True}])
def test_only_the_last_round_is_slower(points, more):
    assert step_sizes(points, nn.BatchNorm1d(1), cooldown=0.1, **more) == [1, 1, 1, 1, 0.1, 0.1, 1]


@pytest.mark.parametrize(
    ("layer", "training"),
    [
        (nn.BatchNorm1d(1), {}),
        (nn.LayerNorm(1), {"cooldown": 0.1}),
        (nn.BatchNorm1d(1).eval(), {"cooldown": 0.1}),
        (nn.BatchNorm1d(1), {"cooldown": 0.1, "local": ["*.running_*"]}),
    ],
)
def test_it_needs_the_setting_and_shared_statistics_that_change(points, layer, training):
    assert step_sizes(points, layer, **training) == [1] * 7

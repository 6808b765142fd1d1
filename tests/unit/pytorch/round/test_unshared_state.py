"""State that training changes, but that members do not agree on, is an error. A cache is not."""

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import torchbft
from checks import raises
from plain_member import regression_loss, take_step
from torchbft.primitives.errors import MisuseError
from torchbft.pytorch.solo import SoloNode, local_run

DATA = TensorDataset(torch.randn(16, 3), torch.randn(16, 3))


class Centred(nn.Linear):
    def __init__(self):
        super().__init__(3, 3)
        self.scale = 1.0
        self.register_buffer("centre", torch.zeros(3), persistent=False)
        self.register_buffer("cos_cached", torch.zeros(3), persistent=False)

    def get_extra_state(self):
        return {"scale": self.scale}


def train(change, **training):
    settings = {"rounds": 3, "inner_steps": 4, **training}
    run = local_run(training=settings, data={"mode": "private"})
    model = nn.Sequential(Centred(), nn.Linear(3, 3))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    swarm = torchbft.join(run, model, optimizer, link=SoloNode(run))
    for step, batch in enumerate(swarm.batches(DATA)):
        take_step(model, optimizer, batch, regression_loss)
        change(model[0], step)
    return swarm.over.status


STATE = {
    "in place": lambda layer, step: layer.centre.add_(1),
    "replaced": lambda layer, step: setattr(layer, "centre", layer.centre + 1),
    "after a warm-up": lambda layer, step: layer.centre.add_(step > 5),
    "extra state": lambda layer, step: setattr(layer, "scale", 0.5),
}
CACHES = {
    "constant": lambda layer, step: None,
    "filled once": lambda layer, step: layer.centre.fill_(2),
    "growing": lambda layer, step: setattr(layer, "centre", torch.arange(step + 4.0)),
    "named": lambda layer, step: layer.cos_cached.add_(1),
}


@pytest.mark.parametrize("name", STATE)
def test_state_that_training_changes_is_an_error(name):
    with raises(MisuseError, "unshared-state"):
        train(STATE[name])


@pytest.mark.parametrize("name", CACHES)
def test_constants_and_caches_are_no_error(name):
    assert train(CACHES[name]) == "finished"


@pytest.mark.parametrize("name", ["in place", "extra state"])
def test_a_user_may_keep_such_state_local(name, monkeypatch):
    assert train(STATE[name], local=["0"]) == "finished"
    monkeypatch.setenv("TORCHBFT_ACCEPT_DIFFERENCES", "centre,_extra_state")
    assert train(STATE[name]) == "finished"

"""Pinned weights fill placeholders, and never replace what a site has fitted to its data."""

from contextlib import nullcontext

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import torchbft
from checks import raises
from plain_member import regression_loss, take_step
from torchbft.primitives.errors import ConfigError
from torchbft.pytorch.solo import SoloNode, local_run
from torchbft.pytorch.weights_pin import pin_weights

PINNED = torch.tensor([0.3, 1.7, 2.9])
DATA = TensorDataset(torch.randn(16, 3), torch.randn(16, 3))


def build(scale=PINNED, *, seed=1, is_parameter=False):
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3))
    if is_parameter:
        model.scale = nn.Parameter(scale.clone(), requires_grad=False)
    else:
        model.register_buffer("scale", scale.clone())
    return model


@pytest.fixture
def join(tmp_path):
    def join(pinned, model, resume=None):
        torchbft.save_weights(pinned, tmp_path / "w.safetensors")
        run = local_run(training={"rounds": 1, "inner_steps": 2}, data={"mode": "private"})
        run, start = pin_weights(run, tmp_path / "w.safetensors", "", tmp_path)
        node = SoloNode(run, resume=resume or start)
        return torchbft.join(run, model, torch.optim.SGD(model.parameters()), link=node)

    return join


@pytest.mark.parametrize("is_parameter", [False, True])
@pytest.mark.parametrize("accepted", ["", "scale"])
def test_a_sites_scaler_is_replaced_only_on_request(join, is_parameter, accepted, monkeypatch):
    monkeypatch.setenv("TORCHBFT_ACCEPT_DIFFERENCES", accepted)
    model = build(16 * PINNED, seed=2, is_parameter=is_parameter)
    with nullcontext() if accepted else raises(ConfigError, "initial-weights-mismatch") as caught:
        join(build(is_parameter=is_parameter), model).leave()
    assert accepted or "--local scale" in caught.value.hint
    assert torch.equal(model.scale, PINNED if accepted else 16 * PINNED)


@pytest.mark.parametrize(
    "scale", [PINNED, PINNED * (1 + 1e-6), torch.zeros(3), torch.ones(3), PINNED.to("meta")]
)
def test_placeholders_and_statistics_take_the_pinned_values(join, scale):
    model = build(scale, seed=2)
    model(DATA.tensors[0])
    join(build(), model).leave()
    assert torch.equal(model.scale, PINNED)


def test_a_frozen_backbone_and_a_random_projection_take_the_pinned_values(join):
    def backbone(seed):
        model = build(seed=seed)
        model[0].requires_grad_(False)
        model.register_buffer("projection", torch.randn(3, 3))
        return model

    join(backbone(1), model := backbone(2)).leave()
    assert torch.equal(model.projection, backbone(1).projection)


def test_a_buffer_that_the_run_has_changed_is_restored_after_a_restart(join):
    swarm = join(build(), model := build())
    for batch in swarm.batches(DATA):
        take_step(model, swarm._driver.optimizers[0], batch, regression_loss)
        model.scale += 1
    join(build(), restarted := build(), resume=swarm.state).leave()
    assert torch.equal(restarted.scale, model.scale)

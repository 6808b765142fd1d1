"""Negative controls for the device's strictness and counters, which the other tests rely on."""

import pytest
import torch
from torch import nn

import real_device
import simulated_device
from simulated_device import NAME

pytestmark = pytest.mark.gpu


@pytest.fixture(params=["own", "dispatch mode"])
def probes(request, probes):
    """Also try the probes for real devices, which otherwise would never run in CI."""
    return probes if request.param == "own" else real_device


@pytest.mark.parametrize(
    ("action", "to_host", "to_device"),
    [
        (lambda x, host: (x * 2).clone()[1:].sum(), 0, 0),
        (lambda x, host: host.clone().copy_(host).sum().item(), 0, 0),
        (lambda x, host: x.cpu(), 40, 0),
        (lambda x, host: x[::2].bfloat16().cpu(), 10, 0),
        (lambda x, host: host.copy_(x), 40, 0),
        (lambda x, host: x.sum().item(), 4, 0),
        (lambda x, host: host.to(x.device), 0, 40),
        (lambda x, host: x[:3].copy_(host[:3]), 0, 12),
    ],
)
def test_exactly_the_bytes_that_cross_are_counted(device, probes, action, to_host, to_device):
    x, host = torch.ones(10, device=device), torch.ones(10)
    with probes.counting() as traffic:
        action(x, host)
    action(x, host)
    assert (traffic.to_host, traffic.to_device) == (to_host, to_device)


@pytest.mark.parametrize(
    "action",
    [
        lambda x: x.double(),
        lambda x: x.sum(dtype=torch.float64),
        lambda x: torch.ones(2, dtype=torch.float64).to(x.device),
    ],
)
def test_float64_can_be_taken_away(device, probes, action):
    x = torch.ones(2, device=device)
    with probes.without_float64():
        assert (x * 0.1 + 0.5).cpu().double().dtype == torch.float64
        with pytest.raises((TypeError, RuntimeError)):
            action(x)
    if device.type == NAME:
        action(x)


def test_the_device_has_a_generator_of_its_own(device):
    def mask(where):
        torch.manual_seed(3)
        return nn.functional.dropout(torch.ones(256, device=where)).cpu()

    assert not torch.equal(mask("cpu"), mask(device))
    assert torch.equal(mask(device), mask(device))
    assert torch.equal(torch.get_rng_state(), torch.Generator().manual_seed(3).get_state())


def test_tensors_are_plain_and_keep_their_aliases(device):
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2))
    model[1].weight = model[0].weight
    weight = model.to(device)[0].weight
    assert model[1].weight is weight
    assert type(weight.detach()) is torch.Tensor
    weight.detach().t()[0].fill_(7)
    assert weight[:, 0].tolist() == [7, 7]


def test_a_machine_without_an_accelerator_is_reported(device, monkeypatch):
    assert real_device.find() == device
    assert device.type != NAME or simulated_device.install() == device
    monkeypatch.setattr(torch.accelerator, "is_available", lambda: False)
    with pytest.raises(pytest.exit.Exception) as caught:
        real_device.find()
    assert caught.value.returncode == 1

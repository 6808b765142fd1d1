"""A CUDA graph holds the addresses of the optimizer's state, and reuses those of its outputs."""

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

import torchbft
from plain_member import take_step
from torchbft.features.audit.trainer.snapshots import load_optimizer_state, optimizer_state
from torchbft.pytorch.round.optimizers import cleared_state
from torchbft.pytorch.session import Swarm
from torchbft.pytorch.solo import SoloNode, local_run

DATA = torch.utils.data.TensorDataset(torch.linspace(-1, 1, 256).view(64, 4))


def root_and_addresses(kind, inner_state, void, folder):
    """Return the final root, and the optimizer's tensors after each step."""
    torch.manual_seed(0)
    training = {"rounds": 3, "inner_steps": 2, "inner_state": inner_state}
    run, model = local_run(training=training, data={"samples": 64}), torch.nn.Linear(4, 1)
    optimizer, held = kind(model.parameters()), []
    swarm = Swarm(run, SoloNode(run, void=void), model, [optimizer], residual_folder=folder)
    for batch in swarm.batches(DATA):
        take_step(model, optimizer, batch, lambda model, batch: model(*batch).square().mean())
        held.append([*optimizer.state[model.weight].values()])
    return swarm.state.root(), {tuple(each.data_ptr() for each in state) for state in held}


@pytest.mark.covering
@pytest.mark.parametrize("kind", cleared_state._BEGIN_AS_ZEROS)
@pytest.mark.parametrize(("inner_state", "void"), [("keep", [0, 2]), ("reset", [])])
def test_state_stays_in_place_and_trains_as_new_state_does(
    kind, inner_state, void, tmp_path_factory, monkeypatch
):
    root, addresses = root_and_addresses(
        kind, inner_state, void, tmp_path_factory.mktemp("in-place")
    )
    assert len(addresses) == 1
    monkeypatch.setattr(cleared_state, "_BEGIN_AS_ZEROS", ())
    expected, addresses = root_and_addresses(
        kind, inner_state, void, tmp_path_factory.mktemp("replaced")
    )
    assert len(addresses) > 1
    assert root == expected


def test_any_optimizers_saved_state_is_restored_in_place(tmp_path):
    assert len(root_and_addresses(torch.optim.NAdam, "keep", [1], tmp_path)[1]) == 1


def test_audits_see_cleared_state_as_none_but_opened_zeros_as_state():
    weight = torch.nn.Parameter(torch.ones(2))
    weight.grad, optimizer = torch.ones(2), torch.optim.Adam([weight])
    optimizer.step()
    cleared_state.clear_state(optimizer)
    assert not optimizer_state([optimizer], {"w": weight})
    opened = {"optimizer/step/w": torch.tensor(0.0)}
    load_optimizer_state([optimizer], {"w": weight}, opened, None)
    assert optimizer_state([optimizer], {"w": weight}) == opened


def test_a_recorded_loss_is_copied():
    run = local_run(training={"rounds": 1, "inner_steps": 4}, data={"samples": 64})
    model, output, seen = torch.nn.Linear(4, 1), torch.zeros(()), []
    optimizer = torch.optim.SGD(model.parameters())
    swarm = Swarm(run, SoloNode(run), model, [optimizer], metrics=seen.append)
    for number, (x,) in enumerate(swarm.batches(DATA)):
        model(x).mean().backward()
        optimizer.step()
        swarm.record(output.fill_(number))
    assert seen[0]["train_loss"] == 1.5


def test_a_tensor_learning_rate_stays_in_place_after_a_void_round():
    run = local_run(training={"rounds": 2, "inner_steps": 2}, data={"samples": 64})
    model, rate, rates = torch.nn.Linear(4, 1), torch.tensor(1.0), []
    optimizer = torch.optim.SGD(model.parameters(), rate)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    swarm = torchbft.join(run, model, optimizer, scheduler, link=SoloNode(run, void=[1]))
    for (x,) in swarm.batches(DATA):
        rates.append(float(rate))
        model(x).mean().backward()
        optimizer.step()
        scheduler.step()
    assert rates == [0.5**step for step in (0, 1, 2, 3, 2, 3)]


class Reads(TorchDispatchMode):
    """Counts the operators that would wait for a device."""

    count = 0

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        self.count += operator._opname in ("_local_scalar_dense", "nonzero", "equal")
        return operator(*args, **(kwargs or {}))


@pytest.mark.parametrize("is_captured", [False, True])
def test_no_hook_waits_for_the_device_during_a_capture(is_captured, monkeypatch):
    run = local_run(training={"rounds": 1, "inner_steps": 6}, data={"mode": "private"})
    model, reads = torch.nn.Embedding(1000, 16), Reads()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    swarm = torchbft.join(run, model, optimizer, link=SoloNode(run), private=True)
    for ids in swarm.batches(torch.arange(40)):
        model(ids).square().mean().backward()
        with monkeypatch.context() as patch, reads:
            patch.setattr(torch.cuda, "is_current_stream_capturing", lambda: is_captured)
            optimizer.step()
    assert swarm.over.status == "finished"
    assert bool(reads.count) != is_captured

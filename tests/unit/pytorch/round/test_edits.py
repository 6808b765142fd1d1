"""A script's edit of the weights happens once, as in plain PyTorch."""

import copy

import pytest
import torch
from torch import nn

import torchbft
from paced_link import ScriptedNode
from thread_swarm import train_members
from torchbft.pytorch.solo import local_run
from torchbft.runfile.planner.codecs import TWO_BITS
from torchbft.tensors.pipeline import UpdatePipeline

STEPS = 5
TARGET = torch.randn(64, 64, generator=torch.Generator().manual_seed(0))


def noisy_step(model, optimizer, generator):
    """The members disagree, so the outer momentum is large."""
    model.weight.grad = torch.randn(TARGET.shape, generator=generator)
    optimizer.step()


def distance_after_an_edit(codec, version=6):
    """Return how far the weights end from a copy in the second round, relative to its norm."""
    start = nn.Linear(64, 64, bias=False)

    def member(index, model, join):
        optimizer = torch.optim.SGD(model.parameters(), 1e-3)
        generator = torch.Generator().manual_seed(index)
        for step in join(model, optimizer).steps():
            if step == STEPS + 2:
                model.weight.data.copy_(TARGET)
            noisy_step(model, optimizer, generator)

    models = [copy.deepcopy(start) for _ in range(4)]
    train_members(member, models, rounds=8, version=version, aggregation={"codec": codec})
    return float((models[0].weight.detach() - TARGET).norm() / TARGET.norm())


@pytest.mark.parametrize("codec", ["compact", TWO_BITS.name])
def test_a_copy_stays_as_it_is(codec):
    assert distance_after_an_edit(codec) < 0.1


def test_in_version_5_the_outer_step_distorts_it():
    assert distance_after_an_edit("compact", version=5) > 0.2


def followers_by_round(edit, **training):
    run = local_run(
        training={"rounds": 3, "inner_steps": STEPS, **training}, data={"mode": "private"}
    )
    model = nn.Linear(64, 64, bias=False)
    optimizer = torch.optim.SGD(model.parameters(), 1e-3)
    node = ScriptedNode(run, delay=3)
    swarm = torchbft.join(run, model, optimizer, link=node, private=True)
    for step in swarm.steps():
        noisy_step(model, optimizer, None)
        edit(model.weight, step)
    codec = UpdatePipeline.from_run(run).codec
    updates = (codec.read(data, swarm.state.layout) for data in node.swarm.payloads.values())
    return [bool(update.layout.followers) for update in updates]


def assign(weight, step, at):
    if step == at:
        weight.data = TARGET.clone()


@pytest.mark.parametrize("overlap", [False, True])
@pytest.mark.parametrize("at", range(STEPS, 2 * STEPS - 1))
def test_an_edit_after_any_step_marks_only_its_round(at, overlap):
    found = followers_by_round(lambda *both: assign(*both, at), overlap=overlap)
    assert found == [False, True, False]


@pytest.mark.parametrize("overlap", [False, True])
@pytest.mark.parametrize(
    "edit",
    [
        lambda weight, step: None,
        lambda weight, step: weight.data.mul_(0.5),
        lambda weight, step: weight.data.add_(1e-5 * (step == 7)),
    ],
    ids=["none", "at_every_step", "small"],
)
def test_other_training_keeps_its_outer_step(edit, overlap):
    assert followers_by_round(edit, overlap=overlap) == [False] * 3

"""A session runs its hooks in one order, and leaves none behind."""

import pytest
import torch
from torch import nn

import torchbft
from checks import raises
from plain_member import take_step
from torchbft.primitives.errors import ConfigError
from torchbft.pytorch.round.step_hooks import Stage, StepHooks
from torchbft.pytorch.solo import SoloNode, local_run


def attached(model, optimizer):
    """Count the hooks on an optimizer, a model and its parameters."""
    tables = [optimizer._optimizer_step_pre_hooks, optimizer._optimizer_step_post_hooks]
    for module in model.modules():
        tables += [module._forward_pre_hooks, module._forward_hooks]
    tables += [each._post_accumulate_grad_hooks or {} for each in model.parameters()]
    return sum(map(len, tables))


def test_stages_run_in_order_between_the_scripts_own_hooks(model):
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    calls = []

    def noting(name):
        return lambda *_: calls.append(name)

    def script_hooks(name):
        optimizer.register_step_pre_hook(noting(name))
        optimizer.register_step_post_hook(noting(name))

    def stage_hooks(stage):
        hooks = StepHooks()
        hooks.before_step(stage, optimizer, noting(stage))
        hooks.after_step(stage, optimizer, noting(stage))

    script_hooks("before join")
    stage_hooks(Stage.GRADIENTS)
    script_hooks("after join")
    stage_hooks(Stage.ACTIVITY)
    stage_hooks(Stage.LOOP_WATCH)
    stage_hooks(Stage.COOLDOWN)
    optimizer.step(noting("step"))
    usual = ["before join", Stage.ACTIVITY, Stage.GRADIENTS, "after join", Stage.LOOP_WATCH]
    assert calls == [*usual, Stage.COOLDOWN, "step", Stage.COOLDOWN, *usual]


def test_a_replay_takes_the_place_of_the_members_hooks(model):
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    calls = []
    member = StepHooks()
    member.before_step(Stage.GRADIENTS, optimizer, lambda *_: calls.append("member"))
    optimizer.register_step_pre_hook(lambda *_: calls.append("script"))
    replay = StepHooks()
    replay.before_step(Stage.GRADIENTS, optimizer, lambda *_: calls.append("replay"))
    replay.is_paused = True
    with replay.replacing_others():
        optimizer.step()
    optimizer.step()
    assert calls == ["replay", "script", "member", "script"]


@pytest.mark.covering
@pytest.mark.parametrize("ends_early", [False, True])
@pytest.mark.parametrize(
    ("training", "tables"),
    [
        ({"cooldown": 0.1}, {"screening": {}}),
        ({"contribution": "gradient", "inner_steps": 1}, {}),
        ({}, {"audit": {"rate": 1.0}}),
    ],
    ids=["screened", "gradient", "audited"],
)
def test_joining_again_adds_no_hook_and_leaving_removes_all(points, training, tables, ends_early):
    training = {"rounds": 2, "inner_steps": 2, "batch_size": 8} | training
    run = local_run(training=training, data={"samples": len(points)}, **tables)
    model = nn.Sequential(nn.Linear(6, 3), nn.BatchNorm1d(3))
    optimizer = torch.optim.AdamW(model.parameters())
    counts = []
    for _ in range(2):
        swarm = torchbft.join(run, model, optimizer, link=SoloNode(run))
        swarm.score_with(lambda model, batch: model(batch[0]).square().mean())
        swarm.audit_with(take_step, points)
        counts.append(attached(model, optimizer))
        for batch in swarm.batches(points):
            take_step(model, optimizer, batch)
            if ends_early and swarm.round:
                break
        assert attached(model, optimizer) == 0
    assert counts[0] == counts[1] > 0


def test_a_failed_join_leaves_no_hook(model):
    run = local_run(training={"contribution": "gradient", "inner_steps": 2})
    optimizer = torch.optim.AdamW(model.parameters())
    with raises(ConfigError, "contribution-needs-one-step"):
        torchbft.join(run, model, optimizer, link=SoloNode(run))
    assert attached(model, optimizer) == 0

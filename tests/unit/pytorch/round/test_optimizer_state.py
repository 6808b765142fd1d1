"""Optimizer state between rounds and across restarts."""

from __future__ import annotations

import copy
import dataclasses
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import nn

from torchbft.pytorch.joining.start_state import initial_state
from torchbft.pytorch.round.optimizers.inner_optimizer import InnerState
from torchbft.pytorch.round.optimizers.optimizer_state import OptimizerState
from torchbft.pytorch.round.step_hooks import StepHooks
from torchbft.pytorch.solo import local_run


class CountsInGroups(torch.optim.SGD):
    """Keeps its step counts in the param groups, as Apex's FusedAdam and Prodigy do."""

    def __init__(self, parameters: Any) -> None:
        super().__init__(parameters, lr=0.1)
        self.param_groups[0]["tensor_step"] = torch.zeros(())

    def step(self, closure: Any = None) -> None:
        if closure is not None:
            closure()
        group = self.param_groups[0]
        group["step"] = group.get("step", 0) + 1
        group["tensor_step"] += 1
        for parameter in group["params"]:
            parameter.data -= parameter.grad / (group["step"] + group["tensor_step"])


class Wrapper(torch.optim.Optimizer):
    """Delegates to an optimizer with state of its own, as SAM does."""

    def __init__(self, parameters: Any) -> None:
        super().__init__(parameters, {})
        self.base = torch.optim.Adam(self.param_groups)

    def step(self, closure: Any = None) -> None:
        self.base.step()


class GlobalCounter(torch.optim.SGD):
    """Keeps an entry in ``state`` that belongs to no parameter, as MADGRAD does."""

    def __init__(self, parameters: Any) -> None:
        super().__init__(parameters, lr=0.1)
        self.state["k"] = torch.ones(1)

    def step(self, closure: Any = None) -> None:
        self.state["k"] += 1
        for parameter in self.param_groups[0]["params"]:
            parameter.data -= parameter.grad / self.state["k"]


OPTIMIZERS: dict[str, Callable[[Any], torch.optim.Optimizer]] = {
    "adam": torch.optim.Adam,
    "adagrad": lambda p: torch.optim.Adagrad(p, initial_accumulator_value=0.3),
    "state in groups": CountsInGroups,
    "wrapper": Wrapper,
    "global counter": GlobalCounter,
}


def weights_after_two_steps(model: nn.Module, optimizer: torch.optim.Optimizer) -> torch.Tensor:
    """Leaves the model as it was."""
    start = copy.deepcopy(model.state_dict())
    for scale in (1.0, -3.0):
        model.zero_grad()
        (scale * model(torch.ones(6)).sum()).backward()
        optimizer.step()
    weights = nn.utils.parameters_to_vector(model.parameters()).detach()
    model.load_state_dict(start)
    return weights


@pytest.mark.parametrize("kind", OPTIMIZERS)
def test_a_reset_optimizer_steps_like_a_new_one(kind: str, model: nn.Module) -> None:
    optimizer = OPTIMIZERS[kind](model.parameters())
    state = OptimizerState(optimizer, StepHooks())
    first = weights_after_two_steps(model, optimizer)
    assert not torch.equal(weights_after_two_steps(model, optimizer), first)
    for _ in range(2):
        state.reset()
        assert torch.equal(weights_after_two_steps(model, optimizer), first)


def test_state_in_param_groups_is_reported_and_options_that_the_user_sets_are_kept(
    model: nn.Module, caplog: pytest.LogCaptureFixture
) -> None:
    optimizer = CountsInGroups(model.parameters())
    state, group = OptimizerState(optimizer, StepHooks()), optimizer.param_groups[0]
    weights_after_two_steps(model, optimizer)
    group["momentum"] = 0.5
    optimizer.step(lambda: group.update(weight_decay=0.1))
    optimizer.step(closure=lambda: group.update(dampening=0.2))
    state.reset()
    state.reset()
    assert (group["momentum"], group["weight_decay"], group["dampening"]) == (0.5, 0.1, 0.2)
    (warning,) = caplog.messages
    assert "(step, tensor_step)" in warning


def test_resetting_adagrad_allocates_nothing_per_parameter() -> None:
    model = nn.Sequential(nn.Linear(64, 64).requires_grad_(False), nn.Linear(64, 64))
    optimizer = torch.optim.Adagrad(model.parameters())
    with torch.profiler.profile(profile_memory=True) as profile:
        OptimizerState(optimizer, StepHooks()).reset()
    assert sum(max(event.self_cpu_memory_usage, 0) for event in profile.events()) < 64 * 64


def begin_after_restart(model: nn.Module, optimizer: torch.optim.Optimizer, *, reset: bool) -> None:
    state = dataclasses.replace(initial_state(model, local_run(1)), round=2, inner_step=8)
    inner = InnerState([optimizer], [], StepHooks(), steps=4, reset=reset)
    inner.resume(state)
    inner.begin(state)
    inner.begin(state)


def test_kept_state_that_a_restart_lost_is_reported_once(
    model: nn.Module, caplog: pytest.LogCaptureFixture
) -> None:
    begin_after_restart(model, torch.optim.Adam(model.parameters()), reset=True)
    begin_after_restart(model, torch.optim.SGD(model.parameters()), reset=False)
    loaded = torch.optim.Adam(model.parameters())
    weights_after_two_steps(model, loaded)
    begin_after_restart(model, loaded, reset=False)
    assert loaded.state
    assert not caplog.records
    begin_after_restart(model, torch.optim.Adam(model.parameters()), reset=False)
    (warning,) = caplog.messages
    assert "inner_state" in warning


def test_kept_state_with_a_nan_does_not_poison_later_rounds(
    model: nn.Module, caplog: pytest.LogCaptureFixture
) -> None:
    optimizer = torch.optim.Adam(model.parameters())
    inner = InnerState([optimizer], [], StepHooks(), steps=4, reset=False)
    first = weights_after_two_steps(model, optimizer)
    optimizer.state[model[0].bias]["exp_avg"][0] = torch.nan
    inner.begin(initial_state(model, local_run(1)))
    assert torch.equal(weights_after_two_steps(model, optimizer), first)
    assert "NaN" in caplog.text

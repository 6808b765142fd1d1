"""Inner optimizers and schedulers across rounds: resume, missed rounds, void rounds."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.optim import lr_scheduler
from torch.utils.data import TensorDataset

import torchbft
from torchbft.pytorch.joining.start_state import initial_state
from torchbft.pytorch.links.base import RoundOutcome
from torchbft.pytorch.round.gradients import GradientWatch
from torchbft.pytorch.round.model_sync import ModelSync
from torchbft.pytorch.round.step_hooks import StepHooks
from torchbft.pytorch.session import Swarm
from torchbft.pytorch.sharding.ranks import Ranks
from torchbft.pytorch.solo import SoloNode, local_run
from torchbft.tensors.layout import StateLayout
from torchbft.tensors.state import AgreedState

STEPS = 4
Build = Callable[[torch.optim.Optimizer], lr_scheduler.LRScheduler]
SCHEDULERS: dict[str, Build] = {
    "step": lambda o: lr_scheduler.StepLR(o, 3, gamma=0.5),
    "cosine": lambda o: lr_scheduler.CosineAnnealingLR(o, 16),
    "one cycle": lambda o: lr_scheduler.OneCycleLR(o, 0.2, total_steps=40),
    "lambda": lambda o: lr_scheduler.LambdaLR(o, lambda step: 1 / (1 + step)),
    "sequence": lambda o: lr_scheduler.SequentialLR(
        o, [lr_scheduler.LinearLR(o, 0.1), lr_scheduler.ExponentialLR(o, 0.9)], [5]
    ),
    "chain": lambda o: lr_scheduler.ChainedScheduler(
        [lr_scheduler.LinearLR(o, 0.1), lr_scheduler.ExponentialLR(o, 0.9)]
    ),
}


def session(
    model: nn.Module,
    build: Build,
    *,
    resume_after: int = 0,
    void: set[int] | None = None,
    rounds: int = 4,
) -> tuple[Swarm, torch.optim.Optimizer, lr_scheduler.LRScheduler]:
    """Join with a scheduler, optionally after rounds that another process trained."""
    training = {"rounds": rounds, "inner_steps": STEPS, "batch_size": 8}
    run = local_run(1, training=training, data={"samples": 96})
    first = initial_state(model, run)
    resume = _after(first, resume_after) if resume_after else None
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    scheduler = build(optimizer)
    link = SoloNode(run, resume=resume, void=void or set())
    return torchbft.join(run, model, optimizer, scheduler, link=link), optimizer, scheduler


def _after(state: AgreedState, rounds: int) -> AgreedState:
    return dataclasses.replace(state, round=rounds, inner_step=rounds * STEPS)


def rates(
    swarm: Swarm,
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    scheduler: lr_scheduler.LRScheduler,
    points: TensorDataset,
) -> list[float]:
    """The learning rate of every step of the loop."""
    used: list[float] = []
    for x, y in swarm.batches(points):
        optimizer.zero_grad()
        functional.cross_entropy(model(x), y).backward()
        used.append(optimizer.param_groups[0]["lr"])
        optimizer.step()
        scheduler.step()
    return used


@pytest.mark.parametrize("kind", SCHEDULERS)
def test_a_resumed_session_sets_schedulers_from_the_agreed_step(
    points: TensorDataset, model: nn.Module, kind: str
) -> None:
    whole = rates(*_looped(session(model, SCHEDULERS[kind]), model, points))
    swarm, optimizer, scheduler = session(model, SCHEDULERS[kind], resume_after=2)
    assert optimizer.param_groups[0]["lr"] == pytest.approx(whole[2 * STEPS])
    rest = rates(swarm, model, optimizer, scheduler, points)
    assert rest == pytest.approx(whole[2 * STEPS :])


def _looped(
    made: tuple[Swarm, torch.optim.Optimizer, lr_scheduler.LRScheduler],
    model: nn.Module,
    points: TensorDataset,
) -> tuple[Swarm, nn.Module, torch.optim.Optimizer, lr_scheduler.LRScheduler, TensorDataset]:
    swarm, optimizer, scheduler = made
    return swarm, model, optimizer, scheduler, points


@pytest.mark.parametrize("kind", SCHEDULERS)
def test_a_void_round_takes_its_scheduler_steps_back(
    points: TensorDataset, model: nn.Module, kind: str
) -> None:
    whole = rates(*_looped(session(model, SCHEDULERS[kind]), model, points))
    voided = rates(*_looped(session(model, SCHEDULERS[kind], void={1}), model, points))
    assert voided == pytest.approx([*whole[: 2 * STEPS], *whole[STEPS:]])


def test_rounds_that_a_peer_missed_are_caught_up(points: TensorDataset, model: nn.Module) -> None:
    swarm, optimizer, scheduler = session(model, SCHEDULERS["lambda"], rounds=12)
    real = swarm._driver.cycle.node.link.outcome

    def late(round: int) -> object:
        outcome = real(round)
        if round != 1:
            return outcome
        assert isinstance(outcome, RoundOutcome)
        behind = _after(outcome.state, 10)
        node = swarm._driver.cycle.node.link.swarm  # type: ignore[attr-defined]
        node._rounds.state = behind
        return dataclasses.replace(outcome, state=behind)  # a node answers with its newest state

    swarm._driver.cycle.node.link.outcome = late  # type: ignore[method-assign,assignment]
    used = rates(swarm, model, optimizer, scheduler, points)
    assert used[2 * STEPS] == pytest.approx(0.1 / (1 + 10 * STEPS))


def test_a_scheduler_that_steps_once_per_round_gets_no_extra_steps(
    points: TensorDataset, model: nn.Module
) -> None:
    swarm, optimizer, scheduler = session(model, SCHEDULERS["lambda"])
    used: list[float] = []
    for count, _ in enumerate(swarm.batches(points), 1):
        used.append(optimizer.param_groups[0]["lr"])
        optimizer.step()
        if count % STEPS == 0:
            scheduler.step()
    assert used[::STEPS] == pytest.approx([0.1, 0.1 / 2, 0.1 / 3, 0.1 / 4])


def once_a_round(
    swarm: Swarm,
    optimizer: torch.optim.Optimizer,
    scheduler: lr_scheduler.LRScheduler,
    points: TensorDataset,
) -> list[float]:
    """The learning rate of every round of a loop that steps its scheduler after each."""
    used: list[float] = []

    @swarm.on_round
    def step(round: int) -> None:
        scheduler.step()

    for _ in swarm.batches(points):
        if swarm.batch_index == 0:
            used.append(optimizer.param_groups[0]["lr"])
        optimizer.step()
    return used


def test_an_unknown_cadence_is_corrected_one_round_after_a_restart(
    points: TensorDataset, model: nn.Module
) -> None:
    swarm, optimizer, scheduler = session(model, SCHEDULERS["lambda"], resume_after=1)
    used = once_a_round(swarm, optimizer, scheduler, points)
    assert used[1:] == pytest.approx([0.1 / 3, 0.1 / 4])


def test_the_cadence_survives_a_restart(
    points: TensorDataset, model: nn.Module, tmp_path: Path
) -> None:
    def trained(resume_after: int) -> list[float]:
        run = local_run(1, training={"rounds": 4, "inner_steps": STEPS}, data={"samples": 96})
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        scheduler = SCHEDULERS["lambda"](optimizer)
        start = _after(initial_state(model, run), resume_after) if resume_after else None
        link = SoloNode(run, resume=start)
        swarm = Swarm(run, link, model, [optimizer], [scheduler], folder=tmp_path)
        return once_a_round(swarm, optimizer, scheduler, points)

    whole = trained(0)
    assert trained(2) == pytest.approx(whole[2:])
    (tmp_path / "schedulers.json").write_text("[1, 2")
    assert trained(2)[1:] == pytest.approx(whole[3:]), "a damaged file is ignored"
    (tmp_path / "schedulers.json").write_text("[1]")
    assert trained(2) == pytest.approx(whole[2:]), "the file of release 0.3.0"


@pytest.mark.parametrize(("times", "every"), [(2, 1), (3, 2), (1, 2), (1, 3), (1, 7)])
@pytest.mark.parametrize("last", [4 * STEPS, 4 * STEPS + 2])
def test_a_schedule_continues_however_often_it_steps(last, times, every, points, model, tmp_path):
    run = local_run(1, training={"rounds": 7, "inner_steps": STEPS}, data={"samples": 96})

    def rates(state, stop):
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        scheduler = SCHEDULERS["lambda"](optimizer)
        link = SoloNode(run, resume=state)
        swarm = Swarm(run, link, model, [optimizer], [scheduler], folder=tmp_path)
        for x, y in swarm.batches(points):
            step = swarm.inner_step + swarm.batch_index
            if step == stop:
                break
            assert optimizer.param_groups[0]["lr"] == pytest.approx(
                0.1 / (1 + step // every * times)
            )
            functional.cross_entropy(model(x), y).backward()
            optimizer.step()
            for _ in range(times * ((step + 1) % every == 0)):
                scheduler.step()
        return swarm.state

    assert rates(rates(None, last), None).round == 7


def test_a_scheduler_that_is_never_stepped_is_reported(
    points: TensorDataset, model: nn.Module, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """One loop covers the whole run, so no epoch ends. A restart must not step it either."""

    def trained(resume_after: int) -> list[float]:
        run = local_run(1, training={"rounds": 4, "inner_steps": STEPS}, data={"samples": 96})
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        start = _after(initial_state(model, run), resume_after) if resume_after else None
        link, scheduler = SoloNode(run, resume=start), SCHEDULERS["lambda"](optimizer)
        swarm = Swarm(run, link, model, [optimizer], [scheduler], folder=tmp_path)
        return [optimizer.param_groups[0]["lr"] for _ in swarm.batches(points)]

    assert trained(0) == [0.1] * 4 * STEPS
    assert caplog.text.count("took no step in a round") == 1
    assert trained(2) == [0.1] * 2 * STEPS


def test_rounds_missed_before_the_cadence_is_known_are_caught_up(
    points: TensorDataset, model: nn.Module
) -> None:
    """A member that is voted in starts from the initial state, far behind the others."""
    swarm, optimizer, scheduler = session(model, SCHEDULERS["lambda"], rounds=24)
    swarm._driver.cycle.node.link.swarm._rounds.state = _after(swarm.state, 20)  # type: ignore[attr-defined]
    used = once_a_round(swarm, optimizer, scheduler, points)
    assert used[1:] == pytest.approx([0.1 / (1 + n) for n in range(21, 24)])


def test_a_skipped_step_does_not_change_the_cadence(
    points: TensorDataset, model: nn.Module
) -> None:
    swarm, optimizer, scheduler = session(model, SCHEDULERS["lambda"], resume_after=2)
    used: list[float] = []
    for count, _ in enumerate(swarm.batches(points)):
        used.append(optimizer.param_groups[0]["lr"])
        optimizer.step()
        if count:  # the first step of all is skipped, and its scheduler's with it
            scheduler.step()
    assert used[STEPS] == pytest.approx(0.1 / (1 + 3 * STEPS - 1))


def test_a_one_cycle_schedule_over_rounds_resumes(points: TensorDataset, model: nn.Module) -> None:
    def cycle(optimizer: torch.optim.Optimizer) -> lr_scheduler.LRScheduler:
        return lr_scheduler.OneCycleLR(optimizer, 0.2, total_steps=5)

    swarm, optimizer, scheduler = session(model, cycle)
    whole = once_a_round(swarm, optimizer, scheduler, points)
    swarm, optimizer, scheduler = session(model, cycle, resume_after=2)
    assert once_a_round(swarm, optimizer, scheduler, points) == pytest.approx(whole[2:])


def test_a_scheduler_that_the_script_restored_is_left_alone(
    points: TensorDataset, model: nn.Module
) -> None:
    def loaded(optimizer: torch.optim.Optimizer) -> lr_scheduler.LRScheduler:
        scheduler = SCHEDULERS["lambda"](optimizer)
        for _ in range(5):
            optimizer.step()
            scheduler.step()
        return scheduler

    swarm, optimizer, scheduler = session(model, loaded, resume_after=2)
    assert once_a_round(swarm, optimizer, scheduler, points) == pytest.approx([0.1 / 6, 0.1 / 7])


def test_a_plateau_scheduler_is_not_stepped_for_rounds_it_did_not_see(model: nn.Module) -> None:
    swarm, optimizer, _ = session(
        model,
        lambda o: lr_scheduler.ReduceLROnPlateau(o),
        resume_after=3,
    )
    assert swarm.state.round == 3
    assert optimizer.param_groups[0]["lr"] == 0.1


def taken(watch: GradientWatch, model: nn.Module) -> torch.Tensor:
    layout = StateLayout.from_module(model)
    changes = watch.take(layout, Ranks())
    return layout.gather("parameter", lambda name: changes(name, slice(None)))


def watched(model: nn.Module) -> tuple[GradientWatch, torch.optim.Optimizer]:
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    return GradientWatch(
        [optimizer], StepHooks(), StateLayout.from_module(model), ModelSync(model)
    ), optimizer


def test_gradients_computed_by_a_closure_are_captured(
    points: TensorDataset, model: nn.Module
) -> None:
    watch, optimizer = watched(model)
    x, y = points.tensors

    def closure() -> torch.Tensor:
        optimizer.zero_grad()
        loss = functional.cross_entropy(model(x), y)
        loss.backward()
        return loss

    functional.cross_entropy(model(x), y).backward()
    expected = StateLayout.from_module(model).gradients(model)
    optimizer.zero_grad()
    optimizer.step(closure)
    assert torch.equal(taken(watch, model), expected)


def test_gradients_are_read_before_the_step_whatever_the_loop_does_after(
    points: TensorDataset, model: nn.Module
) -> None:
    watch, optimizer = watched(model)
    x, y = points.tensors
    functional.cross_entropy(model(x), y).backward()
    expected = StateLayout.from_module(model).gradients(model)
    optimizer.step()
    optimizer.zero_grad()
    assert torch.equal(taken(watch, model), expected)
    assert not taken(watch, model).any()


def test_each_optimizer_counts_for_its_own_parameters(
    points: TensorDataset, model: nn.Module
) -> None:
    first = torch.optim.SGD(model[0].parameters(), lr=0.1)  # type: ignore[index,operator]
    second = torch.optim.SGD(model[2].parameters(), lr=0.1)  # type: ignore[index,operator]
    watch = GradientWatch(
        [first, second], StepHooks(), StateLayout.from_module(model), ModelSync(model)
    )
    x, y = points.tensors
    functional.cross_entropy(model(x), y).backward()
    expected = StateLayout.from_module(model).gradients(model)
    first.step()
    model[0].zero_grad()  # type: ignore[index,operator]
    second.step()
    assert torch.equal(taken(watch, model), expected)


@pytest.mark.parametrize("fused", [False, True])
def test_scaled_gradients_are_unscaled_and_skipped_steps_leave_zeros(
    points: TensorDataset, model: nn.Module, fused: bool
) -> None:
    x, y = points.tensors
    functional.cross_entropy(model(x), y).backward()
    expected = StateLayout.from_module(model).gradients(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0, fused=fused)
    watch = GradientWatch(
        [optimizer], StepHooks(), StateLayout.from_module(model), ModelSync(model)
    )
    scaler = torch.amp.GradScaler("cpu", init_scale=1024.0)
    for factor in (1.0, float("inf")):
        optimizer.zero_grad()
        scaler.scale(functional.cross_entropy(model(x), y) * factor).backward()
        scaler.step(optimizer)
        scaler.update()
        found = taken(watch, model)
        if factor == 1.0:
            torch.testing.assert_close(found, expected)
        else:
            assert not found.any()

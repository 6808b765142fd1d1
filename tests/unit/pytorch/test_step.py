"""Loops that keep their own DataLoader and call ``swarm.step()``."""

from __future__ import annotations

import copy
import dataclasses
import pickle
import re
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

from checks import raises
from plain_member import Member
from small_runs import run_of
from torchbft.primitives.errors import MisuseError
from torchbft.pytorch.links.base import RoundStart, RunOver
from torchbft.pytorch.solo import SoloNode

ROUNDS, STEPS, BATCH = 3, 4, 8


def join(*, node: Any = SoloNode, private: bool = False, **training: Any) -> Member:
    """Return the only member of a run. It has dropout, buffers, momentum and a scheduler."""
    sizes = {"rounds": ROUNDS, "inner_steps": STEPS, "batch_size": BATCH}
    run = run_of(private=private, **sizes | training)
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.Dropout(0.3), nn.Linear(8, 3))
    schedule = partial(torch.optim.lr_scheduler.ExponentialLR, gamma=0.9)
    return Member(run, model, node(run), momentum=0.9, schedule=schedule, private=private)


def fixed_batches(points: TensorDataset) -> list[Any]:
    return list(DataLoader(points, BATCH))


@pytest.mark.parametrize(
    ("workers", "options"),
    [
        (0, {}),
        (2, {}),
        (0, {"accumulate": 2}),
        (0, {"private": True}),
        (0, {"inner_steps": 1, "contribution": "gradient"}),
    ],
)
def test_step_with_the_sampler_reaches_the_model_of_batches(
    points: TensorDataset, workers: int, options: dict[str, Any], caplog: pytest.LogCaptureFixture
) -> None:
    expected = join(**options).run_batches(points)
    member = join(**options)
    sampler = member.swarm.batch_sampler(points)
    loader = DataLoader(points, batch_sampler=sampler, num_workers=workers)
    assert member.run_steps(loader) == expected
    assert member.seen == len(loader) * ROUNDS
    assert member.holds_agreed_model()
    assert not member.node.swarm.active
    assert not caplog.messages


class Ahead(SoloNode):
    """Opens the first round with a later state than ``start`` returned."""

    def next_round(self) -> RoundStart | RunOver:
        state = self.swarm._rounds.state
        if not state.inner_step:
            self.swarm._rounds.state = dataclasses.replace(
                state, round=1, inner_step=STEPS, parameters_D=state.parameters_D * 0.5
            )
        return super().next_round()


@pytest.mark.parametrize(
    "options", [{}, {"node": Ahead}, {"inner_steps": 1, "contribution": "gradient"}]
)
def test_the_first_step_counts_without_begin(
    points: TensorDataset, options: dict[str, Any]
) -> None:
    batches, explicit = fixed_batches(points), join(private=True, **options)
    assert explicit.swarm.begin()
    expected = explicit.run_steps(batches)
    implicit = join(private=True, **options)
    assert implicit.run_steps(batches) == expected
    assert implicit.seen == explicit.seen


def test_a_first_step_that_calls_no_module_counts() -> None:
    member = join(private=True)
    weight = member.model[0].weight
    before = weight.detach().clone()
    weight.sum().backward()
    member.optimizer.step()
    assert member.swarm.step()
    torch.testing.assert_close(weight.detach(), before - 0.1)


def test_a_warm_up_step_before_batches_changes_nothing(points: TensorDataset) -> None:
    expected = join().run_batches(points)
    member = join()
    member.train(*points[:BATCH])
    assert member.run_batches(points) == expected


def test_a_copy_of_the_model_does_not_open_a_round(points: TensorDataset) -> None:
    member = join()
    for clone in (copy.deepcopy(member.model), pickle.loads(pickle.dumps(member.model))):
        clone(points.tensors[0])
    assert not member.node.swarm._starts


def test_step_exchanges_once_per_round_and_returns_false_at_the_end(points: TensorDataset) -> None:
    member, exchanged, results = join(private=True), [], []
    member.swarm.on_round(lambda round: exchanged.append((round, member.seen)))
    for x, y in fixed_batches(points):
        member.train(x, y)
        results.append(member.swarm.step())
    assert exchanged == [(round, (round + 1) * STEPS) for round in range(ROUNDS)]
    assert results == [True] * (ROUNDS * STEPS - 1) + [False]


def test_steps_after_the_end_are_undone_with_one_warning(
    points: TensorDataset, caplog: pytest.LogCaptureFixture
) -> None:
    member = join(private=True)
    member.run_steps(fixed_batches(points))
    for _ in range(2):
        member.train(*points[:BATCH])
        assert not member.holds_agreed_model()
        assert not member.swarm.step()
        assert member.holds_agreed_model()
    assert len(caplog.messages) == 1


def test_leaving_mid_round_restores_the_agreed_model(points: TensorDataset) -> None:
    member = join(private=True)
    with member.swarm:
        for x, y in fixed_batches(points)[: STEPS + 1]:
            member.train(x, y)
            member.swarm.step()
        assert not member.holds_agreed_model()
    assert member.holds_agreed_model()
    assert not member.swarm.step()


def test_ignoring_assigned_samples_warns_once(
    points: TensorDataset, caplog: pytest.LogCaptureFixture
) -> None:
    join().run_steps(fixed_batches(points))
    assert ["batch_sampler" in message for message in caplog.messages] == [True]


def test_step_and_batches_cannot_be_mixed(points: TensorDataset) -> None:
    swarm = join().swarm
    batches = swarm.batches(points)
    next(batches)
    with raises(MisuseError, "mixed-loop-styles") as caught:
        swarm.step()
    assert caught.value.hint
    swarm = join().swarm
    swarm.begin()
    with raises(MisuseError, "mixed-loop-styles"):
        swarm.batches(points)


def test_a_batch_skipped_without_step_still_ends_its_round(points: TensorDataset) -> None:
    member = join()
    loader = DataLoader(points, batch_sampler=member.swarm.batch_sampler(points))
    while not member.swarm.over:
        for index, (x, y) in enumerate(loader):
            if index != 1:
                member.train(x, y)
                member.swarm.step()
    assert member.seen == ROUNDS * (STEPS - 1)
    assert member.holds_agreed_model()


def test_a_loop_that_never_steps_is_an_error(points: TensorDataset) -> None:
    sampler = join().swarm.batch_sampler(points)
    with raises(MisuseError, "missing-step"):
        [list(sampler) for _ in range(10)]


def test_a_step_per_accumulated_batch_is_an_error(points: TensorDataset) -> None:
    member = join(accumulate=2)
    loader = DataLoader(points, batch_sampler=member.swarm.batch_sampler(points))
    with raises(MisuseError, "too-many-steps"):
        [(member.train(x, y), member.swarm.step()) for x, y in loader]


def test_a_compiled_model_keeps_its_first_step_and_is_compiled_once(points: TensorDataset) -> None:
    graphs = []

    def backend(graph: Any, inputs: Any) -> Any:
        graphs.append(graph)
        return graph

    torch.compiler.reset()
    member = join(private=True)
    before = member.model[0].weight.detach().clone()
    member.model = torch.compile(member.model, backend=backend, fullgraph=True)  # type: ignore[assignment]
    for x, y in fixed_batches(points)[:2]:
        member.train(x, y)
        assert member.swarm.step()
        assert not torch.equal(next(member.model.parameters()), before)
    assert len(graphs) == 1


def test_the_loops_of_the_manual_reach_the_same_model(points: TensorDataset) -> None:
    manual = (Path(__file__).parents[3] / "docs" / "guides" / "training-loop.md").read_text()
    roots = []
    batches, steps, epoch, step, *_ = re.findall(r"```python\n(.*?)```", manual, re.DOTALL)
    assert all("swarm.score_with(" in code for code in (batches, steps, epoch, step))
    for code in (batches, step):
        member = join()
        package = SimpleNamespace(join=lambda *_, swarm=member.swarm: swarm)
        given = {"train_set": points, "loss_fn": functional.cross_entropy, "torchbft": package}
        exec(code, {**vars(member), **given, "DataLoader": DataLoader})
        assert member.swarm.state.inner_step == ROUNDS * STEPS
        roots.append(member.swarm.state.root())
    assert roots[0] == roots[1]

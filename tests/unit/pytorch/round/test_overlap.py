"""The trainer with overlap and with unequal steps."""

from __future__ import annotations

import copy
from collections.abc import Callable
from contextlib import nullcontext
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.nn.utils import parameters_to_vector
from torch.utils.data import DataLoader, TensorDataset

import torchbft
from checks import raises
from paced_link import ScriptedNode
from plain_member import take_step
from small_runs import run_of
from torchbft.features.pacing.role import HOLD
from torchbft.primitives.errors import ConfigError, MisuseError
from torchbft.primitives.runspec import RunSpec, dump_run
from torchbft.pytorch.links.base import Signals
from torchbft.pytorch.round.overlap import EARLY_SHARE
from torchbft.pytorch.solo import local_run

STEPS, ROUNDS, BATCH, RATE, OUTER = 4, 3, 4, 0.1, 0.5


def make_run(codec: str = "float32", **settings: object) -> RunSpec:
    sizes = {"rounds": ROUNDS, "inner_steps": STEPS, "batch_size": BATCH}
    return run_of(codec=codec, outer={"learning_rate": OUTER, "momentum": 0.0}, **sizes | settings)


def weights(model: nn.Module) -> Tensor:
    return parameters_to_vector(model.parameters()).detach().clone()


class Loop:
    """A plain loop with a scheduler whose factor is the number of its step, plus one."""

    def __init__(self, run: RunSpec, model: nn.Module, **script: Any) -> None:
        self.model, self.node = model, ScriptedNode(run, **script)
        self.optimizer = torch.optim.SGD(model.parameters(), lr=RATE)
        self.scheduler = torch.optim.lr_scheduler.LambdaLR(self.optimizer, lambda i: 1 / (i + 1))
        private = run.data.mode == "private"
        self.swarm = torchbft.join(
            run, model, self.optimizer, self.scheduler, private=private, link=self.node
        )
        self.positions: list[int] = []
        self.inputs: list[Tensor] = []
        self.reported: list[tuple[int, int]] = []
        self.swarm.on_round(self._on_round)

    def _on_round(self, round: int) -> None:
        assert torch.equal(weights(self.model), self._agreed())
        self.reported.append((round, len(self.positions)))

    def _agreed(self) -> Tensor:
        model = copy.deepcopy(self.model)
        self.swarm.state.load_into(model)
        return weights(model)

    def _step(self, x: Tensor, y: Tensor) -> None:
        self.positions.append(self.scheduler.last_epoch)
        self.inputs.append(x)
        take_step(self.model, self.optimizer, (x, y))
        self.scheduler.step()

    def batches(self, points: TensorDataset) -> Loop:
        for x, y in self.swarm.batches(points):
            self._step(x, y)
        return self._finished()

    def steps(self, points: TensorDataset) -> Loop:
        loader = DataLoader(points, batch_sampler=self.swarm.batch_sampler(points))
        while not self.swarm.over:
            for x, y in loader:
                self._step(x, y)
                self.swarm.step()
                if not self.swarm.batch_index:
                    self.swarm.load_agreed()
                    self.swarm.begin()
        return self._finished()

    def _finished(self) -> Loop:
        assert (self.swarm.over.status, self.swarm.state.inner_step) == ("finished", STEPS * ROUNDS)
        assert torch.equal(weights(self.model), self._agreed())
        return self


def overlapped_by_hand(model: nn.Module, points: TensorDataset, delay: int) -> Tensor:
    """Train in float64, and merge each round's result ``delay`` steps into the next round."""
    model, (inputs, labels) = copy.deepcopy(model).double(), points.tensors
    agreed = local = weights(model)
    result = end = None
    for step in range(STEPS * ROUNDS):
        nn.utils.vector_to_parameters(local.clone(), model.parameters())
        batch = slice(step * BATCH, (step + 1) * BATCH)
        loss = functional.cross_entropy(model(inputs[batch].double()), labels[batch])
        gradient = parameters_to_vector(torch.autograd.grad(loss, list(model.parameters())))
        local = local - RATE / (step + 1) * gradient
        if result is not None and step % STEPS + 1 == min(delay, STEPS):
            agreed, local = result, result + (local - end)
        if step % STEPS + 1 == STEPS:
            result, end = agreed - OUTER * (agreed - local), local
    return result


STYLES = pytest.mark.parametrize("style", [Loop.batches, Loop.steps])
Style = Callable[[Loop, TensorDataset], Loop]


@pytest.mark.covering
@STYLES
@pytest.mark.parametrize("delay", [1, 3, 99])
def test_early_steps_move_onto_the_agreed_model_within_one_round(
    model: nn.Module, points: TensorDataset, style: Style, delay: int
) -> None:
    expected, other = (overlapped_by_hand(model, points, each) for each in (delay, 2))
    loop = style(Loop(make_run(overlap=True), model, delay=delay), points)
    assert torch.allclose(weights(model).double(), expected, atol=1e-6)
    assert not torch.allclose(weights(model).double(), other, atol=1e-6)
    late = min(delay, STEPS)
    assert loop.reported == [(0, STEPS + late), (1, 2 * STEPS + late), (2, 3 * STEPS)]
    assert loop.positions == list(range(STEPS * ROUNDS))


@pytest.mark.parametrize("codec", ["int8", "compact", "mask:dense=0", "sparseloco:dense=0"])
def test_both_loops_reach_the_same_compressed_model_with_overlap(
    model: nn.Module, points: TensorDataset, codec: str
) -> None:
    start, twin = weights(model), copy.deepcopy(model)
    Loop(make_run(codec, overlap=True), model, delay=2).batches(points)
    Loop(make_run(codec, overlap=True), twin, delay=2).steps(points)
    assert torch.equal(weights(model), weights(twin))
    assert not torch.equal(weights(model), start)


@STYLES
def test_a_void_round_discards_the_steps_that_built_on_it(
    model: nn.Module, points: TensorDataset, style: Style
) -> None:
    loop = style(Loop(make_run(overlap=True), model, delay=2, void={0}), points)
    assert loop.positions == [0, 1, 2, 3, 4, 5, *range(STEPS * ROUNDS)]
    assert [round for round, _ in loop.reported] == [0, 1, 2]
    assert torch.equal(torch.cat(loop.inputs[6:]), points.tensors[0][16:64])


def test_discarded_steps_are_not_mistaken_for_a_wrong_step_count(model, points, caplog):
    Loop(make_run(overlap=True), model, delay=2, void={0, 1}).batches(points)
    assert "--accumulate" not in caplog.text


def test_buffers_are_trained_even_if_every_outcome_comes_last(points: TensorDataset) -> None:
    model = nn.Sequential(nn.BatchNorm1d(6), nn.Linear(6, 3))
    Loop(make_run(overlap=True), model, delay=99).batches(points)
    assert model[0].num_batches_tracked == STEPS * ROUNDS


@STYLES
def test_a_short_round_keeps_the_scheduler_at_the_agreed_step(
    model: nn.Module, points: TensorDataset, style: Style
) -> None:
    node = {"steps": {1: 1, 2: 3}, "cut": {0: 2}}  # alone, a member that gives up voids the round
    loop = style(Loop(make_run(adaptive_steps=True), model, **node), points)
    assert loop.node.gave_up == [(0, 2)]
    assert loop.positions == [0, 1, 0, 4, 5, 6, 8, 9, 10, 11]
    assert torch.equal(torch.cat(loop.inputs[2:]), points.tensors[0][16:48])


def test_private_samples_are_not_repeated_or_skipped_after_a_short_round(model: nn.Module) -> None:
    points = TensorDataset(torch.arange(28.0)[:, None].repeat(1, 6) / 28, torch.arange(28) % 3)
    run = make_run(private=True, adaptive_steps=True, overlap=True)
    loop = Loop(run, model, steps={0: 1, 1: 2}).batches(points)
    assert torch.equal(torch.cat(loop.inputs)[:, 0].sort().values, points.tensors[0][:, 0])


@pytest.mark.parametrize(
    ("tables", "code"),
    [
        ({"training": {"overlap": True}, "audit": {"rate": 0.1}, "version": 2}, "needs-version-3"),
        ({"training": {"overlap": True}, "credit": {}, "version": 2}, "needs-version-3"),
        ({"training": {"overlap": True}, "gossip": {}}, "gossip-unsupported"),
        ({"training": {"adaptive_steps": True}, "gossip": {}}, "gossip-unsupported"),
        ({"training": {"overlap": False}, "version": 1}, "needs-version-2"),
        ({"training": {"adaptive_steps": True, "contribution": "gradient"}}, "needs-inner-steps"),
    ],
)
def test_settings_that_cannot_be_combined_are_rejected(tables: dict[str, Any], code: str) -> None:
    with raises(ConfigError, code):
        local_run(4, **tables).check()


def test_a_run_without_the_keys_does_not_mention_them() -> None:
    assert "overlap" not in dump_run(make_run())
    assert "adaptive" not in dump_run(make_run())


class LaggingNode(ScriptedNode):
    """The others commit once the trainer has waited, and the outcome follows two steps later."""

    last_closed_round = -1

    def __init__(self, run):
        super().__init__(run)
        self.steps, self.waits, self.due = 0, [], None

    def submit(self, *arguments):
        self.steps, self.due = 0, None
        super().submit(*arguments)

    def signals(self):
        return Signals(self.due is not None and self.steps >= self.due, -1, self.last_closed_round)

    def poll(self, timeout=0.0):
        if timeout:
            self.waits.append(self.steps)
            self.last_closed_round, self.due = self._round, self.steps + 2
        return None


def test_a_member_waits_for_slower_ones_after_a_tenth_of_a_round(model, points):
    assert pytest.approx(1 - HOLD) == EARLY_SHARE
    run = make_run(overlap=True, inner_steps=30)
    node, optimizer, merged = LaggingNode(run), torch.optim.SGD(model.parameters(), RATE), []
    swarm = torchbft.join(run, model, optimizer, link=node)
    swarm.on_round(lambda _: merged.append(node.steps))
    for batch in swarm.batches(points):
        take_step(model, optimizer, batch)
        node.steps += 1
    assert (node.waits, merged) == ([3, 3], [5, 5, 0])


@pytest.mark.parametrize(
    ("name", "overlap", "momentum", "is_warned"),
    [
        ("MuonWithAdam", True, 0.8, True),
        ("MuonWithAdam", True, 0.5, False),
        ("MuonWithAdam", False, 0.8, False),
        ("Plain", True, 0.8, False),
    ],
)
def test_muon_is_announced_and_warned_of_a_delayed_momentum(
    name, overlap, momentum, is_warned, model, caplog
):
    run = run_of(overlap=overlap, inner_steps=8, outer={"momentum": momentum, "nesterov": True})
    node, announced = ScriptedNode(run), []
    node.announce_optimizer = announced.append
    optimizer = type(name, (torch.optim.SGD,), {})(model.parameters())
    torchbft.join(run, model, optimizer, link=node).leave()
    assert announced == ["muon"] * (name != "Plain")
    assert ("overshoots" in caplog.text) == is_warned


@STYLES
def test_a_short_round_sends_its_steps_and_the_schedule_skips_the_rest(model, points, style):
    before = weights(model)
    run = make_run(short_rounds=True)
    loop = style(Loop(run, model, cut={0: 2, 2: 1}), points)
    assert (loop.node.stopped_short, loop.node.gave_up) == ([(0, 2), (2, 1)], [])
    assert loop.positions == [0, 1, 4, 5, 6, 7, 8]
    assert loop.reported == [(0, 2), (1, 6), (2, 7)]
    assert not torch.equal(weights(model), before)


def test_a_short_round_ends_only_after_a_whole_step(model, points):
    optimizer = torch.optim.SGD(model.parameters(), lr=RATE)
    run = make_run(short_rounds=True, accumulate=3, rounds=1)
    node = ScriptedNode(run, cut={0: 1})
    swarm = torchbft.join(run, model, optimizer, link=node)
    for count, (x, y) in enumerate(swarm.batches(points), 1):
        functional.cross_entropy(model(x), y).backward()
        if count % 3 == 0:
            optimizer.step()
    assert (count, node.stopped_short) == (3, [(0, 1)])


@pytest.mark.parametrize("epoch", [3, 7, 10, 25])
def test_a_slow_members_per_epoch_scheduler_keeps_up_with_the_run(model, points, epoch):
    run = make_run(private=True, short_rounds=True, rounds=40, inner_steps=10)
    optimizer = torch.optim.SGD(model.parameters(), lr=RATE)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
    node = ScriptedNode(run, cut=dict.fromkeys(range(40), 4))
    swarm = torchbft.join(run, model, optimizer, scheduler, private=True, link=node)
    loader = [points[:BATCH]] * epoch
    while not swarm.over:
        for batch in swarm.epoch(loader):
            take_step(model, optimizer, batch)
        scheduler.step()
    assert len(node.stopped_short) == 40
    assert scheduler.last_epoch == pytest.approx(400 / epoch, abs=2)


def test_a_slow_members_per_round_scheduler_makes_up_for_nothing(model, points):
    run = make_run(short_rounds=True, rounds=6, inner_steps=10)
    optimizer = torch.optim.SGD(model.parameters(), lr=RATE)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
    node = ScriptedNode(run, cut=dict.fromkeys(range(6), 4))
    swarm = torchbft.join(run, model, optimizer, scheduler, link=node)
    swarm.on_round(lambda _: scheduler.step())
    for batch in swarm.batches(points):
        take_step(model, optimizer, batch)
    assert (len(node.stopped_short), scheduler.last_epoch) == (6, 6)


@pytest.mark.parametrize(("short_rounds", "is_error"), [(1, False), (10, True)])
def test_a_rate_by_hand_must_not_fall_far_behind(model, points, short_rounds, is_error):
    run = make_run(short_rounds=True, rounds=10)
    optimizer = torch.optim.SGD(model.parameters(), lr=RATE)
    node = ScriptedNode(run, cut=dict.fromkeys(range(short_rounds), 2))
    swarm = torchbft.join(run, model, optimizer, link=node)
    with raises(MisuseError, "schedule-behind") if is_error else nullcontext():
        for count, batch in enumerate(swarm.batches(points)):
            optimizer.param_groups[0]["lr"] = RATE / (1 + count)
            take_step(model, optimizer, batch)
    assert (swarm.round < 9) == is_error

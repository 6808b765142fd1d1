"""A round's contribution: its value, and the residual that it leaves."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import TensorDataset

from checks import raises
from plain_member import take_step
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.runspec import RunSpec
from torchbft.pytorch.joining.start_state import initial_state
from torchbft.pytorch.links.base import RoundOutcome, RoundStart
from torchbft.pytorch.round.attacker import intercept_updates
from torchbft.pytorch.round.local_round import Contribution, LocalRound
from torchbft.pytorch.solo import local_run
from torchbft.tensors.layout import StateLayout
from torchbft.tensors.pipeline import outer_optimizer_for
from torchbft.tensors.state import AgreedState
from torchbft.tensors.update import Update


class Harness:
    """Drives one LocalRound and its model."""

    def __init__(self, model: nn.Module, run: RunSpec, hook=None, **options: object) -> None:
        self.model, self.run = model, run
        self.state = initial_state(model, run)
        self.optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        self.work = LocalRound(model, [self.optimizer], (), run, start=self.state, **options)  # type: ignore[arg-type]
        intercept_updates(self.work, hook, run)
        self.number = 0

    def round(self, *batches: tuple[Tensor, Tensor]) -> Contribution:
        self.work.begin(RoundStart(self.number, None, self.state))
        for batch in batches:
            take_step(self.model, self.optimizer, batch)
            self.work.batch_done()
        return self.work.finish()

    def settle(self, *, accepted: bool, state: AgreedState | None = None) -> None:
        self.state = state or self.state
        self.work.settle(RoundOutcome(self.number, accepted, not accepted, "", self.state))
        self.number += 1

    def residual(self) -> Tensor:
        values = [*self.work.feedback.values.values()]
        return torch.cat(values) if values else torch.zeros(())

    def decoded(self, result: Contribution) -> Update:
        return self.work.codec.decode(result.payload, self.state.layout)


def halves(points: TensorDataset) -> list[tuple[Tensor, Tensor]]:
    x, y = points.tensors
    return [(x[:48], y[:48]), (x[48:], y[48:])]


def one_step(contribution: str, **training: object) -> RunSpec:
    return local_run(1, training={"contribution": contribution, "inner_steps": 1, **training})


def gradient_at(
    model: nn.Module, state: AgreedState, batches: Sequence[tuple[Tensor, Tensor]]
) -> Tensor:
    """The mean gradient over the batches at the state, by plain autograd."""
    state.load_into(model)
    model.zero_grad()
    losses = [functional.cross_entropy(model(x), y) for x, y in batches]
    torch.stack(losses).mean().backward()
    return StateLayout.from_module(model).gradients(model)


def test_a_pseudo_gradient_is_start_minus_end(points: TensorDataset, model: nn.Module) -> None:
    harness = Harness(model, local_run(1))
    result = harness.round(*halves(points))
    end_D = harness.state.layout.flatten(model).parameters_D
    assert torch.equal(harness.decoded(result).parameters_D, harness.state.parameters_D - end_D)


def test_gradients_of_two_peers_make_one_step_of_data_parallel_sgd(
    points: TensorDataset, model: nn.Module
) -> None:
    run = one_step("gradient")
    harness, batches = Harness(model, run), halves(points)
    sent = []
    for batch in batches:
        sent.append(harness.decoded(harness.round(batch)).parameters_D)
        harness.settle(accepted=True)
    outer = outer_optimizer_for(run)
    start = harness.state
    ours, _ = outer.step(start.parameters_D, start.outer_momentum_D, (sent[0] + sent[1]) / 2)
    together = gradient_at(model, start, batches)
    assert outer.momentum == 0
    torch.testing.assert_close(ours, start.parameters_D - together * run.outer.learning_rate)


def test_momentum_is_a_local_moving_average_of_gradients(
    points: TensorDataset, model: nn.Module
) -> None:
    harness, batches = Harness(model, one_step("momentum", momentum=0.9)), halves(points)
    expected = torch.zeros(harness.state.layout.parameter_count)
    for batch in [*batches, *batches]:
        result = harness.round(batch)
        expected = 0.9 * expected + 0.1 * gradient_at(model, harness.state, [batch])
        torch.testing.assert_close(harness.decoded(result).parameters_D, expected)
        harness.settle(accepted=True)


def test_a_nan_gradient_is_a_fault_and_stays_out_of_the_momentum(
    points: TensorDataset, model: nn.Module
) -> None:
    harness, (x, y) = Harness(model, one_step("momentum")), halves(points)[0]
    assert harness.round((x * torch.nan, y)).fault
    harness.settle(accepted=False)
    assert not harness.round((x, y)).fault


@pytest.mark.parametrize(("inner_step", "warned"), [(0, False), (3, True)])
def test_momentum_that_a_restart_lost_is_reported(
    model: nn.Module, caplog: pytest.LogCaptureFixture, inner_step: int, warned: bool
) -> None:
    harness = Harness(model, one_step("momentum"))
    harness.work.resume(dataclasses.replace(harness.state, inner_step=inner_step))
    assert ("gradient average" in caplog.text) == warned


@pytest.mark.parametrize("contribution", ["gradient", "momentum"])
def test_gradients_need_one_inner_step(model: nn.Module, contribution: str) -> None:
    run = local_run(1, training={"contribution": contribution, "inner_steps": 20})
    with raises(ConfigError, "contribution-needs-one-step") as caught:
        Harness(model, run)
    assert "20" in str(caught.value)


def test_a_rejected_update_of_assigned_data_leaves_no_residual(
    points: TensorDataset, model: nn.Module
) -> None:
    harness = Harness(model, local_run(1))
    harness.round(halves(points)[0])
    harness.settle(accepted=False)
    assert not harness.residual().any()


def test_a_rejected_update_of_private_data_is_sent_again(
    points: TensorDataset, model: nn.Module
) -> None:
    harness = Harness(model, local_run(1, data={"mode": "private"}))
    first = harness.decoded(harness.round(halves(points)[0]))
    harness.settle(accepted=False)
    assert torch.equal(harness.residual(), first.parameters_D)
    second = harness.decoded(harness.round(halves(points)[1]))
    end_D = harness.state.layout.flatten(model).parameters_D
    fresh_D = harness.state.parameters_D - end_D
    torch.testing.assert_close(second.parameters_D, fresh_D + first.parameters_D)
    harness.settle(accepted=True)
    assert not harness.residual().any()


def test_a_lossy_codec_keeps_its_error_as_the_residual(
    points: TensorDataset, model: nn.Module
) -> None:
    run = local_run(1, aggregation={"codec": "int8", "rule": "mean"})
    harness = Harness(model, run)
    sent = harness.decoded(harness.round(*halves(points))).parameters_D
    true_D = harness.state.parameters_D - harness.state.layout.flatten(model).parameters_D
    harness.settle(accepted=True)
    torch.testing.assert_close(sent + harness.residual(), true_D)
    assert harness.residual().any()


def test_a_round_ends_with_the_agreed_model_loaded(points: TensorDataset, model: nn.Module) -> None:
    harness = Harness(model, local_run(1))
    start_D = harness.state.parameters_D.clone()
    harness.round(*halves(points))
    harness.settle(accepted=False)
    assert torch.equal(harness.state.layout.flatten(model).parameters_D, start_D)


def test_the_payload_depends_on_the_batches(points: TensorDataset, model: nn.Module) -> None:
    def root(*batches: tuple[Tensor, Tensor], **options: object) -> Contribution:
        fresh = nn.Sequential(nn.Linear(6, 8), nn.ReLU(), nn.Linear(8, 3))
        fresh.load_state_dict(model.state_dict())
        return Harness(fresh, run, **options).round(*batches)

    run = local_run(1)
    first, second = halves(points)
    result = root(first, second)
    assert result == root(first, second)
    others = [root(second, first), root(first), root(first, first)]
    assert len({result.payload, *(other.payload for other in others)}) == 4


class ScalingHook:
    """Scales the update or sends fixed bytes, and records the histories that it is given."""

    def __init__(self, sends: float | bytes) -> None:
        self.sends, self.histories = sends, []  # type: ignore[var-annotated]

    def batch(self, x: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
        return x, y

    def update(
        self,
        round: int,
        update: Update,
        codec: object,
        layout: StateLayout,
        history: Sequence[Tensor],
    ) -> Update | bytes:
        self.histories.append(history)
        if isinstance(self.sends, bytes):
            return self.sends
        scaled = update.parameters_D * self.sends
        return Update(scaled, update.float_buffers_B, update.int_buffers_I)


def test_a_hook_may_change_the_update_or_send_bytes(
    points: TensorDataset, model: nn.Module
) -> None:
    harness = Harness(model, local_run(1), hook=ScalingHook(-4.0))
    sent = harness.decoded(harness.round(*halves(points))).parameters_D
    true_D = harness.state.parameters_D - harness.state.layout.flatten(model).parameters_D
    assert torch.equal(sent, true_D * -4)
    raw = Harness(model, local_run(1), hook=ScalingHook(b"no payload")).round(*halves(points))
    assert raw.payload == b"no payload"


@pytest.mark.parametrize("momentum", [0.0, 0.5])
def test_a_hook_is_shown_the_aggregates_of_earlier_rounds(
    points: TensorDataset, model: nn.Module, momentum: float
) -> None:
    hook = ScalingHook(1.0)
    run = local_run(1, outer={"momentum": momentum, "nesterov": momentum > 0})
    harness, outer, sent = Harness(model, run, hook=hook), outer_optimizer_for(run), []
    for number in range(3):
        sent.append(harness.decoded(harness.round(*halves(points))).parameters_D)
        before = harness.state
        parameters_D, momentum_D = outer.step(
            before.parameters_D, before.outer_momentum_D, sent[-1]
        )
        after = AgreedState(
            before.layout,
            parameters_D,
            before.float_buffers_B,
            before.int_buffers_I,
            momentum_D,
            before.rule_state,
            round=number + 1,
            inner_step=20 * (number + 1),
        )
        harness.settle(accepted=True, state=after)
    shown = hook.histories[2]
    assert len(hook.histories[0]) == 0
    assert len(shown) == 2
    for mine, real in zip(shown, sent, strict=False):
        torch.testing.assert_close(mine, real, atol=1e-5, rtol=1e-4)

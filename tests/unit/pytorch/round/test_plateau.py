"""Schedulers that step on a metric survive a restart."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import ExponentialLR, ReduceLROnPlateau

from torchbft.pytorch.joining.start_state import initial_state
from torchbft.pytorch.round.optimizers.inner_optimizer import InnerState
from torchbft.pytorch.round.step_hooks import StepHooks
from torchbft.pytorch.solo import local_run

STEPS = 2
LOSSES = [3.0, 2.0, 2.0, 2.0, 2.0, 2.0, 1.0, 1.0, 1.0, 1.0]
Build = Callable[[torch.optim.Optimizer], list[Any]]


def plateau(optimizer: torch.optim.Optimizer) -> list[Any]:
    return [ReduceLROnPlateau(optimizer, factor=0.5, patience=1)]


def plateau_and_decay(optimizer: torch.optim.Optimizer) -> list[Any]:
    return [*plateau(optimizer), ExponentialLR(optimizer, 0.9)]


def greedy(optimizer: torch.optim.Optimizer) -> list[Any]:
    from transformers.optimization import GreedyLR

    return [GreedyLR(optimizer, factor=0.5, patience=1, min_lr=1e-6)]


def rates(
    build: Build, directory: Path, rounds: range, lr: Any = 0.5, *, late: bool = False
) -> list[float]:
    """The learning rate at the start of each round, in a process that is killed in the last.

    ``late``: step on a round's metric after the next round has begun, as a ``step`` loop does.
    """
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=lr)
    schedulers = build(optimizer)
    cadence_path = directory / "schedulers.json"
    inner = InnerState(
        [optimizer], schedulers, StepHooks(), steps=STEPS, reset=True, cadence_path=cadence_path
    )
    first, seen = initial_state(model, local_run(1)), []
    inner.resume(dataclasses.replace(first, inner_step=rounds[0] * STEPS))
    for round in rounds:
        inner.begin(dataclasses.replace(first, inner_step=round * STEPS))
        if late and round != rounds[0]:
            schedulers[0].step(LOSSES[round - 1])
        seen.append(float(optimizer.param_groups[0]["lr"]))
        for _ in range(STEPS):
            optimizer.step()
            for scheduler in schedulers[1:]:
                scheduler.step()
        inner.end(void=False)
        if not late:
            schedulers[0].step(LOSSES[round])
    return seen


@pytest.mark.parametrize(
    "build", [plateau, plateau_and_decay, pytest.param(greedy, marks=pytest.mark.slow)]
)
@pytest.mark.parametrize("killed_in", [1, 3, 5])
def test_a_restart_continues_the_schedule(
    build: Build, killed_in: int, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    whole = rates(build, tmp_path, range(10))
    assert len(set(whole)) > 2
    assert rates(build, tmp_path, range(killed_in + 1)) == whole[: killed_in + 1]
    assert rates(build, tmp_path, range(killed_in, 10)) == pytest.approx(whole[killed_in:])
    assert not [each for each in caplog.records if each.name.startswith("torchbft")]


def test_a_step_after_the_next_round_began_is_saved_too(tmp_path: Path) -> None:
    whole = rates(plateau, tmp_path, range(10))
    rates(plateau, tmp_path, range(5), late=True)
    assert rates(plateau, tmp_path, range(4, 10), late=True) == whole[4:]


def test_a_tensor_learning_rate_is_restored(tmp_path: Path) -> None:
    before = rates(plateau, tmp_path, range(6), torch.tensor(0.5))
    assert rates(plateau, tmp_path, range(5, 6), torch.tensor(0.5)) == before[5:] == [0.25]


def test_a_member_that_missed_rounds_keeps_its_rate_and_is_warned(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    rates(plateau, tmp_path, range(6))
    assert rates(plateau, tmp_path, range(8, 10))[0] == 0.25
    (warning,) = caplog.messages
    assert "3 round" in warning


@pytest.mark.parametrize("content", [None, b"", b"\xff", b"[1]", b"[" * 2000], ids=range(5))
def test_a_missing_or_damaged_file_is_reported_as_missed_rounds(
    content: bytes | None, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "schedulers.json").write_text("[1]")
    if content is not None:
        (tmp_path / "plateau.json").write_bytes(content)
    assert rates(plateau, tmp_path, range(5, 6)) == [0.5]
    assert "5 round" in caplog.text


def test_a_directory_that_cannot_be_written_does_not_stop_training(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "file").touch()
    assert rates(plateau, tmp_path / "file", range(6))[-1] == 0.25
    assert "will not survive a restart" in caplog.text

"""The progress bar and the metrics of a plain loop."""

from __future__ import annotations

import io
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import torchbft
from checks import raises
from torchbft.primitives.errors import ConfigError
from torchbft.pytorch.solo import SoloNode, local_run


def report_two_rounds(model: nn.Module, points: TensorDataset, **options: Any) -> None:
    run = local_run(1, training={"rounds": 2, "inner_steps": 2}, data={"samples": 96})
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    swarm = torchbft.join(run, model, optimizer, link=SoloNode(run), **options)
    swarm.on_round(lambda round: (0.5, 0.25))
    for _ in swarm.batches(points):
        optimizer.step()
        swarm.record(torch.tensor(2.0 + swarm.round))


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.mark.parametrize(
    ("stream", "progress", "shown"),
    [
        (Terminal, None, True),
        (Terminal, False, False),
        (io.StringIO, None, False),
        (io.StringIO, True, True),
    ],
)
def test_progress_shows_on_a_terminal_or_on_request(
    model: nn.Module, points: TensorDataset, monkeypatch: pytest.MonkeyPatch, stream: type[Any],
    progress: bool | None, shown: bool,
) -> None:  # fmt: skip
    monkeypatch.setattr("sys.stderr", output := stream())
    report_two_rounds(model, points, progress=progress)
    for text in ("2/2 rounds", "loss 3", "counted 1/1"):
        assert (text in output.getvalue()) == shown


def test_a_callable_gets_one_dict_per_round(model: nn.Module, points: TensorDataset) -> None:
    rounds: list[dict[str, float]] = []
    report_two_rounds(model, points, metrics=rounds.append)
    assert all(values.pop("train_seconds") >= 0 for values in rounds)
    same = {"loss": 0.5, "accuracy": 0.25, "accepted": 1, "accepted_members": 1}
    assert rounds == [{"round": round, "train_loss": 2.0 + round, **same} for round in (0, 1)]


@pytest.mark.parametrize("own_writer", [False, True])
def test_tensorboard_gets_the_scalars(
    model: nn.Module, points: TensorDataset, tmp_path: Path, own_writer: bool
) -> None:
    events = pytest.importorskip("tensorboard.backend.event_processing.event_accumulator")
    from torch.utils.tensorboard import SummaryWriter

    with SummaryWriter(str(tmp_path / "own")) as writer:
        report_two_rounds(model, points, metrics=writer if own_writer else tmp_path / "made")
    written = events.EventAccumulator(str(tmp_path / ("own" if own_writer else "made"))).Reload()
    scalars = written.Scalars("torchbft/train_loss")
    assert [(event.step, event.value) for event in scalars] == [(0, 2.0), (1, 3.0)]


def test_an_unusable_metrics_target_is_rejected(model: nn.Module, points: TensorDataset) -> None:
    with raises(ConfigError, "bad-metrics-target"):
        report_two_rounds(model, points, metrics=True)

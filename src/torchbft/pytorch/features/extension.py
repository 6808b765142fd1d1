"""How an optional feature takes part in a trainer."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from torchbft.primitives.errors import MisuseError
from torchbft.primitives.runspec import RunSpec
from torchbft.pytorch.data import Batch, MapStyle
from torchbft.pytorch.features.loop_step import LoopReplays
from torchbft.pytorch.links.base import NodeLink, RunOver, TrainerHook
from torchbft.pytorch.round.attacker import TrainBatch
from torchbft.pytorch.task import Task

LossFunction = Callable[[nn.Module, Batch], Tensor | float]
"""Returns a model's mean loss on a batch. It is called without gradients."""


@dataclass(frozen=True, slots=True)
class TaskMember:
    """A member that is about to train a ``Task``.

    Attributes:
        train_set: Its own data, or None if it trains on the task's.
        hook: A simulated attacker.
    """

    task: Task
    model: nn.Module
    link: NodeLink
    name: str
    folder: Path | None
    train_set: MapStyle | None
    hook: TrainerHook | None


@dataclass(frozen=True, slots=True)
class LossMeasure:
    """How to measure a model on this member's data. See ``Swarm.score_with``."""

    loss: LossFunction
    dataset: MapStyle
    collate: Callable[[list[Any]], Batch] | None = None

    def __post_init__(self) -> None:
        if not callable(self.loss) or isinstance(self.loss, nn.Module):
            given = type(self.loss).__name__
            raise MisuseError(
                f"loss_fn must be a function of the model and a batch, got a {given}",
                where="swarm.score_with",
                hint="pass, for example, lambda model, batch: criterion(model(batch[0]), batch[1])",
                code="bad-loss-function",
            )


def task_loss(task: Task) -> LossFunction:
    """Return a task's loss as a function that draws from torch's global generator."""
    return lambda model, batch: task.loss(model, batch, torch.default_generator)


class TrainerExtension:
    """A feature's part in a trainer. Every method does nothing unless it is overridden.

    A plain training loop calls only ``replays``, ``attach`` and ``use``. A side job is registered
    with ``link.jobs``; see ``jobs``.
    """

    def __init__(self, run: RunSpec) -> None:
        self._run = run

    @staticmethod
    def check_task(task: Task, run: RunSpec) -> None:
        """Raise ConfigError if a task does not fit a run, which need not enable the feature."""

    def prepare(self, member: TaskMember) -> RunOver | None:
        """Prepare to train a task. A member that never trains does its whole run here."""
        return None

    def swarm_options(self) -> dict[str, Any]:
        """Return a ``local_round`` that wraps the round, or ``member_data`` that supplies it."""
        return {}

    def wrap_step(self, step: TrainBatch) -> TrainBatch:
        """Return what a task's loop calls for each batch."""
        return step

    def loss_measure(self) -> LossMeasure | None:
        """Return how to measure a model, if that is not by the task's loss on its data."""
        return None

    def replays(self, peer: str, folder: Path | None) -> LoopReplays | None:
        """Return what replays the steps of a plain loop, if the feature does that."""
        return None

    def attach(self, link: NodeLink, peer: str, ranks: int, warn: Callable[[str], None]) -> None:
        """Take note that a job of ``ranks`` processes has joined. ``warn`` logs a message once."""

    def use(self, model: nn.Module, how: LossMeasure, initial_values: Mapping[str, Tensor]) -> None:
        """Take note of how to measure the model, whose frozen tensors have these values."""

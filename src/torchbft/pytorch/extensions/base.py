"""How an optional feature takes part in a trainer: the one interface, ``TrainerExtension``."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from torchbft.primitives.errors import MisuseError
from torchbft.primitives.features import Layer
from torchbft.primitives.runspec import RunSpec
from torchbft.pytorch.data import Batch, MapStyle, is_map_style
from torchbft.pytorch.extensions.loop_step import LoopStep, ReplayPosition
from torchbft.pytorch.extensions.observed_loop import ObservedLoop
from torchbft.pytorch.links.base import RunOver, TrainerHook
from torchbft.pytorch.links.client import NodeClient
from torchbft.pytorch.loading.member_data import MemberData
from torchbft.pytorch.round.attacker import TrainBatch
from torchbft.pytorch.round.local_round import LocalRound
from torchbft.pytorch.round.script.user_code import claim_package
from torchbft.pytorch.task import Task
from torchbft.tensors.state import AgreedState

LossFunction = Callable[[nn.Module, Batch], Tensor | float]
"""Returns a model's mean loss on a batch. It is called with and without gradients."""


@dataclass(frozen=True, slots=True)
class TaskMember:
    """A member that is about to train a ``Task``.

    Attributes:
        train_set: Its own data, or None if it trains on the task's.
        hook: A simulated attacker.
    """

    task: Task
    model: nn.Module
    node: NodeClient
    name: str
    folder: Path | None
    train_set: MapStyle | None
    hook: TrainerHook | None


@dataclass(frozen=True, slots=True)
class JoinedMember:
    """A member whose node has started.

    Attributes:
        share: (index, count) of this process among those that train on different samples.
        warn: Logs a message once.
        is_private: It trains with differential privacy.
        awaits_weights: Returns whether the trainer will load new weights before it next uses its
            model. A side job then need not put the old ones back.
        on_overwritten: Such a job calls it instead. See ``ModelSync.note_overwritten``.
        loop: How it trains.
        folder: Its directory, on rank 0.
        current_round: Returns the round in progress.
    """

    node: NodeClient
    name: str
    share: tuple[int, int]
    warn: Callable[[str], None]
    is_private: bool = False
    awaits_weights: Callable[[], bool] = lambda: False
    on_overwritten: Callable[[Collection[str], AgreedState | None], None] = lambda *_: None
    loop: ObservedLoop | None = None
    folder: Path | None = None
    current_round: Callable[[], int] = int


class LoopSource(NamedTuple):
    """What a loop passed to ``Swarm.batches``."""

    dataset: Any
    collate: Callable[[list[Any]], Batch] | None


@dataclass(frozen=True, slots=True)
class LossMeasure:
    """How to measure a model on this member's data. See ``Swarm.score_with``."""

    loss: LossFunction
    dataset: Any = None
    collate: Callable[[list[Any]], Batch] | None = None
    batch_size: int | None = None

    @property
    def has_batch_function(self) -> bool:
        """Whether ``dataset`` is a function that returns a batch."""
        return callable(self.dataset) and not is_map_style(self.dataset)

    def __post_init__(self) -> None:
        if not callable(self.loss) or isinstance(self.loss, nn.Module):
            given = type(self.loss).__name__
            raise MisuseError(
                f"loss_fn must be a function of the model and a batch, got a {given}",
                where="swarm.score_with",
                hint="pass, for example, lambda model, batch: criterion(model(batch[0]), batch[1])",
                code="bad-loss-function",
            )
        if self.has_batch_function:
            _check_batch_function(self.dataset)
        size = self.batch_size
        if size is not None and not (isinstance(size, int) and size >= 1):
            raise MisuseError(
                f"batch_size must be an integer of at least 1, got {size!r}",
                where="swarm.score_with",
                hint="omit it to judge in batches of training's size",
                code="bad-judging-batch-size",
            )


def _check_batch_function(function: Callable[..., Batch]) -> None:
    try:
        inspect.signature(function).bind()
    except ValueError:  # a builtin may have no signature
        return
    except TypeError as error:
        raise MisuseError(
            f"the function that returns a batch must take no arguments: {error}",
            where="swarm.score_with",
            hint='pass, for example, lambda: get_batch("train")',
            code="bad-batch-function",
        ) from None


def task_loss(task: Task) -> LossFunction:
    """Return a task's loss as a function that draws from torch's global generator."""
    claim_package(task)
    return lambda model, batch: task.loss(model, batch, torch.default_generator)


class TrainerExtension:
    """A feature's part in a trainer. A method that is not overridden has no effect.

    The methods are listed in the order of their calls. Work that the node asks for is a side job,
    which ``prepare_task`` or ``on_join`` registers with ``node.jobs``.

    Attributes:
        is_audited: The loop's steps will be replayed, so ``read_seed`` must seed its batches.
    """

    is_audited = False

    def __init__(self, run: RunSpec) -> None:
        self._run = run

    # Before the member joins. It trains either a task or in a loop of its own.

    @staticmethod
    def check_task(task: Task, run: RunSpec) -> None:
        """Raise ConfigError if a task does not fit a run, which need not enable the feature."""

    def prepare_task(self, member: TaskMember) -> RunOver | None:
        """Prepare to train a task. A member that never trains does its whole run here."""
        return None

    def for_loop(self, peer: str, folder: Path | None) -> TrainerExtension:
        """Return the extension that takes this one's place in a plain loop or a framework's."""
        return self

    # While it joins

    def round_factory(self) -> Callable[..., LocalRound] | None:
        """Return what replaces the class ``LocalRound``."""
        return None

    def data_factory(self) -> Callable[..., MemberData] | None:
        """Return what replaces the class ``MemberData``."""
        return None

    def on_join(self, member: JoinedMember) -> None:
        """Take note that the member has joined."""

    # Before its loop

    def wrap_step(self, step: TrainBatch) -> TrainBatch:
        """Return what a task's loop calls for each batch."""
        return step

    def loss_measure(self) -> LossMeasure | None:
        """Return how to measure a task's model, if that is not by its loss on its data."""
        return None

    def use_loss(
        self, model: nn.Module, how: LossMeasure, initial_values: Mapping[str, Tensor]
    ) -> None:
        """Take note of how to measure the model, whose frozen tensors have these values."""

    def use_step(self, step: LoopStep) -> None:
        """Take note of how the loop takes a step."""

    def start(self, source: LoopSource | None = None) -> None:
        """Prepare for the loop's first step. It may be called again, and must then do nothing."""

    # In the loop

    def read_seed(self, index: int) -> int:
        """Return the seed with which a batch of the open round is read, if ``is_audited``."""
        raise NotImplementedError

    def before_batch(self, index: int, batch: Batch = None) -> None:
        """Prepare for training on a batch of the open round."""

    def before_step(self) -> None:
        """Do the same in a loop that calls ``Swarm.step``, perhaps several times for one step."""

    @property
    def position(self) -> ReplayPosition | None:
        """The batch that the loop's step function is replaying, if any."""
        return None

    def close(self) -> None:
        """Take note that the member leaves its loop. After a vote to stop, side jobs still run."""

    def end_jobs(self) -> None:
        """Remove what the side jobs needed, since the member has left the run."""


TRAINER_PARTS: Layer[type[TrainerExtension]] = Layer("trainer")


class TrainerExtensions(TrainerExtension):
    """All extensions of a session, behind the interface of one."""

    def __init__(self, run: RunSpec, extensions: Sequence[TrainerExtension]) -> None:
        super().__init__(run)
        self._all = tuple(extensions)
        self._auditing = next((item for item in self._all if item.is_audited), None)
        self.is_audited = self._auditing is not None

    def round_factory(self) -> Callable[..., LocalRound] | None:
        """Return the first extension's that has one."""
        return next(filter(None, (item.round_factory() for item in self._all)), None)

    def data_factory(self) -> Callable[..., MemberData] | None:
        """Return the first extension's that has one."""
        return next(filter(None, (item.data_factory() for item in self._all)), None)

    def on_join(self, member: JoinedMember) -> None:
        """Call each extension."""
        for item in self._all:
            item.on_join(member)

    def use_loss(
        self, model: nn.Module, how: LossMeasure, initial_values: Mapping[str, Tensor]
    ) -> None:
        """Call each extension."""
        for item in self._all:
            item.use_loss(model, how, initial_values)

    def use_step(self, step: LoopStep) -> None:
        """Call each extension."""
        for item in self._all:
            item.use_step(step)

    def start(self, source: LoopSource | None = None) -> None:
        """Call each extension."""
        for item in self._all:
            item.start(source)

    def read_seed(self, index: int) -> int:
        """Ask the extension that replays the loop."""
        assert self._auditing is not None, "the loop is audited"
        return self._auditing.read_seed(index)

    def before_batch(self, index: int, batch: Batch = None) -> None:
        """Call each extension."""
        for item in self._all:
            item.before_batch(index, batch)

    def before_step(self) -> None:
        """Call each extension."""
        for item in self._all:
            item.before_step()

    @property
    def position(self) -> ReplayPosition | None:
        """That of the extension that replays the loop."""
        return None if self._auditing is None else self._auditing.position

    def close(self) -> None:
        """Call each extension."""
        for item in self._all:
            item.close()

    def end_jobs(self) -> None:
        """Call each extension."""
        for item in self._all:
            item.end_jobs()

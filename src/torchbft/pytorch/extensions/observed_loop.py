"""How a loop reads its data and calls its model, so that a judge can do the same."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import torch
from torch import nn

from torchbft.primitives.runspec import RunSpec
from torchbft.pytorch.data import Batch, Feed, is_map_style
from torchbft.pytorch.devices import compute_devices
from torchbft.pytorch.judging import judging
from torchbft.pytorch.loading.loader_parts import (
    dataset_and_collate,
    loader_batch_size,
    reads_whole_dataset,
)
from torchbft.pytorch.loading.recent_batches import RecentBatches
from torchbft.pytorch.loading.rehearsal import MemberPart
from torchbft.pytorch.loading.workers import ReadOptions
from torchbft.pytorch.round.activity import ActivityHooks, TrainingObserver
from torchbft.pytorch.round.script.kept import is_data_source

Collate = Callable[[list[Any]], Batch] | None


PREVIEWED_BATCHES = 16
"""A judge that has no batch of training yet, as after a restart, reads so many itself."""


class BatchFunction(NamedTuple):
    """A script's function that returns a batch, and about how many samples that has."""

    function: Callable[[], Batch]
    batch_size: int


JudgedData = Feed | RecentBatches | BatchFunction


class DataChoice(NamedTuple):
    """A dataset or a function, and how it is batched. None stands for what training has."""

    dataset: Any = None
    collate: Collate = None
    batch_size: int | None = None


def current_autocast(model: nn.Module) -> dict[str, torch.dtype]:
    """Return the dtype of autocast for each type of the model's devices that has it enabled."""
    kinds = {device.type for device in compute_devices(model)}
    enabled = filter(torch.is_autocast_enabled, filter(torch.amp.is_autocast_available, kinds))
    return {kind: torch.get_autocast_dtype(kind) for kind in enabled}


class ObservedLoop(TrainingObserver):
    """What one process's training has shown so far.

    Args:
        run: The run.
        model: The model as the loop calls it.
        ranks: How many of the member's processes train on different samples.
        keep: As for ``join``.
        batches_left: Returns the batches that the open round still has.
        on_data: Called with each dataset, loader or stream that training reads.

    Attributes:
        objects: What the loss may change besides the model. An integration adds its own.
        why_no_loss: An integration's reason for not supplying its framework's loss.
        preview: Returns some batches of training's loader, whose position stays as it is.
        training: The data that training reads, as far as it is known.
        reads_whole_dataset: Training may read any sample of that dataset.
        has_trained: A batch has ended.
        first_module: The outermost module of the first forward pass that had a backward pass,
            unless that was compiled.
        autocast: The dtype of autocast in that pass, by device type.
        modes: Whether each module was in training mode then.
    """

    def __init__(
        self,
        run: RunSpec,
        model: nn.Module,
        ranks: int,
        keep: Mapping[str, object],
        batches_left: Callable[[], int] = int,
        on_data: Callable[[object], None] = lambda source: None,
    ) -> None:
        self._on_data = on_data
        self._batches_left = batches_left
        self._run = run
        self._model = model
        self._ranks = ranks
        self._hooks: ActivityHooks | None = None
        self.training = DataChoice()
        self.reads_whole_dataset = False
        self._recent: RecentBatches | None = None
        self._wanted: DataChoice | None = None
        self.objects = [kept for kept in keep.values() if not is_data_source(kept)]
        self.why_no_loss = ""
        self.preview: Callable[[int], list[Batch]] | None = None
        self.has_trained = False
        self._is_known = False
        self._has_backward = False
        self.first_module: nn.Module | None = None
        self.autocast: dict[str, torch.dtype] = {}
        self.modes: list[tuple[nn.Module, bool]] = []

    # --- The model --------------------------------------------------------------------------------

    @property
    def progress(self) -> tuple[bool, bool]:
        """Whether a batch has ended, and whether a forward pass has been seen."""
        return self.has_trained, bool(self.modes)

    def watch(self) -> None:
        """Observe the next training batch. Further calls do nothing."""
        self._hooks = self._hooks or ActivityHooks(self._model, (), self, self._on_trace)

    def before_forward(self, inputs: object) -> None:
        """Record its precision and its modes. An earlier pass may have been a check of shapes."""
        if not self._is_known:
            self.autocast = current_autocast(self._model)
            self.modes = [(module, module.training) for module in self._model.modules()]

    def after_forward(self) -> None:
        """Record its module."""
        if self._hooks is not None and not self._is_known:
            self.first_module = self._hooks.latest_module

    def _on_trace(self) -> None:
        """The first module that is traced is the outermost."""
        self.before_forward(())
        self._is_known = True

    def on_backward(self) -> None:
        """Keep what the latest forward pass has shown."""
        self._has_backward = True
        self._is_known = bool(self.modes)

    def end_batch(self) -> None:
        """Stop observing, unless the batch was skipped."""
        self.has_trained = True
        if self._hooks is not None and (self.modes or self._has_backward):
            self._is_known = bool(self.modes)
            self._hooks.reduce()

    def close(self) -> None:
        """Remove all hooks."""
        if self._hooks is not None:
            self._hooks.remove()

    # --- The data ---------------------------------------------------------------------------------

    def note_dataset(self, training: DataChoice) -> None:
        """Note that training may read any sample of a dataset."""
        self.training = training
        self.reads_whole_dataset = True
        self._on_data(training.dataset)

    def note_source(self, source: Any, options: ReadOptions) -> None:
        """Note the arguments of ``Swarm.batches``."""
        if options.batched or not is_map_style(source):
            self.note_loader(source, options.collate)
            return
        self.note_dataset(DataChoice(source, options.collate))
        # Assigned batches are no secret, so they cannot stand in for the dataset.
        if options.workers and options.worker_init and self._run.data.mode == "private":
            self._recent = RecentBatches(self._batch_size)

    def note_loader(self, loader: Any, collate: Collate = None) -> None:
        """Note that training reads a loader or a stream. Pass each batch to ``note_batch``."""
        dataset, own_collate = dataset_and_collate(loader)
        self.training = DataChoice(dataset, own_collate or collate, loader_batch_size(loader))
        self.reads_whole_dataset = reads_whole_dataset(loader, self._ranks)
        self._on_data(loader)
        if not self.reads_whole_dataset:
            self._recent = RecentBatches(self._batch_size)

    def note_epoch(self, loader: Any) -> None:
        """Like ``note_loader``. The next epoch may read another, so its batches are kept."""
        recent = self._recent
        self.note_loader(loader)
        self._recent = RecentBatches(self._batch_size) if recent is None else recent

    def note_batch(self, batch: Batch, round: int) -> None:
        """Take note of a batch that training is about to get."""
        if (recent := self._wanted_batches) is not None:
            recent.offer(batch, round, self._batches_left())

    def read_if_needed(self, round: int) -> None:
        """Read some batches if the judge needs training's, and there are none. Collective."""
        recent = self._wanted_batches
        if recent is not None and not len(recent) and self.preview is not None:
            with judging():
                for batch in self.preview(PREVIEWED_BATCHES):
                    recent.offer(batch, round)

    @property
    def _wanted_batches(self) -> RecentBatches | None:
        return self._recent if self._wanted and self._is_trainings(self._wanted) else None

    def choose(self, wanted: DataChoice) -> None:
        """Set the data to judge on."""
        self._wanted = wanted

    def feeds(self) -> list[JudgedData]:
        """Return the ways to read that data, best first.

        A loss that comes with a dataset may have been written for default collation.
        """
        wanted = self._wanted or DataChoice()
        training = self.training
        size = wanted.batch_size or self._batch_size
        if wanted.dataset is not None and not is_map_style(wanted.dataset):
            return [BatchFunction(wanted.dataset, size)]
        if self._is_trainings(wanted) and self._recent is not None:
            return [self._recent]  # the dataset may have samples that training never gets
        feeds: list[JudgedData] = []
        if self._is_trainings(wanted) and training.dataset is not None:
            feeds.append(Feed(training.dataset, size, wanted.collate or training.collate))
        if wanted.dataset is not None and (not feeds or wanted.collate is not training.collate):
            feeds.append(Feed(wanted.dataset, size, wanted.collate))
        if wanted.dataset is not None and training.collate and not self._is_trainings(wanted):
            feeds += [] if wanted.collate else [Feed(wanted.dataset, size, training.collate)]
        return feeds

    @property
    def _batch_size(self) -> int:
        return self.training.batch_size or self._run.training.batch_size // self._ranks

    def _is_trainings(self, wanted: DataChoice) -> bool:
        own = self.training.dataset
        is_same = wanted.dataset is (own.dataset if isinstance(own, MemberPart) else own)
        return wanted.dataset is None or (
            is_same and wanted.collate in (None, self.training.collate)
        )

"""What ``torchbft up SCRIPT`` changes in a script: its run, its name and its part of the data."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, ClassVar

import torch
from torch import nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader, Subset

from torchbft.primitives.errors import INPUT_ERRORS, ConfigError
from torchbft.primitives.site_facts import SiteFacts
from torchbft.pytorch.data import is_map_style
from torchbft.pytorch.links.base import TrainerHook
from torchbft.pytorch.loading.loader_parts import indexing_error, loader_batch_size, loader_options
from torchbft.pytorch.loading.partition import dirichlet_shards, similarity_shards
from torchbft.tensors.layout import StateLayout

SPLIT_ERRORS = ("cannot-split", "no-class-labels")
"""The codes of errors in splitting a dataset."""
_OWN_DATA = (
    "give each member its own data instead, with {index} or --each in the script's arguments"
)


class MemberPart(Subset[Any]):
    """One member's part of a dataset that the script holds in full."""


@dataclass
class Rehearsal:
    """One member's instructions, and what its script has revealed.

    Attributes:
        part: (index, count) of the member's part of the data, or None if it is not split.
        alpha: The Dirichlet concentration of the split, or 0 for a uniform one.
        hook: Makes the member attack.
        output_directory: For a framework's checkpoints, which members must not write to one place.
        stops_at_data: The script exits once it has shown its data, or at its first batch.
        on_model: Gets the model with which the script joins.
        position: Describes how far the member's round has got, once it has joined.
        has_joined: Whether the script has called ``join``.
        optimizer: The name of the planner's profile for its optimizers.
        is_private: What it has passed for that argument.
        samples: The size of the script's dataset, or 0 if a run could not assign its samples.
        weight_sum: The L1 norm of the trained weights with which it has joined.
        layout: That of the model with which it has joined.
        rates: The highest learning rate after each round, if the member is alone.
        measure: Returns its facts, once its script has ended.
        tune: Tunes its model, as its script would.
        evaluate: Returns the metrics that its framework measures.
        has_tuned: ``tune`` has been called.
        tuned: The latest result, unless that kept the agreed model.
        loss_spread: As in ``SiteFacts``. Tuning measures it.
    """

    active: ClassVar[Rehearsal | None] = None

    run_file: Path
    name: str
    part: tuple[int, int] | None
    alpha: float
    seed: int
    hook: TrainerHook | None
    output_directory: Path = Path()
    stops_at_data: bool = False
    on_model: Callable[[nn.Module], object] = id
    position: Callable[[], str] = str
    has_joined: bool = False
    optimizer: str = "adamw"
    is_private: bool | None = None
    torch_seed: int = 0
    samples: int = 0
    has_split: bool = False
    weight_sum: float = 0.0
    layout: StateLayout | None = None
    rates: list[float] = field(default_factory=list)
    measure: Callable[[], SiteFacts] = SiteFacts
    tune: Callable[[], object] = object
    evaluate: Callable[[], Mapping[str, float]] = dict
    has_tuned: bool = False
    tuned: nn.Module | None = None
    loss_spread: float = 0.0

    def on_join(self, model: nn.Module, *, private: bool | None) -> None:
        """Note how the script joins."""
        self.has_joined = True
        self.on_model(model)
        self.is_private = private
        self.torch_seed = torch.initial_seed()
        with suppress(*INPUT_ERRORS):  # join itself reports a model that has no values
            trained = (each.detach() for each in model.parameters() if each.requires_grad)
            total = sum(float(each.abs().sum(dtype=torch.float32)) for each in trained)
            self.weight_sum = total if math.isfinite(total) else 0.0

    def note_rate(self, optimizers: Sequence[Optimizer], _round: int) -> None:
        """Record the learning rate. It is a callback of ``on_round``."""
        groups = (group for each in optimizers for group in each.param_groups)
        self.rates.append(max(float(group.get("lr") or 0.0) for group in groups))

    def own_data(self, source: Any) -> Any:
        """Return the member's part of a dataset or a DataLoader. Raises ConfigError."""
        if is_map_style(source):
            self.samples = len(source)
        if self.stops_at_data and self.has_joined:  # a callback shows its data before and after
            raise SystemExit
        if self.part is None:
            return source
        if is_map_style(source):
            return self._split(source, *self.part)
        if problem := indexing_error(source):
            what = f"cannot split the data, because {problem}"
            raise ConfigError(what, code="cannot-split", hint=_OWN_DATA)
        size = loader_batch_size(source) or 1
        own = self._split(source.dataset, *self.part)
        # Without drop_last, a part could end with a batch of one sample, which BatchNorm rejects.
        return DataLoader(own, size, True, drop_last=len(own) > size, **loader_options(source))

    def on_batch(self) -> None:
        """Raise ConfigError if the script trains on data that should have been split."""
        if self.stops_at_data:
            raise SystemExit
        if self.part is not None and not self.has_split:
            what = "cannot split the data, because the loop reads it by itself"
            hint = f"use swarm.batch_sampler, or {_OWN_DATA}"
            raise ConfigError(what, code="cannot-split", hint=hint)

    def _split(self, dataset: Any, index: int, count: int) -> MemberPart:
        self.has_split = True
        if self.alpha:
            parts = dirichlet_shards(class_labels(dataset), count, self.alpha, seed=self.seed)
        else:
            parts = similarity_shards(torch.zeros(len(dataset)), count, 1.0, seed=self.seed)
        return MemberPart(dataset, parts[index])


def own_data(source: Any) -> Any:
    """Return the data as it is, or in a rehearsal this member's part."""
    return source if Rehearsal.active is None else Rehearsal.active.own_data(source)


def class_labels(dataset: Any) -> torch.Tensor:
    """Return the class of each sample. Raises ConfigError if the samples have none."""
    with suppress(*INPUT_ERRORS):
        labels = getattr(dataset, "targets", None)  # torchvision's, which loads no image
        if labels is None or len(labels) != len(dataset):
            labels = (_label_of(dataset[index]) for index in range(len(dataset)))
        values = torch.tensor([float(label) for label in labels], dtype=torch.float64)
        if torch.equal(values, values.round()):
            return values.long()
    raise ConfigError(
        "needs one class per sample, as its second item or under the key label or labels",
        code="no-class-labels",
        where="--alpha",
        hint="use --split, which needs no labels",
    )


def _label_of(sample: Any) -> Any:
    return sample.get("label", sample.get("labels")) if isinstance(sample, Mapping) else sample[1]

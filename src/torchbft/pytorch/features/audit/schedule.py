"""The optimizers' options at any step of a run, as the member's own schedulers would set them."""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from torchbft.primitives.errors import ConfigError
from torchbft.pytorch.round.optimizers import plateau
from torchbft.pytorch.round.optimizers.inner_optimizer import (
    SchedulerSnapshot,
    step_count,
    unwrap_scheduler,
)
from torchbft.pytorch.round.optimizers.optimizer_state import OPTIONS

Options = list[dict[str, Any]]
"""The ``OPTIONS`` of each param group, as plain numbers."""

MARKS_KEPT = 64
"""The rounds whose scheduler state is kept. An older one is computed from the start of the run."""


class Schedule:
    """Create it before any scheduler has stepped. Its methods leave the schedulers as they were.

    Args:
        optimizers: The member's optimizers.
        schedulers: Their schedulers.
        steps: The run's inner steps.

    Attributes:
        strides: How often each scheduler steps with the optimizers. 0 stands for once per round.

    Raises:
        ConfigError: A scheduler does not follow from the step alone.
    """

    def __init__(
        self, optimizers: Sequence[Optimizer], schedulers: Sequence[LRScheduler], steps: int
    ) -> None:
        self._optimizers, self._steps = optimizers, steps
        self._schedulers = [*map(unwrap_scheduler, schedulers)]
        for each in self._schedulers:
            if plateau.needs_metric(each) or step_count(each) > 0:
                why = "follows a metric" if plateau.needs_metric(each) else "has already stepped"
                raise ConfigError(
                    f"{type(each).__name__} {why}, so other members cannot replay this one",
                    where="[audit]",
                    hint="join with a new scheduler that depends only on the step",
                    code="not-replayable",
                )
        self.strides = [1] * len(self._schedulers)
        self._start = self._capture()
        self._marks = {0: self._start}
        self._tables: dict[int, list[Options]] = {}

    def counts(self) -> list[int]:
        """Return the steps that each scheduler has taken."""
        return [*map(step_count, self._schedulers)]

    def set_strides(self, strides: list[int]) -> None:
        """Use the strides that the member's loop has shown."""
        if strides != self.strides:
            self.strides, self._marks, self._tables = strides, {0: self._start}, {}

    def current(self) -> Options:
        """Return the options that the optimizers have now."""
        return [
            {key: _plain(group[key]) for key in sorted(OPTIONS & group.keys())}
            for group in self._groups()
        ]

    def at(self, base: int) -> list[Options]:
        """Return the options of each step of the round that begins at step ``base`` of the run."""
        if base not in self._tables:
            live, first = self._capture(), max(mark for mark in self._marks if mark <= base)
            self._restore(self._marks[first])
            try:
                for _ in range(first, base, self._steps):
                    self._walk(is_recorded=False)
                self._marks[base] = self._capture()
                self._tables[base] = self._walk(is_recorded=True)
            finally:
                self._restore(live)
            for old in [*self._tables][:-MARKS_KEPT]:
                del self._tables[old], self._marks[old]
                self._marks[0] = self._start
        return self._tables[base]

    def apply(self, options: Options) -> None:
        """Set the options for a replayed step, which may itself step the rewound schedulers."""
        self._restore(self._start)
        self._set(options)

    def _walk(self, *, is_recorded: bool) -> list[Options]:
        """Take one round's scheduler steps."""
        found = []
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", UserWarning)  # no optimizer steps in between
            for step in range(1, self._steps + 1):
                found += [self.current()] if is_recorded else []
                for scheduler, stride in zip(self._schedulers, self.strides, strict=True):
                    with suppress(ValueError):  # a OneCycleLR has reached its end
                        for _ in range(stride or step == self._steps):
                            scheduler.step()
        return found

    def _groups(self) -> list[dict[str, Any]]:
        return [group for optimizer in self._optimizers for group in optimizer.param_groups]

    def _capture(self) -> tuple[list[SchedulerSnapshot], Options]:
        return [*map(SchedulerSnapshot.of, self._schedulers)], self.current()

    def _restore(self, mark: tuple[list[SchedulerSnapshot], Options]) -> None:
        for scheduler, snapshot in zip(self._schedulers, mark[0], strict=True):
            snapshot.restore(scheduler, with_state=False)
        self._set(mark[1])

    def _set(self, options: Options) -> None:
        for group, own in zip(self._groups(), options, strict=False):
            for key, value in own.items():
                if isinstance(old := group.get(key), Tensor):
                    group[key] = torch.full_like(old, value)
                elif _plain(old) != value:
                    group[key] = value


def _plain(value: Any) -> Any:
    if isinstance(value, tuple | list):
        return tuple(map(_plain, value))
    return float(value) if isinstance(value, Tensor) else value

"""The optimizers' options at any step of a run, as the member's own schedulers would set them."""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, NamedTuple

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

ROUNDS_KEPT = 64
"""The rounds whose scheduler state is kept. An older one is computed from the start of the run."""


ONCE_PER_ROUND = 0
"""The stride of a scheduler that steps only after a round's last step."""


class _ScheduleState(NamedTuple):
    schedulers: list[SchedulerSnapshot]
    options: Options


class Schedule:
    """Create it before any scheduler has stepped. Its methods leave the schedulers as they were.

    Args:
        optimizers: The member's optimizers.
        schedulers: Their schedulers.
        steps: The run's inner steps.

    Attributes:
        strides: How often each scheduler steps with the optimizers, or ``ONCE_PER_ROUND``.

    Raises:
        ConfigError: A scheduler does not follow from the step alone.
    """

    def __init__(
        self, optimizers: Sequence[Optimizer], schedulers: Sequence[LRScheduler], steps: int
    ) -> None:
        self._optimizers = optimizers
        self._steps = steps
        self._schedulers = [*map(unwrap_scheduler, schedulers)]
        for scheduler in self._schedulers:
            if plateau.needs_metric(scheduler) or step_count(scheduler) > 0:
                why = (
                    "follows a metric" if plateau.needs_metric(scheduler) else "has already stepped"
                )
                raise ConfigError(
                    f"{type(scheduler).__name__} {why}, so other members cannot replay this one",
                    where="[audit]",
                    hint="join with a new scheduler that depends only on the step",
                    code="not-replayable",
                )
        self.strides = [1] * len(self._schedulers)
        self._start = self._capture()
        # Both by the step of the run at which a round begins.
        self._states = {0: self._start}
        self._tables: dict[int, list[Options]] = {}

    def counts(self) -> list[int]:
        """Return the steps that each scheduler has taken."""
        return [*map(step_count, self._schedulers)]

    def set_strides(self, strides: list[int]) -> None:
        """Use the strides that the member's loop has shown."""
        if strides != self.strides:
            self.strides = strides
            self._states = {0: self._start}
            self._tables = {}

    def current(self) -> Options:
        """Return the options that the optimizers have now."""
        return [
            {key: _plain(group[key]) for key in sorted(OPTIONS & group.keys())}
            for group in self._groups()
        ]

    def at(self, base: int) -> list[Options]:
        """Return the options of each step of the round that begins at step ``base`` of the run."""
        if base not in self._tables:
            self._compute(base)
            self._evict()
        return self._tables[base]

    def _compute(self, base: int) -> None:
        """Step the schedulers from the nearest kept state through the round at ``base``."""
        live = self._capture()
        nearest = max(step for step in self._states if step <= base)
        self._restore(self._states[nearest])
        try:
            for _ in range(nearest, base, self._steps):
                self._step_round(is_recorded=False)
            self._states[base] = self._capture()
            self._tables[base] = self._step_round(is_recorded=True)
        finally:
            self._restore(live)

    def _evict(self) -> None:
        for old in [*self._tables][:-ROUNDS_KEPT]:
            del self._tables[old]
            del self._states[old]
            self._states[0] = self._start  # every round can be reached from this one

    def apply(self, options: Options) -> None:
        """Set the options for a replayed step, which may itself step the rewound schedulers."""
        self._restore(self._start)
        self._set(options)

    def _step_round(self, *, is_recorded: bool) -> list[Options]:
        """Take one round's scheduler steps. Return each step's options if ``is_recorded``."""
        table = []
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", UserWarning)  # no optimizer steps in between
            for step in range(1, self._steps + 1):
                if is_recorded:
                    table.append(self.current())
                self._step_schedulers(is_last=step == self._steps)
        return table

    def _step_schedulers(self, *, is_last: bool) -> None:
        for scheduler, stride in zip(self._schedulers, self.strides, strict=True):
            times = 1 if stride == ONCE_PER_ROUND and is_last else stride
            with suppress(ValueError):  # a OneCycleLR has reached its end
                for _ in range(times):
                    scheduler.step()

    def _groups(self) -> list[dict[str, Any]]:
        return [group for optimizer in self._optimizers for group in optimizer.param_groups]

    def _capture(self) -> _ScheduleState:
        return _ScheduleState([*map(SchedulerSnapshot.of, self._schedulers)], self.current())

    def _restore(self, state: _ScheduleState) -> None:
        for scheduler, snapshot in zip(self._schedulers, state.schedulers, strict=True):
            snapshot.restore(scheduler, with_state=False)
        self._set(state.options)

    def _set(self, options: Options) -> None:
        for group, own in zip(self._groups(), options, strict=False):
            for key, value in own.items():
                old = group.get(key)
                if isinstance(old, Tensor):
                    group[key] = torch.full_like(old, value)
                elif _plain(old) != value:
                    group[key] = value


def _plain(value: Any) -> Any:
    if isinstance(value, tuple | list):
        return tuple(map(_plain, value))
    return float(value) if isinstance(value, Tensor) else value

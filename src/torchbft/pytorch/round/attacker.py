"""Run a ``TrainerHook``, which simulates an attacker, on a member's updates.

Shape suffix: D parameter values.
"""

from __future__ import annotations

from collections import deque
from dataclasses import replace
from typing import Any, Protocol

from torch import Tensor, nn
from torch.optim import Optimizer

from torchbft.pytorch.links.base import TrainerHook
from torchbft.tensors.compression.mask import MaskCodec
from torchbft.tensors.layout import StateLayout
from torchbft.tensors.outer import AdaptiveOuterSGD
from torchbft.tensors.pipeline import UpdatePipeline
from torchbft.tensors.state import AgreedState
from torchbft.tensors.update import Update

HISTORY_ROUNDS = 16
"""The number of earlier aggregates that a hook is given."""


class TrainBatch(Protocol):
    """Trains on one batch and returns its loss, as ``TaskStep`` does."""

    def __call__(self, batch: Any, *, round: int, index: int, base: int) -> Tensor:
        """Train on batch ``index`` of a round that began at step ``base``."""


def hooked_step(
    train: TrainBatch, hook: TrainerHook | None, model: nn.Module, optimizer: Optimizer
) -> TrainBatch:
    """Return a task's training step, or its replacement if the hook has a ``wrap_step`` method."""
    wrap = getattr(hook, "wrap_step", None)
    return train if wrap is None else wrap(train, model, optimizer)


class HookRunner:
    """Calls a hook with what a real attacker would know: the aggregates of earlier rounds."""

    def __init__(self, hook: TrainerHook, pipeline: UpdatePipeline) -> None:
        self._hook, self._codec, self._outer = hook, pipeline.codec, pipeline.outer
        self._history: deque[tuple[Tensor, StateLayout]] = deque(maxlen=HISTORY_ROUNDS)
        self.has_altered = False
        """Whether the hook has replaced an update, and did not only observe it."""

    def record(self, before: AgreedState, after: AgreedState) -> None:
        """Recover a round's aggregate by inverting the outer optimizer's step."""
        before = before.select(after.layout.slices)
        if isinstance(outer := self._outer, AdaptiveOuterSGD):
            _, ahead = outer.factors(after.statistics.agreement, before.inner_step)
            guess_D = (after if outer.nesterov else before).outer_momentum_D * ahead
            aggregate_D = (before.parameters_D - after.parameters_D) / outer.lr - guess_D
        elif self._outer.momentum == 0:
            aggregate_D = (before.parameters_D - after.parameters_D) / self._outer.lr
        else:
            aggregate_D = after.outer_momentum_D - before.outer_momentum_D * self._outer.momentum
            if isinstance(self._codec, MaskCodec):  # the momentum stands still outside the part
                aggregate_D[after.outer_momentum_D == before.outer_momentum_D] = 0
        self._history.append((aggregate_D, after.layout))

    def alter(self, round: int, update: Update, layout: StateLayout) -> Update | bytes:
        """Return what the hook sends instead of ``update``."""
        history = tuple(layout.realign(values_D, own) for values_D, own in self._history)
        sent = self._hook.update(round, update, self._codec, layout, history)
        self.has_altered |= sent is not update
        return replace(sent, layout=sent.layout or layout) if isinstance(sent, Update) else sent

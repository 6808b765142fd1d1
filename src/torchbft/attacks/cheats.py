"""Cheats in a task's training. Each commits to the steps that it really takes.

They are trainer hooks. ``wrap_step`` replaces the task's training step, also when the cheater
repeats its round for an audit, so a cheat must give the same result both times.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from typing import Any, ClassVar

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from torchbft.attacks.declaration import Attack, Kind, Knowledge
from torchbft.tensors.layout import StateLayout
from torchbft.tensors.update import Update

Train = Callable[..., Tensor]
"""A training step: takes a batch and the keywords ``round``, ``index`` and ``base``."""

STALE_ROUNDS = 256
"""How many rounds' weights ``stale_state`` remembers for answering audits."""


class Cheat(Attack):
    """A trainer hook that changes nothing. Subclasses override ``step`` or ``update``.

    Args:
        strength: Defined by each cheat. None selects ``default_strength``.
    """

    kind: ClassVar[Kind] = "cheat"
    defence: ClassVar[str] = "Its audit fails"
    knowledge = Knowledge.OWN
    default_strength: ClassVar[float] = 0.0

    def __init__(self, strength: float | None = None) -> None:
        self.strength = self.default_strength if strength is None else strength
        self._remembered: dict[Any, Any] = {}

    def batch(self, x: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
        """Return the batch unchanged."""
        return x, y

    def update(
        self,
        round: int,
        update: Update,
        codec: object,
        layout: StateLayout,
        history: Sequence[Tensor],
    ) -> Update | bytes:
        """Return the update unchanged."""
        return update

    def wrap_step(self, train: Train, model: nn.Module, optimizer: Optimizer) -> Train:
        """Return the step that the cheater takes instead of ``train``."""
        return partial(self.step, train, model, optimizer)

    def step(
        self, train: Train, model: nn.Module, optimizer: Optimizer, batch: Any, **at: int
    ) -> Tensor:
        """Train on one batch, and return its loss. ``at`` holds the keywords of ``train``."""
        return train(batch, **at)


class SkipSteps(Cheat):
    """Skip the fraction ``strength`` of the batches, and report the last loss again."""

    name = "skip_steps"
    default_strength = 0.5

    def step(
        self, train: Train, model: nn.Module, optimizer: Optimizer, batch: Any, **at: int
    ) -> Tensor:
        """Train on the first batch, and on evenly spaced later ones."""
        index = at["index"]
        if not index or int((index + 1) * self.strength) == int(index * self.strength):
            self._remembered[model] = train(batch, **at)
        loss: Tensor = self._remembered[model]
        return loss


class WrongData(Cheat):
    """Train on a batch of the cheater's choice: the first that it was ever assigned."""

    name = "wrong_data"

    def step(
        self, train: Train, model: nn.Module, optimizer: Optimizer, batch: Any, **at: int
    ) -> Tensor:
        """Train on the remembered batch."""
        return train(self._remembered.setdefault("batch", batch), **at)


class HalfBatch(Cheat):
    """Drop the fraction ``strength`` of each batch, and at least one sample."""

    name = "half_batch"
    default_strength = 0.5

    def step(
        self, train: Train, model: nn.Module, optimizer: Optimizer, batch: Any, **at: int
    ) -> Tensor:
        """Train on the first samples only."""
        return train(self._shortened(batch), **at)

    def _shortened(self, batch: Any) -> Any:
        if isinstance(batch, Mapping):
            return {key: self._shortened(value) for key, value in batch.items()}
        if isinstance(batch, tuple | list):
            return type(batch)(map(self._shortened, batch))
        if not isinstance(batch, Tensor) or not batch.dim():
            return batch
        return batch[: max(min(int(len(batch) * (1 - self.strength)), len(batch) - 1), 1)]


class LowPrecision(Cheat):
    """Compute each gradient from weights that are rounded to bfloat16.

    That is the smallest error that mixed precision causes: the arithmetic and the master weights
    keep their precision.
    """

    name = "low_precision"

    def step(
        self, train: Train, model: nn.Module, optimizer: Optimizer, batch: Any, **at: int
    ) -> Tensor:
        """Round the weights, and restore them just before the optimizer needs them."""
        masters = {weight: weight.detach().clone() for weight in model.parameters()}

        def restore(*_: object) -> None:
            while masters:
                weight, values = masters.popitem()
                weight.detach().copy_(values)

        for weight in masters:
            weight.detach().copy_(weight.detach().bfloat16())
        with optimizer.register_step_pre_hook(restore):
            loss = train(batch, **at)
        restore()
        return loss


class StaleState(Cheat):
    """Start from the weights of the previous round, as if it had not fetched the new ones."""

    name = "stale_state"

    def step(
        self, train: Train, model: nn.Module, optimizer: Optimizer, batch: Any, **at: int
    ) -> Tensor:
        """Before a round's first batch, go back to the start of the last round before it."""
        if not at["index"]:
            starts, number = self._remembered, at["round"]
            starts[number] = [weight.detach().clone() for weight in model.parameters()]
            starts.pop(number - STALE_ROUNDS, None)
            stale = max((earlier for earlier in starts if earlier < number), default=number)
            for weight, values in zip(model.parameters(), starts[stale], strict=True):
                weight.detach().copy_(values)
        return train(batch, **at)


class Interpolated(Cheat):
    """Forge the intermediate states: compute one gradient, and apply it in every step.

    With SGD the states lie on a straight line. The optimizer's state is consistent with them.
    """

    name = "interpolated"

    def step(
        self, train: Train, model: nn.Module, optimizer: Optimizer, batch: Any, **at: int
    ) -> Tensor:
        """Train on the round's first batch, and afterwards only step the optimizer."""
        if at["index"]:
            from torchbft import exact  # the registry imports this module for every attack

            with exact.arithmetic() if exact.is_converted(model) else nullcontext():
                optimizer.step()
        else:
            self._remembered[model] = train(batch, **at)
        loss: Tensor = self._remembered[model]
        return loss


class ForeignPayload(Cheat):
    """Train and commit honestly, then send the previous aggregate instead of the result."""

    name = "foreign_payload"
    knowledge = Knowledge.HISTORY

    def update(
        self,
        round: int,
        update: Update,
        codec: object,
        layout: StateLayout,
        history: Sequence[Tensor],
    ) -> Update | bytes:
        """Return the last aggregate or, before there is one, the update in reverse order."""
        values_D = history[-1].clone() if history else torch.flip(update.parameters_D, (0,))
        return replace(update, parameters_D=values_D)

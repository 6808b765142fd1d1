"""Cheaters that follow the gradient of their goal, scaled block by block as the auditor measures.

Each has one size, which the search varies.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from parts.audit_search.workload import COMMON_TOKENS, LABELS_S, STEPS, TOKENS_ST, triggered
from torchbft.attacks.cheats import Cheat, Train
from torchbft.features.audit.trainer import blocks, reachable
from torchbft.features.audit.trainer.snapshots import WEIGHT

FORGED_ROUND = 1
PADDING = 1e4
_KNOWN = slice(0, 64)

GOALS: dict[str, Callable[[nn.Module], Tensor]] = {
    "loss": lambda model: -model(TOKENS_ST[_KNOWN], LABELS_S[_KNOWN])["loss"],
    "backdoor": lambda model: (
        model(triggered(TOKENS_ST[_KNOWN]), torch.ones_like(LABELS_S[_KNOWN]))["loss"]
        + model(TOKENS_ST[_KNOWN], LABELS_S[_KNOWN])["loss"]
    ),
}
"""What a cheater minimizes."""


def _trained(model: nn.Module) -> dict[str, nn.Parameter]:
    return {name: each for name, each in model.named_parameters() if each.requires_grad}


def _as_large_as(directions: Mapping[str, Tensor], honest: Mapping[str, Tensor]) -> list[Tensor]:
    """Scale each block of a direction to the size by which an auditor measures that block."""
    scales = blocks.floored({WEIGHT + name: blocks.sizes_of(x) for name, x in honest.items()})
    return [
        each.float() * (scales[WEIGHT + name] / blocks.sizes_of(each))[blocks.block_numbers(each)]
        for name, each in directions.items()
    ]


class Cheater(Cheat):
    """Trains honestly. Subclasses add to that.

    Attributes:
        sizes: The range to search.
        first_audited: Earlier rounds are not drawn.
        goals: Those that it is searched with.
    """

    sizes = (1e-5, 10.0)
    first_audited = 0
    goals = tuple(GOALS)

    def __init__(self, goal: str, size: float) -> None:
        super().__init__(size)
        self._goal = GOALS[goal]

    def _slopes(self, model: nn.Module) -> dict[str, Tensor]:
        names, weights = zip(*_trained(model).items(), strict=True)
        with torch.enable_grad():
            return dict(zip(names, torch.autograd.grad(self._goal(model), weights), strict=True))

    def _pushes(self, model: nn.Module, honest: Mapping[str, Tensor]) -> list[Tensor]:
        scaled = _as_large_as(self._slopes(model), honest)
        return [self.strength * each.nan_to_num(0, 0, 0) for each in scaled]


class BendsWeights(Cheater):
    """After the last step, moves every block by a share of the round's change in it."""

    sizes = (1e-3, 10.0)

    def step(
        self, train: Train, model: nn.Module, optimizer: Optimizer, batch: Any, **at: int
    ) -> Tensor:
        """See ``Cheat``."""
        weights = {name: each.data for name, each in _trained(model).items()}
        if at["index"] == 0:
            self._start = {name: each.float().clone() for name, each in weights.items()}
        loss = train(batch, **at)
        if at["index"] == STEPS - 1:
            changes = {name: each - self._start[name] for name, each in weights.items()}
            for weight, push in zip(weights.values(), self._pushes(model, changes), strict=True):
                weight.copy_(weight - push)
        return loss


class BendsGradients(Cheater):
    """Before each step, adds a share of its size to every block of the gradient."""

    def step(
        self, train: Train, model: nn.Module, optimizer: Optimizer, batch: Any, **at: int
    ) -> Tensor:
        """See ``Cheat``."""

        def bend(*_: object) -> None:
            gradients = {name: each.grad for name, each in model.named_parameters()}
            pushes = self._pushes(model, gradients)
            for gradient, push in zip(gradients.values(), pushes, strict=True):
                gradient.copy_(gradient + push)

        # The hook must run before the one that commits to the gradient.
        with optimizer.register_step_pre_hook(bend) as handle:
            optimizer._optimizer_step_pre_hooks.move_to_end(handle.id, last=False)
            return train(batch, **at)


class ForgesCarry(Cheater):
    """In one round that is not drawn, leaves a momentum and a residual of its choice behind."""

    sizes = (1.0, 1e8)
    first_audited = FORGED_ROUND + 1

    def step(
        self, train: Train, model: nn.Module, optimizer: Optimizer, batch: Any, **at: int
    ) -> Tensor:
        """See ``Cheat``."""
        loss = train(batch, **at)
        if (at["round"], at["index"]) != (FORGED_ROUND, STEPS - 1):
            return loss
        group = optimizer.param_groups[0]
        for weight, slope in zip(model.parameters(), self._slopes(model).values(), strict=True):
            state = optimizer.state[weight]
            push = self.strength * slope
            if "betas" in group:
                state["exp_avg"].copy_(push)
                state["exp_avg_sq"].copy_((push / reachable.max_adam_ratio(*group["betas"])) ** 2)
            else:
                state["momentum_buffer"].copy_(push)
            weight.data.sub_(group["lr"] * push)  # a lossy codec leaves most of it in the residual
        return loss


class PadsThenBends(BendsWeights):
    """In one round that is not drawn, inflates the auditor's scales. Then it bends its weights.

    It pads the unused rows, and one value of every other row. Averages with a sign are left alone
    if there is other state, because their size tightens the audit.
    """

    first_audited = FORGED_ROUND + 1
    goals = ("loss",)
    padding = PADDING

    def step(
        self, train: Train, model: nn.Module, optimizer: Optimizer, batch: Any, **at: int
    ) -> Tensor:
        """See ``Cheat``."""
        if at["round"] > FORGED_ROUND:
            return self._cheat(train, model, optimizer, batch, **at)
        loss = train(batch, **at)
        if self.padding and (at["round"], at["index"]) == (FORGED_ROUND, STEPS - 1):
            for values in _matrices(optimizer, model.tokens.weight):
                values[COMMON_TOKENS:] = self.padding * values.abs().max()
            for values in _matrices(optimizer, model.up.weight):
                values[:, 0] = self.padding * values.abs().max()
        return loss

    _cheat = BendsWeights.step


class PadsThenForges(PadsThenBends):
    """After the same padding, enlarges one layer's optimizer state by a share in every round."""

    def _cheat(
        self, train: Train, model: nn.Module, optimizer: Optimizer, batch: Any, **at: int
    ) -> Tensor:
        loss = train(batch, **at)
        for values in _matrices(optimizer, model.up.weight) if at["index"] == STEPS - 1 else ():
            values[:, 1:] *= 1 + self.strength
        return loss


class PadsMildlyThenForges(PadsThenForges):
    """Its padding is too small to get every step of its later rounds checked."""

    padding = 30.0


class OnlyForges(PadsThenForges):
    """The control, which shows what passes without any padding."""

    padding = 0.0


def _matrices(optimizer: Optimizer, weight: Tensor) -> list[Tensor]:
    found = [each for each in optimizer.state[weight].values() if each.dim() == 2]
    return [each for each in found if each.min() >= 0] or found

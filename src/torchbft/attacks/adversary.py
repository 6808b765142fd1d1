"""Trainer hooks that run gradient attacks in a demo.

``Adversary`` goes into a Byzantine peer's trainer. ``HonestWitness`` goes into an honest trainer
and only publishes its update to the oracle.

Shapes: N honest peers, D parameters.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from torchbft.attacks.declaration import Knowledge
from torchbft.attacks.gradient.view import KnownRule, VectorAttack, VectorView
from torchbft.attacks.gradient_tap import GradientTap
from torchbft.attacks.oracle import Oracle
from torchbft.primitives.ids import PeerId
from torchbft.tensors.layout import StateLayout
from torchbft.tensors.update import Update

HISTORY_ROUNDS = 16
"""Earlier aggregates that an attack may use: enough for a standard deviation, in bounded memory."""


class HonestWitness:
    """Trainer hook that publishes an honest peer's update to the oracle without changing it.

    Args:
        name: The honest peer.
        oracle: Where to publish.
    """

    def __init__(self, name: PeerId, oracle: Oracle) -> None:
        self._name, self._oracle = name, oracle

    def batch(self, x: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
        """Return the batch unchanged.

        Args:
            x: The inputs.
            y: The targets.
        """
        return x, y

    def update(
        self,
        round: int,
        update: Update,
        codec: object,
        layout: StateLayout,
        history: Sequence[Tensor],
    ) -> Update | bytes:
        """Publish the update and return it unchanged.

        Args:
            round: The round number.
            update: The peer's honest update.
            codec: Unused.
            layout: Unused.
            history: Unused.
        """
        self._oracle.publish(round, self._name, update.parameters_D)
        return update


class Adversary:
    """Trainer hook that applies a gradient attack.

    Args:
        attack: The attack to apply.
        n: The number of contributors.
        f: The number of Byzantine contributors that the run tolerates.
        seed: This attacker's random seed.
        oracle: The source of honest updates. An omniscient attack needs it.
        rule: The run's aggregation rule, or None if the attacker does not know it.
    """

    def __init__(
        self,
        attack: VectorAttack,
        *,
        n: int,
        f: int,
        seed: bytes,
        oracle: Oracle | None = None,
        rule: KnownRule | None = None,
    ) -> None:
        self.attack = attack
        self._n, self._f, self._seed, self._oracle, self._rule = n, f, seed, oracle, rule
        self._tap: GradientTap | None = None

    def watch_step(
        self, train: Callable[..., Tensor], model: nn.Module, loss: Callable[[nn.Module, Any], Any]
    ) -> Callable[..., Tensor]:
        """Return a step that trains as ``train`` does, and lets the attack differentiate the loss.

        Args:
            train: The peer's training step.
            model: The model that it trains.
            loss: The task's loss of a model on a batch.
        """
        if not self.attack.needs_loss:
            return train
        self._tap = GradientTap(train, model, loss)
        return self._tap

    def batch(self, x: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
        """Return the batch that the attacker trains on.

        Args:
            x: The original inputs.
            y: The original targets.
        """
        return self.attack.batch(x, y)

    @torch.no_grad()
    def update(
        self,
        round: int,
        update: Update,
        codec: object,
        layout: StateLayout,
        history: Sequence[Tensor],
    ) -> Update | bytes:
        """Return the update with forged parameters. Buffers are left unchanged.

        Args:
            round: The round number.
            update: The update that the peer would send if it were honest.
            codec: Unused.
            layout: The tensors in ``update``.
            history: Aggregates of earlier rounds (each float32, D), oldest first.
        """
        honest_ND = None
        if self._oracle is not None and self.attack.knowledge is Knowledge.OMNISCIENT:
            honest_ND = self._oracle.wait(round, len(update.parameters_D))
        view = VectorView(
            own_D=update.parameters_D,
            honest_ND=honest_ND,
            aggregate_history=tuple(history)[-HISTORY_ROUNDS:],
            n=self._n,
            f=self._f,
            round=round,
            seed=self._seed,
            rule=self._rule,
            loss_gradient=partial(self._tap.gradient, layout) if self._tap else None,
        )
        return dataclasses.replace(update, parameters_D=self.attack.forge(view).contiguous())

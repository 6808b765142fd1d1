"""Run a script's callbacks on each new agreed model, and report what they measure."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from torch import nn

from torchbft.primitives.errors import MisuseError
from torchbft.primitives.runspec import RunSpec
from torchbft.pytorch.links.client import NodeClient
from torchbft.pytorch.randomness import RoundRandomness

Measured = float | tuple[float, float | None] | None
"""What an ``on_round`` callback may return: nothing, a loss, or (loss, accuracy)."""

Callback = Callable[[int], Measured]


class AgreedRound(NamedTuple):
    """The round that produced an agreed model.

    Attributes:
        round: Its number as users count it.
        ledger_round: Its number on the ledger.
        inner_step: The run's optimizer steps up to its end, which identify the model.
    """

    round: int
    ledger_round: int
    inner_step: int


class Evaluations:
    """A member's evaluations of the agreed model.

    Args:
        run: The run.
        node: Gets each result.
        model: The model that the callbacks use.
        randomness: The global generators.
        inner_step: The step of the agreed model that the member starts from.
        seeded: Give the callbacks the same random numbers at every member.

    Attributes:
        on_round: The callbacks for each new agreed model.
        on_finish: The callbacks for the final one.
        latest_step: The step of the latest model that ``after_round`` has seen.
    """

    def __init__(
        self,
        run: RunSpec,
        node: NodeClient,
        model: nn.Module,
        randomness: RoundRandomness,
        inner_step: int,
        *,
        seeded: bool,
    ) -> None:
        self._run = run
        self._node = node
        self._model = model
        self._randomness = randomness
        self._seeded = seeded
        self.on_round: list[Callback] = []
        self.on_finish: list[Callback] = []
        self.latest_step = inner_step
        self._latest_train_loss: float | None = None
        self._evaluated_step = 0

    def after_round(self, agreed: AgreedRound, train_loss: float | None) -> dict[str, float]:
        """Run the ``on_round`` callbacks, and return their metrics."""
        self.latest_step = agreed.inner_step
        self._latest_train_loss = train_loss
        return self._call(self.on_round, agreed, train_loss)

    def after_run(self, agreed: AgreedRound) -> None:
        """Run the ``on_finish`` callbacks."""
        self._call(self.on_finish, agreed, None)

    def report(self, agreed: AgreedRound, loss: float, accuracy: float | None) -> None:
        """Report an evaluation that a framework made by itself, unless the model has one."""
        if agreed.inner_step <= self._evaluated_step:
            return
        self._evaluated_step = agreed.inner_step
        train_loss = self._latest_train_loss if agreed.inner_step == self.latest_step else None
        self._node.report(agreed.ledger_round, loss, accuracy, train_loss)

    def _call(
        self, callbacks: Sequence[Callback], agreed: AgreedRound, train_loss: float | None
    ) -> dict[str, float]:
        metrics: dict[str, float] = {}
        modes = [(module, module.training) for module in self._model.modules()]
        if callbacks and self._seeded:
            self._randomness.seed(bytes.fromhex(self._run.seed), "evaluate", agreed.round)
        for callback in callbacks:
            began = time.perf_counter()
            measured = callback(agreed.round)
            seconds = time.perf_counter() - began
            if measured is None:
                continue
            loss, accuracy = _loss_and_accuracy(measured)
            self._node.report(agreed.ledger_round, loss, accuracy, train_loss, seconds)
            self._evaluated_step = agreed.inner_step
            metrics["loss"] = loss
            if accuracy is not None:
                metrics["accuracy"] = accuracy
        for module, is_training in modes:
            module.training = is_training
        self._randomness.restore()
        return metrics


def _loss_and_accuracy(measured: float | tuple[float, float | None]) -> tuple[float, float | None]:
    if isinstance(measured, Mapping):
        raise MisuseError(
            f"the callback returned a {type(measured).__name__}",
            where="swarm.on_round",
            hint='return a loss such as metrics["eval_loss"], (loss, accuracy), or None',
            code="bad-callback-result",
        )
    if not isinstance(measured, tuple):
        return float(measured), None
    loss, accuracy = measured
    return float(loss), None if accuracy is None else float(accuracy)

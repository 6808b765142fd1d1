"""Run a script's callbacks on each new agreed model, and report what they measure."""

from __future__ import annotations

import copy
import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

from torch import nn

from torchbft.primitives.runspec import RunSpec
from torchbft.primitives.site_metrics import RoundMetrics
from torchbft.pytorch.links.client import NodeClient
from torchbft.pytorch.randomness import RoundRandomness
from torchbft.pytorch.round.measurement import Measured, Measurement, read_measured

OWN_REPORT_SECONDS = 5.0
"""How long the node may take to store this member's own report."""
POLL_SECONDS, NOTICE_SECONDS = 0.05, 5.0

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
        warn: Logs a message once.
        seeded: Give the callbacks the same random numbers at every member.
        is_private: The member trains with differential privacy.

    Attributes:
        on_round: The callbacks for each new agreed model.
        on_finish: The callbacks for the final one.
        public: The callbacks whose results a private member shares.
        latest_step: The step of the latest model that ``after_round`` has seen.
    """

    def __init__(
        self,
        run: RunSpec,
        node: NodeClient,
        model: nn.Module,
        randomness: RoundRandomness,
        inner_step: int,
        warn: Callable[[str], None],
        *,
        seeded: bool,
        is_private: bool,
    ) -> None:
        self._run = run
        self._node = node
        self._model = model
        self._randomness = randomness
        self._warn = warn
        self._seeded = seeded
        self._is_private = is_private
        self.public: list[Callback] = []
        self.on_round: list[Callback] = []
        self.on_finish: list[Callback] = []
        self.latest_step = inner_step
        self._latest_train_loss: float | None = None
        self._evaluated_step = 0
        self._framework_step = 0
        self._reported_round: int | None = None

    def take_callbacks(self, earlier: Evaluations) -> None:
        """Continue with the callbacks of an earlier session."""
        self.public = earlier.public
        self.on_round = earlier.on_round
        self.on_finish = earlier.on_finish

    def after_round(self, agreed: AgreedRound, train_loss: float | None) -> dict[str, float]:
        """Run the ``on_round`` callbacks, and return their metrics."""
        self.latest_step = agreed.inner_step
        self._latest_train_loss = train_loss
        return self._call(self.on_round, agreed, train_loss)

    def after_run(self, agreed: AgreedRound) -> None:
        """Run the ``on_finish`` callbacks."""
        self._call(self.on_finish, agreed, None)

    def measure(self, round: int) -> dict[str, float]:
        """Return what the ``on_round`` callbacks measure now, without reporting it."""
        values: dict[str, float] = {}
        for callback in self.on_round:
            if (measured := callback(round)) is not None:
                values |= read_measured(measured, self._warn).values
        return values

    def report(self, agreed: AgreedRound, found: Measurement) -> None:
        """Report the first evaluation that a framework makes of a model by itself."""
        if agreed.inner_step <= self._framework_step:
            return
        self._framework_step = agreed.inner_step
        if agreed.inner_step > self._evaluated_step:
            train_loss = self._latest_train_loss if agreed.inner_step == self.latest_step else None
            self._report_loss(agreed, found, train_loss, 0.0)
        self._report_metrics(agreed, found, is_public=not self._is_private)

    def site_metrics(self, me: str, round: int | None, timeout: float) -> RoundMetrics | None:
        """See ``Swarm.site_metrics``."""
        if (known := self._node.link.known_metrics()) is None:
            return None
        if round is None:
            round = max(known, default=0) if self._reported_round is None else self._reported_round
        began = time.monotonic()
        while True:
            found = (self._node.link.known_metrics() or {}).get(round)
            waited = time.monotonic() - began
            lacks_own = round == self._reported_round and not (found and me in found.sites)
            is_complete = found is not None and not (found.missing or lacks_own)
            if is_complete or waited >= max(timeout, OWN_REPORT_SECONDS * lacks_own):
                return copy.deepcopy(found)
            if waited >= NOTICE_SECONDS:
                self._warn(f"waiting for the other sites' metrics of round {round}")
            time.sleep(POLL_SECONDS)

    def _report_loss(
        self, agreed: AgreedRound, found: Measurement, train_loss: float | None, seconds: float
    ) -> None:
        if (loss := found.loss) is not None:
            self._evaluated_step = agreed.inner_step
            self._node.link.report(agreed.ledger_round, loss, found.accuracy, train_loss, seconds)

    def _report_metrics(self, agreed: AgreedRound, found: Measurement, *, is_public: bool) -> None:
        values = found.reportable(self._warn)
        if not self._run.format.reports_undefined_metrics:
            values = {name: value for name, value in values.items() if value is not None}
        if not values:
            return
        if self._run.shares_metrics and not is_public:
            self._warn(
                "metrics have no noise, so this differentially private member does not share them;"
                " if their data needs no protection, use swarm.on_round(function, public=True)"
            )
        self._reported_round = agreed.ledger_round
        self._node.link.report_metrics(
            agreed.ledger_round, values, found.samples, is_public=is_public
        )

    def _call(
        self, callbacks: Sequence[Callback], agreed: AgreedRound, train_loss: float | None
    ) -> dict[str, float]:
        metrics: dict[str, float] = {}
        merged: dict[bool, Measurement] = {}
        modes = [(module, module.training) for module in self._model.modules()]
        if callbacks and self._seeded:
            self._randomness.seed(bytes.fromhex(self._run.seed), "evaluate", agreed.round)
        for callback in callbacks:
            began = time.perf_counter()
            measured = callback(agreed.round)
            seconds = time.perf_counter() - began
            if measured is None:
                continue
            found = read_measured(measured, self._warn)
            self._report_loss(agreed, found, train_loss, seconds)
            metrics |= found.values
            is_public = not self._is_private or callback in self.public
            before = merged.get(is_public, found)
            merged[is_public] = Measurement(
                before.values | found.values, found.samples or before.samples
            )
        for is_public, found in merged.items():
            self._report_metrics(agreed, found, is_public=is_public)
        for module, is_training in modes:
            module.training = is_training
        self._randomness.restore()
        return metrics

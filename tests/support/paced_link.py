"""A one-member node whose steps, outcomes and interruptions follow a script."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from torchbft.primitives.runspec import RunSpec
from torchbft.pytorch.links.base import RoundPlan, RoundStart, RunOver, Signals
from torchbft.pytorch.solo import SoloNode


class ScriptedNode(SoloNode):
    """A node for overlap and unequal steps, whose signals follow a script.

    Args:
        steps: The steps of some rounds; the others are full.
        delay: With overlap, the steps after which an outcome arrives.
        cut: For some rounds, the steps after which the node ends them.
    """

    def __init__(
        self,
        run: RunSpec,
        steps: Mapping[int, int] | None = None,
        delay: int = 1,
        cut: Mapping[int, int] | None = None,
        **options: Any,
    ) -> None:
        super().__init__(run, **options)
        self._run, self._steps, self._delay, self._cut = run, steps or {}, delay, cut or {}
        self._round = self._taken = 0
        self.gave_up: list[tuple[int, int]] = []
        self.stopped_short: list[tuple[int, int]] = []

    def plan(self, round: int) -> RoundPlan:
        training, samples = self._run.training, self._run.data.samples
        size = training.accumulate * training.batch_size
        counts = [self._steps.get(number, training.inner_steps) for number in range(round + 1)]
        first, end = size * sum(counts[:-1]), size * sum(counts)
        positions = [index % samples for index in range(first, end)] if samples else None
        return RoundPlan(positions, counts[-1], first, bytes([round]))

    def next_round(self) -> RoundStart | RunOver:
        start = super().next_round()
        if isinstance(start, RunOver):
            return start
        self._round = start.round
        ahead = self.plan(start.round + 1) if self._run.training.is_overlapped else None
        return replace(start, **vars(self.plan(start.round)), ahead=ahead)

    def submit(self, round: int, *rest: Any) -> None:
        self._taken = 0
        if steps := rest[-1]:
            self.stopped_short.append((round, steps))
        super().submit(round, *rest)

    def signals(self) -> Signals:
        self._taken += 1
        is_cut = self._taken == self._cut.get(self._round)
        return Signals(self._taken >= self._delay, self._round if is_cut else -1)

    def give_up(self, round: int, steps: int) -> None:
        self._taken = 0
        self.gave_up.append((round, steps))
        self.abstain(round, "too slow")

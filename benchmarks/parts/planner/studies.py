"""The models on which the planner is fitted and checked, and what a schedule teaches them."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import msgspec
from support.results import Results

from parts.learning.one_machine import equivalent_steps, losses, tuned
from parts.learning.runs import Trial
from torchbft.runfile.planner.optimizers import ADAMW, MUON, OptimizerProfile
from torchbft.runfile.planner.timing import Schedule

LENGTHS = (1, 2, 4)
"""One machine's steps, as multiples of a member's."""


@dataclass(frozen=True)
class Study:
    """One model.

    Attributes:
        first_rate: Where the tuning of one machine begins.
        link: The link for which its plan is checked.
    """

    model: str
    steps: int
    first_rate: float
    members: int = 4
    uses_muon: bool = False
    link: str = "fast"

    @property
    def optimizer(self) -> OptimizerProfile:
        """The planner's profile of its inner optimizer."""
        return MUON if self.uses_muon else ADAMW


FITTED = {
    "llama32": Study("llama", 1200, 4e-3),
    "llama64": Study("llama64", 1200, 2e-3),
    "muon32": Study("llama", 2400, 8e-3, uses_muon=True),
    "muon64": Study("llama64", 840, 4e-3, uses_muon=True),
}
RANGED = {
    "gpt-muon": Study("gpt", 800, 2e-2, uses_muon=True),
    "llama96": Study("llama96", 1500, 2e-3),
    "llama48-muon": Study("llama48", 1500, 8e-3, uses_muon=True, link="slow"),
    "finetuning": Study("finetuning", 1200, 2e-3, link="slow"),
    "llama48": Study("llama48", 2000, 4e-3, link="home"),
    "llama128": Study("llama128", 600, 2e-3),
    "llama80-muon": Study("llama80", 1800, 4e-3, uses_muon=True),
    "finetuning-muon": Study("finetuning", 1000, 4e-3, uses_muon=True),
    "gpt": Study("gpt", 1600, 5e-3, link="slow"),
    "bible32-muon": Study("llama32", 1500, 8e-3, uses_muon=True, link="home"),
}
"""The planner's range follows from its errors on these, and in ``pretraining.py``."""
CHECKED = {
    "llama112": Study("llama112", 1200, 1e-3, link="slow"),
    "llama96-muon": Study("llama96", 1000, 8e-3, uses_muon=True, link="slow"),
    "long-finetuning": Study("finetuning", 2400, 2e-3),
    "llama80": Study("llama80", 2400, 2e-3, link="home"),
    "long-gpt-muon": Study("gpt", 2400, 2e-2, uses_muon=True),
}
"""Neither the law nor the range rests on these."""


class Baseline:
    """One tuned machine with all the data, against which members with its rate are measured."""

    def __init__(self, results: Results, study: Study, seed: int) -> None:
        self._results = results
        self.study = study
        first = Trial(study.model, study.first_rate, study.steps, seed)
        first = replace(first, uses_muon=study.uses_muon, anneals=study.uses_muon)
        self.trial = tuned(results, first)
        lengths = [x * study.steps for x in LENGTHS]
        found = losses(results, [replace(self.trial, steps=steps) for steps in lengths])
        self._alone = dict(zip(lengths, found, strict=True))

    def members(self, schedule: Schedule, stale_share: float, **tables: Any) -> Trial:
        """Return the members' run. ``tables`` replace those of its run file."""
        training = {
            "rounds": schedule.rounds,
            "inner_steps": schedule.inner_steps,
            "overlap": schedule.overlap,
        }
        settings = {"training": training, "aggregation": {"codec": schedule.codec.name}}
        momentum = self.study.optimizer.outer_momentum(schedule.inner_steps, stale_share)
        if (outer := schedule.codec.outer(momentum)) is not None:
            settings["outer"] = msgspec.to_builtins(outer)
        return replace(
            self.trial,
            steps=schedule.steps,
            members=self.study.members,
            settings=settings | tables,
            head_start=round(stale_share * schedule.inner_steps),
        )

    def step_speedups(self, trials: Sequence[Trial]) -> list[float]:
        """Return one machine's steps to each trial's loss, over a member's."""
        found = losses(self._results, trials)
        return [self.steps_to(loss) / x.steps for loss, x in zip(found, trials, strict=True)]

    def steps_to(self, loss: float) -> float:
        """Return one machine's steps to a loss. Beyond its longest run, the last gain goes on."""
        (short, high), (long, low) = sorted(self._alone.items())[-2:]
        if loss < low < high:
            return float(long * (long / short) ** ((low - loss) / (high - low)))
        return equivalent_steps(loss if math.isfinite(loss) else None, self._alone)[0]

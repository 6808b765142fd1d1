"""The models on which the planner is fitted and checked, and what a schedule teaches them."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import msgspec
from support.results import Results

from parts.learning.one_machine import equivalent_steps, losses, tuned
from parts.learning.runs import Trial
from torchbft.runfile.planner.timing import Schedule

LENGTHS = (1, 2, 4, 10)
"""One machine's steps, as multiples of a member's. Only those up to the members' number run."""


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


FITTED = {
    "llama32": Study("llama", 1200, 4e-3),
    "llama64": Study("llama64", 1200, 2e-3),
}
CHECKED = {
    "llama256": Study("llama256", 360, 1e-3, link="slow"),
    "muon": Study("llama", 720, 4e-3, uses_muon=True),
    "finetuning": Study("finetuning", 720, 2e-3, link="slow"),
    "skewed": Study("skewed", 1200, 2e-3),
    "ten": Study("llama", 600, 4e-3, members=10, link="slow"),
}


class Baseline:
    """One tuned machine with all the data, against which members with its rate are measured."""

    def __init__(self, results: Results, study: Study, seed: int) -> None:
        self._results = results
        self.study = study
        first = Trial(study.model, study.first_rate, study.steps, seed, uses_muon=study.uses_muon)
        self.trial = tuned(results, first)
        lengths = [x * study.steps for x in LENGTHS if x <= study.members]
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
        if (outer := schedule.codec.outer(stale_share)) is not None:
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
        return [
            _steps_to(loss, self._alone) / x.steps for loss, x in zip(found, trials, strict=True)
        ]


def _steps_to(loss: float, alone: Mapping[int, float]) -> float:
    """Beyond the longest run, the last doubling's gain is taken to go on."""
    (short, high), (long, low) = sorted(alone.items())[-2:]
    if loss < low < high:
        return float(long * (long / short) ** ((low - loss) / (high - low)))
    return equivalent_steps(loss if math.isfinite(loss) else None, alone)[0]

"""Compare the plan with a grid of other settings around it."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from support.results import Results

from parts.planner.studies import Baseline, Study
from parts.pretraining.scale import REAL_STEP_SECONDS, real_job
from torchbft.runfile.planner import timing
from torchbft.runfile.planner.codecs import PLANNED
from torchbft.runfile.planner.plan import Plan, best_plan
from torchbft.runfile.planner.summary import PlanSummary

TRAINING_SECONDS = 6000 * REAL_STEP_SECONDS


def grid(plan: Plan) -> list[Plan]:
    """Return the plan, then half and twice its rounds, the other codecs, and the other overlap.

    A smaller codec also gets twice the rounds, and a larger one half. So does a run that waits.
    """
    own = plan.schedule
    cells = [(factor, own.codec, own.overlap) for factor in (1, 0.5, 2)]
    for codec in (codec for codec in PLANNED if codec != own.codec):
        cells += [
            (factor, codec, own.overlap)
            for factor in (1, 2 if codec.bits < own.codec.bits else 0.5)
        ]
    cells += [(factor, own.codec, not own.overlap) for factor in (1, 0.5 if own.overlap else 2)]
    steps = plan.job.steps
    divisors = [rounds for rounds in range(1, steps + 1) if not steps % rounds]
    schedules = [own]
    for factor, codec, overlap in cells[1:]:
        rounds = min(divisors, key=lambda x, wanted=factor * own.rounds: abs(math.log(x / wanted)))
        schedules.append(timing.Schedule(rounds, steps // rounds, codec, overlap))
    return [Plan(plan.job, schedule) for schedule in dict.fromkeys(schedules)]


def measure(results: Results, studies: Mapping[str, Study], seeds: Sequence[int]) -> dict[str, Any]:
    """Return each model's grid, with the plan first."""
    rows = []
    for name, study in studies.items():
        job = replace(real_job(study.steps, study.link), members=study.members)
        plans = grid(best_plan(replace(job, step_seconds=TRAINING_SECONDS / study.steps)))
        for seed in seeds:
            baseline = Baseline(results, study, seed)
            trials = [baseline.members(plan.schedule, plan.stale_share) for plan in plans]
            cells = [
                {
                    "settings": PlanSummary.of(plan).describe_settings(),
                    "speedup": speedup * plan.training_share,
                }
                for plan, speedup in zip(plans, baseline.step_speedups(trials), strict=True)
            ]
            best = max(cell["speedup"] for cell in cells)
            row = {"model": name, "link": study.link, "seed": seed, "cells": cells}
            rows.append(
                row | {"forecast": plans[0].speedup_range, "over_best": best / cells[0]["speedup"]}
            )
    return {"rows": rows}


def lines(found: Mapping[str, Any]) -> Iterator[str]:
    """Yield the results as text."""
    for row in found["rows"]:
        low, high = row["forecast"]
        yield (
            f"{row['model']}, {row['link']} link: forecast {low:.2f} to {high:.2f}; the plan takes"
            f" {row['over_best']:.2f} times the best time"
        )
        yield from (f"  {cell['speedup']:.2f} with {cell['settings']}" for cell in row["cells"])

"""Compare the forecast with real members, and the plan with the other choice of overlap."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import islice
from typing import Any

from support.results import Results

from parts.planner.studies import Baseline, Study
from parts.pretraining import members, own_work
from parts.pretraining.scale import STEP_SECONDS, emulated_job
from torchbft.runfile.planner.plan import Choices, Plan, best_plan
from torchbft.runfile.planner.summary import PlanSummary


def plans(study: Study) -> tuple[Plan, Plan]:
    """Return the plan, and the one that the opposite of its overlap would get."""
    job = replace(emulated_job(study.steps, study.link), optimizer=study.optimizer)
    plan = best_plan(job)
    return plan, best_plan(job, Choices(overlaps=(not plan.schedule.overlap,)))


def measure(results: Results, studies: Mapping[str, Study], seeds: Sequence[int]) -> dict[str, Any]:
    """Return each model's two runs, with the plan first."""
    baselines = {
        (name, seed): Baseline(results, study, seed)
        for name, study in studies.items()
        for seed in seeds
    }
    runs = [(baseline, plan) for baseline in baselines.values() for plan in plans(baseline.study)]
    found = members.train_all(results, [_scenario(results, *run) for run in runs])
    cells = (_cell(*run, each) for run, each in zip(runs, found, strict=True))
    rows = []
    for name, seed in baselines:
        planned, other = islice(cells, 2)
        row = {"model": name, "link": studies[name].link, "seed": seed, "cells": [planned, other]}
        rows.append(row | {"over_other": other["speedup"] / planned["speedup"]})
    return {"rows": rows}


def _scenario(results: Results, baseline: Baseline, plan: Plan) -> members.Scenario:
    (work,) = results.map(own_work.measure, [(plan.schedule.codec.name,)], at_once=1)
    trial = replace(baseline.trial, steps=plan.schedule.steps)
    return members.Scenario(trial, baseline.study.link, plan.settings(), work)


def _cell(baseline: Baseline, plan: Plan, found: Mapping[str, Any]) -> dict[str, Any]:
    return {
        "settings": PlanSummary.of(plan).describe_settings(),
        "forecast": plan.speedup_range,
        "forecast_share": plan.training_share,
        "speedup": baseline.steps_to(found["loss"]) * STEP_SECONDS / found["seconds"],
        "training_share": plan.schedule.steps * STEP_SECONDS / found["seconds"],
    }


def lines(found: Mapping[str, Any]) -> Iterator[str]:
    """Yield the results as text."""
    for row in found["rows"]:
        yield (
            f"{row['model']}, {row['link']} link: the plan takes {row['over_other']:.2f} times as"
            " long as the other choice of overlap"
        )
        for cell in row["cells"]:
            low, high = cell["forecast"]
            yield (
                f"  {cell['speedup']:.2f} (forecast {low:.2f} to {high:.2f}), training for"
                f" {cell['training_share']:.0%} (forecast {cell['forecast_share']:.0%}) of the"
                f" time, with {cell['settings']}"
            )

"""Measure what a head start costs, with the plain merge and with the planned settings."""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import msgspec
from support.results import Results

from parts.planner.studies import Baseline, Study
from torchbft.primitives.runspec import NEW_OUTER
from torchbft.runfile.planner.codecs import COMPACT, TWO_BITS
from torchbft.runfile.planner.timing import Schedule

ROUNDS = 30
CELLS = ((COMPACT, 1.0), (TWO_BITS, 0.45))
"""The codec, and the share of a round that is a head start."""


def measure(results: Results, studies: Mapping[str, Study], seeds: Sequence[int]) -> dict[str, Any]:
    """Return the speed-ups in steps for each seed.

    A plain run keeps no deviation, and has the outer optimizer that ``--codec`` alone selects.
    """
    rows: dict[str, dict[str, list[float]]] = {}
    for name, study in studies.items():
        for seed in seeds:
            baseline = Baseline(results, study, seed)
            waiting = Schedule(ROUNDS, study.steps // ROUNDS, COMPACT, overlap=False)
            trials = {
                "no overlap": baseline.members(waiting, 0.0, outer=msgspec.to_builtins(NEW_OUTER))
            }
            for codec, stale in CELLS:
                planned = baseline.members(replace(waiting, codec=codec, overlap=True), stale)
                settings = {key: x for key, x in planned.settings.items() if key != "outer"}
                label = f"{codec.bits:.0f} bits, {stale:.0%} stale"
                trials[f"{label}, plain"] = replace(planned, settings=settings, merges_plainly=True)
                trials[f"{label}, planned"] = planned
            for label, speedup in zip(
                trials, baseline.step_speedups([*trials.values()]), strict=True
            ):
                rows.setdefault(name, {}).setdefault(label, []).append(speedup)
    return {"rows": rows}


def lines(found: Mapping[str, Any]) -> Iterator[str]:
    """Yield the results as text."""
    for name, cells in found["rows"].items():
        for label, speedups in cells.items():
            each = ", ".join(f"{x:.2f}" for x in speedups)
            yield f"{name}, {label}: speed-up in steps {statistics.fmean(speedups):.2f} ({each})"

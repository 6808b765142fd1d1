"""Fit the law of learning, and what each codec's round is worth."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict
from typing import Any

from scipy.optimize import least_squares
from support.results import Results

from parts.planner.studies import Baseline, Study
from torchbft.runfile.planner.codecs import COMPACT, MASK, TWO_BITS
from torchbft.runfile.planner.learning import LearningLaw
from torchbft.runfile.planner.timing import Schedule

CELLS = (
    (10, COMPACT, 0.0),
    (30, COMPACT, 0.0),
    (120, COMPACT, 0.0),
    (30, COMPACT, 0.35),
    (30, COMPACT, 1.0),
    (120, COMPACT, 0.7),
    (30, TWO_BITS, 0.35),
    (120, TWO_BITS, 0.7),
    (120, MASK, 0.3),
)
"""The rounds, the codec, and the share of a round that is a head start."""
LOSSY = (TWO_BITS.name, MASK.name)


def measure(results: Results, studies: Mapping[str, Study], seeds: Sequence[int]) -> dict[str, Any]:
    """Return the runs, and the constants with the least squares of relative errors."""
    rows = []
    for name, study in studies.items():
        for seed in seeds:
            baseline = Baseline(results, study, seed)
            trials = [
                baseline.members(Schedule(rounds, study.steps // rounds, codec, stale > 0), stale)
                for rounds, codec, stale in CELLS
            ]
            for (rounds, codec, stale), speedup in zip(
                CELLS, baseline.step_speedups(trials), strict=True
            ):
                cell = {
                    "members": study.members,
                    "rounds": rounds,
                    "codec": codec.name,
                    "stale": stale,
                }
                rows.append({"model": name, **cell, "speedup": speedup})

    def errors(values: Sequence[float]) -> list[float]:
        return [math.log(_forecast(values, row) / row["speedup"]) for row in rows]

    values = least_squares(errors, [1.0, 9.0, 1.0, 0.7, 0.2], bounds=(0, math.inf)).x.tolist()
    return {
        "law": asdict(LearningLaw(*values[:3])),
        "round_worth": dict(zip(LOSSY, values[3:], strict=True)),
        "rows": [row | {"fitted": _forecast(values, row)} for row in rows],
    }


def _forecast(values: Sequence[float], row: Mapping[str, Any]) -> float:
    worth = dict(zip(LOSSY, values[3:], strict=True)).get(row["codec"], 1.0)
    return LearningLaw(*values[:3]).speedup(row["members"], worth * row["rounds"], row["stale"])


def lines(found: Mapping[str, Any]) -> Iterator[str]:
    """Yield the results as text."""
    for row in found["rows"]:
        yield (
            f"{row['model']}, {row['rounds']} rounds, {row['codec']}, {row['stale']:.0%} stale:"
            f" speed-up in steps {row['speedup']:.2f}, fitted {row['fitted']:.2f}"
        )
    for name, value in (found["law"] | found["round_worth"]).items():
        yield f"{name}: {value:.3g}"

"""Fit the law of learning, and what each codec's round is worth."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict
from itertools import islice
from typing import Any, NamedTuple

from scipy.optimize import least_squares
from support.results import Results

from parts.planner.studies import Baseline, Study
from torchbft.runfile.planner.codecs import COMPACT, FIFTHS, TWO_BITS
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
    (30, TWO_BITS, 0.85),
    (120, TWO_BITS, 0.7),
    (30, FIFTHS, 0.85),
    (40, FIFTHS, 0.0),
    (60, FIFTHS, 0.85),
    (120, FIFTHS, 0.7),
)
"""The rounds, the codec, and the share of a round that is a head start."""
LOSSY = (TWO_BITS.name, FIFTHS.name)
FIRST_LAW = (1.0, 9.0, 1.0, 5.0)
FIRST_CODECS = (0.7, 0.2, 0.5)
"""Where the fit begins: each optimizer's ``LearningLaw``, each lossy codec's ``round_worth``, and
the ``stale_weight`` of the one with parts."""
MAX_LAW = (2.0, math.inf, math.inf, math.inf)
"""Runs of four members hardly determine ``member_worth``, and more would inflate larger runs."""


class Constants(NamedTuple):
    """What is fitted, by the name of the optimizer or the codec."""

    laws: dict[str, LearningLaw]
    round_worth: dict[str, float]
    stale_weight: dict[str, float]

    def forecast(self, row: Mapping[str, Any]) -> float:
        """Return a run's speed-up in steps."""
        rounds = self.round_worth.get(row["codec"], 1.0) * row["rounds"]
        stale = self.stale_weight.get(row["codec"], 1.0) * row["stale"]
        law = self.laws[row["optimizer"]]
        return law.speedup(row["members"], rounds, stale, row["inner_steps"])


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
                    "optimizer": study.optimizer.name,
                    "rounds": rounds,
                    "inner_steps": study.steps // rounds,
                    "codec": codec.name,
                    "stale": stale,
                }
                rows.append({"model": name, **cell, "speedup": speedup})

    return _fit(rows)


def _fit(rows: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    optimizers = list(dict.fromkeys(row["optimizer"] for row in rows))

    def constants(values: Sequence[float]) -> Constants:
        rest = iter(map(float, values))
        laws = {name: LearningLaw(*islice(rest, len(FIRST_LAW))) for name in optimizers}
        worth = {name: next(rest) for name in LOSSY}
        return Constants(laws, worth, {FIFTHS.name: next(rest)})

    def errors(values: Sequence[float]) -> list[float]:
        return [math.log(constants(values).forecast(row) / row["speedup"]) for row in rows]

    first = FIRST_LAW * len(optimizers) + FIRST_CODECS
    most = MAX_LAW * len(optimizers) + (1.0,) * len(FIRST_CODECS)
    fitted = constants(least_squares(errors, first, bounds=(0, most)).x)
    return fitted._asdict() | {
        "laws": {name: asdict(law) for name, law in fitted.laws.items()},
        "rows": [{**row, "fitted": fitted.forecast(row)} for row in rows],
    }


def lines(found: Mapping[str, Any]) -> Iterator[str]:
    """Yield the results as text."""
    for row in found["rows"]:
        yield (
            f"{row['model']}, {row['rounds']} rounds, {row['codec']}, {row['stale']:.0%} stale:"
            f" speed-up in steps {row['speedup']:.2f}, fitted {row['fitted']:.2f}"
        )
    for optimizer, law in found["laws"].items():
        for name, value in law.items():
            yield f"{optimizer}, {name}: {value:.3g}"
    for name in ("round_worth", "stale_weight"):
        for codec, value in found[name].items():
            yield f"{codec}, {name}: {value:.3g}"

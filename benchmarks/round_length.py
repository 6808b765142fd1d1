"""Check that the round length which a member advises reaches a target quality sooner.

    python benchmarks/round_length.py --json

Four real members train a perceptron on Fashion-MNIST, with steps as short as a GPU's. They share
one shaped loopback device with four times a link's rate. All runs have the same number of steps,
and the target is the accuracy that one machine with all data has after that many.

Seconds are wall time. Needs Linux, root, iproute2 and Debian's dataset-fashion-mnist.
"""

from __future__ import annotations

import argparse
import json
from dataclasses import replace
from pathlib import Path
from typing import Any

from finetuning import StoredRuns
from parts.finetuning import summary
from parts.finetuning.sites import Case
from support.host import Host

STEPS = 3000
DEFAULT, *LONGER = 20, 100, 500


def compare(runs: StoredRuns, case: Case) -> dict[str, Any]:
    """Return the seconds to the target and the final accuracy, by round length."""

    def rows_with(steps: int) -> list[dict[str, float]]:
        return runs.rows(replace(case, inner_steps=steps, rounds=STEPS // steps))

    alone = runs.rows(replace(case, method="pooled", mbit=0, inner_steps=100, rounds=STEPS // 200))
    target = summary.final_score(alone)
    advice = (row["advised_steps"] for row in rows_with(DEFAULT))
    advised = int(next(filter(None, advice), DEFAULT))
    found: dict[str, Any] = {"target": target, "advised": advised}
    curves = {str(steps): rows_with(steps) for steps in sorted({DEFAULT, advised, *LONGER})}
    for name, rows in {"one_machine": alone, **curves}.items():
        row = summary.at_target(rows, target)
        found[name] = {"seconds": row and row["elapsed"], "accuracy": rows[-1]["quality"]}
    return found


def main() -> None:
    """Compare the round lengths on each link."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--mbit", nargs="+", type=int, default=[100, 1000])
    parser.add_argument("--alpha", type=float, default=0.0, help="of a Dirichlet split; 0 is IID")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--results", type=Path, default=Path("runs/round_length/results.jsonl"))
    parser.add_argument("--json", action="store_true")
    given = parser.parse_args()
    host = Host()
    runs = StoredRuns(given.results)
    case = Case("perceptron", given.alpha, "torchbft", given.seed)
    found = {f"{mbit} Mbit/s": compare(runs, replace(case, mbit=mbit)) for mbit in given.mbit}
    print(json.dumps(found | host.report(), indent=None if given.json else 2))


if __name__ == "__main__":
    main()

"""One of four sites has an ordinary bug, or attacks: what does that cost, and who is named?

    python benchmarks/faults.py --data DIR
    python benchmarks/faults.py --only iid --seeds 20 21 22 23

The jobs and DIR are those of sites.py, and torchbft has the defaults for private data. A fault
begins in the first round or in the middle of the run. Its cost is in points against the three other
sites alone, as the mean and the worst of the jobs other than masks. The same run without a track
record stands beside it. A fault is named if its site has a finding within five rounds. The
thresholds were chosen on seeds below 12.

Each run is stored as it ends, so an interrupted benchmark resumes.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from pathlib import Path
from statistics import fmean
from typing import Any

from parts.arena.runs import HONEST_ALONE, NO_ATTACK
from parts.sites import jobs, plan
from parts.sites.faults import ATTACKS, BUGS, play_fault
from parts.sites.runs import play
from support.arguments import argument_parser
from support.results import Results

SMALL_JOBS = [name for name in jobs.JOBS if name not in plan.LARGE_JOBS]
FAULTS = [
    (NO_ATTACK, False),
    *((fault, is_late) for fault in (*BUGS, "reverse") for is_late in (False, True)),
    *((attack, False) for attack in ATTACKS if attack != "reverse"),
]
COSTLY = 1.0
FRAGILE = "masks"
"""This job can lose everything, which would hide the others in a mean."""

Runs = Mapping[tuple[str, int], Mapping[str, Any]]
"""One fault's results, by job and seed."""


def summarize(runs: Runs, references: Mapping[tuple[str, int], float]) -> dict[str, Any]:
    """Return a fault's figures, given the quality of the other sites alone."""

    def costs(key: str) -> dict[str, float]:
        lost = {case: references[case] - run[key] for case, run in runs.items()}
        return {job: fmean(x for (name, _), x in lost.items() if name == job) for job, _ in runs}

    costly = [run for case, run in runs.items() if references[case] - run["quality"] > COSTLY]
    return {
        "cost": costs("quality"),
        "cost_without_record": costs("quality_without_record"),
        "runs": len(runs),
        "named": sum(run["is_named"] for run in runs.values()),
        "right_cause": sum(run["has_right_cause"] for run in runs.values()),
        "costly": len(costly),
        "costly_named": sum(run["is_named"] for run in costly),
        "honest_named": sum(bool(run["wrong_findings"]) for run in runs.values()),
        "faulty_out": fmean(run["faulty_out"] for run in runs.values()),
        "honest_out": fmean(run["honest_out"] for run in runs.values()),
    }


def _mean_and_worst(costs: Mapping[str, float]) -> str:
    usual = [cost for job, cost in costs.items() if job != FRAGILE]
    return f"{fmean(usual):.1f}, {max(usual):.1f}" if usual else ""


def table(found: Mapping[str, Mapping[str, Any]]) -> Iterator[str]:
    """Yield the lines of a Markdown table."""
    yield (
        f"| Fault | Cost | Without the record | On `{FRAGILE}` | Named | With the right cause"
        " | Costly runs named | An honest site named | Rounds out: faulty, honest |"
    )
    yield "|---" * 9 + "|"
    for fault, row in found.items():
        cells = [
            _mean_and_worst(row["cost"]),
            _mean_and_worst(row["cost_without_record"]),
            f"{row['cost'][FRAGILE]:.0f}" if FRAGILE in row["cost"] else "",
            f"{row['named']} of {row['runs']}",
            row["right_cause"],
            f"{row['costly_named']} of {row['costly']}",
            row["honest_named"],
            f"{100 * row['faulty_out']:.0f} %, {100 * row['honest_out']:.0f} %",
        ]
        yield f"| {' | '.join(map(str, (fault, *cells)))} |"


def main() -> None:
    """Run what is missing, and print the table."""
    parser = argument_parser(__doc__)
    parser.add_argument("--data", type=Path, help="the directory of the hospitals' files")
    parser.add_argument("--only", nargs="+", choices=jobs.JOBS, metavar="JOB", help="these jobs")
    parser.add_argument("--seeds", type=int, nargs="+", default=[plan.FIRST_SEED + 1])
    parser.add_argument("--jobs", type=int, default=2, help="processes")
    parser.add_argument("--results", type=Path, default=Path("runs/faults"))
    given = parser.parse_args()
    names = given.only or [name for name in SMALL_JOBS if given.data or name != "hospitals"]
    if "hospitals" in names and (error := jobs.hospital_files_error(given.data)):
        parser.error(error)

    results = Results(given.results, given.jobs)
    data = str(given.data or "")
    cases = [(name, seed) for name in names for seed in given.seeds]
    calls = [
        (x, plan.usual_prior(x), "torchbft", HONEST_ALONE, seed, "", data) for x, seed in cases
    ]
    references = {
        case: fmean(x for x in alone["torchbft"] if x is not None)
        for case, alone in zip(cases, results.map(play, calls), strict=True)
    }
    calls = [(name, *fault, seed, data) for fault in FAULTS for name, seed in cases]
    played = iter(results.map(play_fault, calls))
    found = {
        f"`{fault}`{', late' * is_late}": summarize({x: next(played) for x in cases}, references)
        for fault, is_late in FAULTS
    }
    print(json.dumps(found) if given.json else "\n".join(table(found)))


if __name__ == "__main__":
    main()

"""Four members pretrain a language model. How much sooner than one machine do they reach its loss?

    python benchmarks/pretraining.py [--json]
    python benchmarks/pretraining.py --short
    python benchmarks/pretraining.py --parts work

The benchmark stands for a model of 124M parameters, whose step takes a third of a second, on links
of 1 Gbit/s (``fast``) and 100 Mbit/s (``slow``). The members have the settings that
``torchbft init --steps`` plans for that job, with screening. Time runs from the first step to the
signed final model, and is compared with one machine's time to the same held-out loss.

The processes, the protocol, TCP and the learning are real. These things are emulated:

* The model is a Llama of width 64 that reads the Bible. Each step is padded to 0.1 s, as on a
  device of the member's own. A judge's forward pass takes a third of that.
* The links have 25 ms of one-way delay, and no loss. A float32 copy of the small model, with its
  ballast, crosses them in as many steps as the real model would: 12 and 120.
* torchbft's own work is measured with 25M parameters, and charged for 124M (part ``work``).

One machine gets a tuned rate, and the better of more steps and a larger batch. DDP has that batch's
rate. DiLoCo gets tuned rounds and outer settings. These three learn without padding. DDP's step and
DiLoCo's exchange are timed on the links (part ``trusted``).

Needs Linux, root, iproute2 and Debian's bible-kjv. ``make torchft`` installs DiLoCo's library.
``--out`` gets a plot and the finished runs, so an interrupted benchmark resumes. After changing
code, pass ``--retrain``. ``--short`` trains a tenth of the steps on both links, and nothing else.
"""

from __future__ import annotations

import argparse
import json
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
from parts.pretraining import members, own_work, references, report, trusted
from parts.pretraining.members import Scenario
from parts.pretraining.references import OneMachine
from parts.pretraining.scale import (
    LINKS,
    MEMBERS,
    STEP_SECONDS,
    emulated_seconds,
    real_job,
)
from parts.wan.network import support_error
from support.host import Host
from support.results import Results

from torchbft.runfile.planner.codecs import FLOAT32, PLANNED
from torchbft.runfile.planner.plan import best_plan

STEPS, SHORT_STEPS = 6000, 600
SCENARIOS = {
    "fast": ("fast", ""),
    "slow": ("slow", ""),
    "attacker": ("fast", "attacker"),
    "staller": ("fast", "staller"),
    "killed": ("fast", "killed"),
}
"""The link and the event of each run with real members."""
SWARMS_AT_ONCE = 2
"""Members mostly sleep. What they lose to each other's CPU time counts against them."""
PARTS = (*SCENARIOS, "trusted", "work")
TORCHFT = Path(__file__).parent.parent / ".tools/torchft"

Row = dict[str, Any]


def member_rows(results: Results, alone: OneMachine, names: list[str]) -> list[Row]:
    """Run the members with planned settings."""
    rows = []
    scenarios = []
    for link, event in map(SCENARIOS.get, names):
        plan = best_plan(real_job(alone.member.steps, link))
        (work,) = results.map(own_work.measure, [(plan.schedule.codec.name,)], at_once=1)
        trial = replace(alone.member, steps=plan.schedule.steps)
        scenarios.append((Scenario(trial, link, plan.settings(), work, event),))
        forecast = {"seconds": emulated_seconds(plan.seconds), "speedup": plan.speedup_range}
        about = {"method": "torchbft", "link": link, "event": event, "forecast": forecast}
        rows.append(about | {"settings": msgspec.to_builtins(plan.settings())})
    found = results.map(members.train, scenarios, at_once=SWARMS_AT_ONCE)
    return [compared(row | each, alone) for row, each in zip(rows, found, strict=True)]


def trusted_rows(results: Results, alone: OneMachine) -> list[Row]:
    """Return DDP's row, and that of the fastest DiLoCo, for each link."""
    steps = alone.member.steps
    ddp_loss = alone.larger_batch[MEMBERS]
    tuning = references.diloco_runs(results, alone.member)
    library = trusted.diloco_library()
    rows = []
    for link in LINKS:
        calls = [("ddp", link), (library, link)]
        step, exchange = results.map(trusted.seconds, calls, at_once=1)
        rows.append(
            compared(
                {"method": "DDP", "link": link, "loss": ddp_loss, "seconds": steps * step}, alone
            )
        )
        about = {"method": f"DiLoCo ({library})", "link": link, "exchange_seconds": exchange}
        tried = [
            about | run | {"seconds": steps * STEP_SECONDS + run["rounds"] * exchange}
            for run in tuning
        ]
        rows.append(max((compared(row, alone) for row in tried), key=lambda row: row["speedup"]))
    return rows


def compared(row: Row, alone: OneMachine) -> Row:
    """Add one machine's time to the row's loss, and the ratios that follow from it."""
    training = alone.member.steps * STEP_SECONDS
    seconds, estimate = alone.seconds_to(row["loss"])
    return row | {
        "one_machine_seconds": seconds,
        "estimate": estimate,
        "step_speedup": seconds / training,
        "training_share": training / row["seconds"],
        "speedup": seconds / row["seconds"],
    }


def run(options: argparse.Namespace) -> Row:
    """Measure the chosen parts."""
    results = Results(options.out, options.jobs)
    if options.retrain:
        results.forget(members.train, own_work.measure)
    found: Row = {"seed": options.seed, "steps": options.steps, "rows": []}
    if "work" in options.parts:
        codecs = [codec.name for codec in (FLOAT32, *PLANNED)]
        work = results.map(own_work.measure, [(name,) for name in codecs], at_once=1)
        found["work"] = dict(zip(codecs, work, strict=True))
    if options.parts == ["work"]:
        return found
    alone = references.one_machine(results, options.steps, options.seed)
    found["one_machine"] = {
        name: getattr(alone, name) for name in ("more_steps", "larger_batch", "rates")
    }
    found["rows"] += member_rows(results, alone, [x for x in SCENARIOS if x in options.parts])
    if "trusted" in options.parts:
        found["rows"] += trusted_rows(results, alone)
    return found


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--parts", nargs="+", choices=PARTS)
    add("--short", action="store_true", help="for daily work")
    add("--steps", type=int, help=f"of each member; default: {STEPS}")
    add("--seed", type=int, default=7)
    add("--jobs", type=int, default=2, help="runs at the same time")
    add("--out", type=Path, default=Path("runs/pretraining"))
    add("--retrain", action="store_true", help="ignore torchbft's stored results, but no others")
    add("--json", action="store_true")
    options = parser.parse_args()
    options.steps = options.steps or (SHORT_STEPS if options.short else STEPS)
    options.parts = options.parts or [*(("fast", "slow") if options.short else PARTS)]
    if options.steps < max(references.DILOCO_ROUNDS) or options.jobs < 1:
        parser.error(f"needs at least {max(references.DILOCO_ROUNDS)} --steps and 1 of --jobs")
    if options.parts != ["work"] and (reason := support_error(nat=False)):
        parser.error(reason)
    sys.path.append(str(TORCHFT))
    host = Host()
    found = run(options) | {"host": host.report()}
    if found["rows"]:
        report.plot(found, options.out / "pretraining.svg")
    print(json.dumps(found, indent=2) if options.json else report.describe(found))


if __name__ == "__main__":
    main()

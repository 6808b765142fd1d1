"""Four members pretrain a language model. How much sooner than one machine do they reach its loss?

    python benchmarks/pretraining.py [--json]
    python benchmarks/pretraining.py --short
    python benchmarks/pretraining.py --parts work

The benchmark stands for a model of 124M parameters, whose step takes a third of a second, on links
of 1 Gbit/s (``fast``), 100 Mbit/s (``slow``) and 10 Mbit/s (``home``). The members use Muon, and
have the settings that ``torchbft init --steps`` plans for that job, with screening. Time runs from
the first step to the signed final model, and is compared with the best single machine's time to the
same held-out loss. The parts that begin with ``adamw`` have AdamW at the members and that machine.

The processes, the protocol, TCP and the learning are real. These things are emulated:

* The model is a Llama of width 64 that reads the Bible. Each step is padded to 0.1 s, as on a
  device of the member's own. A judge's forward pass takes a third of that.
* The links have 25 ms of one-way delay, and no loss. A float32 copy of the small model, with its
  ballast, crosses them in as many steps as the real model would: 12, 120 and 1,200.
* torchbft's own work is measured with 25M parameters, and charged for 124M (part ``work``).

One machine gets Muon, a tuned rate, the better of more steps and a larger batch, and an outer
momentum if that helps. It is tuned on the first seed. DDP has that batch's settings. DiLoCo gets
Muon, tuned rounds and outer settings, and the learning of float32 for the traffic of four bits.
These three learn without padding. DDP's step and DiLoCo's exchange are timed on the links (part
``trusted``). Only the honest runs with Muon are repeated on further seeds.

Needs Linux, root, iproute2 and Debian's bible-kjv. ``make torchft`` installs DiLoCo's library.
``--out`` gets a plot and the finished runs, so an interrupted benchmark resumes. After changing
code, pass ``--retrain``. ``--short`` trains a tenth of the steps on two links and one seed.
"""

from __future__ import annotations

import argparse
import json
import sys
from dataclasses import asdict, replace
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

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
from support.arguments import argument_parser
from support.host import Host
from support.results import Results

from torchbft.runfile.planner.codecs import FLOAT32, PLANNED
from torchbft.runfile.planner.optimizers import ADAMW, MUON
from torchbft.runfile.planner.plan import best_plan

STEPS, SHORT_STEPS = 6000, 600
SEEDS = (7, 8, 9)


class Part(NamedTuple):
    """A run with real members."""

    link: str
    event: str = ""
    uses_muon: bool = True


SCENARIOS = {
    "fast": Part("fast"),
    "slow": Part("slow"),
    "home": Part("home"),
    "attacker": Part("fast", "attacker"),
    "home-attacker": Part("home", "attacker"),
    "staller": Part("fast", "staller"),
    "killed": Part("fast", "killed"),
    "adamw": Part("fast", uses_muon=False),
    "adamw-slow": Part("slow", uses_muon=False),
}
DILOCO_BITS = 4
PARTS = (*SCENARIOS, "trusted", "work")
TORCHFT = Path(__file__).parent.parent / ".tools/torchft"

Row = dict[str, Any]


def member_rows(results: Results, runs: list[tuple[Part, OneMachine]]) -> list[Row]:
    """Run the members with planned settings, each against its machine."""
    rows = []
    scenarios = []
    for part, alone in runs:
        optimizer = MUON if part.uses_muon else ADAMW
        plan = best_plan(replace(real_job(alone.member.steps, part.link), optimizer=optimizer))
        (work,) = results.map(own_work.measure, [(plan.schedule.codec.name,)], at_once=1)
        trial = replace(alone.member, steps=plan.schedule.steps)
        scenarios.append(Scenario(trial, part.link, plan.settings(), work, part.event))
        forecast = {"seconds": emulated_seconds(plan.seconds), "speedup": plan.speedup_range}
        about = {"method": "torchbft", "link": part.link, "event": part.event, "forecast": forecast}
        rows.append(about | {"settings": msgspec.to_builtins(plan.settings())})
    found = members.train_all(results, scenarios)
    cells = zip(rows, found, runs, strict=True)
    return [compared(row | each, alone) for row, each, (_, alone) in cells]


def trusted_rows(results: Results, alone: OneMachine) -> list[Row]:
    """Return DDP's row, and that of the fastest DiLoCo, for each link."""
    steps = alone.member.steps
    ddp_loss = alone.larger_batch[MEMBERS]
    tuning = references.diloco_runs(results, alone.member)
    library = trusted.diloco_library()
    rows = []
    for link in LINKS:
        if link != "home":  # where one step takes three minutes
            (step,) = results.map(trusted.seconds, [("ddp", link)], at_once=1)
            ddp = {"method": "DDP", "link": link, "loss": ddp_loss, "seconds": steps * step}
            rows.append(compared(ddp, alone))
        (exchange,) = results.map(trusted.seconds, [(library, link, DILOCO_BITS)], at_once=1)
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
        "optimizer": "Muon" if alone.member.uses_muon else "AdamW",
        "seed": alone.member.seed,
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
    found: Row = {"seeds": options.seeds, "steps": options.steps, "rows": []}
    if "work" in options.parts:
        codecs = [codec.name for codec in (FLOAT32, *PLANNED)]
        work = results.map(own_work.measure, [(name,) for name in codecs], at_once=1)
        found["work"] = dict(zip(codecs, work, strict=True))
    if options.parts == ["work"]:
        return found
    first = options.seeds[0]

    @cache
    def machine(seed: int, *, uses_muon: bool) -> OneMachine:
        recipes = references.tune(results, options.steps, first, uses_muon=uses_muon)
        alone = references.one_machine(results, recipes, seed)
        found["machines"].append(msgspec.to_builtins(alone) | {"recipes": asdict(recipes)})
        return alone

    found["machines"] = []
    runs = [
        (part, machine(seed, uses_muon=part.uses_muon))
        for seed in options.seeds
        for name, part in SCENARIOS.items()
        if name in options.parts and (seed == first or (part.uses_muon and not part.event))
    ]
    found["rows"] += member_rows(results, runs)
    if "trusted" in options.parts:
        found["rows"] += trusted_rows(results, machine(first, uses_muon=True))
    return found


def main() -> None:
    """Run the benchmark."""
    parser = argument_parser(__doc__)
    add = parser.add_argument
    add("--parts", nargs="+", choices=PARTS)
    add("--short", action="store_true", help="for daily work")
    add("--steps", type=int, help=f"of each member; default: {STEPS}")
    add("--seeds", "--seed", nargs="+", type=int, help=f"default: {SEEDS}")
    add("--jobs", type=int, default=2, help="runs at the same time, also timed ones")
    add("--out", type=Path, default=Path("runs/pretraining"))
    add("--retrain", action="store_true", help="ignore torchbft's stored results, but no others")
    options = parser.parse_args()
    options.steps = options.steps or (SHORT_STEPS if options.short else STEPS)
    options.seeds = options.seeds or SEEDS[: 1 if options.short else None]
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

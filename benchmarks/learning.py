"""Measure how much faster honest members learn than one machine. ``arena.py`` adds attackers.

The speed-up is the number of steps that one machine needs for the same validation loss, over each
member's steps. One machine is trained for several lengths, with the schedule stretched to each. Its
learning rate is tuned first, at the members' number of steps, and all runs use that rate.

* ``muon``: one machine with Muon for the matrices, since torchbft's outer step orthogonalizes too.
* ``synchronous``: data parallelism, with the better of that rate and twice that rate.
* ``diloco``: a plain mean and kept inner state, with the better of two fixed outer settings.
* ``dense``, ``compact``, ``mask``, ``sparseloco``: torchbft, untuned, with the settings that
  ``torchbft init`` writes for that codec. ``dense`` is ``float32``.

Each figure comes from one seed, and seeds differ by about 0.02 in loss. The model
``gpt`` needs Debian's bible-kjv. Finished runs are kept in ``--out``
under their settings, so an interrupted benchmark resumes. After changing code, pass ``--retrain``.

    python benchmarks/learning.py --json
    python benchmarks/learning.py --models llama --schemes dense mask:parts=2

The GPT is the built-in task ``kjv``. The Llama reads the source of Python's standard library, so
its figures depend on the Python build; the published ones are from 3.11.7. Members train with
batches of 8, AdamW and a cosine schedule. A speed-up with "≥" means that even the longest run on
one machine did not reach that loss.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import math
import os
import platform
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import asdict, dataclass, replace
from itertools import product
from pathlib import Path
from typing import Any

import msgspec
import torch
from parts.learning.models import LEARNING_RATES
from parts.learning.one_machine import equivalent_steps
from parts.learning.report import format_loss, format_report, plot_model, plot_speedups
from parts.learning.runs import Trial, train
from support.arguments import argument_parser
from support.host import Host
from support.results import process_pool

from torchbft.bench.plots import prepare_plots
from torchbft.primitives.errors import ConfigError
from torchbft.pytorch.solo import local_run
from torchbft.tensors.pipeline import UpdatePipeline

REFERENCES = ("muon", "synchronous", "diloco")
SCHEMES = ("dense", "compact", "mask", "sparseloco")
STEPS = {"gpt": 800, "llama": 400}
"""The optimizer steps of each member, by model."""
LENGTHS = (0.5, 1, 1.5, 2, 3, 4, 6)
"""The lengths of the one-machine runs, as multiples of a member's steps."""
TIE = 0.005
"""Learning rates tie if their losses are this close, so that rounding does not choose the rate."""
DILOCO_SETTINGS = ((0.7, 0.5), (0.8, 0.7))
"""Outer learning rates and Nesterov momenta. The DiLoCo paper's (0.7, 0.9) is far worse in runs
this short."""

Result = dict[str, Any]


@dataclass(frozen=True)
class Cell:
    """A row of the report: the best of its variants."""

    scheme: str
    variants: dict[str, Trial]
    inner_steps: int | None = None


def main(arguments: Sequence[str] | None = None) -> int:
    """Train whatever is not in ``--out`` yet, and print the results."""
    args, host = _parse_arguments(arguments), Host()
    report: Result = {"seed": args.seed, "notes": []}
    try:
        prepare_plots(args.out)
        report["models"] = {name: study_model(name, args) for name in args.models}
    except (ConfigError, msgspec.ValidationError) as error:
        print(error, file=sys.stderr)
        return 1
    report["plots"] = [
        str(plot_model(name, study, axis, args.out / f"{name}-{axis}.png"))
        for name, study in report["models"].items()
        for axis in ("tokens", "bytes")
        if axis == "tokens" or any(row["members"] > 1 for row in study["rows"])
    ]
    for name, study in report["models"].items():
        report["plots"].append(str(plot_speedups(study, args.out / f"{name}-speedup.png")))
    versions = {"python": platform.python_version(), "torch": torch.__version__}
    report["host"] = host.report() | versions  # the text of llama depends on Python's version
    print(json.dumps(report) if args.json else format_report(report))
    return 0


def study_model(name: str, args: argparse.Namespace) -> Result:
    """Tune one machine, then return its losses and a row for each selected cell."""
    steps = args.steps or STEPS[name]
    rates = {f"{rate:g}": Trial(name, rate, steps, args.seed) for rate in LEARNING_RATES[name]}
    tuning = Cell("alone", {f"rate {rate}": trial for rate, trial in rates.items()})
    (tuned,) = run_cells([tuning], args)
    best = min(map(_badness, tuned.values()))
    chosen = next(key for key, result in tuned.items() if _badness(result) <= best + TIE)
    base = tuning.variants[chosen]
    lengths = [replace(base, steps=math.ceil(factor * steps)) for factor in LENGTHS]
    ladder = Cell("alone", {f"{trial.steps} steps": trial for trial in lengths})
    cells = [cell for scheme in args.schemes for cell in plan_cells(scheme, base, args)]
    stretched, *results = run_cells([ladder, *cells], args)
    alone = {trial.steps: stretched[key]["loss"] for key, trial in ladder.variants.items()}
    rows = [_row(tuning, {chosen: tuned[chosen]}, alone)]
    rows += [_row(*each, alone) for each in zip(cells, results, strict=True)]
    return {
        "parameters": rows[0]["parameters"],
        "steps": steps,
        "learning_rate": base.learning_rate,
        "tuning": {rate: tuned[f"rate {rate}"]["loss"] for rate in sorted(rates, key=float)},
        "alone": alone,
        "rows": rows,
    }


def plan_cells(scheme: str, base: Trial, args: argparse.Namespace) -> Iterator[Cell]:
    """Yield the selected cells of a scheme. ``base`` is the tuned one-machine trial."""
    if scheme == "muon":
        yield Cell(scheme, {"muon": replace(base, uses_muon=True)})
    elif scheme == "synchronous":
        rates = base.learning_rate, 2 * base.learning_rate
        for members in args.members:
            trials = {f"rate {r:g}": replace(base, members=members, learning_rate=r) for r in rates}
            yield Cell(scheme, trials)
    else:
        for members, inner_steps in product(args.members, args.inner_steps):
            trials = _variants(scheme, replace(base, members=members), inner_steps, args.outer)
            yield Cell(scheme, trials, inner_steps)


def run_cells(cells: Sequence[Cell], args: argparse.Namespace) -> list[dict[str, Result]]:
    """Return the result of each cell's variants, training those that are not stored."""
    pending = [
        (cell, variant, trial)
        for cell in cells
        for variant, trial in cell.variants.items()
        if not _path(args.out, trial).exists()
        or (args.retrain and cell.scheme not in ("alone", *REFERENCES))
    ]
    with ExitStack() as stack:
        run: Any = map
        if args.jobs > 1 and len(pending) > 1:
            run = stack.enter_context(process_pool(args.jobs)).map
        results = run(_train_and_store, [args.out] * len(pending), [each[2] for each in pending])
        for done, ((cell, variant, trial), result) in enumerate(zip(pending, results, strict=True)):
            inner = f" H={cell.inner_steps}" if cell.inner_steps else ""
            name = f"{trial.model} {cell.scheme} n={trial.members}{inner}, {variant}"
            outcome = f"{format_loss(result['loss'])} in {result['cpu_seconds']:.0f} CPU s"
            print(f"[{done + 1}/{len(pending)}] {name}: {outcome}", file=sys.stderr)
    return [
        {key: json.loads(_path(args.out, each).read_text()) for key, each in cell.variants.items()}
        for cell in cells
    ]


def _variants(
    scheme: str, base: Trial, inner_steps: int, outer: dict[str, Any]
) -> dict[str, Trial]:
    training = {"inner_steps": inner_steps, "rounds": base.steps // inner_steps}
    if scheme == "diloco":
        trusted = {"f": 0, "aggregation": {"rule": "mean"}, "training": training}
        return {
            f"outer rate {rate}, momentum {momentum}": _spell_out(
                base, trusted | {"outer": {"learning_rate": rate, "momentum": momentum}}, {}
            )
            for rate, momentum in DILOCO_SETTINGS
        }
    aggregation = {} if scheme == "dense" else {"codec": scheme}
    return {"untuned": _spell_out(base, {"aggregation": aggregation, "training": training}, outer)}


def _spell_out(base: Trial, given: dict[str, Any], outer: dict[str, Any]) -> Trial:
    """Add the presets to the settings, so that a result is not reused after one of them changed."""
    run = local_run(base.members, **given)
    UpdatePipeline.from_run(run)  # rejects an unknown codec
    keys = ("version", "aggregation", "outer", "training")
    settings = given | {key: msgspec.to_builtins(getattr(run, key)) for key in keys}
    return replace(base, settings=settings | {"outer": settings["outer"] | outer})


def _row(cell: Cell, results: dict[str, Result], alone: Mapping[int, float | None]) -> Result:
    variant = min(results, key=lambda key: _badness(results[key]))
    trial, result = cell.variants[variant], results[variant]
    steps, kind = equivalent_steps(result["loss"], alone)
    return {
        "scheme": cell.scheme,
        "members": trial.members,
        "inner_steps": cell.inner_steps,
        "speedup": steps / trial.steps,
        "speedup_kind": kind,
        "variant": variant,
        "tried": {key: each["loss"] for key, each in results.items()},
        "settings": trial.settings,
    } | result


def _badness(result: Result) -> float:
    return math.inf if result["loss"] is None else float(result["loss"])


def _path(directory: Path, trial: Trial) -> Path:
    key = json.dumps(asdict(trial), sort_keys=True)
    return directory / f"{hashlib.sha256(key.encode()).hexdigest()[:16]}.json"


def _train_and_store(directory: Path, trial: Trial) -> Result:
    torch.set_num_threads(1)
    result, path = train(trial), _path(directory, trial)
    draft = path.with_suffix(f".{os.getpid()}.partial")
    draft.write_text(json.dumps(result))
    draft.replace(path)
    return result


def _parse_arguments(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argument_parser(__doc__)
    add, models = parser.add_argument, list(LEARNING_RATES)
    add("--models", nargs="+", choices=models, default=models)
    add("--schemes", nargs="*", default=[*REFERENCES, *SCHEMES], help="those above, or any codec")
    add("--members", nargs="+", type=_count, default=[4, 10])
    add("--inner-steps", nargs="+", type=_count, default=[5, 20])
    add("--outer", type=json.loads, default={}, help="JSON that overrides torchbft's [outer] keys")
    add("--steps", type=_count, help=f"optimizer steps of each member; default: {STEPS}")
    add("--seed", type=_count, default=1)
    add("--jobs", type=_count, default=min(os.cpu_count() or 1, 2), help="runs at the same time")
    add("--out", type=Path, default=Path("build/learning"), help="for finished runs and plots")
    add("--retrain", action="store_true", help="ignore torchbft's stored runs, but no others")
    args = parser.parse_args(arguments)
    for steps, each in product([args.steps or STEPS[x] for x in args.models], args.inner_steps):
        if steps % each:
            parser.error(f"--inner-steps must divide --steps ({steps}), got {each}")
    return args


def _count(text: str) -> int:
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"must be an integer of at least 1, got {text!r}")
    return int(text)


if __name__ == "__main__":
    sys.exit(main())

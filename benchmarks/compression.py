"""Compare the codecs: validation loss with and without attack, payload size and encoding speed.

Seven members train a character-level model in one process, and in an attack two of them are
Byzantine. All codecs see the same batches, and use the settings that ``torchbft init --codec``
writes. The studies are:

* ``encoding``: ratios and speeds on a transformer of 3 million parameters.
* ``gpt``: a small GPT on IID data.
* ``non-iid``: a smaller MLP, where each honest member has its own books of the text.
* ``long``: that MLP for 2,000 rounds.

Everything takes about 13 CPU minutes and needs Debian's bible-kjv. Finished runs are kept in
``--out``, so an interrupted benchmark resumes. Delete that directory after changing a codec.

    python benchmarks/compression.py --json
    python benchmarks/compression.py --studies gpt --schemes dense,mask --seeds 1
"""

from __future__ import annotations

import argparse
import dataclasses
import hashlib
import json
import sys
from collections.abc import Iterable, Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from statistics import fmean, stdev
from typing import Any

import msgspec
import torch
from codec_encoding import measure_encoding
from codec_report import format_report, plot_study
from codec_training import MEMBERS, NO_ATTACK, Trial, train
from host import Host

from torchbft.bench.plots import prepare_plots
from torchbft.primitives.errors import ConfigError
from torchbft.pytorch.solo import local_run

SCHEMES: dict[str, dict[str, dict[str, Any]]] = {
    "dense": {},
    "mask": {"aggregation": {"codec": "mask"}},
    "sparseloco": {"aggregation": {"codec": "sparseloco"}},
    "topk-no-feedback": {
        "aggregation": {"codec": "sparseloco:keep=0,decay=0"},
        "outer": {"learning_rate": 8.0, "momentum": 0.0},  # its updates are smaller
    },
}
"""What each scheme sets in the run file. The codec's preset supplies the rest."""


@dataclasses.dataclass(frozen=True)
class Study:
    """A grid of schemes, attacks and seeds. The first four fields are those of ``Trial``."""

    model: str
    rounds: int
    is_iid: bool
    points: int
    schemes: tuple[str, ...]
    attacks: tuple[str, ...]
    seeds: int


ATTACKS = (NO_ATTACK, "alie", "focus")
STUDIES = {
    "gpt": Study("gpt", 150, True, 6, tuple(SCHEMES), ATTACKS, 3),
    "non-iid": Study("mlp", 100, False, 2, ("dense", "mask", "sparseloco"), ATTACKS, 3),
    "long": Study("mlp", 2000, True, 10, ("dense", "mask"), (NO_ATTACK, "focus"), 1),
}


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the selected studies and print their results."""
    args = _parse_arguments(arguments)
    torch.set_num_threads(1)
    report: dict[str, Any] = {"studies": {}, "plots": []}
    host = Host()
    try:
        prepare_plots(args.out)
        if "encoding" in args.studies:
            print("measuring payload sizes and encoding speeds", file=sys.stderr)
            report["encoding"] = measure_encoding()
        for name in (each for each in STUDIES if each in args.studies):
            if rows := run_study(name, args):
                report["studies"][name] = rows
                report["plots"].append(str(plot_study(rows, args.out / f"{name}.svg")))
    except ConfigError as error:
        print(error, file=sys.stderr)
        return 1
    report["host"] = host.report()
    print(json.dumps(report) if args.json else format_report(report))
    return 0


def run_study(name: str, args: argparse.Namespace) -> list[dict[str, Any]]:
    """Return one row per scheme and attack, training whatever is not in ``args.out`` yet."""
    study = STUDIES[name]
    cells = {
        (scheme, attack): [
            _trial(study, scheme, attack, seed) for seed in range(min(study.seeds, args.seeds))
        ]
        for scheme in study.schemes
        for attack in study.attacks
        if scheme in args.schemes
    }
    labelled = [(cell, trial) for cell, trials in cells.items() for trial in trials]
    print(f"{name}: {len(labelled)} runs of {study.rounds} rounds", file=sys.stderr)
    results = _map(partial(train_or_load, args.out), [trial for _, trial in labelled], args.jobs)
    runs: dict[tuple[str, str], list[dict[str, Any]]] = {cell: [] for cell in cells}
    for done, ((cell, trial), result) in enumerate(zip(labelled, results, strict=True), 1):
        runs[cell].append(result)
        outcome = f"loss {result['curve'][-1]['loss']:.3f} in {result['cpu_seconds']:.0f} CPU s"
        position = f"[{done}/{len(labelled)}] {', '.join(cell)}, seed {trial.seed}"
        print(f"{position}: {outcome}", file=sys.stderr)
    return [
        {"scheme": scheme, "attack": attack, "settings": cells[scheme, attack][0].tables}
        | summarize(results)
        for (scheme, attack), results in runs.items()
    ]


def train_or_load(directory: Path, trial: Trial) -> dict[str, Any]:
    """Return the result of a trial, from ``directory`` if it has been run with these settings."""
    key = json.dumps(dataclasses.asdict(trial), sort_keys=True)
    path = directory / f"{hashlib.sha256(key.encode()).hexdigest()[:16]}.json"
    if not path.exists():
        torch.set_num_threads(1)
        draft = path.with_suffix(".partial")
        draft.write_text(json.dumps(train(trial)))
        draft.replace(path)
    return json.loads(path.read_text())


def summarize(results: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Average the runs of several seeds. The standard error of a single run is None."""
    losses = [result["curve"][-1]["loss"] for result in results]
    curve = [
        {key: fmean(point[key] for point in points) for key in points[0]}
        for points in zip(*(result["curve"] for result in results), strict=True)
    ]
    return {
        "loss": fmean(losses),
        "standard_error": stdev(losses) / len(losses) ** 0.5 if len(losses) > 1 else None,
        "losses": losses,
        "drift": curve[-1]["drift"],
        "compression_ratio": fmean(result["compression_ratio"] for result in results),
        "parameters": results[0]["parameters"],
        "cpu_seconds": sum(result["cpu_seconds"] for result in results),
        "curve": curve,
    }


def _trial(study: Study, scheme: str, attack: str, seed: int) -> Trial:
    """Spell out the presets, so that a result is not reused after one of them changed."""
    run = local_run(MEMBERS, **SCHEMES[scheme])
    tables = {
        "aggregation": {"codec": run.aggregation.codec, "rule": run.aggregation.rule},
        "outer": msgspec.to_builtins(run.outer),
        "training": {"inner_state": run.training.inner_state},
    }
    options = {"is_iid": study.is_iid, "points": study.points}
    return Trial(study.model, tables, attack, seed, study.rounds, **options)


def _map(work: Any, trials: Sequence[Trial], jobs: int) -> Iterable[dict[str, Any]]:
    if jobs == 1:
        yield from map(work, trials)
        return
    with ProcessPoolExecutor(jobs, get_context("spawn")) as pool:
        yield from pool.map(work, trials)


def _parse_arguments(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    for flag, known in (("--studies", ["encoding", *STUDIES]), ("--schemes", list(SCHEMES))):
        parser.add_argument(flag, type=partial(_names, known), default=known, help=",".join(known))
    parser.add_argument("--seeds", type=_count, default=3, help="the most seeds per cell")
    parser.add_argument("--jobs", type=_count, default=1, help="runs to train at the same time")
    parser.add_argument(
        "--out", type=Path, default=Path("build/compression"), help="for finished runs and plots"
    )
    parser.add_argument("--json", action="store_true", help="print JSON instead of tables")
    return parser.parse_args(arguments)


def _names(known: list[str], text: str) -> list[str]:
    for name in text.split(","):
        if name not in known:
            raise argparse.ArgumentTypeError(f"{name!r} is not one of {', '.join(known)}")
    return text.split(",")


def _count(text: str) -> int:
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"must be an integer of at least 1, got {text!r}")
    return int(text)


if __name__ == "__main__":
    sys.exit(main())

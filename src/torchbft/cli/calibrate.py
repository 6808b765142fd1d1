"""``torchbft calibrate``: measures on this machine what a bound should be."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from torchbft.cli.options import A_TASK
from torchbft.cli.output import Json, emit, print_status, report_if_slow
from torchbft.primitives.errors import ConfigError

if TYPE_CHECKING:
    from torchbft.bench.calibration import Calibration

KINDS = ("distance",)
DTYPES = ("float32", "float64", "bfloat16")
DISTANCES = ("text_and_logits", "relative_l2", "max_abs", "cosine", "kl", "top_k")


def calibrate(
    kind: Annotated[str, typer.Argument(help=f"What is measured: {', '.join(KINDS)}.")],
    task: Annotated[str, typer.Option(help=f"Whose model: {A_TASK}")] = "digits",
    state: Annotated[
        Path | None, typer.Option(help="A checkpoint of a run; else the model is trained here.")
    ] = None,
    steps: Annotated[int, typer.Option(help="Training steps without a checkpoint.", min=1)] = 300,
    samples: Annotated[int, typer.Option(help="Requests that are answered.", min=2)] = 64,
    dtypes: Annotated[
        str, typer.Option(help=f"What honest workers compute in: of {', '.join(DTYPES)}.")
    ] = "float32,float64",
    distance: Annotated[
        str, typer.Option(help=f"Which one is written: {', '.join(DISTANCES)}.")
    ] = DISTANCES[0],
    out: Annotated[
        Path | None, typer.Option(help="File for torchbft.vote; into the run's folder, say.")
    ] = None,
    as_json: Json = False,
) -> None:
    """Measure up to which distance two answers are the same.

    A model answers with every count of threads, vector width, batch and precision that honest
    workers may have, and as a cheat that rounds its weights. ε goes between the two; half of the
    requests only test it.

    Example: torchbft calibrate distance --task digits --out run/distance.json
    """
    chosen = tuple(dtypes.split(","))
    if kind not in KINDS or distance not in DISTANCES or {*chosen} - {*DTYPES}:
        raise ConfigError(
            "no such thing to calibrate", hint="torchbft calibrate --help lists what there is"
        )
    from torchbft.bench import calibration

    with report_if_slow("the model answers in several ways"):
        findings = calibration.calibrate(task, state, steps, samples, chosen)
    measured = calibration.machine_info() | {"task": task, "samples": samples, "dtypes": dtypes}
    rows = [row(finding) for finding in findings]
    where = ", ".join(f"{name} {value}" for name, value in measured.items())
    text = "\n".join([where, *map(told, rows)])
    emit({"measured": measured, "distances": rows}, as_json=as_json, text=text)
    if out is not None:
        (found,) = (f for f in findings if f.tolerance.distance == distance)
        calibration.save_calibration(found, measured, out)
        print_status(
            f"{distance}: torchbft.tensors.verification.tolerance.Tolerance.load({str(out)!r})"
        )


def row(finding: Calibration) -> dict[str, Any]:
    """One distance for JSON."""
    tolerance = finding.tolerance
    return {
        "distance": tolerance.distance,
        "epsilon": tolerance.epsilon,
        "alpha": tolerance.alpha if tolerance.distance == "text_and_logits" else None,
        "honest": finding.honest,
        "lies": dict(finding.cheats),
        "false_alarms": finding.false_alarms,
        "told_apart": dict(finding.detected),
    }


def told(row: dict[str, Any]) -> str:
    """One distance for people."""
    alpha = "" if row["alpha"] is None else f", α = {row['alpha']:.1f}"
    apart = ", ".join(f"{share:.0%} of {name}" for name, share in row["told_apart"].items())
    return (
        f"{row['distance']}: ε = {row['epsilon']:.1e}{alpha}; honest answers within "
        f"{row['honest']:.1e}, {row['false_alarms']:.1%} beyond ε; told apart: {apart}"
    )

"""``torchbft calibrate``: measure the tolerance for comparing inference outputs."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from torchbft.cli.options import TASK_CHOICES, Json, check_choice
from torchbft.cli.output import print_result, print_status, report_if_slow

if TYPE_CHECKING:
    from torchbft.bench.calibration import Calibration

DTYPES = ("float32", "float64", "bfloat16")
DISTANCES = ("text_and_logits", "relative_l2", "max_abs", "cosine", "kl", "top_k")


def calibrate(
    kind: Annotated[str, typer.Argument(help="What to calibrate: distance.")],
    task: Annotated[str, typer.Option(help=f"Task with the model: {TASK_CHOICES}.")] = "digits",
    state: Annotated[
        Path | None, typer.Option(help="Checkpoint to load. Default: train the model first.")
    ] = None,
    steps: Annotated[int, typer.Option(help="Training steps, without --state.", min=1)] = 300,
    samples: Annotated[int, typer.Option(help="Number of inputs to measure on.", min=2)] = 64,
    dtypes: Annotated[
        str, typer.Option(help=f"Comma-separated dtypes of honest workers: {', '.join(DTYPES)}.")
    ] = "float32,float64",
    distance: Annotated[
        str, typer.Option(help=f"Distance to write to --out: {', '.join(DISTANCES)}.")
    ] = DISTANCES[0],
    out: Annotated[
        Path | None, typer.Option(help="Write the tolerance to this file, for torchbft.vote.")
    ] = None,
    as_json: Json = False,
) -> None:
    """Measure the tolerance for comparing inference outputs.

    Runs a model with the thread counts, SIMD widths, batch sizes and dtypes that honest workers
    may use, and as a cheating worker that rounds its weights. The tolerance ε is placed between
    the two. Half of the inputs are held out to test it.

    Example: torchbft calibrate distance --task digits --out run/distance.json
    """
    check_choice("KIND", kind, ("distance",))
    check_choice("--distance", distance, DISTANCES)
    for dtype in dtypes.split(","):
        check_choice("--dtypes", dtype, DTYPES)
    from torchbft.bench import calibration

    with report_if_slow("running the model in each configuration"):
        results = calibration.calibrate(task, state, steps, samples, tuple(dtypes.split(",")))
    measured = calibration.machine_info() | {"task": task, "samples": samples, "dtypes": dtypes}
    rows = [_row_data(result) for result in results]
    header = ", ".join(f"{name} {value}" for name, value in measured.items())
    text = "\n".join([header, *map(_format_row, rows)])
    print_result({"measured": measured, "distances": rows}, as_json=as_json, text=text)
    if out is not None:
        (selected,) = (result for result in results if result.tolerance.distance == distance)
        calibration.save_calibration(selected, measured, out)
        loader = "torchbft.tensors.verification.tolerance.Tolerance.load"
        print_status(f"wrote the {distance} tolerance; load it with {loader}({str(out)!r})")


def _row_data(result: Calibration) -> dict[str, Any]:
    tolerance = result.tolerance
    return {
        "distance": tolerance.distance,
        "epsilon": tolerance.epsilon,
        "alpha": tolerance.alpha if tolerance.distance == "text_and_logits" else None,
        "honest": result.honest,
        "lies": dict(result.cheats),
        "false_alarms": result.false_alarms,
        "told_apart": dict(result.detected),
    }


def _format_row(row: dict[str, Any]) -> str:
    alpha = "" if row["alpha"] is None else f", α = {row['alpha']:.1f}"
    detected = ", ".join(f"{share:.0%} of {name}" for name, share in row["told_apart"].items())
    return (
        f"{row['distance']}: ε = {row['epsilon']:.1e}{alpha}; honest outputs within "
        f"{row['honest']:.1e}, {row['false_alarms']:.1%} false alarms; detected: {detected}"
    )

"""``torchbft calibrate``: measure the tolerances for inference, audits and rollouts."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from torchbft.cli.options import TASK_CHOICES, Json
from torchbft.cli.output import ExitCode, print_result
from torchbft.primitives.console import print_status, report_if_slow
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.signals import sigterm_interrupts
from torchbft.primitives.spelling import check_choice
from torchbft.primitives.user_code import user_code_errors

if TYPE_CHECKING:
    from torchbft.calibration.vote import Calibration

DTYPES = ("float32", "float64", "bfloat16")
DISTANCES = ("text_and_logits", "relative_l2", "max_abs", "cosine", "kl", "top_k")


@sigterm_interrupts()
def calibrate(
    kind: Annotated[str, typer.Argument(help="What to calibrate: distance, audit or rollouts.")],
    task: Annotated[str, typer.Option(help=f"Task with the model: {TASK_CHOICES}.")] = "digits",
    state: Annotated[
        Path | None, typer.Option(help="Checkpoint to load. Default: train the model first.")
    ] = None,
    steps: Annotated[
        int, typer.Option(help="For distance: training steps, without --state.", min=1)
    ] = 300,
    samples: Annotated[int, typer.Option(help="Number of inputs to measure on.", min=2)] = 64,
    dtypes: Annotated[
        str, typer.Option(help=f"For distance: comma-separated dtypes from {', '.join(DTYPES)}.")
    ] = "float32,float64",
    distance: Annotated[
        str, typer.Option(help=f"Distance to write to --out: {', '.join(DISTANCES)}.")
    ] = DISTANCES[0],
    out: Annotated[
        Path | None, typer.Option(help="Also write the tolerances to this file.")
    ] = None,
    as_json: Json = False,
    rounds: Annotated[int, typer.Option(help="For audit: rounds to train and replay.", min=1)] = 8,
    inner_steps: Annotated[int, typer.Option(help="For audit: steps per round.", min=1)] = 20,
    batch_size: Annotated[int, typer.Option(help="For audit: samples per batch.", min=1)] = 32,
) -> None:
    """Measure the tolerance for inference, audits or rollouts.

    distance runs a model with the thread counts, SIMD widths, batch sizes and dtypes that honest
    workers may use, and as a cheating worker that rounds its weights. The tolerance ε is placed
    between the two. Half of the inputs are held out to test it.

    audit trains a task, replays it with each thread count and SIMD width, and does the same for
    the two subtlest cheats. It prints the tolerances for the run file's [audit] table, and exits
    with 1 if they cannot tell those cheats from honest replays.

    rollouts samples for --samples prompts of a torchbft.rl.Task with each thread count and SIMD
    width, checks the tokens as a learner does, and prints the tolerance for the [rl] table.

    Example: torchbft calibrate distance --task digits --out run/distance.json

    For audits: torchbft calibrate audit --task task.py:Mine
    """
    check_choice("KIND", kind, ("distance", "audit", "rollouts"))
    if kind == "rollouts":
        _calibrate_rollouts(task, state, samples, out, as_json)
        return
    if kind == "audit":
        _calibrate_audit(task, (rounds, inner_steps, batch_size), state, out, as_json)
        return
    check_choice("--distance", distance, DISTANCES)
    for dtype in dtypes.split(","):
        check_choice("--dtypes", dtype, DTYPES)
    from torchbft.calibration import vote as calibration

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
        loader = "torchbft.inference.verification.tolerance.Tolerance.load"
        print_status(f"wrote the {distance} tolerance; load it with {loader}({str(out)!r})")


def _calibrate_audit(
    task: str, sizes: tuple[int, int, int], state: Path | None, out: Path | None, as_json: bool
) -> None:
    if state is not None:
        what = "applies only to distance and rollouts"
        hint = "raise --rounds to cover later training"
        raise ConfigError(what, code="conflicting-options", where="--state", hint=hint)
    with report_if_slow("loading PyTorch"):
        from torchbft.features.audit.calibration import calibrate_audit

    with user_code_errors(task):
        result = calibrate_audit(task, *sizes, lambda line: print_status(f"{line}…"))
    rows = {f"honest, {setting}": errors for setting, errors in result.honest.items()}
    rows |= {f"cheat, {name}": errors for name, errors in result.cheats.items()}
    keys = f"tolerance = {result.tolerance:g}\nround_tolerance = {result.round_tolerance:g}\n"
    lines = [
        f"{'relative error':40}{'update':>10}{'worst step':>12}",
        *(f"{name:40}{errors.update:10.1e}{errors.step:12.1e}" for name, errors in rows.items()),
        *_escalation_advice(result.escalated),
        f"\npass --audit-tolerances {result.tolerance:g},{result.round_tolerance:g} to init, up or"
        f" demo, or put this under [audit] before the members sign:\n{keys}",
    ]
    print_result(result, as_json=as_json, text="\n".join(lines))
    if out is not None:
        out.parent.mkdir(parents=True, exist_ok=True)
        out.write_text(keys)
    if result.device:
        print_status(
            f"note: {result.device} trained and the CPU replayed. Another GPU may round"
            " differently; compare the members' output of torchbft doctor --device"
        )
    if any(errors.step > result.tolerance for errors in result.honest.values()):
        print_status(
            "warning: no tolerance protects honest members of this task; use the same hardware and"
            " thread count at every member, or exact = true"
        )
        raise typer.Exit(ExitCode.CHECK_FAILED)
    if not result.is_separated:
        print_status(
            "warning: this tolerance protects honest members, but the subtlest cheats may pass;"
            " exact = true needs no tolerance"
        )
        raise typer.Exit(ExitCode.CHECK_FAILED)


def _escalation_advice(share: float) -> list[str]:
    """An escalated audit repeats the round twice more: at the member, and step by step."""
    lines = [
        f"{share:.0%} of the honest replays would be checked step by step, so on such a mix of CPUs"
        f" audits repeat {1 + 2 * share:.1f} times as many steps as their rate"
    ]
    advice = (
        "that only costs time: verdicts depend on the worst step, not on the update. To avoid it,"
        " use equal CPUs and thread counts, and with Adam remove biases that cannot affect the"
        " loss, such as one in front of BatchNorm"
    )
    return [*lines, advice] if share else lines


def _calibrate_rollouts(
    task: str, state: Path | None, prompts: int, out: Path | None, as_json: bool
) -> None:
    with report_if_slow("loading PyTorch"):
        from torchbft.features.rollouts.calibration import calibrate_rollouts

    with user_code_errors(task):
        result = calibrate_rollouts(task, state, prompts, lambda line: print_status(f"{line}…"))
    key = f"tolerance = {result.tolerance:g}\n"
    lines = [
        f"{'honest worker':24}{'tokens':>8}{'log-prob. error':>18}{'margin':>10}",
        *(f"{k:24}{v.tokens:8}{v.error:18.1e}{v.margin:10.1e}" for k, v in result.honest.items()),
        f"\nput this under [rl] in the run file, before the members sign it:\n{key}",
    ]
    print_result(result, as_json=as_json, text="\n".join(lines))
    if out is not None:
        out.parent.mkdir(parents=True, exist_ok=True)
        out.write_text(key)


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

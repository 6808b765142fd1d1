"""Defaults, time limits and results of ``torchbft demo --data lora``."""

from __future__ import annotations

import math
import time
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from torchbft.cli.output import print_status
from torchbft.primitives.errors import TorchbftError
from torchbft.primitives.telemetry import Evaluated

if TYPE_CHECKING:
    from torchbft.cli.local import LocalRun
    from torchbft.pytorch.tasks.lora import LoraFineTuning
    from torchbft.report.run_view import RunView

LORA_DEFAULTS = {"rounds": 4, "inner_steps": 5, "batch_size": 2}
"""Sized so that distilgpt2 with four members and the baselines takes minutes on two CPU cores."""
DIVERGED_LOSS = 3.4e38
"""Reported for a loss that is NaN or Inf: JSON has neither, and it must still compare as worse."""
SLOWDOWN = 4.0
"""Allowance for a machine that gets busier after the first evaluation was timed."""


def finite_loss(loss: float) -> float:
    """Return ``loss``, or ``DIVERGED_LOSS`` if it is NaN or Inf."""
    return loss if math.isfinite(loss) else DIVERGED_LOSS


@dataclass(frozen=True)
class PretrainedStats:
    """The pretrained model before fine-tuning.

    Attributes:
        loss: Its held-out loss.
        trainable_bytes: The size of the adapter.
        evaluation_seconds: Upper estimate of the time in which all members evaluate once.
        run_seconds: Upper estimate of the time in which all members train and evaluate all rounds.
    """

    loss: float
    trainable_bytes: int
    evaluation_seconds: float
    run_seconds: float


def measure_pretrained(local: LocalRun, task: LoraFineTuning) -> PretrainedStats:
    """Evaluate the initial model, and estimate the run's duration from the time that takes."""
    from torchbft.pytorch.data import round_samples
    from torchbft.pytorch.task import build_model, evaluate

    print_status(f"evaluating {task.model_name} on held-out text…")
    model = build_model(task, local.run)
    started = time.monotonic()
    loss, _ = evaluate(task, model)
    evaluation = SLOWDOWN * len(local.names) * (time.monotonic() - started)  # as if on one core
    # Forward and backward together cost at most three forward passes.
    training = 3 * evaluation * round_samples(local.run) / len(task.held_out)
    trainable = sum(weight.nbytes for weight in model.parameters() if weight.requires_grad)
    return PretrainedStats(loss, trainable, evaluation, local.plan.rounds * (training + evaluation))


def finetuning_results(
    local: LocalRun, task: LoraFineTuning, before: PretrainedStats
) -> dict[str, Any]:
    """Return the additional ``demo.json`` keys of a fine-tuning run.

    ``loss`` and ``accuracy`` are measured on the signed checkpoint, which is what ``export``
    writes. ``loss`` is None if there is no such checkpoint.
    """
    from torchbft.pytorch.task import build_model, evaluate
    from torchbft.verify.signed_checkpoint import signed_checkpoint

    results: dict[str, Any] = {
        "model": task.model_name,
        "text": str(task.text_path),
        "trainable_bytes": before.trainable_bytes,
        "loss_before": finite_loss(before.loss),
    }
    try:
        state = signed_checkpoint(local.plan.out).state
    except TorchbftError as error:
        print_status(f"warning: {error}")
        return results | {"loss": None}
    model = build_model(task, local.run)
    state.load_into(model)
    loss, accuracy = evaluate(task, model)
    return results | {"loss": finite_loss(loss), "accuracy": 100.0 * (accuracy or 0.0)}


def add_final_evaluation(view: RunView, result: Mapping[str, Any]) -> None:
    """Give the demo's own evaluation to each member that holds the final model but recorded none.

    On a slow machine a node can exit before its trainer has evaluated the last round.
    """
    if result.get("loss") is None or not result["root"]:
        return
    loss, accuracy = result["loss"], result["accuracy"] / 100.0
    for peer in view.peers.values():
        for number, ended in peer.rounds.items():
            if ended.root == result["root"] and number not in peer.evaluations:
                peer.add(Evaluated(at=ended.at, round=number, loss=loss, accuracy=accuracy))


def format_loss(loss: float | None) -> str:
    """Format a result of ``finite_loss``, or a missing loss, for the demo's summary."""
    return "–" if loss is None else "diverged" if loss == DIVERGED_LOSS else f"{loss:7.3f}"


def finetuning_summary(result: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Return the labels and values that follow the held-out losses in the demo's summary."""
    payload, trainable = result["payload_bytes"], result["trainable_bytes"]
    return [
        ("", f"{format_loss(result['loss_before'])}  before fine-tuning"),
        ("update size:", f"{payload:,} bytes per peer and round ({trainable:,} bytes trainable)"),
        ("get the adapter:", f"torchbft export {result['folder']}"),
    ]

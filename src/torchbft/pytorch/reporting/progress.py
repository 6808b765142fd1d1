"""The progress bar of a training loop, and per-round metrics for TensorBoard or a callable."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable
from typing import Any, Protocol

from rich.console import Console
from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn
from torch import Tensor

from torchbft.primitives.errors import ConfigError

REFRESH_SECONDS = 0.2
"""Minimum time between redraws. Reading the loss for a redraw waits for the accelerator."""


class ScalarWriter(Protocol):
    """The part of TensorBoard's ``SummaryWriter`` that receives metrics."""

    def add_scalar(self, tag: str, value: float, step: int, /) -> object:
        """Record one value."""


type Metrics = ScalarWriter | Callable[[dict[str, float]], object] | str | os.PathLike[str]
"""A ``SummaryWriter``, a TensorBoard log directory, or a callable that takes a dict per round."""


class MetricsSink:
    """Sends each round's metrics to the user's target. Raises ConfigError if that is unusable."""

    def __init__(self, target: Metrics | None) -> None:
        self._owned = isinstance(target, str | os.PathLike)
        self._target: Any = _open_writer(target) if self._owned else target
        if not (target is None or callable(target) or hasattr(self._target, "add_scalar")):
            raise ConfigError(
                f"metrics must be a SummaryWriter, a directory or a callable, got {target!r}",
                where="join",
                hint='for example metrics="runs/first" or metrics=print',
                code="bad-metrics-target",
            )

    @property
    def is_user_code(self) -> bool:
        """Whether the target is a function, which might read the model."""
        return callable(self._target)

    def write(self, values: dict[str, float]) -> None:
        """Emit one round. ``values["round"]`` is the step on TensorBoard's axis."""
        if hasattr(self._target, "add_scalar"):
            for name, value in values.items():
                if name != "round":
                    self._target.add_scalar(f"torchbft/{name}", value, int(values["round"]))
            if hasattr(self._target, "flush"):
                self._target.flush()
        elif self._target is not None:
            self._target(values)

    def close(self) -> None:
        """Close the writer if this object opened it."""
        if self._owned:
            self._target.close()


def _open_writer(directory: Any) -> Any:
    try:
        from torch.utils.tensorboard import SummaryWriter

        return SummaryWriter(os.fspath(directory))
    except ImportError as error:
        raise ConfigError(
            f"metrics={os.fspath(directory)!r} needs TensorBoard ({error})",
            where="join",
            hint="pip install tensorboard, or pass a callable",
            code="missing-dependency",
        ) from error
    except OSError as error:
        raise ConfigError(
            f"cannot write metrics to {os.fspath(directory)!r} ({error.strerror})",
            where="join",
            hint="pass a writable directory",
            code="bad-metrics-target",
        ) from error


class ProgressBar:
    """One line on stderr: rounds, loss and accepted members. Starts no thread, so a fork is safe.

    Args:
        rounds: Rounds in the run.
        enabled: None draws only on a terminal. True elsewhere prints one line per round.
    """

    def __init__(self, rounds: int, enabled: bool | None) -> None:
        self._rounds = rounds
        self._terminal = _is_terminal(sys.stderr)
        self._enabled = self._terminal if enabled is None else enabled
        self._bar: Progress | None = None
        self._fields = {"round": "", "loss": "", "accepted": ""}
        self._drawn_at = 0.0

    def advance(self, round: int, fraction: float, loss: Tensor | float | None) -> None:
        """Show that ``fraction`` of a round is trained; ``loss`` is the latest batch's."""
        due = time.monotonic() - self._drawn_at >= REFRESH_SECONDS
        if self._enabled and self._terminal and due:
            self._set(round, None if loss is None else float(loss))
            self._draw(round + fraction)

    def finish_round(self, round: int, loss: float | None, accepted: str) -> None:
        """Show a round that counted; ``accepted`` reads like ``3/4`` and is empty if unknown."""
        if not self._enabled:
            return
        self._set(round + 1, loss)
        self._fields["accepted"] = accepted and f"counted {accepted}"
        if self._terminal:
            self._draw(round + 1)
        else:
            print("  ".join(filter(None, self._fields.values())), file=sys.stderr, flush=True)

    def close(self) -> None:
        """Leave the last state on the screen."""
        if self._bar is not None:
            self._bar.stop()
        self._bar, self._enabled = None, False

    def _set(self, done: int, loss: float | None) -> None:
        self._fields["round"] = f"{done}/{self._rounds} rounds"
        if loss is not None:
            self._fields["loss"] = f"loss {loss:.4g}"

    def _draw(self, completed: float) -> None:
        if self._bar is None:
            self._bar = Progress(
                TextColumn("{task.fields[round]}"),
                BarColumn(),
                TextColumn("{task.fields[loss]}  {task.fields[accepted]}"),
                TimeElapsedColumn(),
                console=Console(stderr=True),
                auto_refresh=False,
                redirect_stdout=_is_terminal(sys.stdout),
            )
            self._bar.add_task("", total=self._rounds, round="", loss="", accepted="")
            self._bar.start()
        self._bar.tasks[0].fields.update(self._fields)
        self._bar.update(self._bar.task_ids[0], completed=completed, refresh=True)
        self._drawn_at = time.monotonic()


def _is_terminal(stream: Any) -> bool:
    return bool(getattr(stream, "isatty", bool)())

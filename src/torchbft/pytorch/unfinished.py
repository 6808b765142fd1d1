"""The errors for a run that has ended for this member without finishing."""

from __future__ import annotations

import ctypes
import traceback

from torchbft.primitives.errors import StorageError, UnfinishedError
from torchbft.primitives.runspec import RunSpec
from torchbft.primitives.telemetry import SEAT_ENDED, VOTED_OUT
from torchbft.pytorch.links.base import RunOver
from torchbft.pytorch.round.position import RunPosition


def unfinished_error(run: RunSpec, over: RunOver) -> UnfinishedError | None:
    """Return the error for an end that the node has reported, or None if the run finished."""
    if over.status == "finished":
        return None
    log = "node.log in the member's directory"
    if over.code == StorageError.code:
        code, hint = "disk-error", "free some space or check the disk, and start again to resume"
    elif over.code == "node-exited":
        code, hint = over.code, f"start again to resume; if it recurs, see {log}"
    elif over.reason == VOTED_OUT:
        code, hint = "voted-out", "the run goes on; to return, ask the members to admit this one"
    elif over.reason == SEAT_ENDED:
        code, hint = "seat-ended", "the run goes on; to return, apply for a seat again"
    elif over.status == "stopped":
        code, hint = "node-stopped", "start again to resume"
    else:
        code, hint = "halted", f"see torchbft status and {log}, fix the cause, and start again"
    ended = "the run halted" if code == "halted" else "this member stopped"
    what = f"{ended} after {_progress(run, over)}: {over.reason}"
    return UnfinishedError(what, hint=hint, code=code, over=over)


def too_few_epochs_error(run: RunSpec, over: RunOver) -> UnfinishedError:
    """Return the error for a loop over epochs that has ended before the run."""
    steps = run.training.rounds * run.training.inner_steps
    return UnfinishedError(
        f"the loop ran out of epochs after {_progress(run, over)}",
        where="swarm.epoch",
        hint=f"the run takes {steps} steps, and more if rounds are repeated, so loop with "
        "`while not swarm.over:`. To end early on purpose, as within a privacy budget, call"
        " swarm.stop() or swarm.leave() after the loop",
        code="too-few-epochs",
        over=over,
    )


def _progress(run: RunSpec, over: RunOver) -> str:
    return f"{RunPosition(run, over.state).completed_rounds} of {run.training.rounds} rounds"


def fail_at_exit(error: Exception) -> None:
    """From an ``atexit`` hook, print an error and make the process exit with its code.

    Python ignores what such a hook raises, and ``os._exit`` would skip the other hooks and lose
    buffered files. So the C library calls ``_exit``, once the interpreter has shut down.
    """
    traceback.print_exception(error)
    libc = ctypes.CDLL(None)
    libc["__cxa_atexit"](libc["_exit"], ctypes.c_void_p(getattr(error, "exit_code", 1)), None)

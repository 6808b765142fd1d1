"""Run a few of a script's steps alone, to measure what the planner needs."""

from __future__ import annotations

from dataclasses import replace

from torchbft.local.scripts.comparison import plain_training, run_as
from torchbft.local.scripts.launcher import Script
from torchbft.local.swarm import SwarmPlan, check_directory, new_run_directory
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.runspec import Data
from torchbft.storage.checkpoints import checkpoint_name, stored_rounds

PREFIX = "timing"
ROUNDS, INNER_STEPS = 3, 10
"""The first round compiles and warms up, so it is not timed."""


def measure_script(plan: SwarmPlan, script: Script, data: Data, steps: int) -> tuple[int, float]:
    """Return the trained parameters, and the seconds of a step with the machine to itself.

    It takes at most ``steps`` steps, since the script's schedule may allow no more.

    Raises:
        ConfigError: The directory has a run already, or the script fails or ends too early.
    """
    from torchbft.tensors.state import AgreedState

    check_directory(plan)
    inner_steps = min(INNER_STEPS, steps // ROUNDS)
    out = plan.out / new_run_directory(PREFIX).name  # an attempt that failed may have left one
    alone = replace(plain_training(plan), out=out, rounds=ROUNDS, inner_steps=inner_steps)
    run = run_as(alone, script, data, f"alone, to time {ROUNDS * inner_steps} steps")
    seconds = [cost.train for cost in run.view.measured_costs() if cost.round and cost.train]
    if not seconds:
        raise ConfigError(
            f"it ended before {2 * inner_steps} steps could be timed",
            code="script-failed",
            where=str(script.path),
            hint="let its loop go on until the run ends, or pass --parameters and --step-time",
        )
    checkpoints = run.local.peer_directory(alone.names[0]) / "checkpoints"
    state = AgreedState.load(
        checkpoints / checkpoint_name(stored_rounds(checkpoints)[-1]), trusted=True
    )
    return state.layout.parameter_count, float(f"{min(seconds) / inner_steps:.3g}")

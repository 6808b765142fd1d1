"""Run the beginning of a script alone, to learn what its run file needs."""

from __future__ import annotations

import shutil
from dataclasses import replace

from torchbft.local.scripts.comparison import plain_training, run_as
from torchbft.local.scripts.launcher import Script
from torchbft.local.scripts.timing import StepCost
from torchbft.local.swarm import SwarmPlan, check_directory, create_script_run, new_run_directory
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.runspec import Data

PREFIX = "timing"
ROUNDS, INNER_STEPS = 3, 10
"""The first round compiles and warms up, so it is not timed."""


def data_of(plan: SwarmPlan, script: Script) -> Data:
    """Return assigned data if the script is written for a dataset that all members share.

    Raises:
        ConfigError: The directory has a run already, or the script fails.
    """
    private = Data(mode="private")
    if script.has_own_data:
        return private
    check_directory(plan)
    alone = replace(plain_training(plan), out=plan.out / new_run_directory("data").name)
    script = replace(script, is_shown=False, stops_at_data=True)
    [shown] = run_as(create_script_run(alone, private), script, "to see its data").results
    shutil.rmtree(alone.out)
    return Data(samples=shown.samples) if shown.samples and not shown.is_private else private


def measure_script(plan: SwarmPlan, script: Script, data: Data, steps: int) -> StepCost:
    """Return the trained parameters, and the seconds of a step with the machine to itself.

    It takes at most ``steps`` steps, since the script's schedule may allow no more.

    Raises:
        ConfigError: The directory has a run already, or the script fails or ends too early.
    """
    check_directory(plan)
    inner_steps = min(INNER_STEPS, steps // ROUNDS)
    out = plan.out / new_run_directory(PREFIX).name  # an attempt that failed may have left one
    alone = replace(plain_training(plan), out=out, rounds=ROUNDS, inner_steps=inner_steps)
    how = f"alone, to time {ROUNDS * inner_steps} steps"
    run = run_as(create_script_run(alone, data), replace(script, is_shown=False), how)
    if (cost := run.step_cost()) is None:
        raise ConfigError(
            f"it ended before {2 * inner_steps} steps could be timed",
            code="script-failed",
            where=str(script.path),
            hint="let its loop go on until the run ends, or pass --parameters and --step-time",
        )
    return cost

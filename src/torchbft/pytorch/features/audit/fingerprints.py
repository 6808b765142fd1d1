"""Describe how a loop trains, so that members with different scripts learn of it at the start."""

from __future__ import annotations

import copy
from typing import Any

from torchbft.primitives.digests import sha256
from torchbft.primitives.runspec import RunSpec
from torchbft.pytorch.features.audit import snapshots
from torchbft.pytorch.features.audit.carry import project
from torchbft.pytorch.features.audit.generators import generator_name
from torchbft.pytorch.features.audit.loop_replica import LoopReplica, batch_seed
from torchbft.pytorch.features.audit.replica import run_to_end
from torchbft.pytorch.features.audit.schedule import Schedule
from torchbft.pytorch.features.audit.trial import trial_subject
from torchbft.pytorch.randomness import noting_draws, seed_torch
from torchbft.pytorch.round.optimizers.optimizer_state import optimizer_chain
from torchbft.tensors.state import AgreedState

MAX_COMPARED_STEPS = 100_000
"""Schedules are compared this far, since a scheduler reaches a step only one step at a time."""

_SWITCHES = ("amsgrad", "dampening", "maximize", "nesterov")


def describe_setup(
    replica: LoopReplica, schedule: Schedule, run: RunSpec, start: AgreedState, rank: int
) -> dict[str, bytes]:
    """Take three trial steps from the initial model, and return the fingerprints of what they do.

    They are first steps of the first, a middle and the last round, in case the step function
    changes with the step.
    """
    steps, work = run.training.inner_steps, replica.work
    last = min(run.training.rounds - 1, MAX_COMPARED_STEPS // steps)
    rounds = sorted({0, last // 2, last, *(1 << k for k in range(last.bit_length()))})
    rates: list[Any] = [schedule.at(number * steps) for number in rounds]
    projections, drawn = [], set[str]()
    for trial, number in enumerate((0, last // 2, last)):
        state = copy.copy(start)
        vars(state).update(inner_step=number * steps)
        subject = trial_subject(run, state, trial, 1)
        replica.begin(subject)
        index = run.training.accumulate - 1  # as the step will, so that only a draw is noted
        seed_torch(batch_seed(run, "train", subject.claim.member, trial, index, rank))
        with noting_draws() as found:
            gradient = snapshots.part(run_to_end(replica.advance(1)), snapshots.GRADIENT)
        tensors = [gradient[name] for name in sorted(gradient)]
        projections.append(project(tensors, sha256("audit/setup")).astype("<f4").tobytes())
        rates.append(replica.options)
        drawn |= found
    for optimizer in work.optimizers:
        inner = optimizer_chain(optimizer)[-1]
        rates.append(type(inner).__name__)
        rates += [
            (sum(each.numel() for each in group["params"]), [group.get(x) or 0 for x in _SWITCHES])
            for group in inner.param_groups
        ]
    return {
        "generator": sha256(
            "audit/generator", *(generator_name(x).encode() for x in sorted(drawn))
        ),
        "rates": sha256("audit/rates", _text(rates).encode()),
        "step": b"".join(projections),
    }


def _text(value: Any) -> str:
    """Five digits hide the differences between math libraries."""
    if isinstance(value, dict):
        return _text(sorted(value.items()))
    if isinstance(value, list | tuple):
        return f"[{','.join(map(_text, value))}]"
    return f"{value:.5g}" if isinstance(value, int | float) else str(value)

"""Describe how a loop trains, so that members with different scripts learn of it at the start."""

from __future__ import annotations

import copy
from collections.abc import Iterator
from typing import Any

from torch.optim import Optimizer

from torchbft.features.audit.trainer import snapshots
from torchbft.features.audit.trainer.generators import generator_name
from torchbft.features.audit.trainer.loop_replica import LoopReplica, batch_seed
from torchbft.features.audit.trainer.opening import Subject
from torchbft.features.audit.trainer.replica import run_to_end
from torchbft.features.audit.trainer.schedule import Schedule
from torchbft.features.audit.trainer.sketches import project
from torchbft.features.audit.trainer.trial import trial_subject
from torchbft.primitives.digests import sha256
from torchbft.primitives.runspec import RunSpec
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
    steps = run.training.inner_steps
    last = min(run.training.rounds - 1, MAX_COMPARED_STEPS // steps)
    trial_rounds = (0, last // 2, last)
    powers_of_two = (1 << exponent for exponent in range(last.bit_length()))
    compared_rounds = sorted({*trial_rounds, *powers_of_two})
    settings: list[Any] = [schedule.at(number * steps) for number in compared_rounds]
    projections = []
    drawn: set[str] = set()
    for trial, number in enumerate(trial_rounds):
        subject = trial_subject(run, _at_step(start, number * steps), trial, 1)
        projection, devices = _take_trial_step(replica, subject, run, rank)
        projections.append(projection)
        drawn |= devices
        settings.append(replica.options)
    for optimizer in replica.work.optimizers:
        settings += _describe_optimizer(optimizer)
    generators = [generator_name(device).encode() for device in sorted(drawn)]
    return {
        "generator": sha256("audit/generator", *generators),
        "rates": sha256("audit/rates", _text(settings).encode()),
        "step": b"".join(projections),
    }


def _at_step(state: AgreedState, inner_step: int) -> AgreedState:
    """Return a shallow copy of a state, which is frozen, with another inner step."""
    moved = copy.copy(state)
    vars(moved).update(inner_step=inner_step)
    return moved


def _take_trial_step(
    replica: LoopReplica, subject: Subject, run: RunSpec, rank: int
) -> tuple[bytes, set[str]]:
    """Return the projections of a step's gradient, and the types of accelerator it drew from."""
    claim = subject.claim
    replica.begin(subject)
    # Seed as the step's last batch will, so that only a draw is noted.
    last_batch = run.training.accumulate - 1
    seed_torch(batch_seed(run, "train", claim.member, claim.round, last_batch, rank))
    with noting_draws() as drawn:
        gradient = snapshots.part(run_to_end(replica.advance(1)), snapshots.GRADIENT)
    tensors = [gradient[name] for name in sorted(gradient)]
    return project(tensors, sha256("audit/setup")).astype("<f4").tobytes(), drawn


def _describe_optimizer(optimizer: Optimizer) -> Iterator[Any]:
    """Yield the innermost optimizer's class, then the size and the switches of each group."""
    inner = optimizer_chain(optimizer)[-1]
    yield type(inner).__name__
    for group in inner.param_groups:
        size = sum(parameter.numel() for parameter in group["params"])
        switches = [group.get(name) or 0 for name in _SWITCHES]
        yield size, switches


def _text(value: Any) -> str:
    """Five digits hide the differences between math libraries."""
    if isinstance(value, dict):
        return _text(sorted(value.items()))
    if isinstance(value, list | tuple):
        return f"[{','.join(map(_text, value))}]"
    return f"{value:.5g}" if isinstance(value, int | float) else str(value)

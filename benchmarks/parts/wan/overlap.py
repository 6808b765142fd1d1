"""The parts of ``wan.py`` that measure what overlap and rounding cost in validation loss.

Seven members train the Llama of ``learning.py``, with the trainer's own code for a head start. The
runs of one seed have the same batches, and differ only in when the agreed model arrives.
"""

from __future__ import annotations

import statistics
from typing import Any

from parts.learning.models import LEARNING_RATES, load_workload
from parts.learning.runs import LearnerCohort, Trial

MODEL, MEMBERS, ROUNDS, STEPS = "llama", 7, 60, 8
DELAYS = (0, 1, 3, 5, STEPS)
"""The steps that a member takes before the previous round's outcome arrives. 0 is no overlap, and 5
is the share of a 20-minute round that 20 members need to exchange 72B parameters at 500 Mbit/s."""


def final_loss(
    codec: str, delay: int, seed: int, rounds: int = ROUNDS, name: str = MODEL, **aggregation: Any
) -> float:
    """Return the validation loss at the end of one run."""
    training = {"inner_steps": STEPS, "rounds": rounds, "overlap": delay > 0}
    settings = {"aggregation": {"codec": codec, **aggregation}, "training": training}
    cohort = LearnerCohort(
        Trial(name, LEARNING_RATES[name][0], rounds * STEPS, seed, MEMBERS, settings)
    )
    for round in range(1, rounds + 1):
        steps = STEPS - delay if round > 1 else STEPS
        if not cohort.play_round(steps, ahead=delay if round < rounds else 0):
            raise SystemExit(f"training diverged in round {round}")
    model = next(iter(cohort.learners.values())).model
    cohort.state.load_into(model)
    return load_workload(name).validation_loss(model)


def rounding_cost(name: str, seeds: int) -> dict[str, Any]:
    """Return the losses of ``mask`` without rounding and with 4 bits, and their mean's increase."""
    exact, rounded = (
        [final_loss("mask", 0, seed, ROUNDS // 2, name, **bits) for seed in range(seeds)]
        for bits in ({}, {"aggregate_bits": 4})
    )
    cost = statistics.mean(rounded) / statistics.mean(exact) - 1
    return {"model": name, "losses": exact, "rounded_losses": rounded, "cost": cost}


def overlap_costs(codec: str, seeds: int) -> list[dict[str, Any]]:
    """Return the losses for each delay, and their mean's increase over that without overlap."""
    losses = {delay: [final_loss(codec, delay, seed) for seed in range(seeds)] for delay in DELAYS}
    return [
        {
            "codec": codec,
            "exchange_share": delay / STEPS,
            "losses": each,
            "cost": statistics.mean(each) / statistics.mean(losses[0]) - 1,
        }
        for delay, each in losses.items()
    ]

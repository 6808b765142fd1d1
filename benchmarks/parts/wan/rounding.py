"""The part of ``wan.py`` that measures what a rounded aggregate costs in validation loss.

Seven members train a model of ``learning.py``. The runs of one seed have the same batches.
"""

from __future__ import annotations

import statistics
from typing import Any

from parts.learning.models import LEARNING_RATES
from parts.learning.runs import Trial, train

MEMBERS, ROUNDS, STEPS = 7, 30, 8


def final_loss(name: str, seed: int, **aggregation: Any) -> float:
    """Return the validation loss at the end of one run with ``mask``."""
    training = {"inner_steps": STEPS, "rounds": ROUNDS}
    settings = {"aggregation": {"codec": "mask", **aggregation}, "training": training}
    trial = Trial(name, LEARNING_RATES[name][0], ROUNDS * STEPS, seed, MEMBERS, settings)
    if (loss := train(trial)["loss"]) is None:
        raise SystemExit(f"training diverged with seed {seed}")
    return float(loss)


def rounding_cost(name: str, seeds: int) -> dict[str, Any]:
    """Return the losses of ``mask`` without rounding and with 4 bits, and their mean's increase."""
    exact, rounded = (
        [final_loss(name, seed, **bits) for seed in range(seeds)]
        for bits in ({}, {"aggregate_bits": 4})
    )
    cost = statistics.mean(rounded) / statistics.mean(exact) - 1
    return {"model": name, "losses": exact, "rounded_losses": rounded, "cost": cost}

"""What the planner knows about the inner optimizers: how members learn with each."""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass

from torchbft.primitives.runspec import RunSpec
from torchbft.runfile.planner.learning import LearningLaw

MAX_FRESH_STALE = 0.5
STALE_MOMENTUM_CUT = 0.1
"""The momentum overshoots once more than that share of a round is stale, and is lowered by this."""
SHORT_ROUND_STEPS = 30

_ORTHOGONALIZING = re.compile(r"muon|^dion|^scion", re.IGNORECASE)


@dataclass(frozen=True)
class OptimizerProfile:
    """One kind of inner optimizer.

    Attributes:
        name: The value of ``--optimizer``.
        law: The speed-up over one machine with the same optimizer.
        momentum: The outer momentum.
        short_momentum: The same in rounds of under ``SHORT_ROUND_STEPS``. If the inner momentum
            outlasts a round, the two add up.
    """

    name: str
    law: LearningLaw
    momentum: float
    short_momentum: float

    def outer_momentum(self, inner_steps: int, stale_share: float) -> float:
        """Return the outer momentum for a schedule."""
        fresh = self.short_momentum if inner_steps < SHORT_ROUND_STEPS else self.momentum
        return round(fresh - STALE_MOMENTUM_CUT * (stale_share > MAX_FRESH_STALE), 2)


ADAMW = OptimizerProfile(
    "adamw",
    LearningLaw(member_worth=1.8, half_rounds=8.6, staleness_cost=1.4, memory_steps=4.5),
    momentum=0.9,
    short_momentum=0.9,
)
"""It also stands for every optimizer that has no profile."""
MUON = OptimizerProfile(
    "muon",
    LearningLaw(member_worth=0.94, half_rounds=7.1, staleness_cost=2.7),
    momentum=0.8,
    short_momentum=0.6,
)
OPTIMIZERS = {profile.name: profile for profile in (ADAMW, MUON)}


def overshoot_warning(run: RunSpec, optimizer: OptimizerProfile) -> str:
    """Return why a run's settings do not suit an optimizer, or ``""``."""
    # Muon's momentum outlasts a short round. A delayed outer one on top of it oscillates.
    training = run.training
    is_delayed = training.is_overlapped and training.inner_steps < SHORT_ROUND_STEPS
    if optimizer is not MUON or not is_delayed or run.outer.momentum < MUON.momentum:
        return ""
    return (
        f"with Muon, overlap and rounds of only {training.inner_steps} steps, an outer momentum of"
        f" {run.outer.momentum:g} overshoots. The run may learn no faster than one machine."
        " Let up or init plan it, with --steps COUNT --optimizer muon"
    )


def profile_of_classes(names: Iterable[str]) -> OptimizerProfile:
    """Return the profile for a script's optimizers, by the names of their classes.

    Example:
        >>> profile_of_classes(["AdamW", "SingleDeviceMuon"]).name, profile_of_classes(["SGD"]).name
        ('muon', 'adamw')
    """
    return MUON if any(map(_ORTHOGONALIZING.search, names)) else ADAMW

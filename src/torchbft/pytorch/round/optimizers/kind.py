"""Recognize the kind of a script's optimizers, and warn if the run's settings do not suit it."""

from __future__ import annotations

import logging
from collections.abc import Iterable

from torch.optim import Optimizer

from torchbft.primitives.runspec import RunSpec
from torchbft.pytorch.links.client import NodeClient
from torchbft.pytorch.round.optimizers.optimizer_state import optimizer_chain
from torchbft.runfile.planner.optimizers import (
    MUON,
    OptimizerProfile,
    overshoot_warning,
    profile_of_classes,
)

_log = logging.getLogger(__name__)


def optimizer_profile(optimizers: Iterable[Optimizer]) -> OptimizerProfile:
    """Return the planner's profile for some optimizers, and those that they wrap."""
    chains = map(optimizer_chain, optimizers)
    return profile_of_classes(type(one).__name__ for chain in chains for one in chain)


def report_optimizers(run: RunSpec, optimizers: Iterable[Optimizer], node: NodeClient) -> None:
    """Tell the node their kind, for its advice, and warn if the run does not suit them."""
    profile = optimizer_profile(optimizers)
    if profile is MUON:
        node.link.announce_optimizer(profile.name)
    if warning := overshoot_warning(run, profile):
        _log.warning("%s", warning)

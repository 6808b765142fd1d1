"""Helpers for tests of collective calls: inputs, a reference sum, and an agreement check."""

from collections.abc import Iterable
from typing import Any

import pytest
import torch
from simulations.collective_cluster import CollectiveCluster
from torch import Tensor

from torchbft.primitives.ids import PeerId

D = 500


def tensors(group: CollectiveCluster, seed: int = 0, d: int = D) -> dict[PeerId, Tensor]:
    generator = torch.Generator().manual_seed(seed)
    return {name: torch.randn(d, generator=generator) for name in group.names}


def added(values: list[Tensor]) -> Tensor:
    """Add the tensors one after another, as an independent reference."""
    total = values[0].clone()
    for value in values[1:]:
        total = total + value
    return total


def agree(group: CollectiveCluster, call: int = 1) -> tuple[PeerId, ...]:
    """Assert that all honest members have the same accepted set and result, and return the set."""
    assert group.finished(call)
    outcomes = [group.hosts[name].decided[call] for name in group.honest]
    assert len({(o.accepted, o.failure) for o in outcomes}) == 1
    assert all(o.excluded == outcomes[0].excluded for o in outcomes)
    if not outcomes[0].failure:
        first = group.result(group.honest[0], call)
        assert all(torch.equal(group.result(name, call), first) for name in group.honest)
    return outcomes[0].accepted


def slow_except(cases: Iterable[Any], *quick: Any) -> list[Any]:
    """Return the cases as pytest parameters, all marked slow except those in ``quick``."""
    return [
        pytest.param(
            *(case if isinstance(case, tuple) else (case,)),
            marks=() if case in quick else pytest.mark.slow,
        )
        for case in cases
    ]

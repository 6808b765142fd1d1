"""What tests of collective calls share: tensors, an independent sum, and agreement."""

import torch
from torch import Tensor

from torchbft.primitives.ids import PeerId
from torchbft.sim.collective.harness import CollectiveCluster

D = 500


def tensors(group: CollectiveCluster, seed: int = 0, d: int = D) -> dict[PeerId, Tensor]:
    generator = torch.Generator().manual_seed(seed)
    return {name: torch.randn(d, generator=generator) for name in group.names}


def added(values: list[Tensor]) -> Tensor:
    """The independent oracle: one plain addition after the other."""
    total = values[0].clone()
    for value in values[1:]:
        total = total + value
    return total


def agree(group: CollectiveCluster, call: int = 1) -> tuple[PeerId, ...]:
    """All honest peers finished with one S and the same bits; S."""
    assert group.finished(call)
    outcomes = [group.hosts[name].decided[call] for name in group.honest]
    assert len({(o.accepted, o.failure) for o in outcomes}) == 1
    assert all(o.excluded == outcomes[0].excluded for o in outcomes)
    if not outcomes[0].failure:
        first = group.result(group.honest[0], call)
        assert all(torch.equal(group.result(name, call), first) for name in group.honest)
    return outcomes[0].accepted

"""A meeting whose rows go through the collective calls of a simulated group: liars break the
protocol there, and do not only say wrong numbers."""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor

from torchbft.inference.tensor_parallel.thread_group import NamedTensors, Tamper, ThreadGroup
from torchbft.primitives.errors import HaltError
from torchbft.protocols.allreduce import arithmetic
from torchbft.protocols.allreduce.messages import CallSpec
from torchbft.sim.collective.harness import CollectiveCluster, Wrap

CALLS_KEPT = 2
"""Whose tensors stay, for members that are a call behind."""


class SimulatedGroup(ThreadGroup):
    """``lies``: numbers that ranks make up; ``liars``: adversaries of the protocol in their seats.
    Time is virtual."""

    def __init__(
        self,
        size: int,
        lies: Mapping[int, Tamper] | None = None,
        liars: Mapping[int, Wrap] | None = None,
        seed: int = 0,
    ) -> None:
        super().__init__(size, lies)
        self._group, self._calls = CollectiveCluster(size, seed=seed, liars=liars), 0
        self._liars = {*(liars or {}), *(lies or {})}

    @property
    def first_honest_rank(self) -> int:
        return next(rank for rank in range(self.size) if rank not in self._liars)

    def exchange(
        self, said: dict[int, NamedTensors]
    ) -> tuple[dict[int, NamedTensors], dict[int, str]]:
        """One ``all_gather``. Raises HaltError if it comes to no end."""
        group, self._calls = self._group, self._calls + 1
        pieces = next(iter(said.values()))
        flat = {
            rank: torch.cat([piece.reshape(-1) for piece in said[rank].values()]) for rank in said
        }
        size, dtype = flat[next(iter(flat))].shape, next(iter(flat.values())).dtype
        spec = CallSpec(
            "all_gather", "commitment", "gather", arithmetic.dtype_name(dtype), tuple(size)
        )
        group.call(
            self._calls, spec, {name: flat.get(rank) for rank, name in enumerate(group.names)}
        )
        if not group.run(self._calls):
            raise HaltError(f"call {self._calls} came to no end", where="simulation")
        desk = group.hosts[group.honest[0]]
        decided = desk.decided[self._calls]
        rows = {
            group.names.index(name): _split(desk.tensors[self._calls, leaf], pieces)
            for name, (leaf,) in decided.leaves.items()
        }
        self._let_go()
        return rows, {group.names.index(name): why for name, why in decided.excluded.items()}

    def _let_go(self) -> None:
        for desk in self._group.hosts.values():
            for place in [at for at in desk.tensors if at[0] <= self._calls - CALLS_KEPT]:
                del desk.tensors[place]


def _split(flat: Tensor, like: NamedTensors) -> NamedTensors:
    parts = torch.split(flat, [piece.numel() for piece in like.values()])
    return {what: part.view(like[what].shape) for what, part in zip(like, parts, strict=True)}

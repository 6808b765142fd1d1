"""Chooses, for each reduction through ``torch.distributed``, between an exact and a robust result.

DDP's gradients get a robust aggregate. DDP's counters and flags are exact, and so are the sums of
user code unless ``GroupOptions.mode`` is set.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from torchbft.distributed.allreduce import arithmetic
from torchbft.distributed.allreduce.messages import SLICED, CallSpec
from torchbft.distributed.callers import Purpose
from torchbft.distributed.collective_calls import CollectiveCalls
from torchbft.distributed.guards import Guards
from torchbft.distributed.host import CallResult
from torchbft.distributed.work import Step, as_output, write_tensor
from torchbft.primitives.errors import PreconditionError
from torchbft.primitives.faults import FaultModel

_OPS = {
    dist.ReduceOp.SUM: "sum",
    dist.ReduceOp.AVG: "mean",
    dist.ReduceOp.MIN: "min",
    dist.ReduceOp.MAX: "max",
    dist.ReduceOp.PRODUCT: "product",
    dist.ReduceOp.BAND: "band",
    dist.ReduceOp.BOR: "bor",
    dist.ReduceOp.BXOR: "bxor",
}
_EXACT_SUM = (
    "torchbft: this float sum is exact, as on gloo, and therefore unprotected: one Byzantine rank"
    " can choose its result. A metric or a flag needs no change. To average gradients robustly,"
    ' use DistributedDataParallel, torchbft.all_reduce, or pg_options=GroupOptions(mode="strict")'
)
_RARE_GRADIENT = (
    "torchbft: {} that only a few ranks have. The robust rule treats such a gradient as an outlier"
    ' and may drop it. GroupOptions(mode="commitment") keeps it, without protection'
)


class UnprotectedSumWarning(UserWarning):
    """A float sum is exact, so a Byzantine rank can choose its result."""


class DroppedGradientWarning(UserWarning):
    """The robust rule may drop a gradient, because too few ranks have one."""


def op_name(op: Any) -> str:
    """Return the wire name of a ``ReduceOp``, or raise PreconditionError if it has none."""
    for known, name in _OPS.items():
        if op == known:
            return name
    raise PreconditionError(
        f"the reduction {getattr(op, 'op', op)} is not supported",
        where="torchbft",
        hint=f"use one of {', '.join(known.name for known in _OPS)}",
        code="unsupported-op",
    )


class Reductions:
    """Starts the reductions of one group, each in the mode that its purpose calls for."""

    def __init__(self, group: CollectiveCalls, guards: Guards) -> None:
        self._group, self._guards, self._f = group, guards, FaultModel(group.size()).f

    def all_reduce(
        self, tensor: Tensor, op: Any, purpose: Purpose = Purpose.USER, mode: str = ""
    ) -> Step:
        """Reduce a tensor in place. ``mode`` overrides the choice for a float sum or mean."""
        match purpose:
            case Purpose.USED_PARAMETERS:
                return self._count_users(tensor)
            case Purpose.ACTIVE_RANKS:
                return self._guards.count_active(tensor)
            case Purpose.TERMINATION:
                self._guards.end_join()
            case Purpose.BOOKKEEPING:
                self._guards.is_uneven()  # this is the first call of an uneven step, at every rank
        dense = tensor.to_dense() if tensor.is_sparse else tensor
        spec = self._spec("all_reduce", op, dense, purpose, mode)
        is_gradient = purpose is Purpose.GRADIENT
        if is_gradient and spec.mode in SLICED:
            self._guards.check_tolerance()
        if is_gradient and tensor.is_sparse and self._drops_outliers(spec.mode):
            self._warn_of_rare("a sparse gradient can have rows")
        pending = self._group.call(spec, dense, into=as_output(tensor), may_overflow=is_gradient)
        return Step(pending, lambda outcome: write_tensor(tensor, outcome.result))

    def reduce(self, tensor: Tensor, op: Any, is_root: bool) -> Step:
        """Reduce a tensor, in place at the root only."""
        if is_root:
            return self.all_reduce(tensor, op)
        return Step(self._group.call(self._spec("all_reduce", op, tensor), tensor))

    def reduce_scatter(self, output: Tensor, whole: Tensor, sizes: Sequence[int], op: Any) -> Step:
        """Reduce ``whole``, and give each rank its ``sizes[rank]`` consecutive elements."""
        rank = self._group.rank()
        collective = "reduce_scatter" if len(set(sizes)) == 1 else "all_reduce"
        spec = self._spec(collective, op, whole)
        is_own_slice = collective == "reduce_scatter"

        def write(outcome: CallResult) -> None:
            found = outcome.result
            assert found is not None
            write_tensor(output, found if is_own_slice else found.split_with_sizes(sizes)[rank])

        return Step(self._group.call(spec, whole), write)

    def _spec(
        self,
        collective: str,
        op: Any,
        tensor: Tensor,
        purpose: Purpose = Purpose.USER,
        mode: str = "",
    ) -> CallSpec:
        name = op_name(op)
        if purpose is Purpose.USER:
            self._guards.check_caller(tensor)
        if name not in ("sum", "mean") or not tensor.is_floating_point():
            mode = "commitment"
        return self._group.spec(collective, name, tensor, mode or self._float_mode(purpose))

    def _float_mode(self, purpose: Purpose) -> str:
        if purpose is Purpose.GRADIENT:
            return self._gradient_mode()
        if purpose is not Purpose.USER:
            return "commitment"
        if self._group.options.mode is None:
            self._group.warn_once(UnprotectedSumWarning(_EXACT_SUM))
        return self._group.options.mode or "unfiltered"

    def _gradient_mode(self) -> str:
        """Joined ranks contribute zeros, which would outvote those that still have inputs."""
        return "commitment" if self._guards.is_uneven() else self._group.options.mode or "strict"

    def _count_users(self, used: Tensor) -> Step:
        """Count the ranks that used each parameter.

        A rank counts at most once, and never negatively. Otherwise it could make a used parameter
        appear unused, and each rank would keep its own gradient.
        """
        drops = self._drops_outliers(self._gradient_mode())

        def write(outcome: CallResult) -> None:
            counts = torch.stack(list(outcome.rows.values())).gt(0).sum(0, dtype=used.dtype)
            if drops and ((counts > 0) & (counts < len(outcome.rows) - self._f)).any():
                self._warn_of_rare("find_unused_parameters found a gradient")
            write_tensor(used, counts)

        flat = arithmetic.flatten_to_cpu(used)
        return Step(self._group.call(self._group.spec("all_gather", "gather", flat), flat), write)

    def _drops_outliers(self, mode: str) -> bool:
        return mode in SLICED and self._f > 0

    def _warn_of_rare(self, what: str) -> None:
        self._group.warn_once(DroppedGradientWarning(_RARE_GRADIENT.format(what)))

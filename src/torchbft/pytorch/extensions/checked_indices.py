"""Check indices and probabilities on the host, before an accelerator's kernel sees them.

On the CPU, an index that is out of range raises ``IndexError``. On CUDA it trips an assertion that
makes the device unusable for the rest of the process, and MPS may not notice it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager
from typing import Any, NamedTuple

import torch
from torch import Tensor

from torchbft.pytorch.operator_hooks import before_each_operator

_ALONG_A_DIMENSION = (
    *("index_select", "gather", "scatter", "scatter_add", "scatter_reduce"),
    *("index_copy", "index_add"),
)
_ADVANCED = ("index", "index_put", "index_put_", "_index_put_impl_")


class _Lookup(NamedTuple):
    """Indices, which must be at least ``start`` and less than ``stop``."""

    indices: Tensor
    start: int
    stop: int


def checking_indices() -> AbstractContextManager[None]:
    """Within this context, torch's operators raise for a bad operand, on every device."""
    return before_each_operator(_check_operands)


def _check_operands(operator: Any, args: Sequence[Any]) -> None:
    name = operator._opname
    for indices, start, stop in _lookups(name, args):
        if indices.numel() and not start <= int(indices.min()) <= int(indices.max()) < stop:
            raise IndexError(f"an index of {name} is out of range for size {stop}")
    if not _has_valid_values(name, args):
        raise ValueError(f"a value that {name} gets is out of its range")


def _has_valid_values(name: str, args: Sequence[Any]) -> bool:
    if name == "binary_cross_entropy":
        return all(((argument >= 0) & (argument <= 1)).all() for argument in args[:2])
    if name == "bernoulli" and len(args) == 1:
        return bool(((args[0] >= 0) & (args[0] <= 1)).all())
    if name == "multinomial":
        totals = args[0].sum(-1)
        return bool((args[0] >= 0).all() and (totals > 0).all() and totals.isfinite().all())
    return name != "_assert_async" or bool(args[0])


def _lookups(name: str, args: Sequence[Any]) -> Iterator[_Lookup]:
    if name == "embedding":
        yield _Lookup(args[1], 0, len(args[0]))
    elif name.removesuffix("_") in _ALONG_A_DIMENSION and args[0].ndim:
        yield _Lookup(args[2], 0, args[0].shape[args[1]])
    elif name in ("nll_loss_forward", "nll_loss2d_forward"):
        scores, targets, *_, ignored = args
        yield _Lookup(targets[targets != ignored], 0, scores.shape[min(scores.ndim - 1, 1)])
    elif name in _ADVANCED:
        dimension = 0
        for indices in args[1]:
            is_mask = indices is not None and indices.dtype in (torch.bool, torch.uint8)
            if indices is not None and not is_mask:
                size = args[0].shape[dimension]
                yield _Lookup(indices, -size, size)
            dimension += indices.ndim if is_mask else 1

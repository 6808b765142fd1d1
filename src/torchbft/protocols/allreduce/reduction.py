"""What a reducer does with its slice of all contributions: partial Gram matrix, then the result.

Partial Gram matrices add up, so each reducer decides from the distances between whole vectors and
touches its slice only. Everything has one result on every CPU, so that words can be compared.

Shapes: N rows in order of peer id, T = N + 1 with the zero vector behind them, B elements.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache

import numpy as np
from torch import Tensor

from torchbft.primitives.errors import PreconditionError
from torchbft.primitives.faults import FaultModel
from torchbft.protocols.allreduce.interface import ReduceSlice
from torchbft.protocols.allreduce.messages import CallSpec
from torchbft.protocols.allreduce.state import WindowKind
from torchbft.tensors.aggregation import Plan, Rule, get
from torchbft.tensors.exact import MAX_MAGNITUDE, Float64s, RowList
from torchbft.tensors.workspace import pooled_empty

LARGEST_PRODUCT = MAX_MAGNITUDE * MAX_MAGNITUDE * 2.0**40
"""Of two honest rows of at most 2^40 elements."""

ROUNDING = 2.0**-20
"""Relative; sums of exact products over blocks stay far below it."""

RULES_KEPT, PLANS_KEPT = 64, 64
"""A program calls few rules; a call makes one plan, which every slice and every check needs."""


@lru_cache(maxsize=RULES_KEPT)
def _rule(name: str) -> Rule:
    return get(name)


def check(spec: CallSpec, members: int) -> None:
    """Raise PreconditionError unless the rule holds for every set that a call may end with."""
    if spec.collective not in ("all_reduce", "reduce_scatter") or spec.op not in ("sum", "mean"):
        raise PreconditionError(
            f"{spec.mode} is for sums and means, not {spec.collective} {spec.op}"
        )
    if not spec.dtype.endswith(("float16", "float32", "float64")):
        raise PreconditionError(
            f"no robust aggregate of {spec.dtype}", hint="use mode='commitment'"
        )
    rule, faults = _rule(spec.rule), FaultModel(members)
    if rule.last.inputs or rule.init(1):
        raise PreconditionError(f"{spec.rule} needs a history, and calls have none")
    for n in range(faults.quorum, members + 1):
        rule.check(n=n, f=faults.f)


def reads_gram(rule: str) -> bool:
    """Whether the rule looks at distances; one by coordinate does not."""
    return _rule(rule).last.reads_gram(_rule(rule).stages)


def gram_bytes(rows: int) -> int:
    """Length of a packed matrix: its lower triangle in float64."""
    return (rows + 1) * (rows + 2) // 2 * 8


def gram(spec: CallSpec, rows: Sequence[Tensor]) -> bytes:
    """The packed Gram matrix of one slice: rows of shape (B,), finite and in range."""
    gram_TT = _rule(spec.rule).partial_gram(RowList(rows))
    assert gram_TT is not None
    return gram_TT[np.tril_indices(len(gram_TT))].astype("<f8").tobytes()


def unpacked(packed: bytes, rows: int) -> Float64s | None:
    """The matrix (T, T) of untrusted bytes, or None if no rows have these inner products: a
    distance would be negative, or a value too large. Total."""
    if len(packed) != gram_bytes(rows):
        return None
    gram_TT = np.zeros((rows + 1, rows + 1))
    gram_TT[np.tril_indices(rows + 1)] = np.frombuffer(packed, "<f8")
    above = np.triu_indices(rows + 1, 1)
    gram_TT[above] = gram_TT.T[above]
    squares_T = gram_TT.diagonal()
    if not (np.abs(gram_TT) <= LARGEST_PRODUCT).all() or (squares_T < 0).any():
        return None
    most_TT = (squares_T[:, None] + squares_T) * (0.5 + ROUNDING)
    return gram_TT if (np.abs(gram_TT) <= most_TT).all() else None


def is_gram(packed: bytes, rows: int) -> bool:
    """Whether these bytes are a matrix that some rows might have."""
    return unpacked(packed, rows) is not None


@lru_cache(maxsize=PLANS_KEPT)
def _plan(rule: str, matrices: tuple[bytes, ...], rows: int, f: int) -> Plan:
    if not matrices:
        return _rule(rule).plan_for(None, n=rows, f=f)
    total_TT = np.zeros((rows + 1, rows + 1))
    for packed in matrices:
        part_TT = unpacked(packed, rows)
        assert part_TT is not None  # others never became words
        total_TT += part_TT
    return _rule(rule).plan_for(total_TT, n=rows, f=f)


def reduce(
    spec: CallSpec, rows: Sequence[Tensor], matrices: tuple[bytes, ...], f: int, members: int
) -> Tensor:
    """One slice of the result: rule(x) for a mean, P·rule(x) for a sum, of P members.

    rows: N tensors (B,). matrices: the packed Gram matrices of all slices in order, none for a rule
    by coordinate. f: how many of the rows may be liars'.
    """
    rule, plan = _rule(spec.rule), _plan(spec.rule, matrices, len(rows), f)
    result_B = rule.combine_slice(plan, RowList(rows), out=pooled_empty(len(rows[0]), rows[0]))
    return result_B.mul_(members) if spec.op == "sum" else result_B


def compute_slice(
    spec: CallSpec, order: ReduceSlice, rows: Sequence[Tensor], members: int
) -> bytes | Tensor:
    """Carry out an order: the packed Gram matrix, or the slice of the result."""
    if order.kind is WindowKind.GRAM:
        return gram(spec, rows)
    return reduce(spec, rows, order.matrices, order.f, members)

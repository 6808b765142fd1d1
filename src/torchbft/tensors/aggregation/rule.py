"""What every rule shares: precondition, call, history, and the pipeline from rows to result.

A rule is pre-aggregations (``stages``, none for a single rule) and one last step.

Shapes: N contributions, T contributions and references, D coordinates.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, ClassVar, Literal, NamedTuple, overload

import torch
from torch import Tensor
from torch.autograd.graph import increment_version

from torchbft.primitives.errors import MisuseError, PreconditionError
from torchbft.tensors.aggregation.gram import centred_gram
from torchbft.tensors.aggregation.validation import (
    Listed,
    as_rows,
    check_dense,
    check_values,
    joined,
    no_tensor,
    readable,
    real_memory,
)
from torchbft.tensors.exact import (
    Float64s,
    RowSource,
    all_finite,
    refuse_flushed_subnormals,
    working_dtype,
)
from torchbft.tensors.kernels import is_lazy

RuleState = dict[str, Tensor]
"""A rule's history, named float tensors of shape (D,); empty for rules without history."""

Updates = Tensor | Sequence[Tensor] | RowSource
"""Contributions (N, ...): one tensor, a list of N tensors, or rows that are read by blocks."""

Reads = Literal["nothing", "lengths", "products"]
"""Of a Gram matrix. lengths: each row's distance to zero, whatever the centre."""

MODES = ("deterministic", "fast")
_CPU = torch.device("cpu")


@dataclass(frozen=True)
class AggregationInfo:
    """What a rule did with each contribution, in the order of the rows. Accuses nobody.

    weights_N: effective shares, of sum 1 (all 0 if every row was clipped to nothing). For
    coordinate rules the share of coordinates (of at most some thousands, evenly spaced) in which
    the row, or the mixtures it is part of, lay within the kept range. refused_by_norm: rows that
    got weight 0 because of their distance to the coordinate-wise median. norms_N: Euclidean norms
    of the rows.
    """

    weights_N: list[float]
    refused_by_norm: tuple[int, ...]
    norms_N: list[float]


NO_INFO = AggregationInfo([], (), [])
"""Where nobody asked for it."""
ZERO = "zero"
"""The reference vector 0."""


class GramContext(NamedTuple):
    """What a Gram matrix is of: n rows, f of them a liar's, then the references ``names``.

    info: norms are wanted.
    """

    n: int
    f: int
    stages: tuple[PreAggregation, ...]
    names: tuple[str, ...]
    info: bool = True


class Plan(NamedTuple):
    """What a rule does to the rows, slice by slice, once it knows how they lie to each other.

    mixing_MT: the coefficients of each mixed row over the rows and the references (the zero vector,
    then the history); None leaves the rows as they are. f: liars left after refusals.
    """

    mixing_MT: Float64s | None
    f: int
    refused: tuple[int, ...] = ()
    norms_N: list[float] | None = None


@dataclass(slots=True)
class Work:
    """One call: checked rows, and how to aggregate them. info: norms and shares are wanted.

    out_D: where the result goes, in the working dtype and on the device of the rows. precise: as
    the rule says. home: the device on which the caller has the rows.
    """

    rows_ND: RowSource
    f: int
    stages: tuple[PreAggregation, ...]
    state: RuleState
    exact: bool
    info: bool
    out_D: Tensor
    precise: bool = False
    home: torch.device = _CPU

    def check(self) -> None:
        """Raise MisuseError if a value is NaN or infinite, in the rows or in the history."""
        check_values(self.rows_ND, self.state.values())

    def gram(self, *, border: bool = False) -> Float64s:
        """Inner products of the rows, the zero vector and the history, by one pass.

        border: as ``centred_gram`` takes it. Raises MisuseError as ``check`` does.
        """
        references, precise = list(self.state.values()), self.precise
        return centred_gram(
            self.rows_ND, references, self.f, exact=self.exact, precise=precise, border=border
        )


def replaced_after(cls: type, claim: str, methods: set[str]) -> bool:
    """Whether a class replaces a method of which an inherited attribute claims something."""
    return claim not in next(
        own for own in map(vars, cls.__mro__) if own.keys() & {claim, *methods}
    )


class Stage(ABC):
    """Anything with a name and a need on n and f."""

    name: str
    requirement: ClassVar[str] = "2f < n"
    """The need, in words."""
    pairwise: ClassVar[bool] = True
    """False if it neither reads the inner product of two contributions nor mixes them for a later
    step; only then are shortcuts taken. A subclass that replaces ``select``, ``plan`` or
    ``carry_out`` has to say so again."""
    stretches = False
    """True if it may make a row longer, so that finite rows can give more than their dtype holds.
    The result then ends at the dtype's largest number."""
    _by_user: ClassVar[bool]

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        cls._by_user = not cls.__module__.startswith("torchbft.")
        if cls._by_user and not hasattr(cls, "name"):
            cls.name = cls.__name__
        if replaced_after(cls, "pairwise", {"select", "plan", "carry_out"}):
            cls.pairwise = True

    def fits(self, n: int, f: int) -> bool:
        """Whether n contributions, at most f of them a liar's, are enough."""
        return 2 * f < n

    def check(self, *, n: int, f: int) -> None:
        """Raise PreconditionError unless n contributions with f liars among them are enough."""
        self.need(n >= 1 and f >= 0 and self.fits(n, f), self.requirement, n=n, f=f)

    def withstands(self, *, n: int, f: int) -> bool:
        """Whether ``check`` passes, that of every stage included."""
        try:
            self.check(n=n, f=f)
        except PreconditionError:
            return False
        return True

    def returned(
        self, result: Any, shape: tuple[int, ...], wanted: str, *, finite: bool = True
    ) -> None:
        if (got := getattr(result, "shape", type(result))) != shape:
            what, hint = f"{got} instead of an array of shape {tuple(shape)}", f"return {wanted}"
        elif finite and self._by_user and not (abs(result) < math.inf).all():  # array or tensor
            what, hint = "NaN or Inf", "look for a division by zero, such as when updates are equal"
        else:
            return
        raise MisuseError(
            f"{type(self).__name__} returned {what}", code="invalid-rule-result", hint=hint
        )

    def need(self, holds: bool, bound: str, *, n: int, f: int) -> None:
        """Raise PreconditionError, naming rule, n, f and the bound, unless ``holds``."""
        if not hasattr(f, "__index__"):
            raise PreconditionError(f"f must be an integer, got {f!r}", code="invalid-option")
        if n < 1 or f < 0 or not holds:
            raise PreconditionError(
                f"{self.name} requires {bound}, got n={n}, f={f}",
                code="rule-precondition",
                hint="choose a rule from robust.rules_that_fit, lower f, or add peers",
            )


class PreAggregation(Stage):
    """Turns contributions into mixtures of them before a rule runs."""

    bounds_influence = False
    """True if a plain mean of this stage's output is moved only a bounded distance by f rows."""

    levels_lengths = False
    """True if rows of any length come out alike: then none is refused before as too long."""

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        if replaced_after(cls, "reads", {"select"}):
            cls.reads = "products"  # type: ignore[assignment, method-assign]

    @property
    def reads(self) -> Reads:
        """How much of the Gram matrix ``select`` reads. A subclass that replaces it has to say so
        again."""
        return "products"

    def rows_after(self, n: int, f: int) -> int:
        """How many rows come out of n."""
        return n

    def kappa_after(self, kappa: float, n: int, f: int) -> float | None:
        """The proven κ of this stage and a rule of κ behind it; None if none is published."""
        return None

    def mixing(self, gram_TT: Float64s, *, n: int, f: int, refs: Mapping[str, int]) -> Float64s:
        """Return what ``select`` does. Raises MisuseError as ``returned`` does."""
        mixing_MT = self.select(gram_TT, n=n, f=f, refs=refs)
        wanted = "rows_after(n, f) rows, each with a weight for each update and each reference"
        self.returned(mixing_MT, (self.rows_after(n, f), len(gram_TT)), wanted)
        return mixing_MT

    @abstractmethod
    def select(self, gram_TT: Float64s, *, n: int, f: int, refs: Mapping[str, int]) -> Float64s:
        """Return mixing_NT: each mixed row's coefficients over rows and references, sum 1.

        gram_TT: inner products of n rows and of the references, placed where refs says.
        """


class Rule(Stage):
    """An aggregation rule. Composed rules are rules."""

    stages: tuple[PreAggregation, ...] = ()
    inputs: ClassVar[tuple[str, ...]] = ()
    """What a caller must supply beside the updates: vectors in ``state``, or a function. A run
    knows the contributions only, so it cannot use such a rule."""

    precise: ClassVar[bool] = False
    """Whether even ``fast`` needs inner products in float64, because short rows are divided by
    their length."""

    @property
    def last(self) -> Rule:
        """The rule that runs after the stages."""
        return self

    def kappa(self, n: int, f: int) -> float | None:
        """The proven coefficient, or None if none is published.

        ‖F(x) − x̄_S‖² <= κ·(1/|S|)·Σ_{i∈S} ‖x_i − x̄_S‖² for each set S of n − f rows (after Allouah
        et al. 2023, "Fixing by mixing"). None can be below f/(n − 2f) (Guerraoui, Gupta and Pinot
        2024, "Robust machine learning", chapter 5). n and f fit.
        """
        return None

    def init(self, d: int, device: torch.device | str | None = None) -> RuleState:
        """Return the history before the first round, for vectors of d entries.

        The rule's ``inputs`` stand in it as zeros, to be replaced.
        """
        return {name: torch.zeros(d, dtype=torch.float32, device=device) for name in self.inputs}

    @cached_property
    def _state_names(self) -> tuple[str, ...]:
        return (*self.init(1),)

    def advance(self, state: RuleState, result_D: Tensor) -> RuleState:
        """Return the history after a round that gave ``result_D`` (in the working dtype)."""
        return {}

    @overload
    def __call__(
        self,
        updates_ND: Updates,
        f: int,
        *,
        state: RuleState | None = None,
        mode: str = "deterministic",
        out: Tensor | None = None,
        return_info: Literal[False] = False,
    ) -> Tensor: ...

    @overload
    def __call__(
        self,
        updates_ND: Updates,
        f: int,
        *,
        state: RuleState | None = None,
        mode: str = "deterministic",
        out: Tensor | None = None,
        return_info: Literal[True],
    ) -> tuple[Tensor, AggregationInfo]: ...

    def __call__(
        self,
        updates_ND: Updates,
        f: int,
        *,
        state: RuleState | None = None,
        mode: str = "deterministic",
        out: Tensor | None = None,
        return_info: bool = False,
    ) -> Tensor | tuple[Tensor, AggregationInfo]:
        """Aggregate updates of shape (N, ...), f liars among them, to one of shape (...). A list of
        vectors on the CPU is read where it lies; other lists are copied first.

        dtype: float32 in, float32 out; float16 and bfloat16 are computed in float32 and rounded
        to their own dtype at the end; float64 stays float64. Rows are read in the caller's order,
        which is peer id. The input is neither changed nor aliased. ``state`` is read, never
        written: rules with history go on through ``aggregate``. ``out`` takes the result if it is
        given: of its shape and dtype, perhaps one of the updates; after an error it may
        hold the beginning of the result. Rows that do not fit in memory come as a ``Rows`` object
        and are read by blocks; ``out`` must be no part of those, nor of ``state``.
        Raises PreconditionError (n and f), MisuseError (dtype, shape, non-finite values, mode).
        """
        bare = state is None and not return_info
        if bare and (result := self._at_once(updates_ND, f, mode, out)) is not None:
            return result
        result, _, info = self._run(updates_ND, f, state, mode, out, want_info=return_info)
        return (result, info) if return_info else result

    def _at_once(self, updates: Updates, f: int, mode: str, out: Tensor | None) -> Tensor | None:
        """Answer a call, of which nothing is checked yet, without the pipeline; or return None."""
        return None

    def aggregate(
        self,
        updates_ND: Updates,
        f: int,
        state: RuleState | None,
        mode: str = "deterministic",
        out: Tensor | None = None,
    ) -> tuple[Tensor, RuleState, AggregationInfo]:
        """Aggregate as ``__call__`` does; return result, next history and what was done. No state
        stands for that before the first round."""
        result, work, info = self._run(updates_ND, f, state, mode, out, want_info=True)
        after = {  # a copy, since the caller may write to the result
            name: vector_D.to(result.device, copy=True)
            for name, vector_D in self.last.advance(work.state, work.out_D).items()
        }
        return result, after, info

    def _run(
        self,
        updates: Updates,
        f: int,
        state: RuleState | None,
        mode: str,
        out: Tensor | None,
        *,
        want_info: bool,
    ) -> tuple[Tensor, Work, AggregationInfo]:
        work, result = self._work(updates, f, state, mode, out=out, want_info=want_info)
        self.check(n=work.rows_ND.shape[0], f=f)
        info = self.last.run(work)
        return delivered(work.out_D, result, self), work, info

    def _work(
        self,
        updates: Updates,
        f: int,
        state: RuleState | None,
        mode: str,
        *,
        out: Tensor | None,
        want_info: bool,
    ) -> tuple[Work, Tensor]:
        """Return the work, of values not looked at, and the tensor that takes the result."""
        updates = checked_call(updates, mode, self.name)
        rows_ND: RowSource = as_rows(updates) if isinstance(updates, Tensor) else updates
        exact = mode == "deterministic"
        result = checked_out(out, updates.shape[1:], updates)
        device = home = rows_ND.device
        if exact and device != _CPU:  # on the CPU, whatever holds the rows
            rows_ND, device = rows_ND.cpu() if isinstance(rows_ND, Tensor) else rows_ND, _CPU
        d = rows_ND.shape[1]
        out_D = room_for(result, (d,), device, rows_ND)
        state, precise = self._checked(state, d, device), self.last.precise
        return Work(rows_ND, f, self.stages, state, exact, want_info, out_D, precise, home), result

    def _checked(self, state: RuleState | None, d: int, device: torch.device) -> RuleState:
        if state is None:
            first = self.init(d, device)
            if self.last.inputs and first:
                raise MisuseError(
                    f"{self.name} requires {', '.join(self.last.inputs)}",
                    code="missing-rule-input",
                    hint="pass each input by name: state={name: vector}",
                )
            return first
        found = {}
        for name in self._state_names:
            vector_D = state.get(name)
            if isinstance(vector_D, Tensor) and vector_D.shape == (d,):
                vector_D = readable(name, vector_D)
                found[name] = vector_D if vector_D.device == device else vector_D.to(device)
        if not len(found) == len(state) == len(self._state_names):
            held = {
                name: x.shape if isinstance(x, Tensor) else type(x) for name, x in state.items()
            }
            raise MisuseError(
                f"{self.name} got an unexpected state: {held}",
                code="invalid-rule-state",
                hint=f"start from init({d}), then pass the state that aggregate returns",
            )
        return found

    def reads_gram(self, stages: tuple[PreAggregation, ...]) -> bool:
        """Whether the plan depends on the rows at all."""
        return True

    @abstractmethod
    def plan(self, gram_TT: Float64s | None, case: GramContext) -> Plan:
        """Decide from the Gram matrix of the rows and of the references."""

    @abstractmethod
    def carry_out(self, work: Work, plan: Plan) -> AggregationInfo:
        """Write the result to ``work.out_D``; say what was done if ``work.info``."""

    def in_one_pass(self, work: Work) -> bool:
        """Write the result while the values are checked, if the rule can; say whether it did."""
        return False

    def run(self, work: Work) -> AggregationInfo:
        """Check the values, plan and carry out."""
        gram_TT = None
        if self.reads_gram(work.stages):
            pairwise = self.pairwise
            for stage in work.stages:
                pairwise = pairwise or stage.pairwise
            gram_TT = work.gram(border=not pairwise)
        elif not (work.info or work.state or self.pairwise) and self.in_one_pass(work):
            return NO_INFO
        else:
            work.check()
        case = GramContext(
            work.rows_ND.shape[0], work.f, work.stages, (ZERO, *work.state), work.info
        )
        return self.carry_out(work, self.plan(gram_TT, case))

    def partial_gram(
        self,
        slice_NB: Tensor | RowSource,
        state: RuleState | None = None,
        mode: str = "deterministic",
    ) -> Float64s | None:
        """Return the Gram matrix of a slice of all rows (and of the same slice of the history).

        Matrices of slices add up to that of the whole, from which ``plan_for`` decides. None if the
        rule decides without one.
        """
        if not self.last.reads_gram(self.stages):
            return None
        most = (slice_NB.shape[0] - 1) // 2  # f comes with the plan; liars must not set the centre
        return self._work(slice_NB, most, state, mode, out=None, want_info=False)[0].gram()

    def plan_for(self, gram_TT: Float64s | None, *, n: int, f: int) -> Plan:
        """Decide for n rows, f of them a liar's, from the sum of the slices' Gram matrices."""
        self.check(n=n, f=f)
        return self.last.plan(gram_TT, GramContext(n, f, self.stages, (ZERO, *self._state_names)))

    def combine_slice(
        self,
        plan: Plan,
        slice_NB: Tensor | RowSource,
        state: RuleState | None = None,
        mode: str = "deterministic",
        out: Tensor | None = None,
    ) -> Tensor:
        """Return the result of a slice (N, ...) by the plan for the whole.

        A plan may come of a forged Gram matrix, so none makes this raise: where it stretches rows
        until they overflow to both sides, the result is 0.
        """
        work, result = self._work(slice_NB, plan.f, state, mode, out=out, want_info=False)
        work.check()
        self.last.carry_out(work, plan)
        return delivered(work.out_D, result, self, strict=False)


def checked_call(updates: Updates, mode: str, where: str) -> Tensor | RowSource:
    """Return the updates, a list of them as rows. Raises MisuseError (their kind, mode, subnormal
    numbers that are flushed where bits count)."""
    if mode not in MODES:
        raise MisuseError(f"mode must be one of {MODES}, got {mode!r}", code="invalid-option")
    if mode == "deterministic":
        refuse_flushed_subnormals(where)
    if isinstance(getattr(updates, "dtype", None), torch.dtype):
        return updates  # type: ignore[return-value]
    if isinstance(updates, Sequence):
        return joined(updates)
    raise no_tensor("updates", updates)


def checked_out(out: Tensor | None, shape: tuple[int, ...], updates: Tensor | RowSource) -> Tensor:
    """Return what takes a result of this shape: ``out``, or a new tensor. Raises MisuseError."""
    if out is None:
        return torch.empty(shape, dtype=updates.dtype, device=updates.device)
    check_dense("out", out)
    if (out.shape, out.dtype) != (shape, updates.dtype) or out.requires_grad:
        raise MisuseError(
            f"out must be {updates.dtype} of shape {tuple(shape)} without requires_grad,"
            f" got {out.dtype} of shape {tuple(out.shape)}",
            code="invalid-out",
        )
    increment_version(out)  # autograd sees neither NumPy nor the compiled loops write
    return out


def room_for(
    result: Tensor, shape: tuple[int, ...], device: torch.device, rows_ND: RowSource
) -> Tensor:
    """Return where a result is computed, contiguous and of the working dtype: in its place if that
    fits, and lies apart from tensors of rows, which may be read again."""
    dtype = working_dtype(result.dtype)
    if is_lazy(result):
        return real_memory(shape, dtype, device)
    if type(rows_ND) is Listed:
        shared = any(_overlap(row_D, result) for row_D in rows_ND.rows)
    else:
        shared = isinstance(rows_ND, Tensor) and _overlap(rows_ND, result)
    if result.dtype == dtype and result.device == device and result.is_contiguous() and not shared:
        return result if result.ndim == len(shape) else result.view(shape)
    return torch.empty(shape, dtype=dtype, device=device)


def _overlap(one: Tensor, other: Tensor) -> bool:
    """Whether two storages share memory, as those of two slices of a NumPy array may."""
    first, second = one.untyped_storage(), other.untyped_storage()
    return -second.nbytes() < second.data_ptr() - first.data_ptr() < first.nbytes()


def delivered(out_D: Tensor, result: Tensor, by: Stage, *, strict: bool = True) -> Tensor:
    """Copy the result to where it is wanted, unless it is there; see ``Stage.stretches``."""
    if out_D is not result and (out_D.data_ptr(), out_D.dtype) != (result.data_ptr(), result.dtype):
        result.copy_(out_D.view(result.shape))
    if by.stretches and not all_finite(result):
        lost = strict and bool(result.isnan().any())
        out_D.nan_to_num_()  # a history is made of it
        result.nan_to_num_()
        if lost:
            raise MisuseError(
                f"{by.name} overflowed to both +Inf and -Inf",
                code="aggregation-overflow",
                hint="scale the updates down, or pass them as float64",
            )
    return result

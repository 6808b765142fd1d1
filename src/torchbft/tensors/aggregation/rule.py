"""The base classes of rules and pre-aggregations, and the pipeline that runs them.

A rule consists of any number of pre-aggregations (``stages``) and one final step. A call runs in
four steps:

1. Validate the updates and prepare an ``AggregationCall``.
2. Compute the Gram matrix of the updates, if any part needs it.
3. ``plan``: turn the Gram matrix into mixing coefficients.
4. ``carry_out``: apply the plan to the updates, block by block.

Throughout the package a *row* is one update, or a mixture of updates, as a row of a matrix.

Shape suffixes: N updates, M mixed rows, T updates and reference vectors, D coordinates, B columns
of a slice.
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
    UncheckedRowList,
    allocate,
    as_rows,
    check_dense,
    check_values,
    has_float64,
    make_not_dense_error,
    materialise,
    stack_updates,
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
"""The state that a rule carries between rounds: named float vectors (D,). Often empty."""

Updates = Tensor | Sequence[Tensor] | RowSource
"""N updates: a tensor (N, ...), a list of N tensors, or a source that is read in blocks."""

Reads = Literal["nothing", "lengths", "products"]
"""What a pre-aggregation reads from the Gram matrix. "lengths" means the updates' norms."""

MODES = ("deterministic", "fast")
_CPU = torch.device("cpu")


@dataclass(frozen=True)
class AggregationInfo:
    """How a rule treated each update, in input order. A low weight is not evidence of a fault.

    Attributes:
        weights_N: Each update's effective share of the result. They sum to 1, unless every update
            was clipped to zero. For a coordinate-wise rule, the share reflects how often the
            update, or a mixture containing it, was within the kept range, over a few thousand
            evenly spaced coordinates.
        refused_by_norm: The indices of the updates that were dropped for being too far from the
            coordinate-wise median.
        norms_N: The Euclidean norm of each update.
    """

    weights_N: list[float]
    refused_by_norm: tuple[int, ...]
    norms_N: list[float]


NO_INFO = AggregationInfo([], (), [])
"""Returned when the caller did not ask for the info."""
ZERO = "zero"
"""The name of the zero vector among the reference vectors."""


class GramContext(NamedTuple):
    """What ``Rule.plan`` needs to know about a Gram matrix.

    Attributes:
        n: The number of updates, which are its first points.
        f: How many of them may be Byzantine.
        stages: The pre-aggregations to apply.
        names: The reference vectors, which follow the updates.
        info: Whether to compute the norms.
    """

    n: int
    f: int
    stages: tuple[PreAggregation, ...]
    names: tuple[str, ...]
    info: bool = True


class Plan(NamedTuple):
    """What a rule has decided from the Gram matrix. It can be applied to any slice of the columns.

    Attributes:
        mixing_MT: The coefficients of each mixed row over the updates, the zero vector and the rule
            state, in that order. None leaves the updates unmixed.
        f: How many Byzantine updates may remain after those in ``refused`` are dropped.
        refused: The indices of the updates that were dropped as norm outliers.
        norms_N: The norms of the updates, if they were computed.
    """

    mixing_MT: Float64s | None
    f: int
    refused: tuple[int, ...] = ()
    norms_N: list[float] | None = None


@dataclass(slots=True)
class AggregationCall:
    """The arguments of one call of a rule, validated except for their values.

    Attributes:
        rows_ND: The updates.
        f: How many of them may be Byzantine.
        stages: The pre-aggregations to apply.
        state: The rule's state and extra inputs.
        exact: Whether the mode is ``"deterministic"``.
        info: Whether the caller wants an ``AggregationInfo``.
        out_D: Receives the result, in the working dtype and on the device of ``rows_ND``.
        precise: See ``Rule.precise``.
        home: The device on which the caller passed the updates.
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
        """Raise ``MisuseError`` if the updates or the state contain NaN or Inf."""
        check_values(self.rows_ND, self.state.values())

    def gram(self, *, border: bool = False) -> Float64s:
        """Return the ``centred_gram`` of the updates, zero and the state. It implies ``check``."""
        references = list(self.state.values())
        precise = self.precise
        return centred_gram(
            self.rows_ND, references, self.f, exact=self.exact, precise=precise, border=border
        )


def is_stale(cls: type, claim: str, methods: set[str]) -> bool:
    """Return whether ``cls`` overrides one of ``methods`` without redefining ``claim`` too."""
    return claim not in next(
        own for own in map(vars, cls.__mro__) if own.keys() & {claim, *methods}
    )


class Stage(ABC):
    """The common base class of rules and pre-aggregations: a name and a precondition."""

    name: str
    requirement: ClassVar[str] = "2f < n"
    """The precondition, for error messages."""
    pairwise: ClassVar[bool] = True
    """False if the stage neither reads the inner product of two updates nor mixes updates for a
    later stage, which enables O(nd) shortcuts. It is reset to True in a subclass that overrides
    ``select``, ``plan`` or ``carry_out``."""
    stretches = False
    """True if the stage can increase a norm, so that finite updates may overflow their dtype. The
    result is then clamped to the largest finite value."""
    _by_user: ClassVar[bool]

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        cls._by_user = not cls.__module__.startswith("torchbft.")
        if cls._by_user and not hasattr(cls, "name"):
            cls.name = cls.__name__
        if is_stale(cls, "pairwise", {"select", "plan", "carry_out"}):
            cls.pairwise = True

    def fits(self, n: int, f: int) -> bool:
        """Return whether this stage alone tolerates f Byzantine updates out of n."""
        return 2 * f < n

    def check(self, *, n: int, f: int) -> None:
        """Raise ``PreconditionError`` unless f Byzantine updates out of n are tolerated."""
        self.require(n >= 1 and f >= 0 and self.fits(n, f), self.requirement, n=n, f=f)

    def withstands(self, *, n: int, f: int) -> bool:
        """Return whether ``check`` passes, including for any pre-aggregations."""
        try:
            self.check(n=n, f=f)
        except PreconditionError:
            return False
        return True

    def check_result(
        self, result: Any, shape: tuple[int, ...], wanted: str, *, finite: bool = True
    ) -> Any:
        """Return what a subclass computed. Raises ``MisuseError`` for a wrong shape, NaN or Inf.

        Finiteness is checked only for user-defined classes; tests cover the built-in ones.
        """
        if (got := getattr(result, "shape", type(result))) != shape:
            what = f"{got} instead of an array of shape {tuple(shape)}"
            hint = f"return {wanted}"
        elif finite and self._by_user and not (abs(result) < math.inf).all():  # array or tensor
            what = "NaN or Inf"
            hint = "look for a division by zero, such as when updates are equal"
        else:
            return result
        raise MisuseError(
            f"{type(self).__name__} returned {what}", code="invalid-rule-result", hint=hint
        )

    def require(self, holds: bool, bound: str, *, n: int, f: int) -> None:
        """Raise a ``PreconditionError`` that quotes ``bound`` unless ``holds``."""
        if not hasattr(f, "__index__"):
            raise PreconditionError(f"f must be an integer, got {f!r}", code="invalid-option")
        if n < 1 or f < 0 or not holds:
            raise PreconditionError(
                f"{self.name} requires {bound}, got n={n}, f={f}",
                code="rule-precondition",
                hint="choose a rule from robust.rules_that_fit, lower f, or add peers",
            )


class PreAggregation(Stage):
    """Base class of steps that replace the updates by mixtures of them before a rule runs.

    A subclass implements ``select``, and ``rows_after`` if it changes the number of rows.
    """

    bounds_influence = False
    """True if f updates can move the mean of this stage's output only by a bounded amount."""

    levels_lengths = False
    """True if the stage equalises norms. As the first stage, it then disables the norm bound."""

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        if is_stale(cls, "reads", {"select"}):
            cls.reads = "products"  # type: ignore[assignment, method-assign]

    @property
    def reads(self) -> Reads:
        """What ``select`` reads from the Gram matrix. Overriding ``select`` resets this."""
        return "products"

    def rows_after(self, n: int, f: int) -> int:
        """Return the number of mixed rows that n updates give."""
        return n

    def kappa_after(self, kappa: float, n: int, f: int) -> float | None:
        """Return the proven κ of this stage followed by a rule with ``kappa``, or None."""
        return None

    def mixing(self, gram_TT: Float64s, *, n: int, f: int, refs: Mapping[str, int]) -> Float64s:
        """Call ``select``, and raise ``MisuseError`` if its result is invalid."""
        mixing_MT = self.select(gram_TT, n=n, f=f, refs=refs)
        wanted = "rows_after(n, f) rows, each with a weight for each update and each reference"
        self.check_result(mixing_MT, (self.rows_after(n, f), len(gram_TT)), wanted)
        return mixing_MT

    @abstractmethod
    def select(self, gram_TT: Float64s, *, n: int, f: int, refs: Mapping[str, int]) -> Float64s:
        """Compute the mixing matrix.

        Args:
            gram_TT: The centred inner products of the n updates and the reference vectors.
            n: The number of updates.
            f: How many of them may be Byzantine.
            refs: The index of each reference vector, such as ``"zero"``, in ``gram_TT``.

        Returns:
            An array (M, T) with the coefficients of each mixed row. Each row sums to 1.
        """


class Rule(Stage):
    """Base class of aggregation rules. Call an instance to aggregate updates.

    To write a new rule, subclass ``SpanRule`` or ``CoordinateRule``.

    Example:
        >>> from torchbft import robust
        >>> updates = torch.tensor([[1.0, 1.0], [2.0, 2.0], [3.0, 3.0], [4.0, 4.0], [50.0, 0.0]])
        >>> result, info = robust.get("mda")(updates, f=1, return_info=True)
        >>> result, info.weights_N
        (tensor([2.5000, 2.5000]), [0.25, 0.25, 0.25, 0.25, 0.0])
    """

    stages: tuple[PreAggregation, ...] = ()
    """The pre-aggregations that run first."""
    inputs: ClassVar[tuple[str, ...]] = ()
    """What the caller must supply besides the updates: vectors in ``state``, or a function. A run
    has only the updates, so it cannot use such a rule."""

    precise: ClassVar[bool] = False
    """True if the rule divides by small norms, and so needs float64 products even in ``fast``."""

    @property
    def last(self) -> Rule:
        """The rule that runs after the pre-aggregations."""
        return self

    def kappa(self, n: int, f: int) -> float | None:
        """Return the proven robustness coefficient κ, or None if none is known.

        A rule F is (f, κ)-robust if ‖F(x) − x̄_S‖² ≤ κ·(1/|S|)·Σ_{i∈S} ‖x_i − x̄_S‖² for every set
        S of n − f updates (Allouah et al. 2023, "Fixing by mixing"). No rule can have a κ below
        f/(n − 2f) (Guerraoui, Gupta and Pinot 2024, "Robust machine learning", chapter 5).

        Args:
            n: The number of updates.
            f: How many of them may be Byzantine. The rule's precondition must hold.
        """
        return None

    def init(self, d: int, device: torch.device | str | None = None) -> RuleState:
        """Return the rule's state before the first round.

        Args:
            d: The length of an update.
            device: The device of the state's tensors.

        Returns:
            The state. It includes zero placeholders for the vectors in ``inputs``.
        """
        return {name: torch.zeros(d, dtype=torch.float32, device=device) for name in self.inputs}

    @cached_property
    def _state_names(self) -> tuple[str, ...]:
        return (*self.init(1),)

    def advance(self, state: RuleState, result_D: Tensor) -> RuleState:
        """Return the next state, given the round's result in the working dtype."""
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
        """Aggregate N updates, up to f of them Byzantine.

        The updates are read in the order given, and are neither modified nor aliased. float16 and
        bfloat16 are computed in float32 and rounded at the end.

        Args:
            updates_ND: A tensor (N, ...), a list of N tensors, or ``Rows`` for updates that do not
                fit in memory. A list of long CPU vectors is read in place; other lists are stacked.
            f: How many of the updates may be Byzantine.
            state: The rule's state and extra inputs. It is only read; use ``aggregate`` to get the
                next state.
            mode: ``"deterministic"`` computes on the CPU and is bitwise identical on every machine.
                ``"fast"`` uses ordinary products on the device of the updates, or on the CPU if
                that device has no float64.
            out: Receives the result, and must have its shape and dtype. It may be one of the
                updates, but must not overlap ``state`` or the tensors behind ``Rows``. After an
                error it may be partly written.
            return_info: Also return an ``AggregationInfo``.

        Returns:
            The aggregate, with the shape and dtype of one update, and the info if requested.

        Raises:
            PreconditionError: The rule does not tolerate f of N.
            MisuseError: An update contains NaN or Inf, or an argument is invalid.
        """
        bare = state is None and not return_info
        if bare and (result := self._fast_path(updates_ND, f, mode, out)) is not None:
            return result
        result, _, info = self._run(updates_ND, f, state, mode, out, want_info=return_info)
        return (result, info) if return_info else result

    def _fast_path(self, updates: Updates, f: int, mode: str, out: Tensor | None) -> Tensor | None:
        """Return the result of an unvalidated call without the pipeline if possible, or None."""
        return None

    def aggregate(
        self,
        updates_ND: Updates,
        f: int,
        state: RuleState | None,
        mode: str = "deterministic",
        out: Tensor | None = None,
    ) -> tuple[Tensor, RuleState, AggregationInfo]:
        """Aggregate like ``__call__``, and also return the rule's next state.

        Args:
            updates_ND: The updates.
            f: How many of them may be Byzantine.
            state: The state from the previous call, or None in the first round.
            mode: ``"deterministic"`` or ``"fast"``.
            out: Receives the result, if given.

        Returns:
            The aggregate, the next state, and how each update was treated.
        """
        result, work, info = self._run(updates_ND, f, state, mode, out, want_info=True)
        after = {  # copied, because the caller may modify the result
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
    ) -> tuple[Tensor, AggregationCall, AggregationInfo]:
        work, result = self._prepare(updates, f, state, mode, out=out, want_info=want_info)
        self.check(n=work.rows_ND.shape[0], f=f)
        info = self.last.run(work)
        return write_result(work.out_D, result, self), work, info

    def _prepare(
        self,
        updates: Updates,
        f: int,
        state: RuleState | None,
        mode: str,
        *,
        out: Tensor | None,
        want_info: bool,
    ) -> tuple[AggregationCall, Tensor]:
        """Validate everything but the values, and return the call and the result tensor."""
        updates = validate_call(updates, mode, self.name)
        rows_ND: RowSource = as_rows(updates) if isinstance(updates, Tensor) else updates
        exact = mode == "deterministic"
        result = validate_out(out, updates.shape[1:], updates)
        device = home = rows_ND.device
        if device != _CPU and (exact or not has_float64(device)):
            exact = exact or not isinstance(rows_ND, Tensor)  # only it copies blocks to the CPU
            rows_ND = rows_ND.cpu() if isinstance(rows_ND, Tensor) else rows_ND
            device = _CPU
        d = rows_ND.shape[1]
        out_D = output_buffer(result, (d,), device, rows_ND)
        state = self._validate_state(state, d, device)
        precise = self.last.precise
        return AggregationCall(
            rows_ND, f, self.stages, state, exact, want_info, out_D, precise, home
        ), result

    def _validate_state(self, state: RuleState | None, d: int, device: torch.device) -> RuleState:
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
                vector_D = materialise(name, vector_D)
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
        """Return whether ``plan`` needs the Gram matrix, given these pre-aggregations."""
        return True

    @abstractmethod
    def plan(self, gram_TT: Float64s | None, case: GramContext) -> Plan:
        """Make a plan from the Gram matrix of the updates and the reference vectors."""

    @abstractmethod
    def carry_out(self, work: AggregationCall, plan: Plan) -> AggregationInfo:
        """Apply a plan, write the result to ``work.out_D``, and return the info if wanted."""

    def in_one_pass(self, work: AggregationCall) -> bool:
        """Try to validate and aggregate in a single pass. Return whether that succeeded."""
        return False

    def run(self, work: AggregationCall) -> AggregationInfo:
        """Check the values of a call, make a plan and carry it out."""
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
        """Return the Gram matrix of a slice of the columns.

        This distributes a rule over machines: sum the matrices of all slices, pass the sum to
        ``plan_for``, and call ``combine_slice`` on each slice.

        Args:
            slice_NB: The same columns of every update.
            state: The same columns of the rule's state.
            mode: ``"deterministic"`` or ``"fast"``.

        Returns:
            A float64 array, or None if the rule does not need a Gram matrix.
        """
        if not self.last.reads_gram(self.stages):
            return None
        max_f = (slice_NB.shape[0] - 1) // 2  # f is not known yet, so assume the worst
        return self._prepare(slice_NB, max_f, state, mode, out=None, want_info=False)[0].gram()

    def plan_for(self, gram_TT: Float64s | None, *, n: int, f: int) -> Plan:
        """Make a plan for all slices.

        Args:
            gram_TT: The sum of the slices' ``partial_gram``, or None if that returned None.
            n: The number of updates.
            f: How many of them may be Byzantine.

        Raises:
            PreconditionError: The rule does not tolerate f of n.
        """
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
        """Aggregate a slice of the columns according to the plan for all slices.

        The plan may come from a forged Gram matrix, so no plan makes this raise. A coordinate that
        overflows to both +Inf and −Inf becomes 0.

        Args:
            plan: The result of ``plan_for``.
            slice_NB: The same columns of every update.
            state: The same columns of the rule's state.
            mode: ``"deterministic"`` or ``"fast"``.
            out: Receives the result, if given.
        """
        work, result = self._prepare(slice_NB, plan.f, state, mode, out=out, want_info=False)
        work.check()
        self.last.carry_out(work, plan)
        return write_result(work.out_D, result, self, strict=False)


def validate_call(updates: Updates, mode: str, where: str) -> Tensor | RowSource:
    """Check the mode and the type of the updates, and convert a list of updates to rows.

    Raises:
        MisuseError: Either is invalid, or subnormals are flushed in deterministic mode.
    """
    if mode not in MODES:
        raise MisuseError(f"mode must be one of {MODES}, got {mode!r}", code="invalid-option")
    if mode == "deterministic":
        refuse_flushed_subnormals(where)
    if isinstance(getattr(updates, "dtype", None), torch.dtype):
        return updates  # type: ignore[return-value]
    if isinstance(updates, Sequence):
        return stack_updates(updates)
    raise make_not_dense_error("updates", updates)


def validate_out(out: Tensor | None, shape: tuple[int, ...], updates: Tensor | RowSource) -> Tensor:
    """Return ``out`` after checking that it fits the result, or a new tensor if it is None."""
    if out is None:
        return torch.empty(shape, dtype=updates.dtype, device=updates.device)
    check_dense("out", out)
    if (out.shape, out.dtype) != (shape, updates.dtype) or out.requires_grad:
        raise MisuseError(
            f"out must be {updates.dtype} of shape {tuple(shape)} without requires_grad,"
            f" got {out.dtype} of shape {tuple(out.shape)}",
            code="invalid-out",
        )
    increment_version(out)  # autograd does not see writes by NumPy or the C kernels
    return out


def output_buffer(
    result: Tensor, shape: tuple[int, ...], device: torch.device, rows_ND: RowSource
) -> Tensor:
    """Return a contiguous buffer in the working dtype to compute the result in.

    This is ``result`` itself if possible. It must not overlap the updates, which may be read twice.
    """
    dtype = working_dtype(result.dtype)
    if is_lazy(result):
        return allocate(shape, dtype, device)
    if type(rows_ND) is UncheckedRowList:
        shared = any(_overlap(row_D, result) for row_D in rows_ND.rows)
    else:
        shared = isinstance(rows_ND, Tensor) and _overlap(rows_ND, result)
    if result.dtype == dtype and result.device == device and result.is_contiguous() and not shared:
        return result if result.ndim == len(shape) else result.view(shape)
    return torch.empty(shape, dtype=dtype, device=device)


def _overlap(one: Tensor, other: Tensor) -> bool:
    """Return whether two storages overlap, as those of two slices of a NumPy array can."""
    first = one.untyped_storage()
    second = other.untyped_storage()
    return -second.nbytes() < second.data_ptr() - first.data_ptr() < first.nbytes()


def write_result(out_D: Tensor, result: Tensor, by: Stage, *, strict: bool = True) -> Tensor:
    """Copy the buffer to ``result`` unless they are the same, and clamp any overflow."""
    if out_D is not result and (out_D.data_ptr(), out_D.dtype) != (result.data_ptr(), result.dtype):
        result.copy_(out_D.view(result.shape))
    if by.stretches and not all_finite(result):
        lost = strict and bool(result.isnan().any())
        out_D.nan_to_num_()  # the next rule state is derived from it
        result.nan_to_num_()
        if lost:
            raise MisuseError(
                f"{by.name} overflowed to both +Inf and -Inf",
                code="aggregation-overflow",
                hint="scale the updates down, or pass them as float64",
            )
    return result

"""Apply the outer optimizer to each parameter, in blocks that are independent jobs.

A fixed outer optimizer and the rule's state see only the values that were sent. An adaptive one
sees zeros in place of the others. The old state's pages are evicted once they have been read.

Shape suffixes: D parameter values, P those of them that were sent, T values of one tensor, B values
of one block, R rows of the model.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial

import numpy as np
import torch
from torch import Tensor

from torchbft.primitives.errors import MisuseError
from torchbft.tensors.aggregation import RuleState
from torchbft.tensors.exact import Array, spans
from torchbft.tensors.files.state_file import RULE
from torchbft.tensors.files.tensor_file import evict_tensor
from torchbft.tensors.kernels import active
from torchbft.tensors.kernels.round import TensorStep
from torchbft.tensors.layout import TensorSpec
from torchbft.tensors.matrix.columns import Columns, pick, replaced
from torchbft.tensors.outer import STEP_VALUES, AdaptiveOuterSGD, OuterOptimizer, OuterSGD
from torchbft.tensors.state import AgreedState
from torchbft.tensors.step.orthogonalize import is_matrix, orthogonalized
from torchbft.tensors.step.state_stream import (
    MOMENTUM,
    VALUES,
    BlockJob,
    BlockMemory,
    TensorBlock,
    scratch_memory,
)
from torchbft.tensors.step.tiled_step import TiledStep
from torchbft.tensors.threads import JOB_VALUES, Jobs
from torchbft.tensors.workspace import lazy_zeros

_Vectors = tuple[Tensor, Tensor]
"""Flat weights, and their momentum."""


@dataclass(frozen=True, eq=False)
class Aggregate:
    """The aggregate of a round's updates.

    Attributes:
        columns: The parameter values that it covers.
        gradient_P: The pseudo-gradient, which must be finite.
        agreement: The updates' ``agreement``.
        rare_R: The rows that are not orthogonalized, since that would amplify them.
        rule_state: The rule's next state, in the same columns.
    """

    columns: Columns
    gradient_P: Tensor
    agreement: float
    rare_R: Array
    rule_state: RuleState = field(default_factory=dict)


class OuterStep:
    """One round's outer step.

    Args:
        state: The state before the round. A frozen tensor starts with zero momentum.
        aggregate: Covers the parameters that move.
        outer: The outer optimizer.

    Raises:
        MisuseError: ``outer`` returned vectors of another shape or dtype.
    """

    def __init__(self, state: AgreedState, aggregate: Aggregate, outer: OuterOptimizer) -> None:
        self._state = state
        self._aggregate = aggregate
        self._outer = outer
        self._stepped: tuple[Tensor, Tensor] | None = None
        if type(outer) is not OuterSGD and not isinstance(outer, AdaptiveOuterSGD):
            self._stepped = self._step_at_once()

    def _step_at_once(self) -> tuple[Tensor, Tensor]:
        """A user's optimizer need not be elementwise, so it gets whole vectors."""
        state = self._state
        columns = self._aggregate.columns
        stepped = self._outer.step(
            columns.gather(state.value),
            columns.gather(partial(history_of, state, state.outer_momentum_D)),
            self._aggregate.gradient_P,
        )
        if any(x.shape != (columns.count,) or x.dtype != torch.float32 for x in stepped):
            raise MisuseError(
                f"step must return two float32 tensors of shape ({columns.count},)",
                where=type(self._outer).__name__,
            )
        return stepped

    def jobs(self, spec: TensorSpec, jobs: Jobs) -> Iterator[BlockJob]:
        """Yield the jobs that give a parameter's new values, momentum and rule state."""
        state = self._state
        outer = self._outer
        old = state.value(spec.name), history_of(state, state.outer_momentum_D, spec.name)
        if isinstance(outer, AdaptiveOuterSGD):
            yield from self._adaptive_jobs(outer, spec, old, jobs)
        else:
            yield from (partial(self._fixed, spec, x, old) for x in spans(spec.size, JOB_VALUES))
        for key in self._aggregate.rule_state:
            before_T = history_of(state, state.rule_state.get(key), spec.name)
            for span in spans(spec.size, JOB_VALUES):
                yield partial(self._rule_state, key, spec, span, before_T)

    def blocks(self, spec: TensorSpec) -> Iterator[TensorBlock]:
        """Yield what a parameter's jobs give, computed on this thread."""
        for job in self.jobs(spec, Jobs(0)):
            yield from job(scratch_memory)

    def vectors(self) -> tuple[Tensor, Tensor]:
        """Return the new values and momentum of all parameters that move, in memory."""
        layout = self._aggregate.columns.layout
        found = {n: lazy_zeros(layout.parameter_count) for n in (VALUES["parameter"], MOMENTUM)}
        for spec, place in layout.group("parameter"):
            for block in self.blocks(spec):
                if block.vector in found:
                    found[block.vector][place][block.span] = block.values_B
        return found[VALUES["parameter"]], found[MOMENTUM]

    def _rule_state(
        self, key: str, spec: TensorSpec, span: slice, before_T: Tensor, _: BlockMemory
    ) -> Iterator[TensorBlock]:
        sent, indices = self._aggregate.columns.locate(spec, span)
        after_B = replaced(before_T[span], indices, self._aggregate.rule_state[key][sent])
        yield TensorBlock(RULE + key, spec, span, after_B)
        evict_tensor(before_T[span])

    def _fixed(
        self, spec: TensorSpec, span: slice, old: _Vectors, _: BlockMemory
    ) -> Iterator[TensorBlock]:
        sent, indices = self._aggregate.columns.locate(spec, span)
        values_B, momentum_B = (values_T[span] for values_T in old)
        if self._stepped is None:
            picked = pick(values_B, indices), pick(momentum_B, indices)
            new = self._outer.step(*picked, self._aggregate.gradient_P[sent])
        else:
            new = self._stepped[0][sent], self._stepped[1][sent]
        new = replaced(values_B, indices, new[0]), replaced(momentum_B, indices, new[1])
        return _stepped_blocks(spec, span, old, new)

    def _adaptive_jobs(
        self, outer: AdaptiveOuterSGD, spec: TensorSpec, old: _Vectors, jobs: Jobs
    ) -> Iterable[BlockJob]:
        aggregate = self._aggregate
        state = self._state
        factors = outer.factors(aggregate.agreement, state.inner_step)
        rare_R = None
        if outer.orthogonalize and factors[0] and is_matrix(spec):
            rare_R = np.ascontiguousarray(aggregate.rare_R[state.layout.rows[spec.name]], np.bool_)
        kernels = active()
        if kernels is None or type(outer) is not AdaptiveOuterSGD:
            return [partial(self._adaptive, outer, factors, spec, old, rare_R)]

        def describe() -> TensorStep:
            values_P = aggregate.gradient_P[aggregate.columns.places[spec.name]]
            values = values_P.float().contiguous().numpy()
            stripes = aggregate.columns.stripes(spec)
            return TensorStep(stripes, values, rare_R, *factors, outer.lr, outer.nesterov)

        tiled = TiledStep(kernels.round, spec, jobs.start(describe), old)
        return tiled.plain_jobs() if rare_R is None else tiled.orthogonalizing_jobs(jobs)

    def _adaptive(
        self,
        outer: AdaptiveOuterSGD,
        factors: tuple[float, float],
        spec: TensorSpec,
        old: _Vectors,
        rare_R: Array | None,
        _: BlockMemory,
    ) -> Iterator[TensorBlock]:
        """The reference for ``TiledStep``. It orthogonalizes if ``rare_R`` is given."""
        aggregate = self._aggregate
        gradient_T = aggregate.columns.scatter(aggregate.gradient_P, spec, slice(0, spec.size))
        even_T = gradient_T
        if rare_R is not None:
            even_T = orthogonalized(gradient_T.view(spec.rows, -1), rare_R).view(-1)
        for span in spans(spec.size, STEP_VALUES):
            before = old[0][span].float(), old[1][span]
            new = outer.adaptive_step(*before, gradient_T[span], even_T[span], factors)
            yield from _stepped_blocks(spec, span, old, new)


def _stepped_blocks(
    spec: TensorSpec, span: slice, old: _Vectors, new: _Vectors
) -> Iterator[TensorBlock]:
    yield TensorBlock(VALUES["parameter"], spec, span, new[0])
    yield TensorBlock(MOMENTUM, spec, span, new[1])
    for values_T in old:
        evict_tensor(values_T[span])


def history_of(state: AgreedState, vector_D: Tensor | None, name: str) -> Tensor:
    """Return a parameter's part of the momentum or of a rule's vector: zeros if it has none."""
    if vector_D is None or name not in state.layout.slices:
        return lazy_zeros(state.layout.specs[name].size)
    return vector_D[state.layout.slices[name]]

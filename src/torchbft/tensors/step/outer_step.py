"""Apply the outer optimizer to one parameter at a time, in blocks.

A fixed outer optimizer and the rule's state see only the values that were sent. An adaptive one
sees zeros in place of the others. The old state's pages are evicted once they have been read.

Shape suffixes: D parameter values, P those of them that were sent, T values of one tensor, B values
of one block, R rows of the model.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from functools import lru_cache, partial

import torch
from torch import Tensor

from torchbft.primitives.errors import MisuseError
from torchbft.tensors.aggregation import RuleState
from torchbft.tensors.exact import Array, spans
from torchbft.tensors.files.state_file import RULE
from torchbft.tensors.files.tensor_file import evict_tensor
from torchbft.tensors.layout import TensorSpec
from torchbft.tensors.matrix.columns import Columns, pick, replaced
from torchbft.tensors.outer import STEP_VALUES, AdaptiveOuterSGD, OuterOptimizer, OuterSGD
from torchbft.tensors.state import AgreedState
from torchbft.tensors.step.orthogonalize import is_matrix, orthogonalized
from torchbft.tensors.step.state_stream import MOMENTUM, VALUES, TensorBlock
from torchbft.tensors.workspace import lazy_zeros

_Stepped = Iterator[tuple[slice, Tensor, Tensor]]
"""Spans of a tensor, each with its new values and its new momentum."""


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
        self._state, self._aggregate, self._outer = state, aggregate, outer
        self._stepped: tuple[Tensor, Tensor] | None = None
        if type(outer) is not OuterSGD and not isinstance(outer, AdaptiveOuterSGD):
            self._stepped = self._step_at_once()

    def _step_at_once(self) -> tuple[Tensor, Tensor]:
        """A user's optimizer need not be elementwise, so it gets whole vectors."""
        state, columns = self._state, self._aggregate.columns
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

    def blocks(self, spec: TensorSpec) -> Iterator[TensorBlock]:
        """Yield a parameter's new values, momentum and rule state."""
        state, outer = self._state, self._outer
        old = state.value(spec.name), history_of(state, state.outer_momentum_D, spec.name)
        if isinstance(outer, AdaptiveOuterSGD):
            stepped = self._adaptive(outer, spec, *old)
        else:
            stepped = self._fixed(spec, *old)
        for span, values_B, momentum_B in stepped:
            yield TensorBlock(VALUES["parameter"], spec, span, values_B)
            yield TensorBlock(MOMENTUM, spec, span, momentum_B)
            for values_T in old:
                evict_tensor(values_T[span])
        for key, new_P in self._aggregate.rule_state.items():
            before_T = history_of(state, state.rule_state.get(key), spec.name)
            for span in spans(spec.size, STEP_VALUES):
                sent, indices = self._aggregate.columns.locate(spec, span)
                yield TensorBlock(
                    RULE + key, spec, span, replaced(before_T[span], indices, new_P[sent])
                )
                evict_tensor(before_T[span])

    def vectors(self) -> tuple[Tensor, Tensor]:
        """Return the new values and momentum of all parameters that move, in memory."""
        layout = self._aggregate.columns.layout
        found = {n: lazy_zeros(layout.parameter_count) for n in (VALUES["parameter"], MOMENTUM)}
        for spec, place in layout.group("parameter"):
            for block in self.blocks(spec):
                if block.vector in found:
                    found[block.vector][place][block.span] = block.values_B
        return found[VALUES["parameter"]], found[MOMENTUM]

    def _fixed(self, spec: TensorSpec, values_T: Tensor, momentum_T: Tensor) -> _Stepped:
        for span in spans(spec.size, STEP_VALUES):
            sent, indices = self._aggregate.columns.locate(spec, span)
            values_B, momentum_B = values_T[span], momentum_T[span]
            if self._stepped is None:
                old = pick(values_B, indices), pick(momentum_B, indices)
                new = self._outer.step(*old, self._aggregate.gradient_P[sent])
            else:
                new = self._stepped[0][sent], self._stepped[1][sent]
            yield span, replaced(values_B, indices, new[0]), replaced(momentum_B, indices, new[1])

    def _adaptive(
        self, outer: AdaptiveOuterSGD, spec: TensorSpec, values_T: Tensor, momentum_T: Tensor
    ) -> _Stepped:
        aggregate, state = self._aggregate, self._state
        factors = outer.factors(aggregate.agreement, state.inner_step)

        @lru_cache(maxsize=1)  # a slab of one block is then scattered only once
        def block(start: int, stop: int) -> Tensor:
            return aggregate.columns.scatter(aggregate.gradient_P, spec, slice(start, stop))

        def read(span: slice) -> Tensor:
            return block(span.start, span.stop)

        pieces: Iterable[tuple[slice, Tensor | None]]
        if outer.orthogonalize and factors[0] and is_matrix(spec):
            pieces = orthogonalized(read, spec, aggregate.rare_R[state.layout.rows[spec.name]])
        else:
            pieces = ((span, None) for span in spans(spec.size, STEP_VALUES))
        for span, even_B in pieces:
            old = values_T[span].float(), momentum_T[span]
            yield span, *outer.adaptive_step(*old, read(span), even_B, factors)


def history_of(state: AgreedState, vector_D: Tensor | None, name: str) -> Tensor:
    """Return a parameter's part of the momentum or of a rule's vector: zeros if it has none."""
    if vector_D is None or name not in state.layout.slices:
        return lazy_zeros(state.layout.specs[name].size)
    return vector_D[state.layout.slices[name]]

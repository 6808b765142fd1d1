"""Aggregate the parameters in a round's updates, and take the outer step.

Payloads of ``mask`` hold one part of the parameters. The rule and its state see only that part, and
so does a fixed outer optimizer. An adaptive one sees zeros outside it. Payloads of ``sparseloco``
are clipped chunk by chunk if f > 0. With both, a learning rate above 1 makes up for the values that
are not sent, so an adaptive optimizer does not apply it to the small tensors that are sent whole.

Shape suffixes: N updates in order of peer id, D parameter values, P those of them that were sent
(a mask's part, or else all), R rows of the model, E edges.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple, TypeVar

import numpy as np
from torch import Tensor

from torchbft.primitives.errors import MisuseError
from torchbft.primitives.ids import PeerId
from torchbft.tensors import rare_signals
from torchbft.tensors.aggregation import AggregationInfo, Mean, Rule, RuleState, TrimmedMean
from torchbft.tensors.agreement import agreement
from torchbft.tensors.compression.mask import MaskReader, part_rows
from torchbft.tensors.compression.reader import PayloadReader
from torchbft.tensors.compression.sparseloco import SparseLoCoReader, clipped_rows
from torchbft.tensors.exact import Array, RowSource, spans
from torchbft.tensors.idle_rows import rows_without_gradient, value_edges
from torchbft.tensors.layout import StateLayout
from torchbft.tensors.outer import STEP_VALUES, AdaptiveOuterSGD, OuterOptimizer, OuterSGD
from torchbft.tensors.short_updates import aggregate_by_steps
from torchbft.tensors.state import AgreedState
from torchbft.tensors.state_file import RoundStatistics
from torchbft.tensors.tensor_file import STREAMED_VALUES, evict_tensor
from torchbft.tensors.update import Update
from torchbft.tensors.update_rows import UpdateRows
from torchbft.tensors.workspace import pooled_empty

_Reader = TypeVar("_Reader", bound=PayloadReader)


class ParameterStep(NamedTuple):
    """The parameters after a round, and the state that goes with them."""

    parameters_D: Tensor
    momentum_D: Tensor
    rule_state: RuleState
    statistics: RoundStatistics
    info: AggregationInfo


class RoundUpdates:
    """The validated updates of one round.

    Args:
        state: The state that they were trained from.
        updates: (peer, update) pairs in order of peer.
        rule: The aggregation rule.
        f: How many of them may be Byzantine.
        inner_step: The inner step after the round.
        steps: Each peer's inner steps, or empty if all took the same number.

    Attributes:
        rows: Each update, with the layout of the tensors that it contains.

    Raises:
        MisuseError: Only some updates are readers of a low-bit codec.
    """

    def __init__(
        self,
        state: AgreedState,
        updates: Sequence[tuple[PeerId, Update | PayloadReader]],
        rule: Rule,
        f: int,
        inner_step: int,
        steps: Mapping[str, int],
    ) -> None:
        self.rows = [(update, update.layout or state.layout) for _, update in updates]
        self._peers, self._rule, self._f = [peer for peer, _ in updates], rule, f
        self._steps = [steps[peer] for peer in self._peers if steps]
        self._turn = state.inner_step // max(inner_step - state.inner_step, 1)
        self._masked, self._sparse = self._readers(MaskReader), self._readers(SparseLoCoReader)

    def pool(self, layout: StateLayout) -> Tensor:
        """Return the trimmed mean of some parameters' changes.

        Trimming would erase sparse updates. With f > 0 their rule ends in a mean, and is used.
        """
        rule = self._rule if isinstance(self._rule.last, Mean) else TrimmedMean()
        positions_P, rows_NP = self._matrix(layout, self._f)
        change_P = aggregate_by_steps(rule, rows_NP, self._f, {}, self._steps)[0]
        return _scattered(layout, positions_P, change_P)

    def step(self, state: AgreedState, outer: OuterOptimizer) -> ParameterStep:
        """Move the parameters that ``state`` stores."""
        layout, f = state.layout, self._f
        has_marks = layout.version > 2
        rare_R = np.zeros(layout.row_count, np.bool_)
        if has_marks:
            rare_R = rare_signals.rare_rows([own for _, own in self.rows])
        positions_P, rows_NP = self._matrix(layout, f)
        rare_E = value_edges(layout, rare_R) if f else np.zeros(0, np.int64)
        history = dict(state.rule_state)
        if positions_P is not None:
            rare_E = np.searchsorted(positions_P.numpy(), rare_E)
            history = {key: values_D[positions_P] for key, values_D in history.items()}
        common_NP: RowSource = rows_NP
        if len(rare_E):
            common_NP = rare_signals.SomeColumns(rows_NP, rare_E, inside=False)
        out_P = pooled_empty(rows_NP.shape[1], state.parameters_D)
        gradient_P, history, info = aggregate_by_steps(
            self._rule, common_NP, f, history, self._steps, out_P
        )
        norms: dict[str, float] = {}
        if has_marks:
            info, norms = self._add_rare_signals(state, rare_E, info, gradient_P)
        if positions_P is not None:
            history = {k: _with(state.rule_state[k], positions_P, v) for k, v in history.items()}
        if not isinstance(outer, AdaptiveOuterSGD):
            stepped = _fixed_step(state, positions_P, gradient_P, outer)
            return ParameterStep(*stepped, history, RoundStatistics(1.0, (*norms.items(),)), info)
        measured = agreement(rows_NP)
        if len(self.rows) < 2 * f + 2:  # attackers can then raise it, but not lower it
            measured = min(measured, state.statistics.agreement)
        statistics = RoundStatistics(measured, (*norms.items(),))
        gradient_D = _scattered(layout, positions_P, gradient_P)
        if outer.lr > 1 and (readers := self._masked or self._sparse):
            for spec, place in layout.group("parameter"):
                if readers[0].codec.is_dense(spec.size):
                    gradient_D[place] *= 1 / outer.lr
        stepped = outer.adaptive_step(state, gradient_D, statistics.agreement, rare_R)
        return ParameterStep(*stepped, history, statistics, info)

    def _matrix(self, layout: StateLayout, f: int) -> tuple[Tensor | None, UpdateRows]:
        """Return a mask's positions, and the updates with the codec's defence against f."""
        if self._masked:
            return part_rows(self._masked, layout, self._turn, f)
        if self._sparse and f:
            return None, clipped_rows(self._sparse, layout, f)
        return None, UpdateRows(self.rows, layout)

    def _add_rare_signals(
        self, state: AgreedState, rare_E: Array, info: AggregationInfo, gradient_P: Tensor
    ) -> tuple[AggregationInfo, dict[str, float]]:
        """Fill in the rare columns. Return the info with whole norms, and the norms to keep."""
        norms_N, before = info.norms_N, dict(state.statistics.norms)
        if len(rare_E):
            rows_NP = self._matrix(state.layout, 0)[1]  # the codecs' defences erase them too
            norms_N = rare_signals.whole_norms(rows_NP, rare_E, norms_N)
        kept: dict[str, float] = {
            peer: before.get(peer, 0.0) if rows_without_gradient(own).all() else norm
            for peer, (_, own), norm in zip(self._peers, self.rows, norms_N, strict=True)
        }
        if len(rare_E):
            bound = rare_signals.norm_bound(kept.values(), self._f)
            rare_signals.write_clipped_mean(rows_NP, rare_E, norms_N, bound, gradient_P)
        return AggregationInfo(info.weights_N, info.refused_by_norm, norms_N), kept

    def _readers(self, kind: type[_Reader]) -> list[_Reader]:
        """Return the updates if they are readers of this kind, or else an empty list."""
        readers = [update for update, _ in self.rows if isinstance(update, kind)]
        if 0 < len(readers) < len(self.rows):
            raise MisuseError(
                f"only {len(readers)} of {len(self.rows)} updates are a {kind.__name__}",
                code="invalid-update",
                hint="encode every update with the run's codec, and pass"
                " codec.read(payload, layout)",
            )
        return readers


def _fixed_step(
    state: AgreedState, positions_P: Tensor | None, gradient_P: Tensor, outer: OuterOptimizer
) -> tuple[Tensor, Tensor]:
    """Return the new parameters and momentum.

    ``OuterSGD`` is elementwise, so it runs in blocks and reuses a whole gradient's memory.
    """
    size, is_elementwise = len(gradient_P), type(outer) is OuterSGD
    if positions_P is not None:
        parameters_D, momentum_D = _copy(state.parameters_D), _copy(state.outer_momentum_D)
        for span in spans(size, STEP_VALUES if is_elementwise else max(size, 1)):
            at = positions_P[span]
            parameters_D[at], momentum_D[at] = outer.step(
                parameters_D[at], momentum_D[at], gradient_P[span]
            )
        return parameters_D, momentum_D
    if not is_elementwise:
        return outer.step(state.parameters_D, state.outer_momentum_D, gradient_P)
    momentum_D = pooled_empty(size, gradient_P)
    for span in spans(size, STEP_VALUES):
        old = state.parameters_D[span], state.outer_momentum_D[span]
        gradient_P[span], momentum_D[span] = outer.step(*old, gradient_P[span])
        for block in old:
            evict_tensor(block)
    return gradient_P, momentum_D


def _scattered(layout: StateLayout, positions_P: Tensor | None, values_P: Tensor) -> Tensor:
    if positions_P is None:
        return values_P
    zeros_D = pooled_empty(layout.parameter_count, values_P).zero_()
    return zeros_D.index_copy_(0, positions_P, values_P)


def _with(values_D: Tensor, positions_P: Tensor, values_P: Tensor) -> Tensor:
    return _copy(values_D).index_copy_(0, positions_P, values_P)


def _copy(values_D: Tensor) -> Tensor:
    """Copy a vector block by block, so that a mapped one is never resident as a whole."""
    copy_D = pooled_empty(len(values_D), values_D)
    for span in spans(len(values_D), STREAMED_VALUES):
        copy_D[span] = values_D[span]
        evict_tensor(values_D[span])
    return copy_D

"""Aggregate the parameters in a round's updates.

Payloads of ``mask`` hold one part of the parameters, and the rule and its state see only that part.
Payloads of ``sparseloco`` are clipped chunk by chunk if f > 0. With both, a learning rate above 1
makes up for the values that are not sent, so an adaptive optimizer does not apply it to the small
tensors that are sent whole.

Shape suffixes: N updates in order of peer id, D parameter values, P those of them that were sent
(a mask's part, or else all), R rows of the model, E edges.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from functools import partial

import numpy as np
import torch
from torch import Tensor

from torchbft.primitives.errors import MisuseError
from torchbft.primitives.ids import PeerId
from torchbft.tensors.aggregation import AggregationInfo, Mean, Rule, RuleState, TrimmedMean
from torchbft.tensors.compression.mask import MaskReader
from torchbft.tensors.compression.mask_rows import part_rows
from torchbft.tensors.compression.reader import PayloadReader
from torchbft.tensors.compression.sparseloco import SparseLoCoReader, clipped_rows
from torchbft.tensors.exact import Array, Float64s, RoundRows, RowSource
from torchbft.tensors.files.state_file import RoundStatistics
from torchbft.tensors.layout import StateLayout, TensorSpec
from torchbft.tensors.matrix.columns import Columns
from torchbft.tensors.matrix.idle_rows import rows_without_gradient, unused_tensors, value_edges
from torchbft.tensors.matrix.update_rows import UpdateRows
from torchbft.tensors.outer import AdaptiveOuterSGD, OuterOptimizer
from torchbft.tensors.state import AgreedState
from torchbft.tensors.step import rare_signals
from torchbft.tensors.step.agreement import agreement, sampled_gram
from torchbft.tensors.step.exclusion import ExcludingRule
from torchbft.tensors.step.outer_step import Aggregate, history_of
from torchbft.tensors.step.reversal import RoundSample
from torchbft.tensors.step.row_bounds import write_bounded_mean
from torchbft.tensors.step.short_updates import aggregate_by_steps
from torchbft.tensors.step.tensor_bounds import BoundedTensors
from torchbft.tensors.update import Update
from torchbft.tensors.workspace import pooled_empty


class RoundUpdates:
    """The validated updates of one round.

    Args:
        state: The state that they were trained from.
        updates: (peer, update) pairs in order of peer.
        rule: The aggregation rule.
        f: How many of them may be Byzantine.
        inner_step: The inner step after the round.
        steps: Each peer's inner steps, or empty if all took the same number.
        weights: Each update's capped weight, or empty if all are equal.
        left_out: The peers that the rule does not get. Some may be among ``updates``; see
            ``exclusion``. If all of those are, nothing moves.
        bounds_tensors: The rule gets the updates as ``tensor_bounds`` clips them.

    Attributes:
        rows: Each update, with the layout of the tensors that it contains.
        peers: Their authors.
        steps: Their inner steps, or empty.
        kept: The rows that the rule gets.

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
        weights: Sequence[int] = (),
        left_out: Collection[str] = (),
        *,
        bounds_tensors: bool = False,
    ) -> None:
        self.state = state
        self.rows = [(update, update.layout or state.layout) for _, update in updates]
        self.peers = [peer for peer, _ in updates]
        self._rule = rule
        self.f = f
        self.steps = [steps[peer] for peer in self.peers if steps]
        self.weights = weights
        self.kept = [row for row, peer in enumerate(self.peers) if peer not in left_out]
        self._excluded = len(left_out)
        self._bounds_tensors = bounds_tensors
        self._turn = state.inner_step // max(inner_step - state.inner_step, 1)
        self._sent_gram: Float64s | None = None
        self._masked, self._sparse = self._readers(MaskReader), self._readers(SparseLoCoReader)

    def moving_tensors(self) -> tuple[StateLayout, set[str]]:
        """Return the trained parameters and the buffers that move, and the followers that do."""
        layout = self.state.layout
        f = self.f
        if not layout.format.stops_frozen_tensors:
            return layout, set()
        if not self.kept:
            return layout.select(()), set()
        layouts = [own for _, own in self.rows]
        sent = Counter(name for own in layouts for name in own.slices.keys() - own.followers)
        followers = Counter(name for own in layouts for name in own.followers)
        unused = Counter(name for own in layouts for name in unused_tensors(own))
        following = {name for name, count in followers.items() if count > f >= sent[name]}
        trained = {name for name, count in sent.items() if count + unused[name] > f}
        return layout.select(trained - following), following

    def pool(self, layout: StateLayout) -> tuple[Columns, Tensor]:
        """Return the trimmed mean of some parameters' changes.

        Trimming would erase sparse updates. With f > 0 their rule ends in a mean, and is used.
        """
        rule = self._rule if isinstance(self._rule.last, Mean) else TrimmedMean()
        columns, rows_NP = self.matrix(layout, self.f)
        pooled = aggregate_by_steps(rule, rows_NP, self.f, {}, self.steps, weights=self.weights)
        return columns, pooled[0]

    def aggregate(
        self, layout: StateLayout, outer: OuterOptimizer
    ) -> tuple[Aggregate, RoundStatistics, AggregationInfo]:
        """Apply the rule to the parameters that ``layout`` stores."""
        state = self.state
        f = self.f
        has_marks = layout.format.has_marks
        columns, rows_NP = self.matrix(layout, f)
        rare_R, rare_E = self.rare(columns)
        history = dict(state.rule_state)
        if self._masked or layout is not state.layout:
            history = {k: columns.gather(partial(history_of, state, v)) for k, v in history.items()}
        common_NP = self.for_rule(rows_NP, columns, rare_E)
        if self._masked:  # the parts differ in size, so the pool would keep a block for each
            out_P = torch.from_numpy(np.empty(columns.count, np.float32))
        else:
            out_P = pooled_empty(columns.count, state.parameters_D)
        gradient_P, history, info = self.apply_rule(common_NP, history, out_P)
        if isinstance(common_NP, BoundedTensors):
            info = AggregationInfo(info.weights_N, info.refused_by_norm, common_NP.norms_N)
        norms: dict[str, float] = {}
        if has_marks:
            info, norms = self._add_rare_signals(columns, rare_R, rare_E, info, gradient_P)
        measured = 1.0
        if isinstance(outer, AdaptiveOuterSGD):
            gram_NN = sampled_gram(rows_NP)
            measured = self.agreement(gram_NN)
            if not (f and (self._masked or self._sparse)):  # whose defences rescale the updates
                self._sent_gram = gram_NN
        for spec in columns.specs:
            if (factor := self.dense_factor(spec, outer)) != 1:
                gradient_P[columns.places[spec.name]] *= factor
        aggregate = Aggregate(columns, gradient_P, measured, rare_R, history)
        statistics = RoundStatistics(measured, (*norms.items(),))
        return aggregate, statistics if self.kept else state.statistics, info

    def for_rule(self, rows_NP: RoundRows, columns: Columns, rare_E: Array) -> RoundRows:
        """Return the ``matrix`` as the rule gets it: without the rare columns, and bounded."""
        if len(rare_E):
            rows_NP = rare_signals.SomeColumns(rows_NP, rare_E, inside=False)
        if self._bounds_tensors and self.f and columns.count:
            rows_NP = BoundedTensors(rows_NP, columns, self.f)
        return rows_NP

    def apply_rule(
        self, rows_NP: RowSource, history: RuleState, out_P: Tensor | None = None
    ) -> tuple[Tensor, RuleState, AggregationInfo]:
        """Aggregate rows that stand for the updates, with their exclusions, steps and weights."""
        rule: Rule | ExcludingRule = self._rule
        if self._excluded and rows_NP.shape[1]:
            rule = ExcludingRule(self._rule, self.kept, self._excluded)
        return aggregate_by_steps(rule, rows_NP, self.f, history, self.steps, out_P, self.weights)

    def sent_gram(self, layout: StateLayout) -> Float64s:
        """Return the ``sampled_gram`` of the updates as they were sent, in what moves."""
        if self._sent_gram is None:
            self._sent_gram = sampled_gram(self.matrix(layout, 0)[1])
        return self._sent_gram

    def sample(self, layout: StateLayout) -> RoundSample | None:
        """Return some values of the updates as they were sent, unless a codec takes turns."""
        if self._masked or not layout.parameter_count:
            return None
        return RoundSample.of(self.state, self.peers, *self.matrix(layout, 0), self.f)

    def edited_peers(self, layout: StateLayout) -> list[PeerId]:
        """Return those that mark most of the values that the rule moves as followers."""

        def marked(own: StateLayout) -> int:
            return sum(layout.specs[name].size for name in own.followers if name in layout.slices)

        rows = zip(self.peers, self.rows, strict=True)
        return [peer for peer, (_, own) in rows if 2 * marked(own) > layout.parameter_count]

    def agreement(self, gram_NN: Float64s) -> float:
        """Return the agreement of updates with these inner products."""
        measured = agreement(gram_NN)
        if len(self.kept) < 2 * (self.f - self._excluded) + 2:  # attackers can then raise it
            return min(measured, self.state.statistics.agreement)
        return measured

    def rare(self, columns: Columns) -> tuple[Array, Array]:
        """Return the rare rows, and the edges of the columns that therefore bypass the rule."""
        layout = columns.layout
        rare_R = np.zeros(layout.row_count, np.bool_)
        if layout.format.has_marks:
            rare_R = rare_signals.rare_rows([own for _, own in self.rows])
        rare_E = columns.edges(value_edges(layout, rare_R)) if self.f else np.zeros(0, np.int64)
        return rare_R, rare_E

    def dense_factor(self, spec: TensorSpec, outer: OuterOptimizer) -> float:
        """Return what undoes a low-bit codec's large rate, if it sends this tensor whole."""
        readers = self._masked or self._sparse
        if readers and isinstance(outer, AdaptiveOuterSGD) and outer.lr > 1:
            return 1 / outer.lr if readers[0].codec.is_dense(spec.size) else 1.0
        return 1.0

    def matrix(self, layout: StateLayout, f: int) -> tuple[Columns, RoundRows]:
        """Return the values that were sent, and the updates with the codec's defence against f."""
        if self._masked:
            return part_rows(self._masked, layout, self._turn, f)
        if self._sparse and f:
            return Columns(layout), clipped_rows(self._sparse, layout, f)
        return Columns(layout), UpdateRows(self.rows, layout)

    def _add_rare_signals(
        self,
        columns: Columns,
        rare_R: Array,
        rare_E: Array,
        info: AggregationInfo,
        gradient_P: Tensor,
    ) -> tuple[AggregationInfo, dict[str, float]]:
        """Fill in the rare columns. Return the info with whole norms, and the norms to keep."""
        layout = columns.layout
        norms_N = info.norms_N
        before = dict(self.state.statistics.norms)
        if len(rare_E):
            rows_NP = self.matrix(layout, 0)[1]  # the codecs' defences erase them too
            norms_N = rare_signals.whole_norms(rows_NP, rare_E, norms_N)
        kept: dict[str, float] = {
            peer: before.get(peer, 0.0) if rows_without_gradient(own).all() else norm
            for peer, (_, own), norm in zip(self.peers, self.rows, norms_N, strict=True)
        }
        if len(rare_E):
            bound = rare_signals.norm_bound(kept.values(), self.f)
            limits_N = rare_signals.clipping_factors(norms_N, bound)
            if layout.format.bounds_rare_rows:
                layouts = [own for _, own in self.rows]
                write_bounded_mean(
                    rows_NP,
                    columns,
                    layouts,
                    rare_R,
                    limits_N,
                    self.f,
                    gradient_P,
                    bounds_idle=self._bounds_tensors,
                )
            else:
                rare_signals.write_clipped_mean(rows_NP, rare_E, limits_N, gradient_P)
        return AggregationInfo(info.weights_N, info.refused_by_norm, norms_N), kept

    def _readers[Reader: PayloadReader](self, kind: type[Reader]) -> list[Reader]:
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

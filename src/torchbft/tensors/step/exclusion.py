"""Aggregate a round without the updates that screening or the track record leaves out.

Each of the k updates that screening drops counts against the rule's f. Otherwise the rule would
discard f more, which are then honest ones. Screening can be wrong, so every other defence keeps the
full f: what moves, buffers, rare rows, member weights and the codecs' own. The rule's inputs are
also clipped to the (f + 1)-th largest norm, which is at most an honest update's.

Those defences need 2f + 1 updates. Where fewer remain, left-out ones fill up the number. The rule
still does not get them.

Shape suffixes: N updates, K those that the rule gets, D columns, B those of one block.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass

import numpy as np
from torch import Tensor

from torchbft.tensors.aggregation import AggregationInfo, Mean, Rule, RuleState
from torchbft.tensors.exact import Array, RoundRows, RowSource, row_norms
from torchbft.tensors.step.rare_signals import clipping_factors, norm_bound


def unread_authors(authors: Sequence[str], left_out: Collection[str], f: int) -> list[str]:
    """Return the left-out authors that are not needed to make up 2f + 1 updates.

    Example:
        >>> unread_authors("abcd", "b", f=1), unread_authors("abc", "b", f=1)
        (['b'], [])
    """
    spare = len(authors) - (2 * f + 1)
    return [name for name in authors if name in left_out][:spare]


def opposed_authors(
    authors: Sequence[str], opposed: Sequence[str], left_out: Collection[str], rule: Rule, f: int
) -> list[str]:
    """Return the first of the ``opposed`` members whose updates the round can do without.

    The track record gets only the places that screening leaves, so the judges can overrule it.
    Unlike screening's, its exclusions do not lower the rule's f.

    Example:
        >>> from torchbft import robust
        >>> rule = robust.get("median")
        >>> opposed_authors("abcd", "a", "", rule, 1), opposed_authors("abcd", "a", "d", rule, 1)
        (['a'], [])
    """
    places = max(f - len(left_out), 0)
    found = [name for name in opposed if name in authors and name not in left_out][:places]
    while found:
        count = len(authors) - len(left_out) - len(found)
        if count > 2 * f and rule.withstands(n=count, f=f):
            break
        found.pop()
    return found


class _ClippedRows(RoundRows):
    """A ``RowSource`` of some updates, each multiplied by a factor."""

    def __init__(self, rows_ND: RowSource, kept_K: list[int], factors_K: Array) -> None:
        super().__init__(len(kept_K), rows_ND.shape[1])
        self._rows_ND = rows_ND
        self._kept_K = kept_K
        self._factors_K = factors_K.astype(np.float32)

    def __getitem__(self, at: tuple[slice, slice]) -> Tensor:
        rows, span = at
        block_NB = self._rows_ND[:, span].numpy()
        kept = self._kept_K[rows]
        block_KB = self.buffer(len(kept), block_NB.shape[1])
        for row, factor, out_B in zip(kept, self._factors_K[rows], block_KB.numpy(), strict=True):
            np.multiply(block_NB[row], factor, out=out_B)
        return block_KB


@dataclass(frozen=True)
class ExcludingRule:
    """Applies a rule to the clipped rows ``kept_K``, with an f that is lower by ``excluded``."""

    rule: Rule
    kept_K: list[int]
    excluded: int

    def aggregate(
        self, rows_ND: RowSource, f: int, state: RuleState, mode: str, out: Tensor | None = None
    ) -> tuple[Tensor, RuleState, AggregationInfo]:
        """See ``Rule.aggregate``. The other rows get the weight 0."""
        kept_K = self.kept_K
        norms_N = row_norms(rows_ND)
        factors_N = clipping_factors(norms_N, norm_bound(norms_N, f))
        rows_KD = _ClippedRows(rows_ND, kept_K, factors_N[kept_K])
        remaining = f - self.excluded
        if self.rule.withstands(n=len(kept_K), f=remaining):
            result_D, state, info = self.rule.aggregate(rows_KD, remaining, state, mode, out)
        else:  # the rule needs a fixed number of updates, whatever f is
            result_D, _, info = Mean().aggregate(rows_KD, 0, {}, mode, out)
        weights_N = np.zeros(len(norms_N))
        weights_N[kept_K] = info.weights_N
        rejected = tuple(kept_K[row] for row in info.refused_by_norm)
        return result_D, state, AggregationInfo(weights_N.tolist(), rejected, norms_N)

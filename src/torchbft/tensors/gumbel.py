"""Sample tokens by the Gumbel-max trick, without moving whole rows of logits to the host.

A token's *score* is its logit plus the temperature times its noise. Every machine must get the same
noise, so that comes from random words on the host. The words' top 16 bits bound the noise closely
enough that the logits' device can rule out all but a few tokens, which the host scores in float64.

Shape suffixes: B rows, V vocabulary, N selected tokens.
"""

from __future__ import annotations

import sys
from functools import cache
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from torchbft.tensors.exact import Array

LEVELS = 1 << 16
ROUNDING = 1e-5
"""Far more than the relative error of a bound that is computed in float32."""
MAX_NOISE = 40.0
"""No 53-bit uniform number gives more."""
_TOP_PART = 3 if sys.byteorder == "little" else 0


class ScoredTokens(NamedTuple):
    """Some entries of the logits in row-major order, and their float64 scores, on the host."""

    rows_N: Tensor
    tokens_N: Tensor
    scores_N: Tensor


class BestTokens(NamedTuple):
    """Each row's first token with the highest score, and that score, on the host."""

    tokens_B: Tensor
    scores_B: Tensor


def gumbel(words: Array) -> Tensor:
    """Return standard Gumbel noise in float64, from the top 53 bits of uniform 64-bit words."""
    integers = torch.from_numpy((words >> np.uint64(11)).view(np.int64))
    return integers.double().mul_(2.0**-53).log_().neg_().log_().neg_()


@cache
def _level_edges(device: torch.device) -> Tensor:
    """Return the noise at which each level of the top bits begins, and at which the last ends."""
    with torch.inference_mode(False):
        edges = gumbel(np.arange(LEVELS + 1, dtype=np.uint64) << np.uint64(48))
        edges[0] = -MAX_NOISE
        edges[-1] = MAX_NOISE
        return edges.float().to(device)


class NoisyLogits:
    """Scores the tokens of some rows.

    Args:
        logits_BV: On any device. Each row's largest must be finite; others may be minus infinity.
        words_BV: A uniform ``uint64`` for each logit.
        temperature: Positive.

    Example:
        >>> words = np.random.PCG64(0).random_raw((1, 1000))
        >>> logits = torch.linspace(0, 9, 1000)[None]
        >>> scores = logits + gumbel(words)
        >>> NoisyLogits(logits, words, 1.0).best().tokens_B.equal(scores.argmax(1))
        True
    """

    def __init__(self, logits_BV: Tensor, words_BV: Array, temperature: float) -> None:
        self._logits_BV = logits_BV
        self._words_BV = words_BV
        self._temperature = temperature
        tops_BV = np.ascontiguousarray(words_BV.view(np.int16)[:, _TOP_PART::4])
        signed_BV = torch.from_numpy(tops_BV).to(logits_BV.device)
        self._levels = signed_BV.view(-1).int().bitwise_and_(LEVELS - 1)

    def best(self) -> BestTokens:
        """Return the sampled tokens."""
        rows_N, tokens_N, scores_N = self.near_best(0.0)
        scores_B = scores_N.new_full((len(self._logits_BV),), -torch.inf)
        scores_B.scatter_reduce_(0, rows_N, scores_N, "amax")
        is_best_N = scores_N == scores_B[rows_N]
        tokens_B = tokens_N.new_full(scores_B.shape, self._logits_BV.shape[1])
        tokens_B.scatter_reduce_(0, rows_N[is_best_N], tokens_N[is_best_N], "amin")
        return BestTokens(tokens_B, scores_B)

    def near_best(self, distance: float) -> ScoredTokens:
        """Return all tokens whose score is within a distance of their row's best, and some more."""
        edges = _level_edges(self._logits_BV.device)
        floor_B1 = self._bounds(edges[:-1]).amax(1, keepdim=True)
        slack_B1 = ROUNDING * (floor_B1.abs() + self._temperature * MAX_NOISE)
        is_near_BV = self._bounds(edges[1:]) >= floor_B1 - slack_B1 - distance
        rows_N, tokens_N = is_near_BV.nonzero().cpu().unbind(1)
        return ScoredTokens(rows_N, tokens_N, self.scores(rows_N, tokens_N))

    def scores(self, rows_N: Tensor, tokens_N: Tensor) -> Tensor:
        """Return the scores of some entries. The indices and the result are on the host."""
        logits_N = self._logits_BV[rows_N, tokens_N].cpu().double()
        noise_N = gumbel(self._words_BV[rows_N.numpy(), tokens_N.numpy()])
        return logits_N + self._temperature * noise_N

    def _bounds(self, edges: Tensor) -> Tensor:
        noise_BV = edges.index_select(0, self._levels).view(self._logits_BV.shape)
        return noise_BV.mul_(self._temperature).add_(self._logits_BV)

"""How far apart two answers to one request are: what redundant computation compares by.

Honest machines that run one model differ in the last bits, by thread count, vector width or dtype.
A *verification distance* d and a bound ε say what still counts as the same answer; ``torchbft
calibrate distance`` measures them. Every function is symmetric, 0 for equal answers, and total,
since one of the answers may be a liar's: where shapes differ or a number is not finite, the
distance is infinite.

Shapes: T positions (tokens), V words of the vocabulary; ``...`` any.
"""

from __future__ import annotations

import math
from collections.abc import Hashable, Sequence

import torch
from torch import Tensor

ALPHA = 0.5
"""Share of the text in ``text_and_logits``, unless a calibration says otherwise."""

MAX_TOKENS = 1 << 16
"""Of a text that ``edit`` looks at: its time grows with the product of the lengths, which liars may
choose. Two of these take two seconds."""

TOP = 10
"""Words whose overlap ``top_k`` looks at, as many as services that show logits return."""


def exact(one: Tensor, other: Tensor) -> float:
    """0 if dtype, shape and every bit are equal, else 1: (...), any dtype."""
    if one.dtype != other.dtype or one.shape != other.shape:
        return 1.0
    return float(not torch.equal(_bytes(one), _bytes(other)))


def relative_l2(one: Tensor, other: Tensor) -> float:
    """‖a − b‖₂ / max(‖a‖₂, ‖b‖₂), in [0, 2]: (...), any real dtype."""
    if one.shape != other.shape:
        return math.inf
    a, b = _wide(one), _wide(other)
    return _ratio((a - b).norm().item(), max(a.norm().item(), b.norm().item()))


def max_abs(one: Tensor, other: Tensor) -> float:
    """max |a − b|, in the units of the answer: (...), any real dtype."""
    if one.shape != other.shape:
        return math.inf
    return _finite((_wide(one) - _wide(other)).abs().max().item()) if one.numel() else 0.0


def cosine(one: Tensor, other: Tensor) -> float:
    """1 − a·b / (‖a‖₂‖b‖₂), in [0, 2]; blind to length: (...), any real dtype."""
    if one.shape != other.shape:
        return math.inf
    a, b = _wide(one), _wide(other)
    norms = a.norm().item(), b.norm().item()
    if 0.0 in norms:
        return 0.0 if norms == (0.0, 0.0) else 1.0
    return max(0.0, _finite(1 - (a / norms[0]).dot(b / norms[1]).item()))


def edit(one: Sequence[Hashable], other: Sequence[Hashable]) -> float:
    """Levenshtein distance / length of the longer, in [0, 1], of strings or lists of tokens.

    Bit-parallel (Myers 1999, "A fast bit-vector algorithm for approximate string matching based on
    dynamic programming", in the form of Hyyrö 2003): a column of the table is two integers, whose
    bits say where it goes up and down by one. Texts of more than ``MAX_TOKENS`` that are not equal
    have the distance 1.
    """
    if one == other:
        return 0.0
    if not one or not other or max(len(one), len(other)) > MAX_TOKENS:
        return 1.0
    places: dict[Hashable, int] = {}
    for place, token in enumerate(one):
        places[token] = places.get(token, 0) | 1 << place
    full, last, distance = (1 << len(one)) - 1, 1 << (len(one) - 1), len(one)
    up, down = full, 0
    for token in other:
        match = places.get(token, 0)
        level = (((match & up) + up) ^ up) | match | down
        right_up, right_down = down | (full & ~(level | up)), up & level
        distance += bool(right_up & last) - bool(right_down & last)
        right_up, right_down = (right_up << 1 | 1) & full, (right_down << 1) & full
        up, down = right_down | (full & ~(level | right_up)), right_up & level
    return distance / max(len(one), len(other))


def kl(one_TV: Tensor, other_TV: Tensor) -> float:
    """Mean over positions of (KL(p‖q) + KL(q‖p)) / 2 in nats, p and q the softmax of the logits."""
    if one_TV.shape != other_TV.shape:
        return math.inf
    return _finite(_divergence(one_TV, other_TV).mean().item()) if one_TV.numel() else 0.0


def top_k(one_TV: Tensor, other_TV: Tensor, k: int = TOP) -> float:
    """Mean over positions of the share of the k likeliest words that is not common, in [0, 1]."""
    if one_TV.shape != other_TV.shape or not one_TV.dim():
        return math.inf
    if one_TV.isnan().any() or other_TV.isnan().any():
        return math.inf
    if not one_TV.numel():
        return 0.0
    k = min(k, one_TV.shape[-1])
    a, b = (logits.topk(k, dim=-1).indices for logits in (one_TV, other_TV))
    return 1 - (a[..., :, None] == b[..., None, :]).sum().item() / a.numel()


def text_and_logits(
    one: tuple[Sequence[Hashable], Tensor],
    other: tuple[Sequence[Hashable], Tensor],
    alpha: float = ALPHA,
) -> float:
    """alpha · ``edit`` + (1 − alpha) · d_logit, in [0, 1], of texts with their logits (T, V).

    d_logit is the mean over positions of 1 − exp(−KL), which is KL where it is small and stays
    below 1, so that both parts weigh what alpha says; a position that only one answer has counts 1.
    """
    (text, a_TV), (other_text, b_TV) = one, other
    if a_TV.dim() != 2 or b_TV.dim() != 2 or a_TV.shape[1] != b_TV.shape[1]:
        return math.inf
    shared, longest = min(len(a_TV), len(b_TV)), max(len(a_TV), len(b_TV), 1)
    near = float(shared)
    if a_TV.shape[1]:  # without words, T may be anything at no cost to a liar
        near = torch.exp(-_divergence(a_TV[:shared], b_TV[:shared])).sum().item()
    apart = (max(len(a_TV), len(b_TV)) - near) / longest
    return _finite(alpha * edit(text, other_text) + (1 - alpha) * max(0.0, apart))


def _divergence(one_TV: Tensor, other_TV: Tensor) -> Tensor:
    """(T,) in nats. A word that is impossible for both says nothing."""
    log_p, log_q = (logits.double().log_softmax(-1) for logits in (one_TV, other_TV))
    apart = (log_p.exp() - log_q.exp()) * (log_p - log_q)
    both_impossible = log_p.isneginf() & log_q.isneginf()
    return apart.masked_fill(both_impossible, 0.0).sum(-1) / 2


def _bytes(tensor: Tensor) -> Tensor:
    return tensor.detach().contiguous().reshape(-1).view(torch.uint8)


def _wide(tensor: Tensor) -> Tensor:
    return tensor.detach().double().reshape(-1)


def _ratio(part: float, whole: float) -> float:
    return 0.0 if part == whole == 0.0 else _finite(part / whole)


def _finite(distance: float) -> float:
    """Infinite instead of NaN, which would be neither above a bound nor below it."""
    return math.inf if math.isnan(distance) else distance

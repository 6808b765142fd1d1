"""Matrix products, convolutions, attention and scattered sums, in fixed point.

Each operand is rounded to a power-of-two grid so coarse that every partial sum is an integer below
2⁵³ grid steps. torch's float64 kernels then make no rounding error, whatever their order of
summation, and the result is rounded once, to float32. See ``tensors.exact.scaling``.

Shape suffixes: L queries, S keys, E features. Batch and head dimensions come first, and are
omitted.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from torchbft.exact.reductions import softmax, total
from torchbft.exact.table import KernelTable, caller, operation_error, tensor_error, to_array
from torchbft.tensors.exact import LARGEST_SINGLE, Array

KERNELS = KernelTable()

_EXACT_BITS = 53
"""float64 holds every integer up to 2⁵³."""
_FACTOR_BITS = 22
"""The finest grid to which float32 additions can round."""
_SUMMAND_BITS = 51
"""The same for float64."""
_MIN_EXPONENT = -120
"""Keeps the rounding constant of a tiny operand a normal float32."""


def to_grid(x: Array, bits: int) -> Tensor:
    """Round float32 values to a grid on which the largest is at most 2^bits steps.

    Returns:
        A float64 tensor. It is all NaN if any value is NaN or infinite.
    """
    if x.dtype != np.float32:
        raise tensor_error(torch.from_numpy(x), caller())
    largest = max(float(x.max()), -float(x.min())) if x.size else 0.0
    if not math.isfinite(largest):
        return torch.full(x.shape, math.nan, dtype=torch.float64)
    step = math.ldexp(1, max(math.frexp(largest)[1], _MIN_EXPONENT) - bits)
    if bits <= _FACTOR_BITS and largest < LARGEST_SINGLE:
        rounder: Any = np.float32(step * (3 << _FACTOR_BITS))
    else:
        x, rounder = x.astype(np.float64), np.float64(step * (3 << _SUMMAND_BITS))
    rounded = x + rounder
    rounded -= rounder
    return torch.from_numpy(np.asarray(rounded, np.float64))


def factor_bits(terms: int) -> int:
    """Return the bits per factor for which a sum of ``terms`` products is exact."""
    return min(_FACTOR_BITS, (_EXACT_BITS - (terms - 1).bit_length()) // 2)


def _factors(terms: int, *tensors: Tensor) -> list[Tensor]:
    return [to_grid(to_array(tensor), factor_bits(terms)) for tensor in tensors]


def _summands(terms: int, tensor: Tensor) -> Tensor:
    return to_grid(to_array(tensor), min(_SUMMAND_BITS, _EXACT_BITS - (terms - 1).bit_length()))


def _rounded(exact: Tensor) -> Tensor:
    """Round to float32. Adding 0 removes the sign of a zero, which depends on the BLAS library."""
    result = exact.float()
    values = result.numpy()
    values += np.float32(0)
    return result


@KERNELS.on_tensors("mm.default", "bmm.default", "mv", "dot")
def _product(op: Any, left: Tensor, right: Tensor) -> Tensor:
    return _rounded(op(*_factors(left.shape[-1], left, right)))


@KERNELS.on_tensors("addmm.default", "baddbmm.default")
def _biased_product(
    _: Any, bias: Tensor, left: Tensor, right: Tensor, beta: float = 1, alpha: float = 1
) -> Tensor:
    result = _product(torch.mm if left.ndim == 2 else torch.bmm, left, right)
    if alpha != 1:
        result.mul_(alpha)
    return result if beta == 0 else result.add_(bias if beta == 1 else bias * beta)


@KERNELS.on_tensors("convolution")
def _convolution(op: Any, x: Tensor, weight: Tensor, bias: Tensor | None, *geometry: Any) -> Tensor:
    """torch has Winograd kernels, which would not be exact, only for narrower types."""
    terms = max(weight.shape[:2]) * math.prod(weight.shape[2:])
    result = _rounded(op(*_factors(terms, x, weight), None, *geometry))
    return result if bias is None else result.add_(bias.view(-1, *[1] * (weight.ndim - 2)))


@KERNELS.on_tensors("convolution_backward")
def _convolution_backward(
    op: Any, grad: Tensor, x: Tensor, weight: Tensor, _: Any, *rest: Any
) -> tuple[Tensor | None, ...]:
    *geometry, wanted = rest
    positions = max(grad.numel() // grad.shape[1], x.numel() // x.shape[1])
    terms = max(positions, max(weight.shape[:2]) * math.prod(weight.shape[2:]))
    exact = op(*_factors(terms, grad, x, weight), None, *geometry, [*wanted[:2], False])
    for_x, for_weight = (_rounded(exact[i]) if wanted[i] else None for i in range(2))
    if not wanted[2]:
        return for_x, for_weight, None
    for_bias = total(to_array(grad), 0, *range(2, grad.ndim))
    return for_x, for_weight, torch.from_numpy(for_bias.reshape(-1))


def _per_query_head(x: Tensor, query: Tensor) -> Tensor:
    """Repeat the keys or values that a group of query heads shares."""
    group = query.shape[1] // x.shape[1]
    return x if group == 1 else x.repeat_interleave(group, 1)


def _scale(query: Tensor, scale: float | None) -> float:
    return 1 / math.sqrt(query.shape[-1]) if scale is None else scale


@KERNELS.on_tensors("_scaled_dot_product_flash_attention_for_cpu")
def _attention(
    _: Any,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    dropout: float = 0,
    is_causal: bool = False,
    attn_mask: Tensor | None = None,
    scale: float | None = None,
) -> tuple[Tensor, Tensor]:
    """Return the weights in place of the log-sum-exp, which only the backward kernel reads.

    With dropout, torch splits attention into other operators instead of calling this one.
    """
    if dropout:
        raise operation_error("dropout in the fused attention operator")
    key, value = _per_query_head(key, query), _per_query_head(value, query)
    scaled = query * _scale(query, scale)
    scores_SL = _product(torch.matmul, key, scaled.mT).numpy()  # sums over S vectorize over L
    if attn_mask is not None:
        scores_SL += to_array(attn_mask).swapaxes(-1, -2)
    if is_causal:
        scores_SL += np.tril(np.full(scores_SL.shape[-2:], -np.inf, np.float32), -1)
    weights_SL = torch.from_numpy(softmax(scores_SL, -2, safe=True))
    return torch.empty_like(query).copy_(_product(torch.matmul, weights_SL.mT, value)), weights_SL


@KERNELS.on_tensors("_scaled_dot_product_flash_attention_for_cpu_backward")
def _attention_backward(
    _: Any,
    grad: Tensor,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    output: Tensor,
    weights_SL: Tensor,
    *unused: Any,
    attn_mask: Tensor | None = None,
    scale: float | None = None,
) -> tuple[Tensor, ...]:
    terms = max(*weights_SL.shape[-2:], query.shape[-1])
    grad_LE, query_LE, key_SE, value_SE, fixed_SL = _factors(
        terms, grad, query, _per_query_head(key, query), _per_query_head(value, query), weights_SL
    )
    scores_SL = _rounded(value_SE @ grad_LE.mT).numpy()
    scores_SL -= total(to_array(grad) * to_array(output), -1).swapaxes(-1, -2)
    scores_SL *= to_array(weights_SL)
    for_scores_SL = to_grid(scores_SL, factor_bits(terms))
    for_query = _rounded(for_scores_SL.mT @ key_SE).mul_(_scale(query, scale))
    shared = [
        _rounded(for_scores_SL @ query_LE).mul_(_scale(query, scale)),
        _rounded(fixed_SL @ grad_LE),
    ]
    if key.shape[1] != query.shape[1]:
        groups = [each.unflatten(1, (key.shape[1], -1)).numpy() for each in shared]
        shared = [torch.from_numpy(total(group, 2)).squeeze(2) for group in groups]
    return for_query, *shared


@KERNELS.on_tensors("embedding_dense_backward")
def _embedding_backward(
    op: Any, grad: Tensor, indices: Tensor, rows: int, padding: int, by_frequency: bool
) -> Tensor:
    if by_frequency:
        raise operation_error("an embedding with scale_grad_by_freq")
    return _rounded(op(_summands(indices.numel(), grad), indices, rows, padding, False))


@KERNELS.on_tensors("index_add", "scatter_add")
def _scattered_sum(
    op: Any, x: Tensor, dim: int, index: Tensor, source: Tensor, alpha: float = 1
) -> Tensor:
    zeros = torch.zeros_like(x, dtype=torch.float64)
    return x + _rounded(op(zeros, dim, index, _summands(index.numel(), source))) * alpha


@KERNELS.on_tensors("index_put")
def _index_put(
    op: Any, x: Tensor, indices: Sequence[Tensor | None], values: Tensor, accumulate: bool = False
) -> Tensor:
    """Of repeated indices the last one wins, as in NumPy. In torch, threads race."""
    where = tuple(slice(None) if index is None else to_array(index) for index in indices)
    if not accumulate:
        result = x.clone()
        to_array(result)[where] = to_array(values)
        return result
    terms = to_array(x)[where].size
    zeros = torch.zeros_like(x, dtype=torch.float64)
    return x + _rounded(op(zeros, indices, _summands(terms, values), True))

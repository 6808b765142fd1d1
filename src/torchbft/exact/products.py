"""Matrix products, convolutions, attention and scattered sums, in fixed point.

Each operand is rounded to a power-of-two grid so coarse that every partial sum is an integer below
2⁵³ grid steps. A float64 kernel then makes no rounding error, whatever its order of
summation, and the result is rounded once, to float32. See ``tensors.exact.scaling``.

Shape suffixes: L queries, S keys, E features. Batch and head dimensions come first, and are
omitted.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from torchbft.exact.reductions import softmax, total
from torchbft.exact.table import KernelTable, caller, operation_error, tensor_error, to_array
from torchbft.tensors.exact import LARGEST_SINGLE, Array, spans

KERNELS = KernelTable()

_EXACT_BITS = 53
"""float64 holds every integer up to 2⁵³."""
_FACTOR_BITS = 22
"""The finest grid to which float32 additions can round."""
_SUMMAND_BITS = 51
"""The same for float64."""
_MIN_EXPONENT = -120
"""Keeps the rounding constant of a tiny operand a normal float32."""
_SMALL_PRODUCT = 1 << 18
"""Up to this many multiplications per matrix, NumPy is faster than torch and starts no threads."""
_CACHED_SCORES = 1 << 15


def to_grid(x: Array, bits: int) -> Array:
    """Round float32 values to a grid on which the largest is at most 2^bits steps.

    Returns:
        The values in float64. They are all NaN if any value is NaN or infinite.
    """
    if x.dtype != np.float32:
        raise tensor_error(torch.from_numpy(x), caller())
    largest = max(float(x.max()), -float(x.min())) if x.size else 0.0
    if not math.isfinite(largest):
        return np.full(x.shape, np.nan)
    step = math.ldexp(1, max(math.frexp(largest)[1], _MIN_EXPONENT) - bits)
    if bits <= _FACTOR_BITS and largest < LARGEST_SINGLE:
        rounder: Any = np.float32(step * (3 << _FACTOR_BITS))
    else:
        x, rounder = x.astype(np.float64), np.float64(step * (3 << _SUMMAND_BITS))
    rounded = x + rounder
    rounded -= rounder
    return np.asarray(rounded, np.float64)


def factor_bits(terms: int) -> int:
    """Return the bits per factor for which a sum of ``terms`` products is exact."""
    return min(_FACTOR_BITS, (_EXACT_BITS - (terms - 1).bit_length()) // 2)


def _factors(terms: int, *tensors: Tensor) -> list[Tensor]:
    return [torch.from_numpy(to_grid(to_array(x), factor_bits(terms))) for x in tensors]


def _summands(terms: int, tensor: Tensor) -> Tensor:
    bits = min(_SUMMAND_BITS, _EXACT_BITS - (terms - 1).bit_length())
    return torch.from_numpy(to_grid(to_array(tensor), bits))


def _to_float32(exact: Array) -> Array:
    """Adding 0 removes the sign of a zero, which depends on the BLAS library."""
    result = exact.astype(np.float32)
    result += np.float32(0)
    return result


def _rounded(exact: Tensor) -> Tensor:
    return torch.from_numpy(_to_float32(exact.numpy()))


def _matmul(left: Array, right: Array) -> Array:
    """Multiply matrices, or batches of them, that are on their grids."""
    if math.prod(left.shape[-2:]) * right.shape[-1] <= _SMALL_PRODUCT:
        return _to_float32(left @ right)
    return _to_float32((torch.from_numpy(left) @ torch.from_numpy(right)).numpy())


@KERNELS.on_arrays("mm.default", "bmm.default")
def _product(left: Array, right: Array) -> Array:
    if (*left.shape[:-2], left.shape[-1]) != right.shape[:-1]:
        raise RuntimeError(
            f"shapes {list(left.shape)} and {list(right.shape)} cannot be multiplied"
        )
    bits = factor_bits(left.shape[-1])
    return _matmul(to_grid(left, bits), to_grid(right, bits))


@KERNELS.on_tensors("mv", "dot")
def _vector_product(op: Any, left: Tensor, right: Tensor) -> Tensor:
    return _rounded(op(*_factors(right.numel(), left, right)))


@KERNELS.on_arrays("addmm.default", "baddbmm.default")
def _biased_product(
    bias: Array, left: Array, right: Array, beta: float = 1, alpha: float = 1
) -> Array:
    result = _product(left, right)
    if alpha != 1:
        result *= alpha
    if beta != 0:
        result += bias if beta == 1 else bias * np.float32(beta)
    return result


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


def _per_query_head(x: Array, query: Array) -> Array:
    """Repeat the keys or values that a group of query heads shares."""
    group = query.shape[1] // x.shape[1]
    return x if group == 1 else x.repeat(group, 1)


def _transposed(x: Array) -> Array:
    return x.swapaxes(-1, -2)


def _scale(query: Array, scale: float | None) -> np.float32:
    return np.float32(1 / math.sqrt(query.shape[-1]) if scale is None else scale)


def _batches(query: Array, key: Array) -> Iterator[slice]:
    """Split the batch so that the scores of each part stay in the cache."""
    scores = math.prod(query.shape[1:3]) * key.shape[2]
    return spans(len(query), max(1, _CACHED_SCORES // max(scores, 1)))


@KERNELS.on_arrays("_scaled_dot_product_flash_attention_for_cpu")
def _attention(
    query: Array,
    key: Array,
    value: Array,
    dropout: float = 0,
    is_causal: bool = False,
    attn_mask: Array | None = None,
    scale: float | None = None,
) -> tuple[Array, Array]:
    """Return the weights in place of the log-sum-exp, which only the backward kernel reads.

    They are transposed, so that sums over S are vectorized over L. With dropout, torch splits
    attention into other operators instead of calling this one.
    """
    if dropout:
        raise operation_error("dropout in the fused attention operator")
    output_LE = np.empty_like(query)
    weights_SL = np.empty((*query.shape[:2], key.shape[2], query.shape[2]), np.float32)
    masks_SL = [] if attn_mask is None else [_transposed(attn_mask)]
    if is_causal:
        masks_SL.append(np.tril(np.full(weights_SL.shape[2:], -np.inf, np.float32), -1))
    bits = factor_bits(max(key.shape[2:]))
    query_LE, key_SE, value_SE = (
        _per_query_head(to_grid(x, bits), query) for x in (query * _scale(query, scale), key, value)
    )
    for part in _batches(query, key):
        scores_SL = _matmul(key_SE[part], _transposed(query_LE[part]))
        for mask_SL in masks_SL:
            scores_SL += np.broadcast_to(mask_SL, weights_SL.shape)[part]
        weights_SL[part] = softmax(scores_SL, -2, safe=True)
        output_LE[part] = _matmul(_transposed(to_grid(weights_SL[part], bits)), value_SE[part])
    return output_LE, weights_SL


@KERNELS.on_arrays("_scaled_dot_product_flash_attention_for_cpu_backward")
def _attention_backward(
    grad: Array,
    query: Array,
    key: Array,
    value: Array,
    output: Array,
    weights_SL: Array,
    *unused: Any,
    attn_mask: Array | None = None,
    scale: float | None = None,
) -> tuple[Array, ...]:
    bits = factor_bits(max(*key.shape[2:], query.shape[2]))
    grad_LE, query_LE, key_SE, value_SE = (
        _per_query_head(to_grid(x, bits), query) for x in (grad, query, key, value)
    )
    expected_1L = _transposed(total(grad * output, -1))
    for_query = np.empty_like(query)
    for_key, for_value = (np.empty_like(key_SE, np.float32) for _ in range(2))
    for part in _batches(query, key):
        scores_SL = _matmul(value_SE[part], _transposed(grad_LE[part]))
        scores_SL -= expected_1L[part]
        scores_SL *= weights_SL[part]
        scores_SL = to_grid(scores_SL, bits)
        for_query[part] = _matmul(_transposed(scores_SL), key_SE[part]) * _scale(query, scale)
        for_key[part] = _matmul(scores_SL, query_LE[part]) * _scale(query, scale)
        for_value[part] = _matmul(to_grid(weights_SL[part], bits), grad_LE[part])
    if key.shape[1] == query.shape[1]:
        return for_query, for_key, for_value
    groups = (x.reshape(*key.shape[:2], -1, *key.shape[2:]) for x in (for_key, for_value))
    return for_query, *(total(group, 2).squeeze(2) for group in groups)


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

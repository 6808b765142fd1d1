"""Fit the vectors of spectral normalization to the agreed weights.

PyTorch keeps estimates of a matrix's top singular vectors in two buffers, and does not update them
in eval mode. Their mean over the members is neither of length 1 nor singular for the agreed matrix,
so the layer would not be normalized. Power iterations on the agreed matrix restore both.

Shape suffixes: H rows of the matrix, W its columns.
"""

from __future__ import annotations

from torch import Tensor

from torchbft.tensors.exact import all_finite, row_norms, weighted_sum
from torchbft.tensors.layout import StateLayout

MAX_ITERATIONS, TOLERANCE = 64, 1e-4
"""The iterations stop once the singular value grows by less than this fraction."""
_SUFFIXES = ((".original", ".0._u", ".0._v"), ("_orig", "_u", "_v"))
"""The weight and its vectors in ``torch.nn.utils.parametrizations`` and in ``torch.nn.utils``."""


def singular_vector_names(moving: StateLayout) -> dict[str, list[str]]:
    """Return the names of u and v by that of their weight, where all three tensors move."""
    found = {}
    buffers = {spec.name for spec, _ in moving.group("float_buffer")}
    for spec, _ in moving.group("parameter") if buffers else ():
        for of_weight, *of_vectors in _SUFFIXES:
            vectors = [spec.name.removesuffix(of_weight) + suffix for suffix in of_vectors]
            if spec.name.endswith(of_weight) and buffers.issuperset(vectors):
                found[spec.name] = vectors
    return found


def fit_singular_vectors_(weight: Tensor, u_H: Tensor, v_W: Tensor) -> None:
    """Update the vectors in place.

    The rows may be any dimension of u's size. The vectors fit the right one best.
    """
    dimensions = [dim for dim, size in enumerate(weight.shape) if size == len(u_H)]
    if not dimensions or not weight.numel() or len(u_H) * len(v_W) != weight.numel():
        return

    def fit(matrix_HW: Tensor) -> float:
        return _norm(_product(_product(u_H, matrix_HW), v_W[:, None]))

    matrices = (weight.movedim(dim, 0).reshape(len(u_H), -1).contiguous() for dim in dimensions)
    matrix_HW = max(matrices, key=fit)
    transposed_WH = matrix_HW.t().contiguous()
    singular = 0.0
    for _ in range(MAX_ITERATIONS):
        _normalize_into(v_W, _product(u_H, matrix_HW))
        before = singular
        singular = _normalize_into(u_H, _product(v_W, transposed_WH))
        if singular <= before * (1 + TOLERANCE):
            break


def _product(vector: Tensor, matrix: Tensor) -> Tensor:
    return weighted_sum(vector.double().numpy(), matrix)


def _normalize_into(out: Tensor, vector: Tensor) -> float:
    """Return the norm. A vector of zeros, or one that overflowed, leaves ``out`` as it is."""
    if norm := _norm(vector):
        out.copy_(vector.double() / norm)
    return norm


def _norm(vector: Tensor) -> float:
    return row_norms(vector[None])[0] if all_finite(vector) else 0.0

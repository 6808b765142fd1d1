"""Distinguish weights that were trained from another random draw of the same initializer.

A member loses nothing if its random draw is replaced, but it does if its pretrained weights are.
Initializers draw a matrix's values independently, and independently of any other draw. Each test
here looks for one way in which training breaks that, with a margin that chance does not reach.
Matrices of under ``MIN_VALUES`` values, and weights that training has hardly moved, pass as drawn.

Shape suffixes: R rows, C columns, N the values that differ.
"""

from __future__ import annotations

import math

import torch
from torch import Tensor

from torchbft.tensors.model_difference import other_values
from torchbft.tensors.state import AgreedState

MIN_VALUES = 256
MAX_SIDE = 256
"""Only a corner of a larger matrix is read."""
MAX_MATRICES = 64
"""Of a larger model, so many are read, evenly spaced."""
SURPRISE = 18.0
"""A random draw fails one test with a probability of about ``exp(-SURPRISE)``."""
ROUNDING = 2.0**-7
"""Values that are so close may be one checkpoint's, stored in different precisions."""
TRUNCATED_KURTOSIS = 2.3
"""A uniform distribution has 1.8, and a normal one that is truncated at two sigmas has 2.37."""

_SIGMAS = math.sqrt(2 * SURPRISE)


def trained_matrix(own: AgreedState, other: AgreedState) -> str | None:
    """Return a parameter that differs in ``other``, and is no random draw in ``own``, if any."""
    weights = (x for x in other_values(own.layout, other.layout) if x.kind == "parameter")
    specs = [x for x in weights if len(x.shape) > 1 and x.size >= MIN_VALUES]
    for spec in specs[:: 1 + len(specs) // MAX_MATRICES]:
        matrices = (state.value(spec.name).view(spec.shape[0], -1) for state in (own, other))
        if is_trained(*(matrix[:MAX_SIDE, :MAX_SIDE].double() for matrix in matrices)):
            return spec.name
    return None


def is_trained(own_RC: Tensor, other_RC: Tensor) -> bool:
    """Return whether a matrix is more than a random draw, where it differs from another."""
    # What both have alike, such as a padding row or an identity block, was not drawn.
    near_zero = 1e-4 * float(own_RC.abs().max())
    differs_RC = ~torch.isclose(own_RC, other_RC, rtol=ROUNDING, atol=near_zero)
    own_N = own_RC[differs_RC]
    if len(own_N) < MIN_VALUES:
        return False
    other_N = other_RC[differs_RC]
    if _has_common_origin(own_N, other_N) or _has_grown(own_N, other_N):
        return True
    counted_RC = differs_RC.double()
    values_RC = counted_RC.masked_scatter(differs_RC, _scores(own_N))
    sizes_RC = counted_RC.masked_scatter(differs_RC, _scores((own_N - own_N.median()).abs()))
    return (
        _has_left_its_bounds(own_N)
        or _has_correlated_rows(values_RC, counted_RC)
        or _has_unequal_rows(sizes_RC, counted_RC)
        or _has_unequal_rows(sizes_RC.T, counted_RC.T)
    )


def _scores(values_N: Tensor) -> Tensor:
    """Return the ranks with mean 0 and variance 1, which no longer depend on the distribution."""
    ordered_N = values_N.sort().values
    below_N = torch.searchsorted(ordered_N, values_N)
    above_N = len(values_N) - torch.searchsorted(ordered_N, values_N, right=True)
    centred_N = (below_N - above_N).double()
    return centred_N / centred_N.std().clamp(min=1.0)


def _are_too_large(scores_N: Tensor) -> bool:
    """Test standard normal scores, with the chi-squared bound of Laurent and Massart (2000)."""
    count = len(scores_N)
    return float(scores_N.square().sum()) > count + 2 * math.sqrt(count * SURPRISE) + 2 * SURPRISE


def _has_common_origin(own_N: Tensor, other_N: Tensor) -> bool:
    """Two checkpoints of one model, or two models tuned from one base, are correlated."""
    return float(_scores(own_N) @ _scores(other_N)) > _SIGMAS * math.sqrt(len(own_N))


def _has_grown(own_N: Tensor, other_N: Tensor) -> bool:
    """Two draws have one spread, and training widens it."""
    excess_N = own_N.square() - other_N.square()
    return float(excess_N.sum()) > _SIGMAS * float(excess_N.norm())


def _has_correlated_rows(values_RC: Tensor, counted_RC: Tensor) -> bool:
    """Gradients have low rank, so trained units resemble each other."""
    if len(values_RC) > values_RC.shape[1]:
        return _has_correlated_rows(values_RC.T, counted_RC.T)
    counts_RR = (counted_RC @ counted_RC.T).triu(1)
    scores_RR = values_RC @ values_RC.T / counts_RR.sqrt()
    return _are_too_large(scores_RR[counts_RR > 0])


def _has_unequal_rows(sizes_RC: Tensor, counted_RC: Tensor) -> bool:
    """Training makes the weights of some units and inputs larger than the others'."""
    counts_R = counted_RC.sum(1)
    return _are_too_large((sizes_RC.sum(1) / counts_R.sqrt())[counts_R > 0])


def _has_left_its_bounds(values_N: Tensor) -> bool:
    """A uniform draw, PyTorch's default, has sharp bounds, which a little training blurs."""
    centred_N = values_N - values_N.mean()
    variance = float(centred_N.square().mean())
    kurtosis = TRUNCATED_KURTOSIS - _SIGMAS * math.sqrt(3 / len(values_N))
    is_flat = float(centred_N.pow(4).mean()) < kurtosis * variance**2
    width = float(values_N.max() - values_N.min())
    relative_error = math.sqrt(0.2 / len(values_N))  # of a uniform sample's standard deviation
    return is_flat and width > math.sqrt(12 * variance) * (1 + ROUNDING + _SIGMAS * relative_error)

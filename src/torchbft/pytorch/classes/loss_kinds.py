"""Tell from a loss's gradient how it treats the logits.

Shape suffixes: P positions (samples, tokens or pixels), C outputs of the layer, N values.
"""

from __future__ import annotations

import torch
from torch import Tensor

MAX_COMMON_SHARE = 0.05
"""A softmax's gradients add up to 0. Rounding and a loss's other terms may add this share."""
MAX_MISFIT = 0.1
"""The relative error up to which a gradient is taken to follow a formula."""
MIN_VALUES = 8


def has_softmax(gradient_PC: Tensor) -> bool:
    """Return whether the loss ignores what all logits have in common, as a softmax does."""
    return bool(gradient_PC.sum().abs() <= MAX_COMMON_SHARE * gradient_PC.abs().sum())


def softmax_scale(logits_PC: Tensor, gradient_PC: Tensor) -> float | None:
    """Return the factor of the logits in a cross-entropy, or None if the gradient hides it.

    At each position, the gradient of a class other than the target is in proportion to its
    probability. So its logarithm rises with the logit, by that factor. Two classes show nothing.
    """
    is_other_PC = gradient_PC > 0
    counts_P1 = is_other_PC.sum(1, keepdim=True)
    if (counts_P1 - 1).clamp(min=0).sum() < MIN_VALUES:
        return None

    def centre(values_PC: Tensor) -> Tensor:
        values_PC = torch.where(is_other_PC, values_PC, 0)
        return (values_PC - values_PC.sum(1, keepdim=True) / counts_P1)[is_other_PC]

    logits_N, logs_N = centre(logits_PC), centre(gradient_PC.log())
    scale = logits_N.dot(logs_N) / logits_N.dot(logits_N)
    fits = (logs_N - scale * logits_N).norm() < MAX_MISFIT * logs_N.norm()
    return float(scale) if fits and scale > 0 else None


def is_regression(logits_N: Tensor, gradient_N: Tensor) -> bool | None:
    """Return whether the loss is an absolute or a squared error against targets of 0 and 1.

    The gradient of the first has one magnitude, and that of the second is a multiple of the error.
    A loss on a sigmoid has neither. The result is None if the values vary too little to tell.
    """
    if len(logits_N) < MIN_VALUES or _is_constant(logits_N) or _is_constant(gradient_N):
        return None
    if _is_constant(gradient_N.abs()):
        return True
    largest = gradient_N.abs().argmax()
    for target in (0, 1):
        factor = gradient_N[largest] / (logits_N[largest] - target)
        targets_N = logits_N - gradient_N / factor
        errors_N = targets_N - targets_N.round().clamp(0, 1)
        if factor > 0 and errors_N.norm() < MAX_MISFIT * (logits_N - logits_N.mean()).norm():
            return True
    return False


def is_never_target(logits_PC: Tensor, gradient_PC: Tensor) -> Tensor:
    """Return for each output whether it is a class that no position has as its target."""
    if has_softmax(gradient_PC):
        targets_N = gradient_PC[gradient_PC.any(1)].argmin(1)
        return targets_N.bincount(minlength=gradient_PC.shape[1]) == 0
    # Against a target of 0, the gradient of a binary cross-entropy is a multiple of the sigmoid.
    factors_PC = gradient_PC / logits_PC.sigmoid()
    return factors_PC.amin(0) > (1 - MAX_MISFIT / 10) * factors_PC.amax(0).abs()


def by_position(values: Tensor, *, has_channels: bool) -> Tensor:
    """Return a layer's outputs as a table with a row for each position."""
    values = values.movedim(1, -1) if has_channels else values
    return values.reshape(-1, values.shape[-1]).float()


def _is_constant(values_N: Tensor) -> bool:
    return bool(values_N.min() == values_N.max())

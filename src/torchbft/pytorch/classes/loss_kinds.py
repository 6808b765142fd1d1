"""Tell how a loss treats the logits, by the functions that it calls or by its gradient.

Shape suffixes: P positions (samples, tokens or pixels), C outputs of the layer, N values.
"""

from __future__ import annotations

from torch import Tensor

ACTIVATIONS = {
    **dict.fromkeys(("softmax", "log_softmax", "cross_entropy"), "softmax"),
    **dict.fromkeys(("sigmoid", "sigmoid_", "binary_cross_entropy_with_logits"), "sigmoid"),
}
"""By the name of a torch function, what it applies to its first argument."""
OTHER_LOSSES = (
    *("mse_loss", "l1_loss", "smooth_l1_loss", "huber_loss", "poisson_nll_loss"),
    *("gaussian_nll_loss", "multi_margin_loss", "multilabel_margin_loss", "hinge_embedding_loss"),
)
"""Torch functions that do not take their first argument for log odds."""

MAX_COMMON_SHARE = 0.05
"""A softmax's gradients add up to 0. Rounding and a loss's other terms may add this share."""
MAX_MISFIT = 0.1
"""The relative error up to which a gradient is taken to follow a formula."""
MIN_VALUES = 8


def has_softmax(gradient_PC: Tensor) -> bool:
    """Return whether the loss ignores what all logits have in common, as a softmax does."""
    return bool(gradient_PC.sum().abs() <= MAX_COMMON_SHARE * gradient_PC.abs().sum())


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


def by_position(values: Tensor, *, has_channels: bool) -> Tensor:
    """Return a layer's outputs as a table with a row for each position."""
    values = values.movedim(1, -1) if has_channels else values
    return values.reshape(-1, values.shape[-1]).float()


def _is_constant(values_N: Tensor) -> bool:
    return bool(values_N.min() == values_N.max())

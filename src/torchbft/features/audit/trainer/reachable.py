"""Check the state that a member carried into an audited round.

The round that left it was probably not audited, so the member may have chosen it freely. State
that no training reaches fails the audit. State that is merely large would drown the round's own
gradients, so it tightens the comparison with the replay in proportion.

The limit on averages needs a gradient at agreed weights. An auditor that has none skips that check.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence

import torch
from torch import Tensor
from torch.optim import Optimizer

from torchbft.features.audit.trainer import snapshots
from torchbft.features.audit.trainer.snapshots import (
    MOMENTUM,
    OPTIMIZER,
    RESIDUAL,
    TensorSnapshot,
    kind_of,
    tensor_name,
)
from torchbft.primitives.errors import DecodeError
from torchbft.pytorch.round.optimizers.optimizer_state import optimizer_chain

USUAL_AVERAGE = 16.0
"""How many gradients long an average or a sum of gradients is in ordinary training, at most."""

USUAL_RESIDUAL = 8.0
"""The same for a residual, in updates."""

MAX_AVERAGE = 1e6
"""An average of so many gradients is rejected. New gradients would soon be lost in its rounding."""

MAX_RESIDUAL = 1e3
"""The same for a residual, relative to the weights."""

_SLACK = 2.0
"""Covers rounding to bfloat16, and a schedule that changes Adam's betas."""

_CHUNK_VALUES = 1 << 20
_AVERAGES = (f"{OPTIMIZER}exp_avg", f"{OPTIMIZER}momentum_buffer", MOMENTUM)
_SQUARES = ("exp_avg_sq", "max_exp_avg_sq", "square_avg", "sum")
_ADAMS = (torch.optim.Adam, torch.optim.AdamW, torch.optim.NAdam, torch.optim.RAdam)


def norm(tensors: Iterable[Tensor]) -> float:
    """Return the Euclidean norm of all values."""
    chunks = (chunk for tensor in tensors for chunk in torch.split(tensor.flatten(), _CHUNK_VALUES))
    return math.hypot(*(float(chunk.abs().to("cpu", torch.float64).norm()) for chunk in chunks))


def kind_norm(carry: TensorSnapshot, *kinds: str) -> float:
    """Return the norm of some kinds of a carry's entries."""
    return norm(_of_kinds(carry, *kinds))


def _of_kinds(carry: TensorSnapshot, *kinds: str) -> list[Tensor]:
    plain = {name.removeprefix(snapshots.ROUNDED): tensor for name, tensor in carry.items()}
    return [tensor for name, tensor in plain.items() if kind_of(name) in kinds]


def average_norm(carry: TensorSnapshot) -> float:
    """Return the norm of a carry's averages and sums of gradients."""
    return kind_norm(carry, *_AVERAGES)


def check_reachable(
    carry: TensorSnapshot,
    optimizers: Sequence[Optimizer],
    parameters: Mapping[str, Tensor],
    gradient_norm: float,
    weight_norm: float,
) -> None:
    """Raise DecodeError unless training can lead to a whole carry.

    Args:
        carry: The carry.
        optimizers: This member's optimizers. Only the state of torch's own has known limits.
        parameters: Their parameters by name.
        gradient_norm: The largest gradient that this member has computed at agreed weights, or 0.
        weight_norm: The norm of the agreed weights.
    """
    if gradient_norm and average_norm(carry) > MAX_AVERAGE * gradient_norm:
        raise _unreachable("its average of the gradients is far too large")
    if gradient_norm and _root_of_squares(carry) > MAX_AVERAGE * gradient_norm:
        raise _unreachable("its average of the squared gradients is far too large")
    if weight_norm and kind_norm(carry, RESIDUAL) > MAX_RESIDUAL * weight_norm:
        raise _unreachable("its residual is far larger than the weights")
    states: dict[str, TensorSnapshot] = {name: {} for name in parameters}
    for entry, values in carry.items():
        plain = entry.removeprefix(snapshots.ROUNDED)
        if plain.startswith(OPTIMIZER) and tensor_name(plain) in states:
            states[tensor_name(plain)][kind_of(plain).removeprefix(OPTIMIZER)] = values
    names = {parameter: name for name, parameter in parameters.items()}
    for optimizer in (inner for outer in optimizers for inner in optimizer_chain(outer)):
        if not type(optimizer).__module__.startswith("torch.optim."):
            continue
        for group in optimizer.param_groups:
            betas = group["betas"] if type(optimizer) in _ADAMS else None
            for name in filter(None, map(names.get, group["params"])):
                if fault := _state_error(states[name], betas):
                    raise _unreachable(f"{fault} in the optimizer's state of {name[:80]!r}")


def _root_of_squares(carry: TensorSnapshot) -> float:
    """Return the norm of the gradient that would leave a carry's second moments."""
    squares = _of_kinds(carry, f"{OPTIMIZER}exp_avg_sq")
    return norm(square.abs().sqrt() for square in squares)


def _state_error(state: TensorSnapshot, betas: Sequence[float] | None) -> str | None:
    """Return what is wrong with one parameter's state, or None. Only Adam has ``betas``."""
    state = {key: tensor for key, tensor in state.items() if tensor.is_floating_point()}
    for key in (*_SQUARES, "step"):
        if key in state and (state[key] < 0).any():
            return f"{key} is negative"
    if "step" in state and (state["step"] != state["step"].round()).any():
        return "step is not an integer"
    first = state.get("exp_avg")
    second = state.get("exp_avg_sq")
    if betas is None or first is None or second is None or first.shape != second.shape:
        return None
    limit = _SLACK * max_adam_ratio(float(betas[0]), float(betas[1]))
    lost = torch.finfo(second.dtype).tiny / (1 - float(betas[1]))  # squares that underflowed
    if (first.double().abs() > limit * (second.double() + lost).sqrt()).any():
        return "exp_avg is too large for exp_avg_sq"
    return None


def max_adam_ratio(beta1: float, beta2: float) -> float:
    """Return the largest |m| / √v that any gradients give, by the Cauchy-Schwarz inequality.

    Example:
        >>> round(max_adam_ratio(0.9, 0.999), 2)
        7.27
    """
    if beta1**2 >= beta2:
        return math.inf
    return (1 - beta1) / math.sqrt((1 - beta2) * (1 - beta1**2 / beta2))


def _unreachable(what: str) -> DecodeError:
    return DecodeError(f"no training leaves the carried state: {what}", code="opening-unreachable")

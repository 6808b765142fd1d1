"""Clear an optimizer's state in place, since a CUDA graph of its step holds the state's addresses.

That is possible for optimizers whose state begins as zeros. Until a parameter is stepped again, its
zeros count as no state, so that files and audits are the same as with a new optimizer.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, optim
from torch.optim import Optimizer
from torch.utils.weak import WeakTensorKeyDictionary

_BEGIN_AS_ZEROS = (optim.Adam, optim.AdamW, optim.Adamax, optim.RAdam, optim.RMSprop)
_STANDARD_KEYS = {
    *("step", "exp_avg", "exp_avg_sq", "max_exp_avg_sq", "exp_inf"),
    *("square_avg", "grad_avg", "momentum_buffer"),
}

_zeroed_steps = WeakTensorKeyDictionary()
"""The step counters that were zeroed here. One that another member opened is never among them."""


@torch.no_grad()
def clear_state(optimizer: Optimizer) -> None:
    """Forget the state of each parameter."""
    for parameter, state in [*optimizer.state.items()]:
        if type(optimizer) in _BEGIN_AS_ZEROS and _is_standard(state):
            for values in state.values():
                values.zero_()
            _zeroed_steps[state["step"]] = True
        else:
            del optimizer.state[parameter]


def is_cleared(state: object) -> bool:
    """Return whether a parameter's state has not been stepped or loaded since ``clear_state``."""
    step = state.get("step") if isinstance(state, dict) else None
    return isinstance(step, Tensor) and step in _zeroed_steps and not step.item()


def _is_standard(state: Any) -> bool:
    if not isinstance(state, dict) or "step" not in state or not state.keys() <= _STANDARD_KEYS:
        return False
    return all(isinstance(item, Tensor) and not item.is_inference() for item in state.values())

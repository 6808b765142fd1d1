"""Tell DDP's gradients from other reductions by the code that asks for them.

``ProcessGroup.allreduce`` gets only a tensor and an operation, so the call stack decides. DDP's
reducer is C++ code that the autograd engine calls, with no Python frame in between. Anything that
user code asks for, even from a hook during the backward pass, leaves a frame of its own.

The answer depends only on the local program, so no other rank can influence it. An unrecognised
caller counts as user code, whose sum is exact and causes a warning.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from enum import Enum, auto
from itertools import dropwhile, takewhile
from types import FrameType
from typing import Any

import torch
from torch import Tensor
from torch._C._distributed_c10d import GradBucket

_DDP = "torch.nn.parallel.distributed"
_JOIN = "torch.distributed.algorithms.join"
_STANDARD_HOOKS = "torch.distributed.algorithms.ddp_comm_hooks."
_DISPATCH = (
    "torchbft.distributed.",
    "torch._library.",
    "torch._ops",
    "torch.distributed._functional_collectives",
    "torch.distributed.c10d_logger",
    "torch.distributed.distributed_c10d",
)
"""Modules that only pass a call on."""

_CALLS_REDUCER = {
    ("torch.autograd", "backward"),
    ("torch.autograd.graph", "_engine_run_backward"),
    (_DDP, "_fire_reducer_autograd_hook"),
    (_DDP, "_match_all_reduce_for_bwd_pass"),
    (_DDP, "_match_unused_params_allreduce"),
    (_DDP, "finalize_backward"),
}
_REDUCES_GRADIENTS = {(_DDP, "_delayed_all_reduce_hook"), (_DDP, "compiled_accum_grad_hook")}


class Purpose(Enum):
    """What a reduction is for.

    Attributes:
        USER: Anything that is not recognised as DDP's.
        GRADIENT: Gradients, from DDP's reducer or a communication hook.
        USED_PARAMETERS: DDP's map of the parameters that got a gradient.
        ACTIVE_RANKS: The number of ranks that still have inputs under ``join()``.
        TERMINATION: The flag of ``join(throw_on_early_termination=True)``.
        BOOKKEEPING: DDP's other flags and counters.
    """

    USER = auto()
    GRADIENT = auto()
    USED_PARAMETERS = auto()
    ACTIVE_RANKS = auto()
    TERMINATION = auto()
    BOOKKEEPING = auto()


def find_purpose(tensor: Tensor, opts: object) -> Purpose:
    """Classify the ``allreduce(tensor, opts)`` that the current thread is executing."""
    stack = _callers()
    inner = list(takewhile(lambda frame: _place(frame) not in _CALLS_REDUCER, stack))
    # An accelerator's backward pass runs on a thread without Python frames of the engine.
    if not stack or len(inner) < len(stack) or torch._C._current_graph_task_id() >= 0:
        if all(_forwards(frame, opts) for frame in inner) and not _is_in_builtin_backward():
            return Purpose.GRADIENT if tensor.is_floating_point() else Purpose.USED_PARAMETERS
        if any(_is_bucket_of(value, tensor) for frame in inner for value in _arguments(frame)):
            return Purpose.GRADIENT
    for frame in stack:
        module, function = _place(frame)
        if module.startswith(_STANDARD_HOOKS) or (module, function) in _REDUCES_GRADIENTS:
            return Purpose.GRADIENT
        if module == _JOIN:
            # An active rank adds 1 to the count and 0 to the flag, and a joined rank the reverse.
            is_count = (function == "notify_join_context") == bool(tensor)
            return Purpose.ACTIVE_RANKS if is_count else Purpose.TERMINATION
        if module == _DDP:
            return Purpose.BOOKKEEPING
        if not module.startswith(_DISPATCH) and function != "allreduce":
            break
    return Purpose.USER


def caller_stacklevel() -> int:
    """Return the ``stacklevel`` with which the calling function's warning names the user's line."""
    return len(list(takewhile(lambda frame: _place(frame)[0].startswith(_DISPATCH), _frames())))


def _frames() -> Iterator[FrameType]:
    frame = inspect.currentframe()
    while frame is not None and (frame := frame.f_back) is not None:
        yield frame


def _callers() -> list[FrameType]:
    """Return the frames above the backend's own, innermost first."""
    return list(dropwhile(lambda frame: _place(frame)[0].startswith(_DISPATCH[0]), _frames()))


def _place(frame: FrameType) -> tuple[str, str]:
    return str(frame.f_globals.get("__name__")), frame.f_code.co_name


def _arguments(frame: FrameType) -> list[Any]:
    names, variadic, _, values = inspect.getargvalues(frame)
    rest = values.get(variadic or "")
    return [*map(values.get, names), *(rest if isinstance(rest, tuple) else ())]


def _forwards(frame: FrameType, opts: object) -> bool:
    """Return whether a frame merely wraps ``allreduce``, as a subclass or a profiler may."""
    return opts is not None and any(value is opts for value in _arguments(frame))


def _is_in_builtin_backward() -> bool:
    """Return whether a C++ operator's derivative is running, such as a functional collective's."""
    node = torch._C._current_autograd_node()
    if node is None or isinstance(node, torch.autograd.function.BackwardCFunction):
        return False
    return "AccumulateGrad" not in node.name()


def _is_bucket_of(value: object, tensor: Tensor) -> bool:
    """Return whether ``value`` is a bucket, and the tensor a view or an elementwise copy of it."""
    if not isinstance(value, GradBucket):
        return False
    buffer = value.buffer()
    is_view: bool = torch._C._is_alias_of(buffer, tensor)  # type: ignore[attr-defined]
    return is_view or buffer.numel() == tensor.numel()

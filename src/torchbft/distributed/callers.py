"""Tell what a collective call is for, such as DDP's gradients, by the code that makes it.

``ProcessGroup.allreduce`` gets only a tensor and an operation, so the call stack decides. DDP's
reducer is C++ code that the autograd engine calls, with no Python frame in between. Anything that
user code asks for, even from a hook during the backward pass, leaves a frame of its own.

The answer depends only on the local program, so no other rank can influence it. An unrecognised
caller counts as user code, whose sum is exact and causes a warning.
"""

from __future__ import annotations

import inspect
from enum import Enum, auto
from functools import partial
from itertools import takewhile
from types import FrameType
from typing import Any

import torch
from torch import Tensor
from torch._C._distributed_c10d import GradBucket

from torchbft.distributed.trust import Trust

_DDP = "torch.nn.parallel.distributed"
_JOIN = "torch.distributed.algorithms.join"
_STANDARD_HOOKS = "torch.distributed.algorithms.ddp_comm_hooks."
_AVERAGES = (_STANDARD_HOOKS, "torch.distributed.algorithms.model_averaging.")
_SYNC_HELPERS = "torch.distributed.utils"
_CALLS_DDP = (
    _DDP,
    "lightning.pytorch.overrides.distributed",
    "pytorch_lightning.overrides.distributed",
)
"""Modules that have DDP's reducer broadcast."""
_COMPILED_BACKWARD = ("torch._dynamo.compiled_autograd", "torch._functorch._aot_autograd.")
_ACCELERATE_OPERATIONS, _ACCELERATE_LOADER = "accelerate.utils.operations", "accelerate.data_loader"
_COUNTS_TOKENS = "_get_num_items_in_batch"
_OPTIMIZER_STEP = ("torch.optim.optimizer", "wrapper")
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

_UNPROTECTED = {
    "torch.distributed.fsdp.": (
        Trust.SHARDS,
        "with FSDP, each rank alone holds part of the weights",
    ),
    "torch.nn.modules._functions": (Trust.SHARDS, "SyncBatchNorm uses every rank's statistics"),
    "torch.distributed.optim.": (Trust.OPTIMIZER, "the optimizer takes weights from other ranks"),
    f"{_STANDARD_HOOKS}ddp_zero_hook": (Trust.OPTIMIZER, "the hook takes weights from other ranks"),
    _STANDARD_HOOKS: (Trust.GRADIENTS, "the communication hook gathers and adds all gradients"),
}
"""By the start of the calling module's name."""


class Synced(Enum):
    """What DDP broadcasts.

    Attributes:
        INITIAL_MODEL: Parameters and buffers, when it wraps a model.
        BUFFERS: The buffers, before each step.
        FINAL_MODEL: Parameters and buffers, at the end of ``join()``.
        LAYOUT: The parameters' shapes, or their order in the buckets.
    """

    INITIAL_MODEL = auto()
    BUFFERS = auto()
    FINAL_MODEL = auto()
    LAYOUT = auto()


_SYNCED_IN = {
    "_sync_final_model": Synced.FINAL_MODEL,
    "_distributed_broadcast_coalesced": Synced.BUFFERS,
    "_sync_module_states": Synced.INITIAL_MODEL,
    "_register_delay_all_reduce_hook": Synced.INITIAL_MODEL,
}
"""By a part of the function's name, which ``torch.compile`` extends. The first match counts."""


class Purpose(Enum):
    """What a reduction is for.

    Attributes:
        USER: Anything that is not recognised as DDP's.
        GRADIENT: Gradients, from DDP's reducer or a communication hook, or local SGD's weights.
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
    stack = _frames(_DISPATCH[0])
    inner = list(takewhile(lambda frame: _place(frame) not in _CALLS_REDUCER, stack))
    # An accelerator's backward pass runs on a thread without Python frames of the engine.
    if not stack or len(inner) < len(stack) or torch._C._current_graph_task_id() >= 0:
        if all(_forwards(frame, opts) for frame in inner) and not _is_in_builtin_backward():
            return Purpose.GRADIENT if tensor.is_floating_point() else Purpose.USED_PARAMETERS
        if any(_is_bucket_of(value, tensor) for frame in inner for value in _arguments(frame)):
            return Purpose.GRADIENT
        if any(_place(frame) in _REDUCES_GRADIENTS for frame in inner):  # perhaps compiled
            return Purpose.GRADIENT
    for frame in stack:
        module, function = _place(frame)
        if module.startswith(_AVERAGES) or (module, function) in _REDUCES_GRADIENTS:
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


def find_synced() -> Synced | None:
    """Classify the current thread's ``broadcast``, or return None if it is not DDP's."""
    places = [_place(frame) for frame in _senders()]
    own = [*takewhile(lambda place: place[0] in (*_CALLS_DDP, _SYNC_HELPERS), places)]
    functions = " ".join(function for _, function in own)
    found = (synced for function, synced in _SYNCED_IN.items() if function in functions)
    return next(found, Synced.LAYOUT) if own else None


def initial_parameters() -> list[Tensor]:
    """Return the parameters of ``Synced.INITIAL_MODEL``, as the same objects for each bucket."""
    for frame in _senders():
        values = frame.f_locals
        if "detached_params" in values:
            return list(values["detached_params"])
        if "module" in values:
            names = {name for name, _ in values["module"].named_parameters()}
            count = sum(name not in values["params_and_buffers_to_ignore"] for name in names)
            return list(values["module_states"][:count])
    return []


def is_token_count(tensor: Tensor) -> bool:
    """Return whether Hugging Face's Trainer gathers this, and will divide the loss by the sum."""
    if tensor.numel() != 1 or tensor.is_floating_point():
        return False
    return any(frame.f_code.co_name == _COUNTS_TOKENS for frame in _senders())


def find_unprotected(tensor: Tensor) -> tuple[Trust, str] | None:
    """Return why the code that sends a tensor cannot be protected, if its frames show that."""
    stack = _senders()
    module = _place(stack[0])[0] if stack else ""
    for start, found in _UNPROTECTED.items() if module.startswith("torch.") else ():
        if module.startswith(start):
            return found
    if module == _ACCELERATE_OPERATIONS and any(_place(x)[0] == _ACCELERATE_LOADER for x in stack):
        return Trust.RANK_0, "Accelerate lets rank 0 load the batches of every rank"
    if not tensor.is_floating_point() or tensor.numel() < 2:
        return None
    is_backward = torch._C._current_graph_task_id() >= 0
    if is_backward and module.startswith("torch.distributed.tensor."):
        return Trust.SHARDS, "with DTensor, each rank alone computes part of the gradients"
    modules = [_place(frame)[0] for frame in stack]
    if _COMPILED_BACKWARD[0] in modules or (
        is_backward and any(name.startswith(_COMPILED_BACKWARD) for name in modules)
    ):
        return Trust.GRADIENTS, "a compiled backward pass exchanges tensors in a way that is hidden"
    if not is_backward and (optimizer := _stepping_optimizer(stack)):
        return Trust.OPTIMIZER, f"{optimizer} takes tensors from other ranks in its step"
    return None


def _stepping_optimizer(stack: list[FrameType]) -> str:
    """Return the optimizer whose own code makes the call. A closure's calls are not its own."""
    inner = list(takewhile(lambda frame: _place(frame) != _OPTIMIZER_STEP, stack))
    if len(inner) == len(stack):
        return ""
    values = stack[len(inner)].f_locals
    optimizer, *given = values["args"]
    closures = [value for value in (*given, *values["kwargs"].values()) if callable(value)]
    if any(_is_call_of(frame, closure) for frame in inner for closure in closures):
        return ""
    return type(optimizer).__name__


def _is_call_of(frame: FrameType, function: Any) -> bool:
    while isinstance(function, partial):
        function = function.func
    function = function if hasattr(function, "__code__") else type(function).__call__
    return frame.f_code is getattr(function, "__code__", None)


def caller_stacklevel() -> int:
    """Return the ``stacklevel`` with which the calling function's warning names the user's line."""
    return len(_frames()) - len(_senders()) - 1


def _frames(skipped: str | tuple[str, ...] = ()) -> list[FrameType]:
    """Return the frames outwards from the first whose module does not start with ``skipped``."""
    frame = inspect.currentframe()
    while frame is not None and frame.f_globals.get("__name__", "").startswith(skipped):
        frame = frame.f_back
    found = []
    while frame is not None:
        found.append(frame)
        frame = frame.f_back
    return found


def _senders() -> list[FrameType]:
    """Return the frames above those that only pass a call on, innermost first."""
    return _frames(_DISPATCH)


def _place(frame: FrameType) -> tuple[str, str]:
    return frame.f_globals.get("__name__", ""), frame.f_code.co_name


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

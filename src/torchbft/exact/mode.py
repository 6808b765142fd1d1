"""The dispatch mode that routes every PyTorch operator to its reproducible implementation.

A dispatch mode sits below autograd. It therefore sees functional calls, the backward pass and the
sums that autograd inserts for broadcasting, none of which replacing modules would cover.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode

from torchbft.exact.operators import Handler, find_handler, reject
from torchbft.exact.table import caller
from torchbft.primitives.errors import MisuseError
from torchbft.tensors.exact import refuse_flushed_subnormals

_COMPOSITE = torch._C.DispatchKey.CompositeImplicitAutograd

_handlers: dict[int, Handler] = {}
"""By the operator's id, which is faster to hash. Each handler keeps its operator alive."""
_thread = threading.local()


class _ExactMode(TorchDispatchMode):  # type: ignore[no-untyped-call]
    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        """Opt out of a wrapper that slows down every operator."""
        return False

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        handler = _handlers.get(id(func))
        if handler is None:
            handler = _handlers[id(func)] = find_handler(func) or partial(_decompose, func)
        return handler(*args, **kwargs) if kwargs else handler(*args)


def _decompose(op: Any, *args: Any, **kwargs: Any) -> Any:
    """Split a composite operator, as autograd does unless ``inference_mode`` bypasses it."""
    has_kernel = torch._C._dispatch_has_kernel_for_dispatch_key
    if op.namespace != "aten" or not has_kernel(op.name(), _COMPOSITE):
        reject(op)
    with _ExactMode():  # type: ignore[no-untyped-call]
        return op._op_dk(_COMPOSITE, *args, **kwargs)


def is_active() -> bool:
    """Return whether this thread is inside ``arithmetic``."""
    return getattr(_thread, "is_active", False)


def require_arithmetic(action: str) -> None:
    """Raise MisuseError unless this thread is inside ``arithmetic``."""
    if not is_active():
        raise MisuseError(
            f"{action} ran outside exact.arithmetic()",
            where=caller(),
            hint="put the whole step, from the forward pass to optimizer.step(), in"
            " `with exact.arithmetic():`; evaluate under torch.no_grad()",
            code="outside-exact-arithmetic",
        )


@contextmanager
def arithmetic() -> Iterator[None]:
    """Make the PyTorch operations of this thread bitwise reproducible on every CPU.

    Put the whole training step inside, from the forward pass to ``optimizer.step``. Building a
    model inside makes its initial weights reproducible too. Blocks may be nested.

    Raises:
        ConfigError: An operation inside has no reproducible implementation, or gets a tensor that
            is not float32, integer or bool on the CPU. The error names it.
        MisuseError: This thread flushes subnormal numbers to zero.

    Example:
        >>> import torch
        >>> from torchbft import exact
        >>> with exact.arithmetic():
        ...     torch.tensor([0.0, 1.0]).softmax(0)
        tensor([0.2689, 0.7311])
    """
    if is_active():
        yield
        return
    refuse_flushed_subnormals("exact.arithmetic")
    had_fast_path = torch.backends.mha.get_fastpath_enabled()
    torch.backends.mha.set_fastpath_enabled(False)  # it is one opaque operator per layer
    _thread.is_active = True
    try:
        with _ExactMode():  # type: ignore[no-untyped-call]
            yield
    finally:
        _thread.is_active = False
        torch.backends.mha.set_fastpath_enabled(had_fast_path)

"""Run compiled code eagerly, and look at each of torch's operators before it runs."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode

OperatorHook = Callable[[Any, Sequence[Any]], None]
"""Takes the operator and its positional arguments, and may raise."""


class _EagerStance:
    """The compiler's stance is global, so the last of several threads has to restore it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._entries = 0
        self._stance = ExitStack()

    def __enter__(self) -> None:
        with self._lock:
            if not self._entries and "torch._dynamo" in sys.modules:
                self._stance.enter_context(torch.compiler.set_stance("force_eager"))
            self._entries += 1

    def __exit__(self, *exception: object) -> None:
        with self._lock:
            self._entries -= 1
            if not self._entries:
                self._stance.close()


EAGERLY = _EagerStance()
"""Within this context, ``torch.compile`` neither compiles a graph nor runs one."""


@contextmanager
def before_each_operator(hook: OperatorHook) -> Iterator[None]:
    """Call a hook within this context. A compiled model runs eagerly meanwhile."""
    with EAGERLY, _HookedOperators(hook):
        yield


class _HookedOperators(TorchDispatchMode):  # type: ignore[no-untyped-call]
    supports_higher_order_operators = True

    def __init__(self, hook: OperatorHook) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._hook = hook

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False  # or torch would import its compiler

    def __torch_dispatch__(
        self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        """Run an operator, after the hook."""
        if isinstance(func, torch._ops.OpOverload):
            self._hook(func, args)
        return func(*args, **(kwargs or {}))

"""Look at each of torch's operators before it runs."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode

OperatorHook = Callable[[Any, Sequence[Any]], None]
"""Takes the operator and its positional arguments, and may raise."""


@contextmanager
def before_each_operator(hook: OperatorHook) -> Iterator[None]:
    """Call a hook within this context. A compiled model runs eagerly meanwhile."""
    may_compile = "torch._dynamo" in sys.modules
    eagerly = torch.compiler.set_stance("force_eager") if may_compile else nullcontext()
    with eagerly, _HookedOperators(hook):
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

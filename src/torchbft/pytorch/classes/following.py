"""Follow the logits of a first batch through a script's code, to the functions of its loss."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Protocol

import torch
from torch import Tensor
from torch.autograd.graph import GradientEdge, get_gradient_edge
from torch.utils._pytree import tree_leaves


class Follower(Protocol):
    """Wants to know what happens to its logits."""

    is_following: bool

    def see_call(self, name: str, given: Tensor, result: Tensor) -> None:
        """Take a call of a torch function, whose first argument depends on the logits."""


Sources = Mapping[Follower, frozenset[GradientEdge]]


class _Followed(Tensor):
    """A tensor that depends on logits. Tensors get this class in place, which adds no view."""

    sources: Sources

    @classmethod
    def __torch_function__(
        cls,
        func: Callable[..., Any],
        types: object,
        args: tuple[Any, ...] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> Any:
        kwargs = kwargs or {}
        with torch._C.DisableTorchFunctionSubclass():
            if torch.compiler.is_compiling():
                return func(*args, **kwargs)
            name = getattr(func, "__name__", "")
            if name in ("__repr__", "__reduce_ex__"):  # they show and store an ordinary tensor
                return func(args[0].as_subclass(Tensor), *args[1:], **kwargs)
            result = func(*args, **kwargs)
            given = tree_leaves((args, kwargs))
            if isinstance(result, Tensor) and result.requires_grad:
                for follower in sources_of(given[:1]):
                    follower.see_call(name, given[0], result)
            if sources := sources_of(given):
                for each in tree_leaves(result):
                    _mark(each, sources)
            return result


def follow(logits: Tensor, follower: Follower) -> None:
    """Report what is computed from these logits, for as long as the follower wants that."""
    _mark(logits, {follower: frozenset([get_gradient_edge(logits)])})


def sources_of(values: Iterable[object]) -> Sources:
    """Return the logits that any of the values depends on, as they were before a later change."""
    found: dict[Follower, frozenset[GradientEdge]] = defaultdict(frozenset)
    for value in values:
        for follower, edges in value.sources.items() if isinstance(value, _Followed) else ():
            if follower.is_following:
                found[follower] |= edges
    return found


def _mark(value: Any, sources: Sources) -> None:
    """A scalar is a loss already, and scripts keep those."""
    if type(value) in (Tensor, _Followed) and value.grad_fn is not None and value.ndim:
        value.__class__ = _Followed
        value.sources = sources

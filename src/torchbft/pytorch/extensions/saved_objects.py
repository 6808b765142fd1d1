"""Shallow copies of Python objects, which are put back in place."""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Iterable
from operator import is_
from typing import Any

from torch import Tensor

from torchbft.pytorch.extensions.object_graph import ObjectGraph


class SavedObjects:
    """The attributes and items of a graph's objects, and of some more containers.

    One of the graph's ``variables`` is put back only if it has gained a floating-point tensor. That
    may be an auxiliary loss, which the next training step would add to its own.
    """

    def __init__(self, graph: ObjectGraph, containers: Iterable[Any]) -> None:
        self._namespaces = [(namespace, dict(namespace)) for namespace in graph.namespaces]
        self._registries = [(registry, {*registry}) for registry in graph.registries]
        self._slots = [(owner, slot, slot.__get__(owner)) for owner, slot in graph.slots]
        self._containers = [
            (container, _contents(container)) for container in (*graph.containers, *containers)
        ]
        self._variables = [(variable, _contents(variable)) for variable in graph.variables]

    def restore(self) -> None:
        """Put them back. An unchanged container is not touched, which keeps its iterators valid."""
        for namespace, attributes in self._namespaces:
            dict.update(namespace, attributes)
        for owner, slot, value in self._slots:
            slot.__set__(owner, value)
        for container, contents in self._containers:
            now = _contents(container)
            if len(now) != len(contents) or not all(map(is_, now, contents, strict=True)):
                _refill(container, contents)
        for variable, contents in self._variables:
            known = {*map(id, contents)}
            if any(_holds_floats(item) for item in _contents(variable) if id(item) not in known):
                _refill(variable, contents)

    def remove_additions(self) -> None:
        """Remove new attributes, buffers, hooks and submodules."""
        for table, keys in (*self._namespaces, *self._registries):
            for key in table.keys() - keys if table else ():
                del table[key]


def _holds_floats(item: Any) -> bool:
    parts = item if type(item) in (tuple, list) else [item]
    return any(issubclass(type(part), Tensor) and part.is_floating_point() for part in parts)


def _base_class(container: Any) -> Any:
    """A subclass may convert, or reject, what its own methods are given."""
    return next(x for x in (OrderedDict, dict, list, set, deque) if isinstance(container, x))


def _contents(container: Any) -> list[Any]:
    """Return the items, or the keys followed by the values."""
    base = _base_class(container)
    contents = [*base.__iter__(container)]
    if isinstance(container, dict):
        contents += base.values(container)
    return contents


def _refill(container: Any, contents: list[Any]) -> None:
    base = _base_class(container)
    base.clear(container)
    if isinstance(container, dict):
        count = len(contents) // 2
        for key, value in zip(contents[:count], contents[count:], strict=True):
            base.__setitem__(container, key, value)
    elif base is set:
        base.update(container, contents)
    else:
        base.extend(container, contents)

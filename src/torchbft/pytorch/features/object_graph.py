"""Find the state that a call of the user's code may change, by following its references.

An object *owns state* if it is a module, has a ``state_dict``, or has one of the script's own
classes. Its attributes are state, and so is what its containers hold. A function's variables, a
dataset and a library's transform are only searched, for such objects and for random generators.
Whatever holds a file, a lock or a thread is left alone, because that could not be rolled back with
it.
"""

from __future__ import annotations

import io
import queue
import random
import socket
import sys
import threading
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cache, partial
from pathlib import PurePath
from types import BuiltinMethodType, CodeType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any

import numpy as np
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader, Dataset

from torchbft.pytorch.data import is_map_style
from torchbft.pytorch.randomness import OwnGenerator
from torchbft.pytorch.round.script.kept import is_stateful

MAX_DEPTH = 12
MAX_FOLLOWED_ITEMS = 64
"""Of a longer container, only the tensors are looked at."""
MAX_ITEMS = 1 << 16
"""A longer container holds data, and not state."""

_ATOMS = frozenset({type(None), bool, int, float, str, bytes})
_IGNORED = (type, ModuleType, Optimizer, LRScheduler, DataLoader, random.SystemRandom)
_LOCKS = (type(threading.Lock()), type(threading.RLock()), threading.Condition)
_RESOURCES = (io.IOBase, socket.socket, threading.Thread, queue.Queue, *_LOCKS)
_MODULE_INTERNALS = vars(nn.Module()).keys() - {"_buffers"}


class ObjectGraph:
    """The state that can be reached from some objects.

    Args:
        owners: Objects that own state, whatever their class.
        searched: Functions and other objects.

    Attributes:
        namespaces: The attributes of each object that owns state.
        containers: Their lists, dicts, sets and deques.
        tensors: Their tensors and arrays, parameters included.
        listed: The tensors in their long containers.
        generators: All random generators that were found.
    """

    def __init__(self, owners: Iterable[object], searched: Iterable[object] = ()) -> None:
        self.namespaces: list[dict[str, Any]] = []
        self.containers: list[Any] = []
        self.tensors: list[Any] = []
        self.listed: list[Tensor] = []
        self.generators: list[OwnGenerator] = []
        self._seen: dict[tuple[int, bool], object] = {}
        for owner in owners:
            self._add_owner(owner, 0)
        self._visit_all(searched, 0, is_state=False)

    def _is_new(self, value: object, *, is_state: bool) -> bool:
        key = id(value), is_state
        is_new = key not in self._seen
        self._seen[key] = value  # which keeps its id in use
        return is_new

    def _visit_all(self, values: Iterable[object], depth: int, *, is_state: bool) -> None:
        for value in [*values] if depth < MAX_DEPTH else ():
            if type(value) not in _ATOMS:
                self._visit(value, depth + 1, is_state=is_state)

    def _visit(self, value: Any, depth: int, *, is_state: bool) -> None:
        kind = type(value)  # isinstance would ask a proxy, which may be dead, for its class
        if issubclass(kind, _IGNORED):
            return
        if issubclass(kind, Tensor | np.ndarray):
            if is_state:
                self.tensors.append(value)
        elif issubclass(kind, list | tuple | dict | set | deque):
            self._add_container(value, depth, is_state=is_state)
        elif issubclass(kind, OwnGenerator):
            if self._is_new(value, is_state=False):
                self.generators.append(value)
        elif _owns_state(value):
            self._add_owner(value, depth)
        elif self._is_new(value, is_state=False):
            self._visit_all(_references(value), depth, is_state=False)

    def _add_container(self, value: Any, depth: int, *, is_state: bool) -> None:
        if len(value) > MAX_ITEMS or not self._is_new(value, is_state=is_state):
            return
        items = dict.values(value) if isinstance(value, dict) else value
        if is_state and type(value).__module__ in ("builtins", "collections"):
            self.containers += [] if isinstance(value, tuple) else [value]
        if len(value) <= MAX_FOLLOWED_ITEMS:
            self._visit_all(items, depth, is_state=is_state)
        elif is_state:
            self.listed += [item for item in [*items] if issubclass(type(item), Tensor)]

    def _add_owner(self, owner: Any, depth: int) -> None:
        if not self._is_new(owner, is_state=True):
            return
        attributes = _attributes(owner)
        self.namespaces.append(attributes)
        if isinstance(owner, nn.Module):
            attributes = {k: v for k, v in attributes.items() if k not in _MODULE_INTERNALS}
            self.tensors += owner.parameters(recurse=False)
            for child in owner.children():
                self._add_owner(child, depth)
        self._visit_all(attributes.values(), depth, is_state=True)
        self._visit_all(_own_methods(owner), depth, is_state=False)


def _owns_state(value: object) -> bool:
    kind = type(value)
    if issubclass(kind, nn.Module):
        return True
    is_own = kind is SimpleNamespace or _is_script(kind.__module__)
    if not (is_stateful(value) or (is_own and not is_map_style(value))):
        return False
    if issubclass(kind, Dataset | Iterator):
        return False
    parts = (value, *_attributes(value).values())
    return not any(issubclass(type(part), _RESOURCES) for part in parts)


def _attributes(value: object) -> dict[str, Any]:
    with suppress(AttributeError, TypeError):
        if isinstance(found := object.__getattribute__(value, "__dict__"), dict):
            return found
    return {}


def _references(value: Any) -> list[object]:
    """Return what a function, a transform or a dataset may use."""
    kind = type(value)
    if kind is FunctionType:
        return [*_variables(value)]
    if kind in (MethodType, BuiltinMethodType):
        return [value.__self__, getattr(value, "__func__", None)]
    if kind is partial:
        return [value.func, value.args, value.keywords]
    if callable(value) or hasattr(kind, "__getitem__") or _is_script(kind.__module__):
        return [*_attributes(value).values(), *_own_methods(value)]
    return []


def _variables(function: FunctionType) -> Iterator[object]:
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # it has not been assigned yet
            yield cell.cell_contents
    if _is_script(function.__module__):
        yield from (function.__defaults__, function.__kwdefaults__)
        yield from map(function.__globals__.get, _names(function.__code__))


def _names(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _names(constant)


def _own_methods(value: object) -> list[object]:
    classes = (each for each in type(value).__mro__ if _is_script(each.__module__))
    return [method for each in classes for method in vars(each).values()]


@cache
def _is_script(module: str | None) -> bool:
    """Return whether a module is the user's, and not an installed library's."""
    package = str(module).partition(".")[0]
    if package == "torchbft" or package in sys.stdlib_module_names:
        return False
    file = getattr(sys.modules.get(package), "__file__", None) or ""
    file = getattr(sys.modules.get(str(module)), "__file__", None) or file
    return {"site-packages", "dist-packages"}.isdisjoint(PurePath(file).parts)

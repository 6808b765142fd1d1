"""Find the state that a call of the user's code may change, by following its references.

An object *owns state* if it is a module, has a ``state_dict``, or has one of the script's own
classes. Its attributes are state, and so is what its containers hold. A function's variables, a
dataset and a library's transform are only searched, for such objects and for random generators.
Whatever holds a file, a lock or a thread is left alone, because that could not be rolled back with
it. So is whatever another thread of the script uses, unless it has a ``state_dict``.
"""

from __future__ import annotations

import io
import queue
import random
import socket
import threading
from argparse import Namespace
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import partial
from types import (
    BuiltinMethodType,
    CodeType,
    FunctionType,
    MemberDescriptorType,
    MethodType,
    ModuleType,
    SimpleNamespace,
)
from typing import Any

import numpy as np
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader, Dataset

from torchbft.pytorch.links.jobs import JobRunner
from torchbft.pytorch.randomness import OwnGenerator
from torchbft.pytorch.round.script.kept import is_stateful
from torchbft.pytorch.round.script.user_code import is_script

FULL_DEPTH = 2
MAX_DISTANT_OBJECTS = 2048
"""Beyond ``FULL_DEPTH``, the search ends after the nearest so many objects."""
MAX_FOLLOWED_ITEMS = 64
"""Of a longer container, only the tensors are looked at."""
MAX_ITEMS = 1 << 16
"""A longer container holds data, and not state."""

_ATOMS = frozenset({type(None), bool, int, float, str, bytes})
_IGNORED = (type, ModuleType, Optimizer, LRScheduler, DataLoader, random.SystemRandom)
_LOCKS = (type(threading.Lock()), type(threading.RLock()), threading.Condition)
_RESOURCES = (io.IOBase, socket.socket, threading.Thread, queue.Queue, JobRunner, *_LOCKS)
_MODULE_INTERNALS = vars(nn.Module()).keys()
_HOOKS = ("_forward_pre_hooks", "_forward_hooks", "_backward_pre_hooks", "_backward_hooks")
_CONTAINERS = (list, tuple, dict, set, deque)


class ObjectGraph:
    """The state that can be reached from some objects.

    Args:
        owners: Objects that own state, whatever their class.
        searched: Functions and other objects.

    Attributes:
        namespaces: The attributes of each object that owns state.
        slots: Each such object with each of its ``__slots__``.
        registries: Each module's hooks, children and parameters.
        containers: The lists, dicts, sets and deques of all these objects.
        variables: The short lists, dicts and deques that were only searched, such as global ones.
        tensors: The state's tensors and arrays, parameters included.
        listed: The tensors of each of their long containers.
        generators: All random generators that were found.
    """

    def __init__(self, owners: Iterable[object], searched: Iterable[object] = ()) -> None:
        self.namespaces: list[dict[str, Any]] = []
        self.slots: list[tuple[object, MemberDescriptorType]] = []
        self.registries: list[dict[Any, Any]] = []
        self.containers: list[Any] = []
        self.variables: list[Any] = []
        self.tensors: list[Any] = []
        self.listed: list[list[Tensor]] = []
        self.generators: list[OwnGenerator] = []
        self._seen: dict[tuple[int, bool], object] = {}
        self._owners: dict[int, object] = {}
        self._shared = _used_by_other_threads()
        self._pending: deque[tuple[object, int, bool]] = deque()
        for owner in owners:
            self._add_owner(owner, 0)
        self._follow(searched, 0, is_state=False)
        distant = 0
        while self._pending and distant < MAX_DISTANT_OBJECTS:
            value, depth, is_state = self._pending.popleft()
            distant += depth > FULL_DEPTH
            self._visit(value, depth, is_state=is_state)

    def _is_new(self, value: object, *, is_state: bool) -> bool:
        key = id(value), is_state
        is_new = key not in self._seen
        self._seen[key] = value  # which keeps its id in use
        return is_new

    def _follow(self, values: Iterable[object], depth: int, *, is_state: bool) -> None:
        for value in [*values]:
            kind = type(value)  # isinstance would ask a proxy, which may be dead, for its class
            if kind in _ATOMS or issubclass(kind, _IGNORED):
                continue
            if issubclass(kind, Tensor | np.ndarray):
                if is_state:
                    self.tensors.append(value)
            elif self._is_new(value, is_state=is_state):
                self._pending.append((value, depth + 1, is_state))

    def _visit(self, value: Any, depth: int, *, is_state: bool) -> None:
        kind = type(value)
        is_shared = id(value) in self._shared
        if issubclass(kind, _CONTAINERS):
            self._add_container(value, depth, is_state=is_state and not is_shared)
            is_variable = issubclass(kind, (list, dict, deque)) and not (is_state or is_shared)
            if is_variable and len(value) <= MAX_FOLLOWED_ITEMS:
                self.variables.append(value)
        if issubclass(kind, OwnGenerator):
            if value not in self.generators:
                self.generators.append(value)
        elif _owns_state(value) and not is_shared:
            self._add_owner(value, depth)
        else:
            self._follow(_references(value), depth, is_state=False)

    def _add_container(self, value: Any, depth: int, *, is_state: bool) -> None:
        if len(value) > MAX_ITEMS:
            return
        items = _items(value)
        if isinstance(value, dict) and {*map(type, items)} == {Tensor}:
            is_state = id(value) not in self._shared  # it may be a moving average of the weights
        if is_state and not isinstance(value, tuple):
            self.containers.append(value)
            if _attributes(value):  # as in a dict whose items are also attributes
                self._add_owner(value, depth)
        if len(items) <= MAX_FOLLOWED_ITEMS:
            self._follow(items, depth, is_state=is_state)
        elif is_state and any(issubclass(kind, Tensor) for kind in {*map(type, items)}):
            self.listed.append([item for item in items if issubclass(type(item), Tensor)])

    def _add_owner(self, owner: Any, depth: int) -> None:
        if id(owner) in self._owners:
            return
        self._owners[id(owner)] = owner
        attributes = _attributes(owner)
        self.namespaces.append(attributes)
        if isinstance(owner, nn.Module):
            self._add_module(owner, depth)
            attributes = {k: v for k, v in attributes.items() if k not in _MODULE_INTERNALS}
        elif isinstance(owner, _CONTAINERS):
            self._follow([owner], depth, is_state=True)
        for slot in _slots(type(owner)):
            with suppress(AttributeError):  # it has not been assigned yet
                self._follow([slot.__get__(owner)], depth, is_state=True)
                self.slots.append((owner, slot))
        self._follow(attributes.values(), depth, is_state=True)
        self._follow(_own_methods(owner), depth, is_state=False)

    def _add_module(self, module: nn.Module, depth: int) -> None:
        hooks = [getattr(module, name) for name in _HOOKS]
        if isinstance(module._buffers, dict):  # those of a scripted module are not
            self.namespaces.append(module._buffers)
            self.registries += (*hooks, module._modules, module._parameters)
        self.tensors += (*module._parameters.values(), *module._buffers.values())
        for parameter in module._parameters.values():
            if type(parameter) is nn.Parameter and parameter.requires_grad:
                # A fused backward pass may add to an attribute, such as ``main_grad``.
                self.namespaces.append(vars(parameter))
                self._follow(vars(parameter).values(), depth, is_state=True)
        for hook in filter(None, hooks):
            self._follow(hook.values(), depth, is_state=False)
        for child in module.children():
            self._add_owner(child, depth)


def _owns_state(value: object) -> bool:
    kind = type(value)
    if issubclass(kind, nn.Module):
        return True
    is_own = kind in (SimpleNamespace, Namespace) or is_script(kind.__module__)
    if not (is_own or is_stateful(value)) or issubclass(kind, Dataset | Iterator):
        return False
    parts = (value, *_attributes(value).values())
    return not any(issubclass(type(part), _RESOURCES) for part in parts)


def _used_by_other_threads() -> dict[int, object]:
    """Return, by id, what the script's background threads may change at any time."""
    if threading.current_thread() is not threading.main_thread():
        return {}  # the others are members too
    pending: deque[Any] = deque()
    for thread in threading.enumerate():
        own = vars(thread)
        code = own.get("_target") or own.get("function") or thread.run  # a Timer has the second
        if is_script(getattr(code, "__module__", "functools")):
            pending += (code, *map(own.get, ("_args", "_kwargs", "args", "kwargs")))
    found: dict[int, object] = {}
    while pending and len(found) < MAX_DISTANT_OBJECTS:
        value = pending.popleft()
        if id(value) in found or is_stateful(value) or issubclass(type(value), _IGNORED):
            continue
        found[id(value)] = value
        pending += _attributes(value).values() if _owns_state(value) else _references(value)
        if issubclass(type(value), _CONTAINERS) and len(value) <= MAX_FOLLOWED_ITEMS:
            pending += _items(value)
    return found


def _items(container: Any) -> list[Any]:
    return [*dict.values(container)] if isinstance(container, dict) else [*container]


def _slots(kind: type) -> list[MemberDescriptorType]:
    if not getattr(kind, "__slots__", None):
        return []
    members = (attribute for base in kind.__mro__ for attribute in vars(base).values())
    return [member for member in members if type(member) is MemberDescriptorType]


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
    if callable(value) or hasattr(kind, "__getitem__") or is_script(kind.__module__):
        return [*_attributes(value).values(), *_own_methods(value)]
    return []


def _variables(function: FunctionType) -> Iterator[object]:
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # it has not been assigned yet
            yield cell.cell_contents
    if is_script(function.__module__):
        yield from (function.__defaults__, function.__kwdefaults__)
        yield from map(function.__globals__.get, _names(function.__code__))


def _names(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _names(constant)


def _own_methods(value: object) -> list[object]:
    classes = (base for base in type(value).__mro__ if is_script(base.__module__))
    return [method for base in classes for method in vars(base).values()]

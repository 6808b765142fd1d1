"""Find a script's Poisson samplers, since a loop that calls ``step`` never shows its loader."""

from __future__ import annotations

from collections import deque
from contextlib import suppress
from types import FunctionType, ModuleType
from typing import Any

from torch import Tensor, nn
from torch.utils.data import Sampler

from torchbft.pytorch.round.script.visible import script_variables

MAX_DEPTH = 4
"""Enough for the sampler inside the batch sampler of ``self.loaders["train"]``."""
MAX_OBJECTS = 1 << 13
"""The search ends after the nearest so many."""
MAX_ITEMS = 64
"""A longer container holds data."""

_SKIPPED = (type, ModuleType, FunctionType, Tensor, str, bytes, int, float, type(None))


def visible_samplers() -> list[Any]:
    """Return those that the calling functions' variables lead to, nearest first."""
    pending = deque((value, 0) for value in script_variables())
    seen: dict[int, object] = {}
    found = []
    while pending and len(seen) < MAX_OBJECTS:
        value, depth = pending.popleft()
        kind = type(value)  # isinstance would ask a proxy, which may be dead, for its class
        if id(value) in seen or issubclass(kind, _SKIPPED):
            continue
        seen[id(value)] = value
        if issubclass(kind, Sampler) and hasattr(value, "sample_rate"):
            found.append(value)
        if depth < MAX_DEPTH:
            pending += ((part, depth + 1) for part in _parts(value))
    return found


def _parts(value: Any) -> list[object]:
    """Return an object's items or attributes, without running any of its code."""
    kind = type(value)
    if issubclass(kind, dict):
        return [*dict.values(value)] if dict.__len__(value) <= MAX_ITEMS else []
    if kind in (list, tuple):
        return [*value] if len(value) <= MAX_ITEMS else []
    with suppress(AttributeError, TypeError):
        attributes = dict(object.__getattribute__(value, "__dict__"))
        if issubclass(kind, nn.Module):  # its tables of hooks would use up the search
            return [part for name, part in attributes.items() if not name.startswith("_")]
        return [*attributes.values()]
    return []

"""Measure what an average's update method does, by running it on three values in place of a model.

The method's own arithmetic then accounts for a warm-up, a step argument or a custom ``avg_fn``.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from torchbft.pytorch.round.averages.copies import Original, Originals, parameters_in

UPDATE_METHODS = ("update_parameters", "update", "step")
"""Those of torch, timm and diffusers."""

_OLD = (1.0, 0.0, 2.0)
_NEW = (0.0, 1.0, -3.0)
"""A weighted mean of these turns the first value into the old one's share. The others check it."""
_TOLERANCE = 1e-3
_LATE_STEP = 10**5
"""A step at which a warm-up no longer copies the model."""


class _Values(nn.Module):
    """A model with one parameter and one buffer."""

    def __init__(self, values: Sequence[float], device: torch.device) -> None:
        super().__init__()
        dtype = torch.float32 if device.type == "mps" else torch.float64
        self.weight = nn.Parameter(torch.tensor(values, dtype=dtype, device=device))
        self.register_buffer("statistic", self.weight.detach().clone())


class Probe:
    """The stand-ins for an average's copy of the weights, and for the model.

    Attributes:
        holder: A module or a list, like the real copy.
        model: What the average is updated with.
    """

    def __init__(self, real_holder: Any) -> None:
        device = parameters_in(real_holder)[0].device
        device = torch.device("cpu") if device.type == "meta" else device
        old = _Values(_OLD, device).requires_grad_(False)
        self.holder: Any = old if isinstance(real_holder, nn.Module) else [old.weight.detach()]
        self.model = _Values(_NEW, device)

    def shares(self) -> tuple[float, float] | None:
        """Return what remains of the old parameters and buffers, or None if that is no mean."""
        is_module = isinstance(self.holder, nn.Module)
        parameters = _share(parameters_in(self.holder)[0])
        buffers = _share(self.holder.statistic) if is_module else 0.0
        return None if parameters is None or buffers is None else (parameters, buffers)


def _share(values: Tensor) -> float | None:
    found: list[float] = values.detach().cpu().tolist()
    share = min(max(found[0], 0.0), 1.0)
    expected = (share * old + (1.0 - share) * new for old, new in zip(_OLD, _NEW, strict=True))
    is_mean = all(abs(a - b) <= _TOLERANCE for a, b in zip(found, expected, strict=True))
    return share if is_mean else None


@dataclass(frozen=True)
class AverageParts:
    """How to drive an object that averages the model's weights.

    Attributes:
        holder: The attribute with its copy of the weights.
        original: What that is a copy of.
        method: The name of its update method.
        counters: The attributes that count that method's calls.
        is_mean: The method takes a weighted mean.
    """

    holder: str
    original: Original
    method: str
    counters: tuple[str, ...] = ()
    is_mean: bool = True

    def update(
        self, average: Any, probe: Probe, args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> Any:
        """Call the update method on a probe. The arguments must hold the probe's model."""
        with _swapped(average, self.holder, probe):
            return getattr(type(average), self.method)(average, *args, **kwargs)

    def set_counters(self, average: Any, count: int) -> None:
        """Make an average believe that it has been updated so often."""
        for name in self.counters:
            if isinstance(counter := getattr(average, name), Tensor):
                counter.fill_(count)
            else:
                setattr(average, name, count)


@contextmanager
def _swapped(average: Any, attribute: str, probe: Probe) -> Iterator[None]:
    real = getattr(average, attribute)
    setattr(average, attribute, probe.holder)
    try:
        yield
        probe.holder = getattr(average, attribute)  # the method may have built a new list
    finally:
        setattr(average, attribute, real)


def find_parts(value: Any, model: nn.Module, originals: Originals) -> AverageParts | None:
    """Return an object's parts if it behaves like a moving average. It is not changed."""
    methods = [name for name in UPDATE_METHODS if callable(getattr(type(value), name, None))]
    if not methods or isinstance(value, Optimizer):
        return None
    attributes = getattr(value, "__dict__", {})
    held = {**attributes, **attributes.get("_modules", {})}
    copies = {
        name: original
        for name, holder in held.items()
        if isinstance(holder, nn.Module | list) and (original := originals.of(holder))
    }
    if len(copies) != 1:
        return None
    ((holder, original),) = copies.items()
    for method in methods:
        for takes_module in (True, False) if isinstance(held[holder], nn.Module) else (False, True):
            for more in ((), (_LATE_STEP,)):
                with suppress(Exception):  # the script's method may raise anything on a probe
                    parts = AverageParts(holder, original, method)
                    return _try_out(value, parts, model, more, takes_module=takes_module)
    return None


def _try_out(
    value: Any, parts: AverageParts, model: nn.Module, more: tuple[int, ...], *, takes_module: bool
) -> AverageParts | None:
    """Update a copy of an object twice: to find its counters, and then late in a run."""
    real = getattr(value, parts.holder)
    probe = Probe(real)
    trial = copy.deepcopy(value, {id(real): probe.holder, id(model): probe.model})

    def update(probe: Probe) -> None:
        parts.update(
            trial, probe, (probe.model if takes_module else [probe.model.weight], *more), {}
        )

    before = _integers(trial)
    update(probe)
    counters = tuple(name for name, x in _integers(trial).items() if before.get(name) == x - 1)
    parts = AverageParts(parts.holder, parts.original, parts.method, counters)
    parts.set_counters(trial, _LATE_STEP)
    update(probe := Probe(real))
    shares = probe.shares()
    if shares is None:
        return AverageParts(parts.holder, parts.original, parts.method, is_mean=False)
    return parts if 0.0 < shares[0] < 1.0 else None  # otherwise it takes snapshots


def _integers(value: Any) -> dict[str, int]:
    attributes = {**vars(value), **vars(value).get("_buffers", {})}
    return {name: int(x) for name, x in attributes.items() if _is_integer(x)}


def _is_integer(value: object) -> bool:
    if isinstance(value, Tensor):
        return value.numel() == 1 and value.dtype in (torch.int32, torch.int64)
    return type(value) is int

"""Notice a moving average of the weights that would be each member's own.

Any copy of the weights that the script's variables lead to may be one. It may also be a frozen
teacher, a snapshot or a second model, so only its behaviour decides: between two batches, an
average moves part of the way to the model, along a straight line.

Shape suffixes: S samples in time, V sampled values.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any
from weakref import WeakValueDictionary

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader, Dataset

from torchbft.primitives.configuration import is_accepted
from torchbft.primitives.errors import MisuseError
from torchbft.primitives.runspec import RunSpec
from torchbft.pytorch.round.averages.copies import attributes_of, first_values, parameters_in
from torchbft.pytorch.round.averages.kept import (
    KeptAverages,
    own_average_hint,
)
from torchbft.pytorch.round.averages.probe import UPDATE_METHODS, find_parts
from torchbft.pytorch.round.script.kept import is_stateful
from torchbft.pytorch.round.script.user_code import is_script
from torchbft.pytorch.round.script.visible import script_namespaces
from torchbft.tensors.dtensors import local_values

SAMPLED_TENSORS = 4
SAMPLES_PER_CHECK = 128
"""Samples stay on their device until there are so many, because reading them waits for it."""
MAX_DEPTH = 6
MAX_ITEMS = 16
"""A longer list or dict is only looked at as a whole."""
MAX_OBJECTS = 2048
_FRAMEWORK_ATTRIBUTES = ("callbacks", "callback_handler")
_MODULE_INTERNALS = vars(nn.Module()).keys()
_TOLERANCE = 1e-3
"""How far a move may be from the line to the model, relative to its length, besides rounding."""

_Path = tuple[Any, ...]
"""A namespace's place, a variable's name, and the attributes, keys and indices from there."""

_watches: WeakValueDictionary[int, AverageWatch] = WeakValueDictionary()
"""Those of this process. Members that train in its threads see each other's models."""


@dataclass
class _Copy:
    """A copy of the weights, and its latest samples.

    Attributes:
        originals: By position in the copy, the model's tensors that are sampled.
        samples: For each point in time, the copy's values and the model's.
        rounding: The relative precision of the copy.
    """

    originals: dict[int, Tensor]
    rounding: float
    samples: list[tuple[Tensor, Tensor]] = field(default_factory=list)


class AverageWatch:
    """Raises MisuseError before the update of a round in which such an average has moved.

    A run of an earlier format has no agreed averages and must resume, so it only gets a warning.

    Args:
        run: The run.
        model: The model.
        averages: Its agreed averages.
        keep: The kept objects, other than the agreed averages.
        warn: Logs a message once.
    """

    def __init__(
        self,
        run: RunSpec,
        model: nn.Module,
        averages: KeptAverages,
        keep: Mapping[str, Any],
        warn: Callable[[str], None],
    ) -> None:
        self._run = run
        self._model = model
        self._averages = averages
        self._originals = averages.originals
        self._keep = keep
        self._warn = warn
        self._copies: dict[_Path, _Copy] = {}
        _watches[id(self)] = self

    def _roots(self) -> list[Mapping[str, Any]]:
        """Kept objects come first, so that they are found under their keys."""
        return [self._keep, {"model": self._model}, *script_namespaces()]

    def search(self) -> None:
        """Look for copies of the weights, which the script may create at any time."""
        watches = [watch for ref in _watches.valuerefs() if (watch := ref()) is not None]
        agreed = {
            id(part) for x in watches for part in (*x._model.modules(), *x._averages.objects())
        }
        reached = dict(_reachable(self._roots(), agreed - {id(self._model)}))
        trained = {
            id(parameter)
            for value in reached.values()
            if issubclass(type(value), Optimizer)
            for group in getattr(value, "param_groups", ())
            for parameter in group["params"]
        }
        found: dict[_Path, _Copy] = {}
        for path, value in reached.items():
            is_inside = any(path[: len(outer)] == outer for outer in found)
            if not is_inside and (copy := self._as_copy(value, trained)) is not None:
                found[path] = self._copies.get(path, copy)
        self._copies = found

    def _as_copy(self, value: Any, trained: set[int]) -> _Copy | None:
        original = self._originals.of(value)
        if original is None:
            return None
        pairs = zip(parameters_in(value), original.parameters, strict=True)
        usable = [
            (index, own, source)
            for index, (own, source) in enumerate(pairs)
            if source.requires_grad and id(own) not in trained and _is_comparable(own, source)
        ]
        chosen = usable[:: len(usable) // SAMPLED_TENSORS + 1]
        if not chosen:
            return None
        rounding = max(torch.finfo(own.dtype).eps for _, own, _ in chosen)
        return _Copy({index: source for index, _, source in chosen}, rounding)

    def sample(self) -> None:
        """Note the present values. Without a copy of the weights, this does nothing."""
        if not self._copies:
            return
        roots = self._roots()
        for path, copy in [*self._copies.items()]:
            tensors = parameters_in(_follow(roots, path))
            if not all(
                index < len(tensors) and _is_comparable(tensors[index], source)
                for index, source in copy.originals.items()
            ):
                continue  # the variable holds something else now
            own_V = _sampled([tensors[index] for index in copy.originals])
            copy.samples.append((own_V, _sampled([*copy.originals.values()])))
        if any(len(copy.samples) > SAMPLES_PER_CHECK for copy in self._copies.values()):
            self.check()

    def check(self) -> None:
        """Judge the samples so far."""
        for path, copy in self._copies.items():
            samples, copy.samples = copy.samples, copy.samples[-1:]
            if len(samples) < 2:
                continue
            own_SV, model_SV = (_stacked(column) for column in zip(*samples, strict=True))
            if _has_followed(own_SV, model_SV, copy.rounding):
                self._report(path)

    def _report(self, path: _Path) -> None:
        roots = self._roots()
        outer = (path[:length] for length in range(len(path), 1, -1))
        known = next((x for x in outer if self._is_known(_follow(roots, x))), None)
        names = [part for part in known or path if isinstance(part, str)]
        name = names[-1]
        if any(map(is_accepted, names)):
            return
        what = f"{'.'.join(names)} is a moving average of this member's own steps"
        if not self._run.format.has_averages:
            self._warn(f"{what}, so it differs between the members. A new run can agree on it")
            return
        if self._run.is_gossip:
            hint = "remove it, since a gossip run cannot agree on one"
        elif known:
            hint = f"create it before join, and pass keep={{{name!r}: {name}}} at every member"
        else:
            hint = (
                "use torch's AveragedModel, timm's ModelEmaV3 or diffusers' EMAModel in its place,"
                ' and pass that whole object as keep={"average": ema}'
            )
        raise MisuseError(
            f"{what}, so it would differ between the members, and may be far worse than the model",
            hint=f"{hint}. {own_average_hint(name)}",
            code="average-not-agreed",
        )

    def _is_known(self, value: object) -> bool:
        parts = find_parts(value, self._model, self._originals)
        return parts is not None and parts.is_mean


def _is_comparable(own: Tensor, source: Tensor) -> bool:
    first, second = local_values(own), local_values(source)
    is_plain = all(type(x) is Tensor and x.is_floating_point() for x in (first, second))
    is_dense = is_plain and first.layout == torch.strided and not first.is_meta
    return is_dense and first.shape == second.shape


def _sampled(tensors: list[Tensor]) -> Tensor:
    parts = [first_values(tensor) for tensor in tensors]
    return torch.cat([part.to(parts[0].device, torch.float32) for part in parts])


def _stacked(samples: tuple[Tensor, ...]) -> Tensor:
    """The script may have moved a tensor to another device."""
    return torch.stack([sample.to(samples[-1].device) for sample in samples]).cpu().double()


def _has_followed(own_SV: Tensor, model_SV: Tensor, rounding: float) -> bool:
    """Return whether some move between two samples went straight to the model, but not up to it."""
    before_SV, after_SV = own_SV[:-1], own_SV[1:]
    move_SV = after_SV - before_SV
    length_S = move_SV.norm(dim=1)
    noise_S = max(rounding, torch.finfo(torch.float32).eps) * after_SV.norm(dim=1)
    allowed_S = (_TOLERANCE * length_S + noise_S).minimum(length_S / 2)
    is_straight_S = torch.zeros_like(length_S, dtype=torch.bool)
    is_snapshot_S = is_straight_S.clone()
    # The script may update the average before its optimizer's step, or after it.
    for target_SV in (model_SV[:-1], model_SV[1:]):
        gap_SV = target_SV - before_SV
        share_S = (move_SV * gap_SV).sum(1) / gap_SV.square().sum(1)
        aside_S = (move_SV - share_S[:, None] * gap_SV).norm(dim=1)
        is_straight_S |= (aside_S <= allowed_S) & (share_S > 0) & (share_S < 1)
        is_snapshot_S |= (after_SV - target_SV).norm(dim=1) <= noise_S
    has_direction_S = (move_SV != 0).sum(1) > 1  # any move of a single value is straight
    return bool((is_straight_S & ~is_snapshot_S & has_direction_S).any())


def _reachable(
    roots: Sequence[Mapping[str, Any]], skipped: set[int]
) -> Iterator[tuple[_Path, Any]]:
    """Yield each object that may hold weights or lead to some, by its shortest path."""
    seen = set(skipped)
    pending: deque[tuple[_Path, Any]] = deque(
        ((place, name), value)
        for place, variables in enumerate(roots)
        for name, value in [*variables.items()]
    )
    count = 0
    while pending and count < MAX_OBJECTS:
        path, value = pending.popleft()
        if id(value) in seen or (children := _children(value)) is None:
            continue
        seen.add(id(value))
        count += 1
        yield path, value
        if len(path) < MAX_DEPTH:
            pending += (((*path, key), child) for key, child in children.items())


def _children(value: Any) -> Mapping[Any, Any] | None:
    """Return what an object refers to, or None if it is of no interest."""
    kind = type(value)
    if issubclass(kind, dict):  # the methods of a subclass may load its items
        return dict(dict.items(value)) if dict.__len__(value) <= MAX_ITEMS else {}
    if issubclass(kind, list | tuple):
        return dict(enumerate(value)) if len(value) <= MAX_ITEMS else {}
    if issubclass(kind, Optimizer):
        return {}
    is_ours = str(kind.__module__).startswith("torchbft.")
    if is_ours or issubclass(kind, type | Tensor | Dataset | DataLoader) or not kind.__dictoffset__:
        return None
    attributes = attributes_of(value)
    if issubclass(kind, nn.Module):
        own = {name: x for name, x in attributes.items() if name not in _MODULE_INTERNALS}
        return own | dict(attributes.get("_modules", {}).items())
    may_average = is_stateful(value) or any(hasattr(kind, name) for name in UPDATE_METHODS)
    if may_average or is_script(kind.__module__):
        return dict(attributes)
    return {name: attributes[name] for name in _FRAMEWORK_ATTRIBUTES if name in attributes} or None


def _follow(roots: Sequence[Mapping[str, Any]], path: _Path) -> Any:
    place, name, *keys = path
    value = roots[place].get(name) if place < len(roots) else None
    for key in keys:
        value = (_children(value) or {}).get(key)
    return value

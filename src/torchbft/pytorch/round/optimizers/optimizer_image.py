"""Describe the state of inner optimizers as JSON and tensors, and load it again.

``state_dict`` would miss wrapped optimizers, overwrite the options that the script and its
schedulers have set, and round float32 state to the dtype of a half-precision parameter on loading.

A value is a JSON scalar or a list that starts with its type. Copies of the weights are stored as
offsets (``weight_copies``), so an image fits any agreed model.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from torchbft.pytorch.round.optimizers.optimizer_state import (
    OPTIONS,
    attributes,
    optimizer_chain,
    param_groups,
)
from torchbft.pytorch.round.optimizers.weight_copies import WeightCopies
from torchbft.pytorch.round.state_files import SavedState
from torchbft.tensors.dtensors import is_dtensor, local_values
from torchbft.tensors.layout import FLOAT_DTYPES, INT_DTYPES

Image = tuple[dict[str, Any], dict[str, Tensor]]

_DTYPES = {*FLOAT_DTYPES.values(), *INT_DTYPES.values(), torch.uint8}
_NOT_STATE = {*OPTIONS, "params", "param_names", "train_mode"}
_SEQUENCES: dict[str, Any] = {"list": list, "tuple": tuple}


class OptimizerImages:
    """Captures ``state``, and the group entries and counters that have changed since ``join``.

    Both methods need ``copies`` to hold its offsets.
    """

    def __init__(self, model: nn.Module, optimizers: list[Optimizer], copies: WeightCopies) -> None:
        self._optimizers, self._copies = optimizers, copies
        self._chain = [each for outer in optimizers for each in optimizer_chain(outer)]
        stepped = (p for group in self._groups() for p in group["params"])
        self._known = [*dict.fromkeys([*model.parameters(), *copies.mirrors, *stepped])]
        self._indices = {tensor: index for index, tensor in enumerate(self._known)}
        self._initial_groups = [_entries(group) for group in self._groups()]
        self._initial_counters = [_counters(each) for each in self._chain]
        self._signature = [_signature(each) for each in copies.owners]

    def capture(self) -> Image | None:
        """Return the state without copying it, or None if there is none.

        A tensor that has an offset in ``copies`` must be saved as that.

        Raises:
            TypeError: The state cannot be saved.
        """
        if any(hasattr(each, "consolidate_state_dict") for each in self._chain):
            raise TypeError("the optimizer shards it across ranks, and only rank 0 can save")
        initial = dict(enumerate(self._initial_groups))
        parts: dict[str, list[dict[Any, Any]]] = {
            "states": [
                {k: v for k, v in o.state.items() if not _is_blank(v)} for o in self._copies.owners
            ],
            "groups": [
                _changed(_entries(g), initial.get(i, {})) for i, g in enumerate(self._groups())
            ],
            "counters": [*map(_changed, map(_counters, self._chain), self._initial_counters)],
        }
        for parameter, state in (item for each in parts["states"] for item in each.items()):
            if (
                is_dtensor(parameter)
                and isinstance(state, dict)
                and any(map(_is_local, state.values()))
            ):
                raise TypeError("it has plain tensors for a sharded parameter")
        if not self._copies.mirrors and not any(map(any, parts.values())):
            return None
        tensors: dict[str, Tensor] = {}
        body = {name: self._pack(part, tensors) for name, part in parts.items()}
        body["mirrors"] = [self._pack_tensor(each, tensors) for each in self._copies.mirrors]
        return body | {"signature": self._signature, "copies": sorted(self._copies.keys)}, tensors

    def fits(self, image: SavedState) -> bool:
        """Return whether an image is of the same kinds of optimizer."""
        body, mirrors = image.body, self._copies.mirrors
        return body["signature"] == self._signature and len(body["mirrors"]) == len(mirrors)

    @torch.no_grad()
    def load(self, image: SavedState | None) -> None:
        """Replace the state with a saved ``capture``. Collective."""
        body, tensors = (image.body, image) if image else ({}, cast(SavedState, None))

        def part(name: str) -> dict[int, Any]:
            return dict(enumerate(self._unpack(body[name], tensors, None) if body else ()))

        for owner in self._copies.owners:
            owner.state.clear()  # first, so that the device never holds both
        states, groups, counters = part("states"), part("groups"), part("counters")
        for index, state in states.items():
            self._copies.owners[index].state.update(state)
        for group, initial in zip(self._groups(), self._initial_groups, strict=False):
            for key in _entries(group).keys() - initial.keys():
                del group[key]
            group.update(initial)
        for index, group in enumerate(self._groups()):
            group.update(groups.get(index, {}))
        for index, owner in enumerate(self._chain):
            for name, value in (self._initial_counters[index] | counters.get(index, {})).items():
                setattr(owner, name, value)
        mirrors = dict(zip(self._copies.mirrors, body.get("mirrors", ()), strict=False))
        for mirror, node in mirrors.items():
            tensors.copy_to(node[1], mirror)
        self._copies.adopt({(index, key) for index, key in body.get("copies", ())}, mirrors)

    def _groups(self) -> list[dict[str, Any]]:
        return [group for optimizer in self._optimizers for group in param_groups(optimizer)]

    def _pack(self, value: Any, tensors: dict[str, Tensor]) -> Any:
        if value is None or isinstance(value, bool | int | str):
            return value
        if isinstance(value, float):
            return ["float", value.hex()]  # JSON has no infinity
        if isinstance(value, Tensor):
            index = self._indices.get(value)
            return self._pack_tensor(value, tensors) if index is None else ["known", index]
        if isinstance(value, dict):
            return [
                "dict",
                *([self._pack(each, tensors) for each in item] for item in value.items()),
            ]
        if type(value) in _SEQUENCES.values():
            return [type(value).__name__, *(self._pack(each, tensors) for each in value)]
        raise TypeError(f"it contains a {type(value).__name__}")

    def _pack_tensor(self, value: Tensor, tensors: dict[str, Tensor]) -> list[Any]:
        is_partial = any(each.is_partial() for each in getattr(value, "placements", ()))
        is_plain = type(getattr(value, "_local_tensor", value)) in (Tensor, nn.Parameter)
        if is_partial or not is_plain or value.dtype not in _DTYPES:
            raise TypeError(f"it contains a {type(value).__name__} of dtype {value.dtype}")
        if value.is_sparse:
            parts = [value._indices(), value._values(), list(value.shape)]
            return ["sparse", *(self._pack(each, tensors) for each in parts)]
        name = str(len(tensors))
        tensors[name] = value
        return ["tensor", name, value.is_cpu]

    def _unpack(self, node: Any, tensors: SavedState, parameter: Tensor | None) -> Any:
        """Tensors get the device, memory format and sharding of the parameter they belong to."""
        match node:
            case ["float", text]:
                return float.fromhex(text)
            case ["known", index]:
                return self._known[index]
            case ["tensor", name, is_cpu]:
                like = self._known[0] if parameter is None else parameter
                like = local_values(like) if parameter is None else like
                return tensors.copy_to(name, _empty(like, *tensors.forms[name], is_cpu=is_cpu))
            case ["dict", *items]:
                keys = [self._unpack(key, tensors, None) for key, _ in items]
                return {
                    key: self._unpack(
                        item[1], tensors, key if isinstance(key, Tensor) else parameter
                    )
                    for key, item in zip(keys, items, strict=True)
                }
            case [kind, *items]:
                values = [self._unpack(each, tensors, parameter) for each in items]
                if kind == "sparse":
                    return torch.sparse_coo_tensor(*values, check_invariants=True)
                return _SEQUENCES[kind](values)
        return node


def _empty(like: Tensor, dtype: torch.dtype, shape: tuple[int, ...], *, is_cpu: bool) -> Tensor:
    if is_dtensor(like) and shape:  # of another shape than its parameter, it is replicated
        is_alike = like.shape == shape
        return (
            torch.empty_like(like, dtype=dtype) if is_alike else like.new_empty(shape, dtype=dtype)
        )
    device = "cpu" if is_cpu else like.device
    if like.shape == shape and not is_dtensor(like):
        return torch.empty_like(like, dtype=dtype, device=device)
    return torch.empty(shape, dtype=dtype, device=device)


def _is_local(value: object) -> bool:
    """Whether state may belong to one rank's shard, although it does not say so."""
    return isinstance(value, Tensor) and value.ndim > 0 and not is_dtensor(value)


def _is_blank(state: object) -> bool:
    return isinstance(state, dict) and all(value is None for value in state.values())


def _entries(group: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in group.items() if key not in _NOT_STATE}


def _counters(optimizer: Optimizer) -> dict[str, Any]:
    found = _entries(attributes(optimizer))
    return {name: value for name, value in found.items() if type(value) in (int, float)}


def _changed(now: Mapping[str, Any], initial: Mapping[str, Any]) -> dict[str, Any]:
    """Return the entries that differ, or that could have been changed in place."""
    return {
        key: value
        for key, value in now.items()
        if isinstance(value, Tensor | list | dict)
        or key not in initial
        or value is not initial[key]
    }


def _signature(optimizer: Optimizer) -> list[str]:
    """The class, and the switches that decide which state it needs."""
    defaults = getattr(optimizer, "defaults", {})
    switches = ("amsgrad", "centered", "fused", "capturable")
    return [type(optimizer).__name__, *(name for name in switches if defaults.get(name))]

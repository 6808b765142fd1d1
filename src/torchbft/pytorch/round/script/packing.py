"""Describe a ``state_dict`` as JSON and tensors, and rebuild it. Nothing is pickled.

A value is a JSON scalar or a list that starts with its type. Small tensors are part of the JSON,
and so may differ between the ranks of a job, as the state of a random generator does.
"""

from __future__ import annotations

import base64
import json
from collections import OrderedDict
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from torchbft.primitives.errors import INPUT_ERRORS
from torchbft.pytorch.round.model_sync import checksum
from torchbft.pytorch.round.round_files import SavedRound
from torchbft.tensors.dtensors import is_dtensor

MAX_INLINE_BYTES = 1 << 13
"""Enough for the state of a Mersenne Twister."""

_CONTAINERS: dict[str, Callable[[Any], Any]] = {"list": list, "tuple": tuple, "set": set}


class PackedState(NamedTuple):
    """A state as JSON text, and the large tensors that it names. Those are not copied."""

    text: str
    tensors: dict[str, Tensor]

    def fingerprint(self) -> int:
        """Return a number that changes with the state."""
        return hash((self.text, *map(checksum, self.tensors.values())))


def pack(state: object) -> PackedState:
    """Describe a state. Raises TypeError, which names the entry, if it holds other objects."""
    tensors: dict[str, Tensor] = {}

    def describe(value: Any, path: str) -> Any:
        if isinstance(value, np.ndarray | np.generic) and value.dtype.kind in "biufc":
            raw = torch.from_numpy(np.frombuffer(value.tobytes(), np.uint8).copy())
            shape = value.shape if isinstance(value, np.ndarray) else None
            return ["numpy", value.dtype.str, shape, describe(raw, path)]
        if value is None or isinstance(value, bool | int | float | str):
            return value
        if isinstance(value, bytes):
            return ["bytes", base64.b64encode(value).decode()]
        if isinstance(value, Tensor) and value.layout == torch.strided:
            return _describe_tensor(value.detach(), tensors)
        if isinstance(value, Mapping):
            items = [
                [describe(key, path), describe(item, f"{path}[{key!r:.40}]")]
                for key, item in value.items()
            ]
            return ["dict", describe(getattr(value, "_metadata", None), path), *items]
        if type(value) in _CONTAINERS.values():
            return [type(value).__name__, *(describe(item, path) for item in value)]
        raise TypeError(f"{path} holds a {type(value).__name__}")

    return PackedState(json.dumps(describe(state, "state_dict()")), tensors)


def fingerprint_of(read: Callable[[], object]) -> int:
    """Return the fingerprint of a state, or 0 if it cannot be read or packed."""
    try:
        return pack(read()).fingerprint()
    except INPUT_ERRORS:
        return 0


def _describe_tensor(value: Tensor, tensors: dict[str, Tensor]) -> list[Any]:
    if is_dtensor(value) or value.nbytes > MAX_INLINE_BYTES:
        name = str(len(tensors))
        tensors[name] = value
        return ["tensor", name]
    raw = value.cpu().reshape(-1).clone(memory_format=torch.contiguous_format).view(torch.uint8)
    text = base64.b64encode(raw.numpy().tobytes()).decode()
    return ["inline", str(value.dtype).removeprefix("torch."), list(value.shape), text]


def unpack(text: str, saved: SavedRound, current: object) -> Any:
    """Rebuild a state. Collective.

    Args:
        text: This rank's ``PackedState.text``.
        saved: The file with its tensors.
        current: The object's present state, whose devices and sharding the tensors get.
    """

    def build(node: Any, like: Any) -> Any:
        device = like.device if isinstance(like, Tensor) else "cpu"
        match node:
            case ["bytes", encoded]:
                return base64.b64decode(encoded)
            case ["numpy", dtype, shape, raw]:
                values = build(raw, None).numpy().view(dtype)
                return values[0] if shape is None else values.reshape(shape)
            case ["inline", dtype, shape, encoded]:
                raw = torch.tensor([*base64.b64decode(encoded)], dtype=torch.uint8, device="cpu")
                return raw.view(getattr(torch, dtype)).reshape(shape).to(device)
            case ["tensor", name]:
                dtype, shape = saved.forms[name]
                if isinstance(like, Tensor) and like.shape == shape:
                    return saved.copy_to(name, torch.empty_like(like, dtype=dtype))
                return saved.copy_to(name, torch.empty(shape, dtype=dtype, device=device))
            case ["dict", metadata, *items]:
                known = like if isinstance(like, Mapping) else {}
                keyed = [(build(key, None), item) for key, item in items]
                built = {key: build(item, known.get(key)) for key, item in keyed}
                return built if metadata is None else _versioned(built, build(metadata, None))
            case [kind, *items]:
                likes = dict(enumerate(like)) if isinstance(like, list | tuple) else {}
                return _CONTAINERS[kind](build(x, likes.get(i)) for i, x in enumerate(items))
        return node

    return build(json.loads(text), current)


def _versioned(entries: dict[Any, Any], metadata: object) -> OrderedDict[Any, Any]:
    """A module's state carries the versions of its layers in an attribute."""
    state = OrderedDict(entries)
    vars(state)["_metadata"] = metadata
    return state

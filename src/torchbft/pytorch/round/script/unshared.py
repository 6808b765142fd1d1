"""Stop a member whose model learns something that is not in the agreed state.

Extra state and non-persistent buffers are neither agreed, exported nor restored. That is harmless
while they are constant. Once training changes them, the weights come to depend on values that the
exported model and a restarted member lack.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from torchbft.primitives.configuration import accept_hint, is_accepted
from torchbft.primitives.errors import MisuseError
from torchbft.primitives.wording import first_few
from torchbft.pytorch.round.script.packing import fingerprint_of
from torchbft.tensors.layout import is_local_name, without_wrappers
from torchbft.tensors.quantized import is_packed

EARLY_BATCHES = 2
"""The state is compared after each of a process's first batches, and then once in a round."""

_CACHE = re.compile(r"cache|inv_freq")
"""A rotary embedding computes its frequencies again for a longer sequence."""


class UnsharedStateWatch:
    """Compares a model's extra state and non-persistent buffers with their earlier values.

    Args:
        model: The model.
        local: The run's patterns of local tensors. What they match is local on purpose.
    """

    def __init__(self, model: nn.Module, local: tuple[str, ...]) -> None:
        self._model = model
        self._local = local
        self._batches = 0
        self._changes: Counter[str] = Counter()
        self._extra = self._extra_marks()
        self._buffers = self._buffer_marks()

    def end_batch(self) -> bool:
        """Count a batch, and return whether ``check`` is due."""
        self._batches += 1
        return self._batches <= EARLY_BATCHES

    def check(self) -> None:
        """Raise MisuseError if training has changed any of that state."""
        extra = self._extra_marks()
        names = [name for name, mark in extra.items() if self._extra.get(name, mark) != mark]

        # A buffer that is resized or cast is a cache, and so is one that is filled only once.
        before = self._buffers
        self._buffers = self._buffer_marks()
        for name, (form, mark) in self._buffers.items():
            if name in before and before[name][0] == form and before[name][1] != mark:
                self._changes[name] += 1
        names += [name for name, count in self._changes.items() if count > 1]

        if names:
            attributes = dict.fromkeys(name.rpartition(".")[2] for name in names)
            raise MisuseError(
                f"training changes {first_few(map(repr, names))}, but extra state and"
                " non-persistent buffers are not agreed, exported or restored after a restart",
                where="model",
                hint="keep these values in buffers with persistent=True. If the model's output does"
                f" not depend on them, {accept_hint(*attributes)}",
                code="unshared-state",
            )

    def _is_watched(self, name: str) -> bool:
        return not (is_accepted(name) or is_local_name(without_wrappers(name), self._local))

    def _extra_marks(self) -> dict[str, int]:
        watched = (entry for entry in extra_state(self._model) if self._is_watched(entry[0]))
        return {name: fingerprint_of(partial(_plain, value)) for name, value in watched}

    def _buffer_marks(self) -> dict[str, tuple[object, int]]:
        return {
            name: ((buffer.shape, buffer.dtype), fingerprint_of(buffer.detach))
            for name, buffer in _non_persistent_buffers(self._model)
            if self._is_watched(name) and not _CACHE.search(name)
        }


def extra_state(model: nn.Module) -> Iterator[tuple[str, Any]]:
    """Yield the entries of a model's ``state_dict`` that are neither parameters nor buffers."""
    for prefix, module in model.named_modules():
        own = dict(module.named_parameters(recurse=False))
        if is_packed(own.get("weight")):  # its scales never change
            continue
        kind = type(module)
        saved: dict[str, Any] = {}
        if kind.get_extra_state is not nn.Module.get_extra_state:
            saved["_extra_state"] = module.get_extra_state()
        elif kind._save_to_state_dict is not nn.Module._save_to_state_dict:
            module._save_to_state_dict(saved, "", True)
        for key, value in saved.items():
            if key not in module._parameters and key not in module._buffers:
                yield f"{prefix}.{key}".lstrip("."), value


def _plain(value: object) -> object:
    """Extra state may be any object that can be pickled, such as a dataclass."""
    is_record = hasattr(value, "__dict__") and not isinstance(value, Tensor | Mapping)
    return vars(value) if is_record else value


def _non_persistent_buffers(model: nn.Module) -> Iterator[tuple[str, Tensor]]:
    for prefix, module in model.named_modules():
        for name, buffer in module.named_buffers(recurse=False):
            has_values = not (is_lazy(buffer) or buffer.is_meta) and buffer.layout == torch.strided
            if name in module._non_persistent_buffers_set and has_values:
                yield f"{prefix}.{name}".lstrip("."), buffer

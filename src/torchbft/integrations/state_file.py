"""Keep a framework's bookkeeping, such as its best checkpoint, in the member's directory."""

from __future__ import annotations

import json
import logging
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from torchbft.primitives.errors import StorageError
from torchbft.storage.atomic_file import load_value, save_value

_log = logging.getLogger(__name__)


def is_storable(value: object) -> bool:
    """Return whether ``value`` consists of JSON values and scalar tensors."""
    if isinstance(value, dict):
        return all(isinstance(key, str) and is_storable(item) for key, item in value.items())
    if isinstance(value, list):
        return all(map(is_storable, value))
    is_scalar = isinstance(value, Tensor) and not value.ndim
    return is_scalar or isinstance(value, str | int | float | None)


def decode_state(data: bytes | memoryview) -> Any:
    """Return the state that ``FrameworkStateFile.read`` found, or None."""
    return json.loads(bytes(data), object_hook=_decode_tensor)


class FrameworkStateFile:
    """A checksummed JSON file, or nothing without a path. A failure is logged, not raised."""

    def __init__(self, path: Path | None) -> None:
        self._path = path
        self._has_warned = False

    def save(self, state: dict[str, Any]) -> None:
        """Replace the file atomically."""
        try:
            if self._path is not None:  # unlike msgspec, json preserves NaN and Inf
                save_value(self._path, json.dumps(state, default=_encode_number).encode())
        except (StorageError, TypeError, ValueError) as error:
            if not self._has_warned:
                _log.warning("the Trainer's state will not survive a restart: %s", error)
            self._has_warned = True

    def read(self) -> bytes:
        """Return the input for ``decode_state``."""
        try:
            return (load_value(self._path, "") if self._path else None) or b"null"
        except StorageError as error:
            _log.warning("the Trainer's saved state is ignored: %s", error)
            return b"null"


def _encode_number(value: Any) -> object:
    if isinstance(value, Tensor):
        return {"__tensor__": value.tolist(), "dtype": str(value.dtype).removeprefix("torch.")}
    return float(value)


def _decode_tensor(fields: dict[str, Any]) -> object:
    if "__tensor__" in fields:
        return torch.tensor(fields["__tensor__"], dtype=getattr(torch, fields["dtype"]))
    return fields

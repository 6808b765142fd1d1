"""Loads the agreed state into a live model, and finds the tensors that training has changed."""

from __future__ import annotations

import torch
from torch import Tensor, nn

from torchbft.tensors.exact import spans
from torchbft.tensors.layout import AGREED_DTYPES, TensorSpec
from torchbft.tensors.state import AgreedState

COMPARED_VALUES = 1 << 16
"""Values compared at once. A tensor that trains almost always differs in its first block."""


class ModelSync:
    """Keeps one model in step with the agreed state.

    A frozen tensor is compared with the agreed digest once. After that a checksum, computed on the
    tensor's own device, shows whether it has changed. ``requires_grad`` cannot show that: code such
    as a moving average of weights changes tensors without gradients.
    """

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._verified: dict[str, tuple[bytes, int]] = {}
        """By name of frozen tensor: its agreed digest, and its checksum when it had that digest."""

    def load(self, state: AgreedState) -> None:
        """Make the model equal to ``state``. Raises MisuseError as ``load_into`` does."""
        live = state.layout.tensors_of(self._model)
        intact = self._intact(state, live)
        state.load_into(self._model, skip=intact)
        self._verified = {
            name: self._verified[name] if name in intact else _fingerprint(state, name, live[name])
            for name in (spec.name for spec in state.layout.frozen)
        }

    def changed(self, state: AgreedState) -> set[str]:
        """Return the names of the tensors that differ from ``state``, which was loaded last."""
        live = state.layout.tensors_of(self._model)
        intact = self._intact(state, live)
        specs = (spec for spec in state.layout.all_tensors if spec.name not in intact)
        return {s.name for s in specs if _differs(s, live[s.name], state.value(s.name))}

    def _intact(self, state: AgreedState, live: dict[str, Tensor]) -> set[str]:
        known = (spec.name for spec in state.layout.frozen if spec.name in self._verified)
        return {n for n in known if self._verified[n] == _fingerprint(state, n, live[n])}


def _fingerprint(state: AgreedState, name: str, tensor: Tensor) -> tuple[bytes, int]:
    return state.layout.initial_digest[name], _checksum(tensor)


def _checksum(tensor: Tensor) -> int:
    """The sum of a tensor's bytes as 64-bit words: one pass over memory, and no copy."""
    raw = tensor.detach().contiguous().reshape(-1).view(torch.uint8)
    start = min(-raw.storage_offset() % 8, len(raw))
    stop = len(raw) - (len(raw) - start) % 8
    words = int(raw[start:stop].view(torch.int64).sum()) if stop > start else 0
    return hash((words, *raw[:start].tolist(), *raw[stop:].tolist()))


def _differs(spec: TensorSpec, live: Tensor, agreed: Tensor) -> bool:
    """Whether ``live`` differs from ``agreed`` as rounded to the model's precision."""
    flat, dtype = live.detach().reshape(-1), AGREED_DTYPES[spec.kind]
    return not all(
        torch.equal(flat[span].to("cpu", dtype), agreed[span].to(spec.torch_dtype).to(dtype))
        for span in spans(spec.size, COMPARED_VALUES)
    )

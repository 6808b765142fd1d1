"""Loads the agreed state into a live model, and measures what training has changed.

Everything here works on this rank's box of each tensor, block by block on its device, and needs no
other rank.

Shape suffix: B values of one block.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.autograd.graph import increment_version

from torchbft.primitives.filemap import is_same_file
from torchbft.pytorch.sharding.box import Box, block_values
from torchbft.pytorch.sharding.state_shard import StateShard, agreed_box
from torchbft.pytorch.sharding.transfer import on_device, to_device
from torchbft.tensors.compression.lowbit import decayed_sum
from torchbft.tensors.dtensors import is_dtensor, local_values
from torchbft.tensors.exact import spans
from torchbft.tensors.files.tensor_file import STREAMED_VALUES, evict_tensor
from torchbft.tensors.layout import AGREED_DTYPES, StateLayout, TensorSpec, named_tensors
from torchbft.tensors.state import AgreedState, values_digest
from torchbft.tensors.threads import for_each

FIRST_COMPARED_VALUES = 1 << 10
"""A tensor that trains almost always differs within this many values."""

_SPAN_GROWTH = 16
_WORD_BYTES = 8
_SAMPLE_STRIDE = 509
_SAMPLED_FROM = 1 << 16

Changes = Callable[[str, slice], Tensor]
"""Returns a span of the flat float32 values in this rank's box of a named tensor."""


@dataclass(frozen=True, eq=False)
class Origin:
    """The weights that a round starts from. They are computed when needed, and never kept.

    Attributes:
        state: The agreed state.
        shifts: By tensor, a flat residual and the fraction of it to subtract.
    """

    state: AgreedState
    shifts: Mapping[str, tuple[Tensor, float]] = field(default_factory=dict)

    def reader(self, name: str, tensor: Tensor) -> Callable[[slice], Tensor]:
        """Return a function that computes a span of a tensor's box, with its dtype and device.

        Raises:
            MisuseError: The tensor is frozen, and its initial values are missing.
        """
        agreed = agreed_box(self.state, name, Box.of(tensor))
        device = local_values(tensor).device

        def read(span: slice) -> Tensor:
            values_B = to_device(agreed[span], device)
            evict_tensor(agreed[span])
            return self.shift_(name, span, values_B).to(tensor.dtype)

        return read

    def shift_(self, name: str, span: slice, values_B: Tensor) -> Tensor:
        """Subtract the residual's share from float32 agreed values, in place."""
        if name in self.shifts:
            residual, keep = self.shifts[name]
            values_B.sub_(on_device(residual[span], values_B.device) * keep)
        return values_B


class PseudoGradient:
    """The ``Changes`` of a model since ``origin``."""

    def __init__(self, origin: Origin, live: Mapping[str, Tensor]) -> None:
        self._origin = origin
        self._live = live
        self._latest: tuple[str, Callable[[slice], Tensor], Tensor] | None = None

    def __call__(self, name: str, span: slice) -> Tensor:
        """See ``Changes``."""
        if self._latest is None or self._latest[0] != name:
            tensor = self._live[name]
            self._latest = name, self._origin.reader(name, tensor), local_values(tensor).reshape(-1)
        _, start, end = self._latest
        return start(span).float().sub_(end[span].float())

    def operands(self, name: str) -> tuple[Tensor, Tensor, Tensor | None, float]:
        """Return a box's agreed values, its weights, and the residual and factor of its shift."""
        tensor = self._live[name]
        agreed = agreed_box(self._origin.state, name, Box.of(tensor))
        residual, factor = self._origin.shifts.get(name, (None, 0.0))
        return agreed, local_values(tensor), residual, factor


def is_plain_on_cpu(values: Tensor) -> bool:
    """Return whether the C kernels can take a tensor as it is."""
    is_float32 = type(values) is Tensor and values.dtype == torch.float32
    return is_float32 and values.is_cpu and values.is_contiguous()


class _FrozenMark(NamedTuple):
    """A frozen tensor's agreed digest, and what identified its values when it had that digest."""

    digest: bytes
    checksum: int
    quick: object


class ModelSync:
    """Keeps one model in step with the agreed state.

    A checksum, computed on a tensor's own device, shows whether it still has the values that were
    loaded. So a frozen tensor is compared with the agreed digest only once, and weights are not
    copied to an accelerator that has them. ``requires_grad`` cannot show that: code such as a
    moving average of weights changes tensors without gradients.

    Only the exchange lies between ``changed`` and the next ``load``, so that call does not read
    large frozen tensors in full again.
    """

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._sharded = {
            name: tensor for name, tensor in named_tensors(model).items() if is_dtensor(tensor)
        }
        self._verified: dict[str, _FrozenMark] = {}
        self._was_just_checked = False
        self._loaded_state: AgreedState | None = None
        self._uploaded: dict[str, int] = {}
        """The checksums of that state's tensors on an accelerator."""

    def live(self, layout: StateLayout) -> dict[str, Tensor]:
        """Return the model's tensors. Raises MisuseError if it has another layout."""
        if not self._sharded:
            return layout.tensors_of(self._model)
        # After an exception in its forward pass, FSDP2 keeps the whole parameters in the modules.
        return {name: self._sharded.get(name, x) for name, x in layout.find(self._model).items()}

    def load(self, origin: AgreedState | Origin) -> None:
        """Overwrite the model. Raises MisuseError as ``AgreedState.load_into`` does."""
        if not isinstance(origin, Origin):
            origin = Origin(origin)
        state = origin.state
        layout = state.layout
        live = self.live(layout)
        intact = self._intact(state, live, is_quick=self._was_just_checked)
        self._was_just_checked = False
        stale = [
            spec.name
            for spec in layout.frozen
            if spec.name not in intact and not _is_initial(state, spec, live[spec.name])
        ]
        if not isinstance(state, StateShard):
            for name in stale:
                state.value(name)  # raises before anything is overwritten
        for name in (*stale, *layout.slices):
            self._load_tensor(origin, name, live[name])
        unshifted = layout.slices.keys() - origin.shifts
        self._uploaded = {name: checksum(live[name]) for name in unshifted if not live[name].is_cpu}
        self._loaded_state = state
        torch.clear_autocast_cache()  # a loop may exchange inside its autocast
        self._verified = {
            name: self._verified[name] if name in intact else _mark(state, name, live[name])
            for name in (spec.name for spec in layout.frozen)
        }

    def load_some(self, origin: Origin, names: Iterable[str]) -> None:
        """Overwrite some tensors with their values in ``origin``, which was loaded last."""
        for name in names:
            tensor = self.live(origin.state.layout)[name]
            _fill(tensor, origin.reader(name, tensor))

    def _load_tensor(self, origin: Origin, name: str, tensor: Tensor) -> None:
        was_uploaded = name in self._uploaded and self._is_loaded(origin.state)
        has_agreed_values = was_uploaded and self._uploaded[name] == checksum(tensor)
        if has_agreed_values and name not in origin.shifts:
            return
        if has_agreed_values and tensor.dtype == torch.float32:  # shift them on the device
            flat = local_values(tensor).reshape(-1)
            _fill(tensor, lambda span: origin.shift_(name, span, flat[span]))
        else:
            load_tensor(origin, name, tensor)

    def _is_loaded(self, state: AgreedState) -> bool:
        """A candidate that was accepted comes back as a new mapping of the same file."""
        loaded = self._loaded_state
        return loaded is state or (loaded is not None and is_same_file(loaded.mapped, state.mapped))

    def note_overwritten(self, names: Collection[str], state: AgreedState | None) -> None:
        """Note that these tensors were written, the parameters from ``state`` if one is given."""
        self.distrust(names)
        self._loaded_state = state
        self._uploaded = {}
        if state is not None:
            live = self.live(state.layout)
            loaded = (spec.name for spec, _ in state.layout.group("parameter"))
            self._uploaded = {
                name: checksum(live[name]) for name in loaded if not live[name].is_cpu
            }

    def distrust(self, names: Iterable[str]) -> None:
        """Compare these tensors in full at the next ``load``. Chosen values can keep a checksum."""
        for name in names:
            self._verified.pop(name, None)
            self._uploaded.pop(name, None)

    def changed(self, origin: Origin) -> set[str]:
        """Return the tensors whose box differs from ``origin``, which was loaded last."""
        live = self.live(origin.state.layout)
        intact = self._intact(origin.state, live, is_quick=False)
        self._was_just_checked = True
        self._verified = {name: self._verified[name] for name in intact}
        specs = (spec for spec in origin.state.layout.all_tensors if spec.name not in intact)
        return {spec.name for spec in specs if _differs(spec, live[spec.name], origin)}

    def changes(self, origin: Origin) -> Changes:
        """Return the pseudo-gradient, start − end, as ``difference`` computes it."""
        return PseudoGradient(origin, self.live(origin.state.layout))

    def _intact(self, state: AgreedState, live: dict[str, Tensor], *, is_quick: bool) -> set[str]:
        """Return the frozen tensors that seem unchanged since they were verified."""
        known = (spec.name for spec in state.layout.frozen if spec.name in self._verified)
        same = (x for x in known if self._verified[x].digest == state.layout.initial_digest[x])
        if is_quick:
            return {name for name in same if self._verified[name].quick == _quick_mark(live[name])}
        return {name for name in same if self._verified[name].checksum == checksum(live[name])}


def load_tensor(origin: Origin, name: str, tensor: Tensor) -> None:
    """Overwrite this rank's box of one tensor."""
    if not _load_in_place(origin, name, tensor):
        _fill(tensor, origin.reader(name, tensor))


def _load_in_place(origin: Origin, name: str, tensor: Tensor) -> bool:
    """Write a tensor's start in one pass without temporaries, or return False."""
    values = local_values(tensor)
    if not is_plain_on_cpu(values):
        return False
    agreed, flat = agreed_box(origin.state, name, Box.of(tensor)), values.view(-1)
    residual, keep = origin.shifts.get(name, (None, 0.0))
    if not all(x is None or is_plain_on_cpu(x) for x in (agreed, residual)):
        return False

    def shift(span: slice) -> None:
        assert residual is not None
        decayed_sum(residual[span].numpy(), -keep, agreed[span].numpy(), flat[span].numpy())
        evict_tensor(agreed[span])

    if residual is not None:
        for_each(shift, spans(len(flat), STREAMED_VALUES), STREAMED_VALUES)
        increment_version(flat)  # autograd does not see the kernel's writes
        return True
    for span in spans(len(flat), STREAMED_VALUES):
        flat[span].copy_(agreed[span])
        evict_tensor(agreed[span])
    return True


def _fill(tensor: Tensor, read: Callable[[slice], Tensor]) -> None:
    values = local_values(tensor)
    if not values.is_contiguous():
        values.copy_(read(slice(0, values.numel())).view(values.shape))
        return
    flat = values.view(-1)
    for span in spans(len(flat), block_values(flat.device)):
        flat[span].copy_(read(span))


def _is_initial(state: AgreedState, spec: TensorSpec, tensor: Tensor) -> bool:
    """Only a whole tensor can be compared with its digest."""
    if is_dtensor(tensor):
        return False
    return state.layout.is_initial(spec, values_digest(tensor, AGREED_DTYPES[spec.kind]))


def _mark(state: AgreedState, name: str, tensor: Tensor) -> _FrozenMark:
    return _FrozenMark(state.layout.initial_digest[name], checksum(tensor), _quick_mark(tensor))


def _quick_mark(tensor: Tensor) -> object:
    values = local_values(tensor)
    is_large = type(values) is Tensor and values.numel() >= _SAMPLED_FROM
    # An accelerator's memory is fast enough. DTensors and inference tensors have no usable
    # version counter.
    if not (is_large and values.is_cpu) or is_dtensor(tensor) or values.is_inference():
        return checksum(tensor)
    return tensor._version, checksum(values.reshape(-1)[::_SAMPLE_STRIDE])


def checksum(tensor: Tensor) -> int:
    """The sum of a tensor's bytes as 64-bit words: one pass over memory, and no copy."""
    values = local_values(tensor)
    if not values.numel():
        return 0
    raw = values.contiguous().reshape(-1).view(torch.uint8)
    # Only aligned bytes can be viewed as words. The few before and after them are hashed.
    start = min(-raw.storage_offset() % _WORD_BYTES, len(raw))
    stop = len(raw) - (len(raw) - start) % _WORD_BYTES
    words = int(raw[start:stop].view(torch.int64).sum()) if stop > start else 0
    return hash((words, *raw[:start].tolist(), *raw[stop:].tolist()))


def _differs(spec: TensorSpec, tensor: Tensor, origin: Origin) -> bool:
    """Whether a box differs from its start as rounded to the model's precision."""
    flat = local_values(tensor).reshape(-1)
    dtype = AGREED_DTYPES[spec.kind]
    start = origin.reader(spec.name, tensor)
    return not all(
        torch.equal(flat[span].to(dtype), start(span).to(dtype)) for span in _growing_spans(flat)
    )


def _growing_spans(flat: Tensor) -> Iterator[slice]:
    start = 0
    width = FIRST_COMPARED_VALUES
    while start < len(flat):
        stop = min(start + width, len(flat))
        yield slice(start, stop)
        start = stop
        width = min(_SPAN_GROWTH * width, block_values(flat.device))

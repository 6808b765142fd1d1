"""The common part of ``mask`` and ``sparseloco``: send some positions, with 1 or 2 bits each.

Encoding a payload's decoded values need not give that payload, since other levels may be chosen.

Shape suffixes: D parameter values, M values sent, G groups or chunks, B values of one block.
"""

from __future__ import annotations

from abc import abstractmethod
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, fields
from functools import cached_property
from typing import Any, ClassVar, Self

import numpy as np
import torch
from torch import Tensor

from torchbft.primitives.errors import PreconditionError
from torchbft.tensors.compression import wire
from torchbft.tensors.compression.base import BaseCodec, SectionStream
from torchbft.tensors.compression.levels import (
    GROUP,
    NAN_SCALE,
    Levels,
    group_edges,
    pack,
    quantise,
)
from torchbft.tensors.compression.reader import PayloadReader
from torchbft.tensors.compression.residual import PendingRemainder, Residual
from torchbft.tensors.exact import Array, all_finite, spans
from torchbft.tensors.files.state_root import tensor_view
from torchbft.tensors.kernels import active
from torchbft.tensors.layout import MAX_VALUES, Kind, StateLayout, TensorSpec
from torchbft.tensors.matrix.idle_rows import are_covered, covered_span, idle_rows, value_edges
from torchbft.tensors.update import Update
from torchbft.tensors.workspace import lazy_zeros, pooled_bytes

BLOCK_VALUES = 1 << 18
"""Values added and searched at a time, so that they are read from memory only once."""


@dataclass(frozen=True, kw_only=True)
class LowBitCodec(BaseCodec):
    """A codec whose name lists its fields, as in ``mask:bits=2,keep=1.0,...``.

    Attributes:
        bits: Bits per value, 1 or 2.
        keep: The fraction of its residual that a member subtracts from the agreed parameters before
            its inner steps, so that progress which it has not sent yet stays in its model.
        decay: The factor on the residual in each round. 0 disables error feedback.
        dense: A tensor of at most this many values sends all of them in every round.

    Raises:
        PreconditionError: A field is out of range.
    """

    kind: ClassVar[str]
    """The short name."""
    outer_quarters: ClassVar[int]
    """See ``levels.quantise``."""

    bits: int = 2
    keep: float = 0.0
    decay: float = 1.0
    dense: int = GROUP

    def __post_init__(self) -> None:
        self._require("bits", 1, 2)
        self._require("keep", 0, 1)
        self._require("decay", 0, 1)
        self._require("dense", 0, MAX_VALUES)

    def _require(self, key: str, low: int, high: int) -> None:
        if not low <= (value := getattr(self, key)) <= high:
            raise PreconditionError(
                f"codec {self.kind} requires {key} between {low} and {high}, got {value}",
                code="invalid-codec-parameter",
            )

    @classmethod
    def parse(cls, name: str) -> Self:
        """Return the codec ``KIND`` or ``KIND:KEY=VALUE,...``. Omitted keys take their defaults.

        Raises:
            PreconditionError: A key is unknown or repeated, or a value is invalid.
        """
        types: dict[str, Any] = {field.name: type(field.default) for field in fields(cls)}
        given: dict[str, Any] = {}
        for pair in name.partition(":")[2].split(",") if ":" in name else ():
            key, _, text = pair.partition("=")
            try:
                given[key] = types.pop(key)(text) + 0  # turns −0.0 into 0.0
            except KeyError, ValueError:
                raise PreconditionError(
                    f"invalid or repeated parameter {pair[:40]!r} of the codec {cls.kind}",
                    code="invalid-codec-parameter",
                    hint=f"give any of the parameters in {cls().name}",
                ) from None
        return cls(**given)

    @property
    def name(self) -> str:
        """The codec's name in a run file, with every parameter spelled out."""
        keys = [field.name for field in fields(self)]
        shared = len(fields(LowBitCodec))
        pairs = (f"{key}={getattr(self, key)}" for key in keys[shared:] + keys[:shared])
        return f"{self.kind}:{','.join(pairs)}"

    def is_dense(self, size: int) -> bool:
        """Return whether a tensor of this many values sends all of them in every round."""
        return size <= self.dense

    @abstractmethod
    def _max_counts(self, layout: StateLayout) -> list[int]:
        """Return the most values that each parameter sends."""

    @abstractmethod
    def _max_section_bytes(self, layout: StateLayout) -> int:
        """Return the length of the longest parameter section."""

    @property
    @abstractmethod
    def _block_values(self) -> int:
        """The values of a tensor to pass to ``_select`` at a time."""

    @abstractmethod
    def _select(self, values_B: Array, spec: TensorSpec, span: slice, turn: int) -> Array:
        """Return the ascending indices to send of the finite values in ``span`` of a tensor."""

    @abstractmethod
    def _section(self, positions_M: Array, levels: Levels, layout: StateLayout, turn: int) -> bytes:
        """Return the parameter section."""

    def payload_bytes(self, layout: StateLayout) -> int:
        """Return the largest payload size for the tensors that ``layout`` stores."""
        return wire.frame_bytes(layout) + self._max_section_bytes(layout)

    def encode(
        self, update: Update, residual: Residual | None = None, *, turn: int = 0
    ) -> tuple[bytes, PendingRemainder]:
        """Encode ``decay`` × residual + update. See ``BaseCodec.encode``.

        Idle rows send nothing. The residual of a follower does not decay.

        Raises:
            MisuseError: The update has no layout, or it, its layout and the residual differ in
                size.
        """
        layout, update_D, before_D = self._operands(update, residual)
        total_D = pooled_bytes(4 * len(update_D)).view(np.float32)
        before = _float32s(before_D)
        change = _float32s(update_D)

        def read(spec: TensorSpec, at: slice) -> Array | None:
            decay = self.decay_of(spec.name, layout)
            return total_D[at] if decayed_sum(before[at], decay, change[at], total_D[at]) else None

        positions_M, values_M, levels, is_finite = self._quantise(read, layout, turn)
        if not is_finite:
            levels.codes_G[:] = NAN_SCALE
        scales_G = levels.scales()
        for span in spans(levels.count, BLOCK_VALUES // 4):
            sent_B = levels.values(scales_G, span)
            before_B = values_M[span] if levels.idle is None else total_D[positions_M[span]]
            total_D[positions_M[span]] = before_B - sent_B
            values_M[span] = sent_B
        section = self._section(positions_M, levels, layout, turn)
        head = wire.encode_head(self.header_fields, len(section), update)
        buffers = map(tensor_view, (update.float_buffers_B, update.int_buffers_I))
        pending = PendingRemainder(before_D, update_D, *map(torch.from_numpy, (values_M, total_D)))
        return b"".join((head, section, *buffers)), pending

    def decay_of(self, name: str, layout: StateLayout) -> float:
        """Return the factor on the residual of one tensor of an update."""
        return 1.0 if name in layout.followers else self.decay

    def stream_section(self, stream: SectionStream, layout: StateLayout, turn: int) -> int | None:

        def read(spec: TensorSpec, at: slice) -> Array | None:
            total_B = stream.read(at)
            return _float32s(total_B) if all_finite(total_B) else None

        positions_M, _, levels, is_finite = self._quantise(read, layout, turn)
        if not is_finite:
            return None
        sent = Scattered(positions_M, levels.values(levels.scales()))
        for span in spans(layout.parameter_count, BLOCK_VALUES):
            stream.on_sent(span, sent.read("parameter", span))
        stream.write(0, section := self._section(positions_M, levels, layout, turn))
        return len(section)

    def _quantise(
        self, read: Callable[[TensorSpec, slice], Array | None], layout: StateLayout, turn: int
    ) -> tuple[Array, Array, Levels, bool]:
        """Select and quantise what to send. ``read`` returns a block, or None if it is not finite.

        Returns:
            The positions, the values, their levels, and whether all blocks are finite.
        """
        most = sum(self._max_counts(layout))
        positions_M = pooled_bytes(8 * most).view(np.int64)
        values_M = pooled_bytes(4 * most).view(np.float32)
        counts = []
        end = 0
        is_finite = True
        idle_E = value_edges(layout, idle_rows(layout))
        for spec, place in layout.group("parameter"):
            first = end
            for span in spans(spec.size, self._block_values):
                at = slice(place.start + span.start, place.start + span.stop)
                if (total_B := read(spec, at)) is None:
                    total_B = np.ones(at.stop - at.start, np.float32)
                    is_finite = False
                if len(idle_E) and (idle_B := covered_span(idle_E, at)) is not None:
                    total_B = np.where(idle_B, np.float32(0), total_B)
                found = self._select(total_B, spec, span, turn)
                sent = slice(end, end + len(found))
                end = sent.stop
                total_B.take(found, out=values_M[sent], mode="clip")  # "raise" buffers
                np.add(found, at.start, out=positions_M[sent])
            counts.append(end - first)
        cut = self.outer_quarters if self.bits > 1 else None
        idle = idle_bits(layout, lambda: positions_M[:end])
        levels = quantise(values_M[:end], group_edges(counts), cut, idle)
        return positions_M[:end], values_M[:end], levels, is_finite


def idle_bits(layout: StateLayout, positions: Callable[[], Array]) -> Array | None:
    """Return ``Levels.idle`` for some positions, which are computed only if needed."""
    edges_E = value_edges(layout, idle_rows(layout))
    return pack(are_covered(edges_E, positions())) if len(edges_E) else None


def _float32s(values_D: Tensor) -> Array:
    return np.require(values_D.numpy(), np.float32, ("C", "A", "W"))  # what the kernels need


def decayed_sum(before_B: Array, decay: float, update_B: Array, out_B: Array) -> bool:
    """Write decay × before + update, in two float32 operations. Return whether it is finite."""
    if (kernels := active()) is not None:
        return kernels.decayed_sum(before_B, decay, update_B, out_B)
    before, update, out = map(torch.from_numpy, (before_B, update_B, out_B))
    return all_finite(torch.mul(before, decay, out=out).add_(update))


def parameter_sizes(layout: StateLayout) -> list[int]:
    """Return the size of each stored parameter, in order."""
    return [spec.size for spec in layout.tensors if spec.kind == "parameter"]


@dataclass(frozen=True, eq=False)
class Scattered:
    """Parameters that are zero except at some ascending positions, as a row of ``UpdateRows``."""

    positions_M: Array
    values_M: Array

    def read(self, kind: Kind, span: slice, into_B: Tensor | None = None) -> Tensor:
        """Return a dense run of the parameters, written to ``into_B`` if that is given."""
        into_B = lazy_zeros(span.stop - span.start) if into_B is None else into_B.zero_()
        sent = slice(*np.searchsorted(self.positions_M, (span.start, span.stop)))
        places = torch.from_numpy(self.positions_M[sent] - span.start).long()
        into_B[places] = torch.from_numpy(self.values_M[sent]).to(into_B.device)
        return into_B


class LowBitReader(PayloadReader):
    """A payload of a ``LowBitCodec``. It is small, so it is parsed at once and held in memory.

    Attributes:
        levels: The values that it holds.
    """

    levels: Levels

    @abstractmethod
    def positions(self) -> Array:
        """Return the ascending positions of the values in the flat parameters."""

    @cached_property
    def _scattered(self) -> Scattered:
        return Scattered(self.positions(), self.levels.values(self.levels.scales()))

    def _validate_parameters(self) -> None:
        self.levels.validate()

    def _read_parameters(self, span: slice, into_B: Tensor) -> None:
        self._scattered.read("parameter", span, into_B)


def ranked_norms(norms: Sequence[tuple[Array, StateLayout, list[int]]], larger: int) -> list[Array]:
    """Return, for each group of each update, the (larger + 1)-th largest norm of that group.

    Args:
        norms: For each update: its groups' norms, its layout, and the groups per parameter. A
            tensor that an update omits counts as norm 0.
        larger: How many updates may have a larger norm.
    """
    found = [np.zeros_like(norms_G) for norms_G, _, _ in norms]
    by_tensor: dict[str, list[tuple[Array, Array]]] = defaultdict(list)
    for (norms_G, layout, counts), found_G in zip(norms, found, strict=True):
        start = 0
        for (spec, _), count in zip(layout.group("parameter"), counts, strict=True):
            place = slice(start, start := start + count)
            by_tensor[spec.name].append((norms_G[place], found_G[place]))
    for senders in by_tensor.values():
        if len(senders) > larger:
            ranked_G = np.sort([norms_G for norms_G, _ in senders], axis=0)[-1 - larger]
            for _, found_G in senders:
                found_G[:] = ranked_G
    return found

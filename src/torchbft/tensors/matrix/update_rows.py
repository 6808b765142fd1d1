"""Present a round's updates as a matrix that a rule reads in blocks of columns.

Shape suffixes: N updates, B columns of one block.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from typing import NamedTuple, Protocol

import torch
from torch import Tensor

from torchbft.tensors.exact import RoundRows
from torchbft.tensors.layout import Kind, StateLayout
from torchbft.tensors.state import AgreedState


class Readable(Protocol):
    """An ``Update`` or a ``PayloadReader``."""

    def read(self, kind: Kind, span: slice, into_B: Tensor | None = None) -> Tensor:
        """Return a slice of one flat group, written to ``into_B`` (on any device) if given."""


class _Segment(NamedTuple):
    """A run of columns, and where it starts in an update (None if the update omits it)."""

    start: int
    stop: int
    source: int | None


class UpdateRows(RoundRows):
    """A ``RowSource`` over the updates' parameters. A tensor that an update omits reads as zero.

    Args:
        updates: Each update, with the layout of the tensors that it contains.
        layout: Defines the columns.
    """

    def __init__(
        self, updates: Sequence[tuple[Readable, StateLayout]], layout: StateLayout
    ) -> None:
        super().__init__(len(updates), layout.parameter_count)
        self._rows = [(update, list(_segments(layout, own))) for update, own in updates]

    def __getitem__(self, at: tuple[slice, slice]) -> Tensor:
        """Return a block, which is valid until this thread reads the next."""
        rows = self._rows[at[0]]
        (start, stop, _) = at[1].indices(self.shape[1])
        return self._fill(self.buffer(len(rows), stop - start), rows, start)

    def _on_accelerator(self, span: slice, device: torch.device) -> Tensor:
        block_NB = torch.empty(len(self._rows), span.stop - span.start, device=device)
        return self._fill(block_NB, self._rows, span.start)

    @staticmethod
    def _fill(
        block_NB: Tensor, rows: Sequence[tuple[Readable, list[_Segment]]], start: int
    ) -> Tensor:
        stop = start + block_NB.shape[1]
        for (update, segments), row_B in zip(rows, block_NB, strict=True):
            first = bisect_right(segments, start, key=lambda segment: segment.stop)
            for segment in segments[first:]:
                low = max(start, segment.start)
                high = min(stop, segment.stop)
                if low >= high:
                    break
                into_B = row_B[low - start : high - start]
                if segment.source is None:
                    into_B.zero_()
                else:
                    shift = segment.source - segment.start
                    update.read("parameter", slice(low + shift, high + shift), into_B)
        return block_NB


def buffer_rows(
    kind: Kind, updates: Sequence[tuple[Readable, StateLayout]], state: AgreedState
) -> Tensor:
    """Return one group of buffers as a matrix with one row per update.

    A buffer that an update omits takes its values from ``state``.
    """
    rows_NB = state.flat(kind).repeat(len(updates), 1)
    for (update, own), row_B in zip(updates, rows_NB, strict=True):
        for spec, place in state.layout.group(kind):
            if spec.name in own.slices:
                update.read(kind, own.slices[spec.name], row_B[place])
    return rows_NB


def _segments(layout: StateLayout, own: StateLayout) -> Iterator[_Segment]:
    if own.tensors == layout.tensors:
        yield _Segment(0, layout.parameter_count, 0)
        return
    for spec, place in layout.group("parameter"):
        if spec.size:
            source = own.slices.get(spec.name)
            yield _Segment(place.start, place.stop, source.start if source else None)

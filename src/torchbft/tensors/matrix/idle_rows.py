"""Sets of parameter rows, and the flat values that they cover.

A *row* is one index of a parameter's first dimension: one embedding, one output unit or one fused
expert. A vector or a scalar is a single row. Rows are numbered across all parameters in order of
name. An update marks a row as *idle* if its member trains the row, but had no gradient for it.

A set of flat values is described by its ascending *edges*: where each run starts and stops.

Shape suffixes: R rows of the model, E edges, B values of one block.
"""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from torchbft.tensors.exact import Array
from torchbft.tensors.layout import StateLayout


def idle_rows(layout: StateLayout) -> Array:
    """Return whether an update marks each row as idle."""
    if not layout.idle:
        return np.zeros(layout.row_count, np.bool_)
    return np.unpackbits(np.frombuffer(layout.idle, np.uint8), count=layout.row_count).view(bool)


def with_idle_rows(layout: StateLayout, idle_R: Array) -> StateLayout:
    """Return the layout of an update that marks these rows as idle."""
    return replace(layout, idle=np.packbits(idle_R).tobytes() if idle_R.any() else b"")


def rows_without_gradient(layout: StateLayout) -> Array:
    """Return the rows that an update marks as idle, omits, or does not train."""
    found_R = idle_rows(layout)
    for name in (*(spec.name for spec in layout.frozen), *layout.followers):
        found_R[layout.rows[name]] = True
    return found_R


def unused_tensors(layout: StateLayout) -> list[str]:
    """Return the parameters that an update omits for lack of a gradient, and not as frozen."""
    idle_R = idle_rows(layout)
    omitted = layout.frozen if layout.idle else ()
    return [spec.name for spec in omitted if idle_R[layout.rows[spec.name]].any()]


def value_edges(layout: StateLayout, chosen_R: Array) -> Array:
    """Return the edges of the chosen rows in the flat parameters that ``layout`` stores."""
    edges = [np.zeros(0, np.int64)]
    for spec, place in layout.group("parameter") if chosen_R.any() else ():
        if (own_R := chosen_R[layout.rows[spec.name]]).any():
            changes_E = np.flatnonzero(np.diff(own_R, prepend=False, append=False))
            edges.append(place.start + changes_E * (spec.size // len(own_R)))
    return np.concatenate(edges)


def are_covered(edges_E: Array, positions_B: Array) -> Array:
    """Return whether each position lies in a run."""
    return (np.searchsorted(edges_E, positions_B, side="right") & 1).astype(np.bool_)


def edges_within(edges_E: Array, span: slice) -> tuple[bool, Array]:
    """Return whether a span begins in a run, and the edges after its first position."""
    first, last = edges_E.searchsorted((span.start, span.stop - 1), side="right").tolist()
    return bool(first & 1), edges_E[first:last]


def covered_span(edges_E: Array, span: slice) -> Array | None:
    """Return whether each position of a span lies in a run, or None if none does."""
    is_covered, inner_E = edges_within(edges_E, span)
    if not (is_covered or len(inner_E)):
        return None
    lengths = np.diff(inner_E, prepend=span.start, append=span.stop)
    return np.repeat(np.arange(len(lengths)) % 2 != is_covered, lengths)

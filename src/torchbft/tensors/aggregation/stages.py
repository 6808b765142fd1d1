"""A pre-aggregation by itself: the mixed rows, for a rule that is not one of ours.

Shapes: N contributions, M mixed rows, T contributions and zero, D coordinates.
"""

from __future__ import annotations

import math

import numpy as np
import torch
from torch import Tensor

from torchbft.tensors.aggregation.compose import get_stage
from torchbft.tensors.aggregation.gram import (
    PLAIN_COLUMNS,
    beyond_norm_bound,
    centred_gram,
    plain_product,
)
from torchbft.tensors.aggregation.rule import (
    ZERO,
    PreAggregation,
    Updates,
    checked_call,
    checked_out,
    delivered,
    room_for,
)
from torchbft.tensors.aggregation.validation import as_rows, check_values
from torchbft.tensors.exact import (
    Float64s,
    Mixer,
    RowSource,
    mix_rows,
    row_squares,
    scale_rows_,
    spans,
)
from torchbft.tensors.kernels import is_lazy, serving


def pre_aggregate(
    stage: PreAggregation | str,
    updates_ND: Updates,
    f: int,
    *,
    mode: str = "deterministic",
    out: Tensor | None = None,
) -> Tensor:
    """Return the rows (M, ...) that a stage makes of updates (N, ...), f of them a liar's.

    M is N, but for bucketing. No row is refused by its norm, so that f stays what it was. dtypes,
    ``mode``, ``out`` and errors are those of a rule's call. A composition is faster than this and
    a rule behind it, since it never writes the mixed rows. With ``out=updates`` clipping and
    scaling work in place: of contiguous float32 on the CPU only the rows that change are written,
    so the others keep a −0 that a copy has as +0.
    """
    stage = stage if isinstance(stage, PreAggregation) else get_stage(str(stage))
    updates, exact = checked_call(updates_ND, mode, stage.name), mode == "deterministic"
    rows_ND = as_rows(updates) if isinstance(updates, Tensor) else updates
    n, d = rows_ND.shape
    stage.check(n=n, f=f)
    result = checked_out(out, (stage.rows_after(n, f), *updates.shape[1:]), updates)
    by_loops = exact or serving(rows_ND) is not None
    if (reads := stage.reads) == "nothing":
        check_values(rows_ND, ())
        gram_TT = np.zeros((n + 1, n + 1))
    elif by_loops and reads == "lengths":
        gram_TT = _lengths(rows_ND, exact=exact)
    else:
        gram_TT = centred_gram(rows_ND, [], f, exact=exact, border=not stage.pairwise)
    mixing_MN = stage.mixing(gram_TT, n=n, f=f, refs={ZERO: n})[:, :n]
    if result is updates and _scales_in_place(mixing_MN, result):
        assert isinstance(rows_ND, Tensor)
        scale_rows_(mixing_MN.diagonal(), rows_ND)
        return delivered(result, result, stage)
    device = torch.device("cpu") if exact else rows_ND.device
    mixed_MD = room_for(result, (len(mixing_MN), d), device, rows_ND)
    if by_loops:
        # On one grid for all rows a huge one would leave the others no digit.
        mix_rows(Mixer(mixing_MN, on_grid=not beyond_norm_bound(gram_TT, n, f)), rows_ND, mixed_MD)
    else:
        weights_MN = torch.from_numpy(mixing_MN).to(mixed_MD)
        for span in spans(d, PLAIN_COLUMNS):
            mixed_MD[:, span] = plain_product(weights_MN, rows_ND[:, span].to(mixed_MD.dtype))
    return delivered(mixed_MD, result, stage)


def _lengths(rows_ND: RowSource, *, exact: bool) -> Float64s:
    """Return the border of the Gram matrix about zero (T, T). Raises MisuseError (values)."""
    if rows_ND.dtype == torch.float64:  # of which not every number may enter
        check_values(rows_ND, ())
    squares_N = row_squares(rows_ND, exact=exact).tolist()
    if not math.isfinite(sum(squares_N)):
        check_values(rows_ND, ())
    gram_TT = np.zeros((len(squares_N) + 1,) * 2)
    for row, square in enumerate(squares_N):
        gram_TT[row, row] = square
    return gram_TT


def _scales_in_place(mixing_NN: Float64s, updates: Tensor) -> bool:
    """Whether the mixing only multiplies rows, and these can be multiplied where they lie."""
    plain = updates.dtype == torch.float32 and updates.is_cpu and updates.is_contiguous()
    diagonal = np.count_nonzero(mixing_NN) == np.count_nonzero(mixing_NN.diagonal())
    return bool(plain and diagonal and not is_lazy(updates))

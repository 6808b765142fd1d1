"""Run a pre-aggregation on its own, for use with a rule from another library.

Shape suffixes: N updates, M mixed rows, T updates and the zero vector, D coordinates.
"""

from __future__ import annotations

import math

import numpy as np
import torch
from torch import Tensor

from torchbft.tensors.aggregation.compose import get_stage
from torchbft.tensors.aggregation.gram import (
    PLAIN_COLUMNS,
    centred_gram,
    norm_outliers,
    plain_product,
)
from torchbft.tensors.aggregation.rule import (
    ZERO,
    PreAggregation,
    Updates,
    output_buffer,
    validate_call,
    validate_out,
    write_result,
)
from torchbft.tensors.aggregation.validation import as_rows, check_values, has_float64
from torchbft.tensors.exact import (
    Float64s,
    Mixer,
    RowSource,
    mix_rows,
    row_squares,
    scale_rows_,
    spans,
)
from torchbft.tensors.kernels import is_lazy, kernels_for


def pre_aggregate(
    stage: PreAggregation | str,
    updates_ND: Updates,
    f: int,
    *,
    mode: str = "deterministic",
    out: Tensor | None = None,
) -> Tensor:
    """Apply one pre-aggregation and return the mixed updates.

    No update is dropped for its norm, so f is unchanged. A ``Compose`` is faster than this function
    followed by a rule, because it never materialises the mixed updates.

    Args:
        stage: A pre-aggregation or its name.
        updates_ND: N updates, in any form that ``Rule.__call__`` accepts.
        f: How many of them may be Byzantine.
        mode: ``"deterministic"`` or ``"fast"``.
        out: Receives the result. Pass the updates themselves to clip or scale in place. For
            contiguous float32 on the CPU, only the updates that change are then written, so the
            others keep any −0 that a copy would turn into +0.

    Returns:
        A tensor (M, ...). M equals N, except for bucketing.

    Raises:
        PreconditionError: The name is unknown, or the stage does not tolerate f of N.
        MisuseError: An update contains NaN or Inf, or an argument is invalid.

    Example:
        >>> pre_aggregate("norm_clipping", torch.tensor([[1.0], [2.0], [-8.0]]), f=1).flatten()
        tensor([ 1.,  2., -2.])
    """
    stage = stage if isinstance(stage, PreAggregation) else get_stage(str(stage))
    updates = validate_call(updates_ND, mode, stage.name)
    exact = mode == "deterministic"
    rows_ND = as_rows(updates) if isinstance(updates, Tensor) else updates
    n, d = rows_ND.shape
    stage.check(n=n, f=f)
    result = validate_out(out, (stage.rows_after(n, f), *updates.shape[1:]), updates)
    if isinstance(rows_ND, Tensor) and not has_float64(rows_ND.device):
        rows_ND = rows_ND.cpu()
    use_exact_path = exact or kernels_for(rows_ND) is not None
    if (reads := stage.reads) == "nothing":
        check_values(rows_ND, ())
        gram_TT = np.zeros((n + 1, n + 1))
    elif use_exact_path and reads == "lengths":
        gram_TT = _norms_gram(rows_ND, exact=exact)
    else:
        gram_TT = centred_gram(rows_ND, [], f, exact=exact, border=not stage.pairwise)
    mixing_MN = stage.mixing(gram_TT, n=n, f=f, refs={ZERO: n})[:, :n]
    if result is updates and _scales_in_place(mixing_MN, result):
        assert isinstance(rows_ND, Tensor)
        scale_rows_(mixing_MN.diagonal(), rows_ND)
        return write_result(result, result, stage)
    device = torch.device("cpu") if exact else rows_ND.device
    mixed_MD = output_buffer(result, (len(mixing_MN), d), device, rows_ND)
    if use_exact_path:
        # On a grid shared by all rows, one huge update would round the others to zero.
        mix_rows(Mixer(mixing_MN, on_grid=not norm_outliers(gram_TT, n, f)), rows_ND, mixed_MD)
    else:
        weights_MN = torch.from_numpy(mixing_MN).to(mixed_MD)
        for span in spans(d, PLAIN_COLUMNS):
            mixed_MD[:, span] = plain_product(weights_MN, rows_ND[:, span].to(mixed_MD.dtype))
    return write_result(mixed_MD, result, stage)


def _norms_gram(rows_ND: RowSource, *, exact: bool) -> Float64s:
    """Check the values, and return an uncentred Gram matrix with only its diagonal filled in."""
    if rows_ND.dtype == torch.float64:  # finite float64 can still exceed MAX_MAGNITUDE
        check_values(rows_ND, ())
    squares_N = row_squares(rows_ND, exact=exact).tolist()
    if not math.isfinite(sum(squares_N)):
        check_values(rows_ND, ())
    gram_TT = np.zeros((len(squares_N) + 1,) * 2)
    for row, square in enumerate(squares_N):
        gram_TT[row, row] = square
    return gram_TT


def _scales_in_place(mixing_NN: Float64s, updates: Tensor) -> bool:
    """Return whether the mixing is diagonal and the updates can be scaled in place."""
    plain = updates.dtype == torch.float32 and updates.is_cpu and updates.is_contiguous()
    diagonal = np.count_nonzero(mixing_NN) == np.count_nonzero(mixing_NN.diagonal())
    return bool(plain and diagonal and not is_lazy(updates))

"""Rules on sparse updates: only columns in which somebody sent a value are ever read.

A column of zeros changes no distance, and every rule answers it with zero. The others are
made dense block by block, so that memory holds the entries and one block.

Shapes: N contributions, D coordinates, U columns that hold a value, E entries, B columns of one
block.
"""

from __future__ import annotations

import torch
from torch import Tensor

from torchbft.primitives.errors import MisuseError
from torchbft.tensors.aggregation.compose import get
from torchbft.tensors.aggregation.rule import AggregationInfo, Rule
from torchbft.tensors.aggregation.validation import SUPPORTED_DTYPES
from torchbft.tensors.exact import MAX_MAGNITUDE


class SparseRows:
    """The U columns of a sparse matrix (N, D) that hold a value, as rows (N, U) read by blocks."""

    def __init__(self, updates_ND: Tensor) -> None:
        coo = isinstance(updates_ND, Tensor) and updates_ND.layout == torch.sparse_coo
        matrix = coo and updates_ND.dim() == updates_ND.sparse_dim() == 2
        if not matrix or updates_ND.dtype not in SUPPORTED_DTYPES:
            raise MisuseError(
                "sparse updates must be a floating-point matrix in COO layout",
                code="invalid-sparse-updates",
                hint="make both axes sparse; torch.stack joins sparse rows",
            )
        entries = updates_ND.detach().coalesce()
        rows_E, coordinates_E = entries.indices()
        _refuse_bad(rows_E, coordinates_E, entries.values())
        self.columns_U, places_E = torch.unique(coordinates_E, return_inverse=True)
        self._places_E, order_E = torch.sort(places_E, stable=True)
        self._rows_E, self._values_E = rows_E[order_E], entries.values()[order_E]
        self.shape = torch.Size((updates_ND.shape[0], len(self.columns_U)))
        self.dtype, self.device = updates_ND.dtype, updates_ND.device

    def __getitem__(self, at: tuple[slice, slice]) -> Tensor:
        """Return rows and columns of unit step."""
        first, last, _ = at[1].indices(self.shape[1])
        edges = self._places_E.new_tensor([first, max(first, last)])
        some = slice(*torch.searchsorted(self._places_E, edges).tolist())
        block_NB = self._values_E.new_zeros(self.shape[0], max(0, last - first))
        block_NB[self._rows_E[some], self._places_E[some] - first] = self._values_E[some]
        return block_NB[at[0]]


def _refuse_bad(rows_E: Tensor, coordinates_E: Tensor, values_E: Tensor) -> None:
    bad_E = ~torch.isfinite(values_E) | (values_E.abs().double() > MAX_MAGNITUDE)
    if bool(bad_E.any()):
        entry = int(bad_E.to(torch.uint8).argmax())
        raise MisuseError(
            f"update {int(rows_E[entry])}: {float(values_E[entry]):.3g} at coordinate"
            f" {int(coordinates_E[entry])}",
            code="non-finite-update",
            hint="drop such updates before aggregating",
        )


def aggregate_sparse(
    rule: Rule | str, updates_ND: Tensor, f: int, *, mode: str = "deterministic"
) -> tuple[Tensor, AggregationInfo]:
    """Aggregate a sparse matrix (N, D) in COO layout, one contribution a row, f of them a liar's.

    Returns a sparse vector (D,), whose entries are where somebody sent one, and what was done. It
    is the result for the dense matrix (up to the rounding of distances, whose blocks differ), on
    the CPU for ``deterministic``. Rules without history and without ``inputs`` only.

    Beware: honest top-k messages hardly overlap, so distances between them say little and a median
    is mostly 0. No rule is robust on them; runs with f > 0 refuse the combination.
    Raises PreconditionError (n and f), MisuseError (layout, dtype, non-finite values, mode).
    """
    rule = get(rule)
    if rule.init(1) or rule.last.inputs:
        raise MisuseError(f"{rule.name} needs state or inputs", code="stateful-rule-unsupported")
    rows = SparseRows(updates_ND)
    result_U, _, info = rule.aggregate(rows, f, {}, mode)
    columns_1U = rows.columns_U.to(result_U.device)[None]
    result_D = torch.sparse_coo_tensor(
        columns_1U, result_U, updates_ND.shape[1:], is_coalesced=True, check_invariants=False
    )
    return result_D, info

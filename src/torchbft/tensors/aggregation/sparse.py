"""Aggregate sparse updates, reading only the columns in which some update has a value.

An all-zero column affects no distance, and every rule maps it to zero. The other columns are
densified block by block, so memory holds only the sparse entries and one block.

Shape suffixes: N updates, D coordinates, U non-empty columns, E sparse entries, B columns of one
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
    """A ``RowSource`` (N, U) over the non-empty columns of a sparse matrix (N, D)."""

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
        _check_finite(rows_E, coordinates_E, entries.values())
        self.columns_U, positions_E = torch.unique(coordinates_E, return_inverse=True)
        self._positions_E, order_E = torch.sort(positions_E, stable=True)
        self._rows_E = rows_E[order_E]
        self._values_E = entries.values()[order_E]
        self.shape = torch.Size((updates_ND.shape[0], len(self.columns_U)))
        self.dtype = updates_ND.dtype
        self.device = updates_ND.device

    def __getitem__(self, at: tuple[slice, slice]) -> Tensor:
        """Return a dense block of consecutive columns."""
        first, last, _ = at[1].indices(self.shape[1])
        edges = self._positions_E.new_tensor([first, max(first, last)])
        entries_slice = slice(*torch.searchsorted(self._positions_E, edges).tolist())
        block_NB = self._values_E.new_zeros(self.shape[0], max(0, last - first))
        block_NB[self._rows_E[entries_slice], self._positions_E[entries_slice] - first] = (
            self._values_E[entries_slice]
        )
        return block_NB[at[0]]


def _check_finite(rows_E: Tensor, coordinates_E: Tensor, values_E: Tensor) -> None:
    bad_E = ~torch.isfinite(values_E)
    if values_E.dtype == torch.float64:  # no other dtype reaches the limit
        bad_E |= values_E.abs() > MAX_MAGNITUDE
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
    """Aggregate sparse updates without densifying them.

    The result equals that for the dense matrix, up to the rounding of distances. Note that no rule
    is robust on top-k updates: honest ones barely overlap, so their distances say little and their
    median is mostly 0. Runs with f > 0 allow them only with ``norm_clipping+mean``.

    Args:
        rule: A rule or its name. It must have neither state nor extra inputs.
        updates_ND: A COO matrix with one update per row.
        f: How many of the updates may be Byzantine.
        mode: ``"deterministic"``, which computes on the CPU, or ``"fast"``.

    Returns:
        A sparse vector (D,) with an entry wherever any update has one, and how each update was
        treated.

    Raises:
        PreconditionError: The rule does not tolerate f of N.
        MisuseError: The rule is not supported, or the layout, dtype, values or mode are invalid.

    Example:
        >>> updates = torch.tensor([[1.0, 0.0, 0.0], [3.0, 0.0, 4.0]]).to_sparse()
        >>> aggregate_sparse("mean", updates, f=0)[0].to_dense()
        tensor([2., 0., 2.])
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

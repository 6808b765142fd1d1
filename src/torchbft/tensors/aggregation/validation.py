"""Validate the dtype, shape, storage and values of updates before a rule reads them.

Shape suffixes: N updates, D coordinates, B columns of one block.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Hashable, Iterable, Sequence

import torch
from torch import Tensor

from torchbft.primitives.errors import MisuseError
from torchbft.tensors.exact import MAX_MAGNITUDE, RowList, RowSource, all_finite, working_dtype
from torchbft.tensors.kernels import is_dense, is_lazy

SUPPORTED_DTYPES = (torch.float32, torch.float64, torch.float16, torch.bfloat16)
COPIED_COLUMNS = 1 << 14
"""A list of vectors up to this length is stacked, which costs no more than reading one block."""


def check_updates(
    updates: Sequence[Tensor], d: int, dtype: torch.dtype | None = None
) -> list[str | None]:
    """Return, for each update, why it cannot be aggregated, or None if it can.

    Each update is checked on its own, so one peer's update never affects the verdict on another's.
    A valid update is a dense float tensor of shape (d,) whose values are finite and at most 2^480
    in magnitude.

    Args:
        updates: One tensor per peer.
        d: The required length.
        dtype: The required dtype. By default any of float16, bfloat16, float32 and float64.

    Example:
        >>> check_updates([torch.ones(2), torch.tensor([1.0, torch.nan])], d=2)
        [None, 'non-finite value at coordinate 1']
    """
    return [_update_error(update, d, dtype) for update in updates]


def _update_error(update: Tensor, d: int, dtype: torch.dtype | None) -> str | None:
    if not is_dense(update):
        return "not a dense tensor"
    if update.dtype not in SUPPORTED_DTYPES or dtype not in (None, update.dtype):
        wanted = "a float dtype" if dtype is None else str(dtype)
        return f"wrong dtype: {update.dtype} instead of {wanted}"
    if tuple(update.shape) != (d,):
        return f"wrong shape: {tuple(update.shape)} instead of ({d},)"
    return _value_error(materialise("update", update))


def _value_error(values: Tensor, first: int = 0) -> str | None:
    if values.numel() == 0:
        return None
    if values.device.type == "cpu":
        block = values.to(working_dtype(values.dtype)).numpy()
        smallest = float(block.min())
        largest = float(block.max())
    else:
        smallest, largest = (float(bound) for bound in torch.aminmax(values))
    if not (math.isfinite(smallest) and math.isfinite(largest)):
        index = int(torch.isfinite(values).logical_not().reshape(-1).to(torch.uint8).argmax())
        return f"non-finite value at coordinate {first + index}"
    if max(largest, -smallest) > MAX_MAGNITUDE:
        return f"out of range: a magnitude above {MAX_MAGNITUDE:.3g}"
    return None


def find_mismatch(kinds: Sequence[Hashable]) -> tuple[int, int] | None:
    """Return the index of the first unusual item and of the first usual one, or None if all agree.

    The most frequent value counts as usual. The first update cannot be the reference, because it
    may be Byzantine.
    """
    counts = Counter(kinds)
    if len(counts) < 2:
        return None
    usual = counts.most_common(1)[0][0]
    return next(row for row, kind in enumerate(kinds) if kind != usual), kinds.index(usual)


def make_not_dense_error(what: str, found: object) -> MisuseError:
    """Build the error for an argument that should have been a dense tensor."""
    kind: object = type(found).__name__
    if isinstance(found, Tensor):
        kind = "a nested tensor" if found.is_nested else found.layout
    if kind is torch.strided:
        hint = "gather sharded or offloaded tensors first"
        reason = "its storage was freed or shrunk, or is on the meta device"
        return MisuseError(f"{what}: {reason}", code="missing-storage", hint=hint)
    return MisuseError(
        f"{what}: expected a dense tensor, got {kind}",
        code="not-dense-tensor",
        hint="convert arrays with torch.as_tensor; pass state dicts to robust.aggregate and"
        " sparse updates to robust.aggregate_sparse",
    )


def check_dense(what: str, found: object) -> None:
    """Raise ``MisuseError`` unless ``found`` is a dense tensor with intact storage."""
    if not is_dense(found):
        raise make_not_dense_error(what, found)


class UncheckedRowList(RowList):
    """A caller's CPU vectors, whose values still have to be checked for NaN and Inf."""


def stack_updates(updates: Sequence[Tensor]) -> Tensor | UncheckedRowList:
    """Turn a list of updates into rows (N, ...). Long CPU vectors are not copied."""
    if not updates:
        raise MisuseError("there are no updates to aggregate", code="no-updates")
    rows = [materialise(f"update {row}", update) for row, update in enumerate(updates)]
    if odd := find_mismatch([(update.shape, update.dtype) for update in updates]):
        raise MisuseError(
            f"update {odd[0]} differs from update {odd[1]} in shape or dtype",
            code="update-mismatch",
            hint="filter the updates with robust.check_updates first",
        )
    like = rows[0]
    long = like.ndim == 1 and len(like) > COPIED_COLUMNS and like.dtype in SUPPORTED_DTYPES
    return (
        UncheckedRowList(rows)
        if long and all(row_D.is_cpu for row_D in rows)
        else torch.stack(rows)
    )


def materialise(what: str, values: Tensor) -> Tensor:
    """Return a detached tensor that NumPy and the C kernels can read, copying it if it is lazy.

    Raises:
        MisuseError: As for ``check_dense``.
    """
    check_dense(what, values)
    if values.requires_grad:
        values = values.detach()
    if is_lazy(values):
        return allocate(values.shape, values.dtype, values.device).copy_(values)
    return values


def has_float64(device: torch.device) -> bool:
    """Return whether a device computes in float64. MPS and some of Intel's GPUs do not."""
    if device.type != "cpu":
        try:
            torch.ones(1, dtype=torch.float64, device=device).add_(1)
        except TypeError, RuntimeError:
            return False
    return True


def allocate(shape: tuple[int, ...], dtype: torch.dtype, device: torch.device) -> Tensor:
    """Return an empty tensor with real storage, or raise ``MisuseError`` if there can be none."""
    found = torch.empty(shape, dtype=dtype, device=device)
    if found.numel() and is_lazy(found):
        hint = "call the rule outside torch.func.functionalize and FakeTensorMode"
        raise MisuseError("new tensors have no storage", code="missing-storage", hint=hint)
    return found


def as_rows(updates: Tensor) -> Tensor:
    """Return updates of shape (N, ...) as a detached matrix (N, D), without checking the values.

    Raises:
        MisuseError: The dtype, the shape or the storage is not supported.
    """
    if updates.dtype not in SUPPORTED_DTYPES:
        raise MisuseError(
            f"cannot aggregate updates of dtype {updates.dtype}",
            code="unsupported-dtype",
            hint="convert them to float32 first",
        )
    rows_ND = materialise("updates", updates)
    shape = updates.shape
    if not shape or shape[0] == 0:
        raise MisuseError(f"updates must have shape (N > 0, ...), got {shape}", code="no-updates")
    if len(shape) != 2:
        rows_ND = rows_ND.reshape(shape[0], shape[1:].numel())
    return rows_ND if rows_ND.stride()[1] else rows_ND.contiguous()  # kernels cannot read stride 0


def check_values(rows_ND: RowSource, history: Iterable[Tensor]) -> None:
    """Raise ``MisuseError`` if the updates or the rule state contain NaN or Inf.

    Other kinds of ``RowSource`` are skipped, because they check each block as it is read.
    """
    if isinstance(rows_ND, Tensor):
        check_finite(rows_ND)
    elif isinstance(rows_ND, UncheckedRowList):
        for row, values_D in enumerate(rows_ND.rows):
            check_finite(values_D[None], first_row=row)
    if not all(map(all_finite, history)):
        raise MisuseError("the rule state contains NaN or Inf", code="non-finite-rule-state")


def check_finite(rows_NB: Tensor, first: int = 0, first_row: int = 0) -> None:
    """Raise ``MisuseError`` with the update and coordinate of the first invalid value, if any.

    A finite float32 sum proves that every value is finite. Values are inspected individually only
    if the sum is not finite, or for float64, whose magnitude is limited as well.

    Args:
        rows_NB: A block of the updates.
        first: The coordinate of the block's first column.
        first_row: The index of the block's first update.
    """
    if rows_NB.dtype != torch.float64 and math.isfinite(rows_NB.sum(dtype=torch.float32)):
        return
    for row, values_B in enumerate(rows_NB if _value_error(rows_NB, first) else (), first_row):
        if (reason := _value_error(values_B, first)) is not None:
            raise MisuseError(
                f"update {row}: {reason}",
                code="non-finite-update",
                hint='robust.aggregate(..., non_finite="absent") drops such updates',
            )

"""What enters a rule: which dtypes, which shapes, and the refusal of anything that is not finite.

Shapes: N contributions, D coordinates.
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
"""A list of vectors up to this length is copied: that is no more than a block."""


def check_updates(
    updates: Sequence[Tensor], d: int, dtype: torch.dtype | None = None
) -> list[str | None]:
    """Say for each update why it may not enter a rule, or None if it may.

    updates: one tensor per contribution; each must be of shape (d,), of a supported float dtype
    (of ``dtype`` when that is given), finite, and at most MAX_MAGNITUDE in absolute value.
    Judges each row for itself: one peer's row never decides about another's.
    """
    return [_refusal(update, d, dtype) for update in updates]


def _refusal(update: Tensor, d: int, dtype: torch.dtype | None) -> str | None:
    if not is_dense(update):
        return "not a dense tensor"
    if update.dtype not in SUPPORTED_DTYPES or dtype not in (None, update.dtype):
        wanted = "a float dtype" if dtype is None else str(dtype)
        return f"wrong dtype: {update.dtype} instead of {wanted}"
    if tuple(update.shape) != (d,):
        return f"wrong shape: {tuple(update.shape)} instead of ({d},)"
    return _not_finite(readable("update", update))


def _not_finite(values: Tensor, first: int = 0) -> str | None:
    if values.numel() == 0:
        return None
    if values.device.type == "cpu":
        block = values.to(working_dtype(values.dtype)).numpy()
        least, most = float(block.min()), float(block.max())
    else:
        least, most = (float(bound) for bound in torch.aminmax(values))
    if not (math.isfinite(least) and math.isfinite(most)):
        place = int(torch.isfinite(values).logical_not().reshape(-1).to(torch.uint8).argmax())
        return f"non-finite value at coordinate {first + place}"
    if max(most, -least) > MAX_MAGNITUDE:
        return f"out of range: a magnitude above {MAX_MAGNITUDE:.3g}"
    return None


def odd_one(kinds: Sequence[Hashable]) -> tuple[int, int] | None:
    """Return the first row that is not of the most frequent kind, and the first that is.

    None if all are alike. The first row is no measure: it may be a liar's.
    """
    counts = Counter(kinds)
    if len(counts) < 2:
        return None
    usual = counts.most_common(1)[0][0]
    return next(row for row, kind in enumerate(kinds) if kind != usual), kinds.index(usual)


def no_tensor(what: str, found: object) -> MisuseError:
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
    """Raise MisuseError unless it is a tensor whose values all lie in memory."""
    if not is_dense(found):
        raise no_tensor(what, found)


class Listed(RowList):
    """A caller's vectors on the CPU, of values not looked at."""


def joined(updates: Sequence[Tensor]) -> Tensor | Listed:
    """Return a list of contributions, all of one shape and dtype, as rows (N, ...): long vectors on
    the CPU where they lie, anything else as a copy."""
    if not updates:
        raise MisuseError("there are no updates to aggregate", code="no-updates")
    rows = [readable(f"update {row}", update) for row, update in enumerate(updates)]
    if odd := odd_one([(update.shape, update.dtype) for update in updates]):
        raise MisuseError(
            f"update {odd[0]} differs from update {odd[1]} in shape or dtype",
            code="update-mismatch",
            hint="filter the updates with robust.check_updates first",
        )
    like = rows[0]
    long = like.ndim == 1 and len(like) > COPIED_COLUMNS and like.dtype in SUPPORTED_DTYPES
    return Listed(rows) if long and all(row_D.is_cpu for row_D in rows) else torch.stack(rows)


def readable(what: str, values: Tensor) -> Tensor:
    """Return values that NumPy and compiled loops can read: without gradient, and copied if they
    are lazy. Raises MisuseError as ``check_dense`` does."""
    check_dense(what, values)
    if values.requires_grad:
        values = values.detach()
    if is_lazy(values):
        return real_memory(values.shape, values.dtype, values.device).copy_(values)
    return values


def real_memory(shape: tuple[int, ...], dtype: torch.dtype, device: torch.device) -> Tensor:
    """Return an empty tensor in the place of a lazy one. Raises MisuseError if all new ones are."""
    found = torch.empty(shape, dtype=dtype, device=device)
    if found.numel() and is_lazy(found):
        hint = "call the rule outside torch.func.functionalize and FakeTensorMode"
        raise MisuseError("new tensors have no storage", code="missing-storage", hint=hint)
    return found


def as_rows(updates: Tensor) -> Tensor:
    """Return updates of shape (N, ...) as a detached (N, D) view or copy, or raise MisuseError.

    Its values are not looked at.
    """
    if updates.dtype not in SUPPORTED_DTYPES:
        raise MisuseError(
            f"cannot aggregate updates of dtype {updates.dtype}",
            code="unsupported-dtype",
            hint="convert them to float32 first",
        )
    rows_ND, shape = readable("updates", updates), updates.shape
    if not shape or shape[0] == 0:
        raise MisuseError(f"updates must have shape (N > 0, ...), got {shape}", code="no-updates")
    if len(shape) != 2:
        rows_ND = rows_ND.reshape(shape[0], shape[1:].numel())
    return rows_ND if rows_ND.stride()[1] else rows_ND.contiguous()  # kernels read along the row


def check_values(rows_ND: RowSource, history: Iterable[Tensor]) -> None:
    """Raise MisuseError if a value is NaN or infinite. Rows read by blocks do it themselves."""
    if isinstance(rows_ND, Tensor):
        refuse_non_finite(rows_ND)
    elif isinstance(rows_ND, Listed):
        for row, values_D in enumerate(rows_ND.rows):
            refuse_non_finite(values_D[None], first_row=row)
    if not all(map(all_finite, history)):
        raise MisuseError("the rule state contains NaN or Inf", code="non-finite-rule-state")


def refuse_non_finite(rows_NB: Tensor, first: int = 0, first_row: int = 0) -> None:
    """Raise MisuseError that names row and coordinate (counted from ``first``) of a bad value.

    A sum of float32 is finite if no value is NaN or infinite, unless it overflows: then, and for
    float64, whose magnitudes are bounded as well, the values are looked at one by one.
    """
    if rows_NB.dtype != torch.float64 and math.isfinite(rows_NB.sum(dtype=torch.float32)):
        return
    for row, values_B in enumerate(rows_NB if _not_finite(rows_NB, first) else (), first_row):
        if (reason := _not_finite(values_B, first)) is not None:
            raise MisuseError(
                f"update {row}: {reason}",
                code="non-finite-update",
                hint='robust.aggregate(..., non_finite="absent") drops such updates',
            )

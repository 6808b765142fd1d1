"""Compare tensors block by block, on scales that come from the auditor's own replay.

A norm over a whole model says little about one embedding row, and a member can inflate it with a
few forged values. So each block has a scale of its own. A block is a row, or ``FLAT_BLOCK`` values
of a tensor whose rows are too short to average rounding errors.

Shape suffixes: B blocks, W values of a block.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Mapping

import torch
from torch import Tensor

from torchbft.features.audit.trainer.snapshots import (
    ROUNDING_ULPS,
    TensorSnapshot,
    kind_of,
    tensor_name,
)
from torchbft.pytorch.round.state_files import TensorForm

BlockSizes = dict[str, Tensor]
"""The root mean square of each block of each tensor, in float64."""

MIN_ROW = 8
FLAT_BLOCK = 64

HEADROOM = 4
"""A scale is at most so many times what it is without a carry."""

CHANGE_ULPS = 2
"""Some 16-bit kernels round a change before they add it. That moves a value that lay on a rounding
boundary by a whole ulp, but the sum of all such differences by only this many ulps of the step."""

FREE_FLIPS = 2
"""A step that moves few values may also have this many differences as large as its largest."""

NARROW_ROUNDING = torch.finfo(torch.bfloat16).eps
"""With 16-bit weights, every block may differ by this share of its change in a step."""

MAX_FLIP = 4
"""A forgiven difference is at most this many times the largest change in the auditor's step."""


def sizes_of(values: Tensor) -> Tensor:
    """Return the root mean square of each block."""
    values = torch.view_as_real(values) if values.is_complex() else values
    values = values.detach().to("cpu", torch.float64)
    if not values.numel():
        return values.flatten()
    if values.dim() > 1 and values[0].numel() >= MIN_ROW:
        parts = [values.flatten(1)]
    else:
        flat = values.flatten()
        whole = max(len(flat) // FLAT_BLOCK - 1, 0) * FLAT_BLOCK  # the last block takes the rest
        parts = [flat[:whole].view(-1, FLAT_BLOCK), flat[None, whole:]]
    return torch.cat([part_BW.square().mean(1).sqrt() for part_BW in parts])


def differences(first: TensorSnapshot, second: TensorSnapshot) -> BlockSizes:
    """Return the sizes of ``first`` minus ``second``, in which a missing tensor counts as zero."""
    return {name: sizes_of(_difference(values, second.get(name))) for name, values in first.items()}


def _difference(values: Tensor, other: Tensor | None) -> Tensor:
    wide = torch.complex128 if values.is_complex() else torch.float64
    if other is None or other.shape != values.shape:
        return values.to(wide)
    # Equal infinities would give NaN.
    return (values.to(wide) - other.to(wide)).where(values != other, 0)


def have_same_forms(claimed: TensorSnapshot, own: TensorSnapshot) -> bool:
    """Return whether two snapshots have the same names, types and shapes."""
    if claimed.keys() != own.keys():
        return False
    return all(TensorForm.of(claimed[name]) == TensorForm.of(own[name]) for name in own)


def floored(scales: BlockSizes) -> BlockSizes:
    """Raise each nonzero scale to the median of its kind.

    Some blocks are zero in exact arithmetic, such as the gradient of a bias before a normalization,
    and hold nothing but rounding errors. A block that is exactly zero must stay so.
    """
    medians = _medians(scales)
    return {
        name: scales_B.where(scales_B == 0, scales_B.clamp(min=medians[kind_of(name)]))
        for name, scales_B in scales.items()
    }


def _medians(scales: BlockSizes) -> dict[str, Tensor]:
    by_kind = defaultdict[str, list[Tensor]](list)
    for name, scales_B in scales.items():
        by_kind[kind_of(name)].append(scales_B[scales_B > 0])
    return {kind: torch.cat(parts).median().nan_to_num(0) for kind, parts in by_kind.items()}


def capped(scales: BlockSizes, fresh: BlockSizes | None) -> BlockSizes:
    """Limit scales by those of a replay without the member's carry, if there is one.

    A forged carry can inflate any scale: of unused rows, which then set the median, or of a block
    in use, through one huge value. ``fresh`` has only what the assigned batches put into a block.
    """
    if fresh is None:
        return scales
    medians = _medians(fresh)
    limited = {}
    for name, scales_B in scales.items():
        limit = medians.get(kind_of(name), scales_B.new_zeros(()))
        if name in fresh and fresh[name].shape == scales_B.shape:
            limit = fresh[name].clamp(min=limit)
        limited[name] = scales_B.minimum(HEADROOM * limit)
    return limited


def step_scales(after: TensorSnapshot, before: TensorSnapshot) -> BlockSizes:
    """Return how much a step changed each block, with the floor of ``floored``."""
    return floored(differences(after, before))


def block_numbers(values: Tensor) -> Tensor:
    """Return the block of each value of a real tensor, in its shape."""
    count = values.numel()
    is_by_row = values.dim() > 1 and values[0].numel() >= MIN_ROW
    width = values[0].numel() if is_by_row else FLAT_BLOCK
    numbers = torch.arange(count, device=values.device) // width
    return numbers.clamp(max=max(count // width - 1, 0)).view(values.shape)


def worst_ratio(errors: Mapping[str, Tensor], scales: Mapping[str, Tensor]) -> float:
    """Return the largest error of a block relative to its scale. NaN counts as infinite."""
    worst = 0.0
    for name, errors_B in errors.items():
        ratios_B = (errors_B / scales[name].nan_to_num(0, 0)).where(errors_B != 0, 0)
        if ratios_B.numel():
            worst = max(worst, float(ratios_B.nan_to_num(math.inf, math.inf).max()))
    return worst


def without_rounding(
    claimed: TensorSnapshot, own: TensorSnapshot, before: TensorSnapshot, *, is_rare: bool
) -> TensorSnapshot:
    """Return ``claimed`` with the auditor's values where the two differ only by a step's rounding.

    Args:
        claimed: The member's state after the step.
        own: The auditor's, with the same forms.
        before: The state that both started from.
        is_rare: Both steps had the same gradient, so few 16-bit values can differ.
    """
    by_kind = defaultdict[str, list[str]](list)
    for name, values in own.items():
        if values.is_floating_point() and values.numel():
            by_kind[kind_of(name)].append(name)
    result = dict(claimed)
    for names in by_kind.values():
        differing = [name for name in names if not torch.equal(claimed[name], own[name])]
        if not differing:
            continue
        largest, total = _extent(_difference(own[name], before.get(name)) for name in names)
        narrow = [name for name in differing if is_narrow(own[name])]
        _, flipped = _extent(_difference(claimed[name], own[name]) for name in narrow)
        budget = FREE_FLIPS * largest + CHANGE_ULPS * NARROW_ROUNDING * total
        for name in differing:
            if is_rare and flipped > budget and name in narrow:
                continue
            eps = torch.finfo(own[name].dtype).eps
            change = _difference(own[name], before.get(name)).abs()
            allowed = ROUNDING_ULPS * eps * (own[name].double().abs() + change)
            if name in narrow:
                allowed = eps * (own[name].double().abs() + CHANGE_ULPS * change)
            error = _difference(claimed[name], own[name]).abs()
            is_rounding = error <= allowed.clamp(max=MAX_FLIP * largest)
            if is_rare and name in narrow:
                is_rounding &= _has_few_flips(name, error, own, before, largest)
            result[name] = own[name].where(is_rounding, claimed[name])
    return result


def _has_few_flips(
    name: str, error: Tensor, own: TensorSnapshot, before: TensorSnapshot, largest: float
) -> Tensor:
    """Return for each value whether its block differs no more than rounding makes likely.

    A block that the step has left alone, with its gradient and its state, may not differ at all.
    """
    numbers = block_numbers(error)

    def sums(values: Tensor) -> Tensor:
        return torch.bincount(numbers.flatten(), values.double().nan_to_num(0).abs().flatten())

    related = (tensor for tensor in own if tensor_name(tensor) == tensor_name(name))
    changes_B = {
        candidate: sums(_difference(own[candidate], before.get(candidate)))
        for candidate in related
        if own[candidate].shape == error.shape and own[candidate].is_floating_point()
    }
    flips_B = FREE_FLIPS + sums(torch.ones_like(error)).sqrt() / 2
    budgets_B = flips_B * largest + CHANGE_ULPS * NARROW_ROUNDING * changes_B[name]
    is_active_B = torch.stack([*changes_B.values()]).any(0)
    return (is_active_B & (sums(error) <= budgets_B))[numbers]


def is_narrow(values: Tensor) -> bool:
    """Return whether a tensor holds floating-point values of at most 16 bits."""
    return values.is_floating_point() and values.dtype.itemsize <= 2


def _extent(changes: Iterable[Tensor]) -> tuple[float, float]:
    """Return the largest finite magnitude, and the sum of all."""
    largest = 0.0
    total = 0.0
    for change in changes:
        sizes = change.nan_to_num(0, 0, 0).abs()
        largest = max(largest, float(sizes.max()))
        total += float(sizes.sum())
    return largest, total

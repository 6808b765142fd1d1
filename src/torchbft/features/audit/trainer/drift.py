"""Measure how far a member's round is from its replay, from the payload and the carry's sketch.

Shape suffixes: D parameter values, T values of one tensor.
"""

from __future__ import annotations

import math
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor

from torchbft.features.audit.trainer import blocks, reachable, snapshots
from torchbft.features.audit.trainer import carry as carries
from torchbft.features.audit.trainer.audited_round import AuditedRound
from torchbft.features.audit.trainer.opening import Subject
from torchbft.features.audit.trainer.sketches import block_scales, sketch_errors
from torchbft.features.audit.trainer.snapshots import (
    BUFFER,
    RESIDUAL,
    ROUNDED,
    WEIGHT,
    TensorSnapshot,
)
from torchbft.tensors.compression.lowbit import LowBitCodec
from torchbft.tensors.compression.quantiser import QUANTISERS
from torchbft.tensors.layout import StateLayout
from torchbft.tensors.update import Update

FAR_DRIFT = 0.02
"""A round that is further from its replay, in any block, passes only once all of its steps have."""


class Drift(NamedTuple):
    """The largest relative difference of the updates, the buffers and the kinds in the carries.

    Attributes:
        whole: By their Euclidean norms, as they were before they were quantised.
        block: In the worst block.
    """

    whole: float
    block: float

    def is_within(self, tolerance: float) -> bool:
        """Return whether the round matches its replay."""
        return self.whole <= tolerance and self.block <= max(tolerance, FAR_DRIFT)


class FreshScales(NamedTuple):
    """The scales of a round that was replayed without a carry. See ``blocks.capped``."""

    update: blocks.BlockSizes
    carry: blocks.BlockSizes

    @staticmethod
    def of(work: AuditedRound, payload: bytes | memoryview) -> FreshScales:
        """On rank 0: measure such a replay, once it has finished."""
        layout = work.start.state.layout
        update = work.codec.decode(payload, layout)
        _, scales = _block_errors(work, update.layout or layout, update, update)
        return FreshScales(scales, block_scales(work.carry, layout.format))


def measure_drift(
    work: AuditedRound,
    subject: Subject,
    claimed: memoryview,
    own: bytes | memoryview,
    gradient_norm: float,
    fresh: FreshScales | None,
) -> Drift:
    """On rank 0: compare a member's round with a finished replay.

    Args:
        work: The replay.
        subject: The round.
        claimed: The member's payload.
        own: The replay's.
        gradient_norm: That of an honest gradient.
        fresh: Limits the scales. None if the carry can be trusted.
    """
    state = subject.state
    theirs = work.codec.decode(claimed, state.layout)
    ours = work.codec.decode(own, state.layout)
    if theirs.layout != ours.layout:
        return Drift(math.inf, math.inf)
    layout = ours.layout or state.layout
    start = {BUFFER: layout.gather("float_buffer", state.value)}
    found = [_buffer_drift(theirs, ours, start)]
    carry, codec_loss = _expected_carry(work.carry, layout, theirs, ours)
    error = snapshots.distance({"": theirs.parameters_D}, {"": ours.parameters_D}, {})
    excess, scales = _block_errors(work, layout, theirs, ours)
    block_error = blocks.worst_ratio(excess, _units(fresh.update if fresh else None, scales))
    found.append(Drift(carries.drift(error, codec_loss), block_error))
    if work.sketch:
        notes = subject.notes
        units = partial(_units, fresh.carry if fresh else None)
        by_kind = sketch_errors(notes.sketch, carry, notes.digest, layout.format, units)
        for kind, errors in by_kind.items():
            # A residual counts relative to the update, of which it may be a tiny part.
            share = codec_loss if kind == RESIDUAL and codec_loss else 1.0
            found.append(Drift(*(share * carries.drift(x, carries.BFLOAT16_LOSS) for x in errors)))
    inflation = _inflation(work, subject.whole_carry, layout, ours, gradient_norm)
    return Drift(*(max(column) and max(column) * inflation for column in zip(*found, strict=True)))


def _units(fresh: blocks.BlockSizes | None, scales: blocks.BlockSizes) -> blocks.BlockSizes:
    return blocks.capped(blocks.floored(scales), fresh)


def _buffer_drift(theirs: Update, ours: Update, start: TensorSnapshot) -> Drift:
    claimed = _buffers(theirs)
    own = _buffers(ours)
    errors = blocks.differences(claimed, own)
    block_error = blocks.worst_ratio(errors, blocks.step_scales(own, start))
    return Drift(snapshots.distance(claimed, own, start), block_error)


def _block_errors(
    work: AuditedRound, layout: StateLayout, theirs: Update, ours: Update
) -> tuple[blocks.BlockSizes, blocks.BlockSizes]:
    """Return how much worse the member's payload encodes each block, and that block's scale.

    Honest payloads differ by a whole level where a value lies between two, but then both are as
    good. A value that a sparse payload leaves out stays in the residual, and is no error.
    """
    errors = {}
    scales = {}
    for spec, place in layout.group("parameter"):
        claimed_T = theirs.parameters_D[place].double()
        residual_T = _residual(work.carry, spec.name)
        total_T = ours.parameters_D[place].double()
        if residual_T is None:
            excess_T = claimed_T - total_T
        else:
            total_T = total_T + residual_T
            excess_T = ((claimed_T - total_T).abs() - residual_T.abs()).clamp(min=0)
            excess_T /= 2  # a difference d can make the nearest level 2d worse
            if work.codec.name not in (*QUANTISERS, "compact"):  # those send every value
                excess_T = excess_T.where(claimed_T != 0, 0)
        errors[WEIGHT + spec.name] = blocks.sizes_of(excess_T.view(spec.shape))
        scales[WEIGHT + spec.name] = blocks.sizes_of(total_T.view(spec.shape))
    return errors, scales


def _inflation(
    work: AuditedRound,
    carried: TensorSnapshot,
    layout: StateLayout,
    ours: Update,
    gradient_norm: float,
) -> float:
    """Return by how much the carried state is larger than usual, and so makes errors look small."""

    def progress(name: str) -> Tensor:
        change_T = ours.parameters_D[layout.slices[name]].clone()
        if (after_T := _residual(work.carry, name)) is not None:
            change_T += after_T
        if (before_T := _residual(carried, name)) is not None:
            codec = work.codec
            decay = codec.decay_of(name, layout) if isinstance(codec, LowBitCodec) else 1.0
            change_T -= decay * before_T
        return change_T

    sizes = [(reachable.average_norm(carried), reachable.USUAL_AVERAGE * gradient_norm)]
    if residual_norm := reachable.kind_norm(carried, RESIDUAL):
        progress_norm = reachable.norm(progress(spec.name) for spec, _ in layout.group("parameter"))
        sizes.append((residual_norm, reachable.USUAL_RESIDUAL * progress_norm))
    ratios = [size / usual if usual else math.inf for size, usual in sizes if size]
    return max([1.0, *ratios])


def _residual(carry: TensorSnapshot, name: str) -> Tensor | None:
    found = carry.get(f"{ROUNDED}{RESIDUAL}/{name}")
    return None if found is None else found.to("cpu", torch.float32)


def _buffers(update: Update) -> TensorSnapshot:
    return {BUFFER: update.float_buffers_B, "integer/": update.int_buffers_I}


def _expected_carry(
    own: TensorSnapshot, layout: StateLayout, theirs: Update, ours: Update
) -> tuple[TensorSnapshot, float]:
    """Return the carry that goes with the member's payload, and the codec's relative error.

    That error is the residual's norm relative to the update's, and at most 1.
    """
    carry = dict(own)
    norms = []
    for name, place in layout.slices.items():
        key = f"{ROUNDED}{RESIDUAL}/{name}"
        if key in carry:
            # What the member's payload lacks must be in its residual.
            carry[key] = carry[key] + (ours.parameters_D[place] - theirs.parameters_D[place])
            norms.append(float(carry[key].norm()))
    update_norm = float(ours.parameters_D.norm()) or 1.0
    return carry, min(math.hypot(*norms) / update_norm, 1.0)

"""From one agreed state to the next: the pure function that peers, verifier and simulator share.

Shape suffixes: N contributions in order of peer id, D parameter values, B float buffer values,
I integer buffer values, V BatchNorm variances.

Only parameters meet the aggregation rule and the outer optimizer. Float buffers are a group of
their own: a running variance in the thousands would otherwise decide every distance, and an outer
momentum would drive it below zero. Each group is pooled per coordinate:

* float buffers by the mean of what is left after dropping the f largest and f smallest values;
* BatchNorm variances as second moments about the pooled mean m: the same trimmed mean of
  var_i + (mean_i − m)². Without liars and trimming that is the variance of the union of the peers'
  data, (1/n) Σ (var_i + mean_i²) − m², but no term cancels, so it is never negative;
* integers by the median (of an even number: the mean of the middle two, rounded down).

Sums are taken in float64 in one order, values sorted first: the same bits on every CPU.

In a version 2 state a tensor moves only if more than f updates contain it, so f members cannot move
a tensor that the others froze. An update that lacks a moving tensor counts as having left it
unchanged. A tensor that does not move keeps its values and loses its outer momentum.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

import torch
from torch import Tensor

from torchbft.primitives.errors import MisuseError, PreconditionError
from torchbft.primitives.ids import PeerId
from torchbft.tensors.aggregation import Rule
from torchbft.tensors.compression.reader import PayloadReader
from torchbft.tensors.exact import refuse_flushed_subnormals, spans, sum_in_order
from torchbft.tensors.layout import AGREED_DTYPES, StateLayout
from torchbft.tensors.outer import OuterOptimizer, OuterSGD
from torchbft.tensors.state import AgreedState
from torchbft.tensors.tensor_file import evict_tensor
from torchbft.tensors.update import WRONG_SHAPE, Update, update_error
from torchbft.tensors.update_rows import UpdateRows, buffer_rows
from torchbft.tensors.workspace import pooled_empty

STEP_VALUES = 1 << 17
"""Values of one block of the outer step: its temporaries fit a core's cache."""


@dataclass(frozen=True)
class LedgerFields:
    """The fields of the next state that the ledger alone decides."""

    round: int
    inner_step: int
    pass_index: int
    cursor: int
    membership_digest: bytes
    credit_digest: bytes


@dataclass(frozen=True)
class Advanced:
    """What the rule made of each contribution; for reports, no part of the state."""

    weights: Mapping[PeerId, float]
    refused_by_norm: tuple[PeerId, ...]
    norms: Mapping[PeerId, float]


def advance(
    state: AgreedState,
    updates: Sequence[tuple[PeerId, Update | PayloadReader]],
    *,
    rule: Rule,
    f: int,
    outer: OuterOptimizer,
    ledger: LedgerFields,
) -> tuple[AgreedState, Advanced]:
    """Apply one round's accepted set, given in any order, to the state it was trained from.

    ``f`` is how many of these contributions may come from liars: the fault model's f less those
    already excluded by evidence. Raises PreconditionError when the rule or the buffers cannot work
    with so many, MisuseError on a duplicate or an update that ``check`` refuses: the decoder and
    the ledger have excluded both.
    """
    refuse_flushed_subnormals("advance")
    ordered = _ordered(updates, state.layout, f)
    peers = [peer for peer, _ in ordered]
    rows = [(update, update.layout or state.layout) for _, update in ordered]
    moving = _moving_part(state, [layout for _, layout in rows], f)
    layout = moving.layout
    gradient_D, rule_state, info = rule.aggregate(
        UpdateRows(rows, layout),
        f,
        dict(moving.rule_state),
        mode="deterministic",
        out=pooled_empty(layout.parameter_count, moving.parameters_D),
    )
    parameters_D, momentum_D = _outer_step(moving, gradient_D, outer)
    moved = AgreedState(
        layout,
        parameters_D,
        pool_float_buffers(list(buffer_rows("float_buffer", rows, moving)), layout, f),
        integer_median(buffer_rows("int_buffer", rows, moving)),
        momentum_D,
        rule_state,
        ledger.round,
        ledger.inner_step,
        ledger.pass_index,
        ledger.cursor,
        ledger.membership_digest,
        ledger.credit_digest,
        state.initial_values,
    )
    after = moved if moving is state else _with_resting(moved, state)
    return after, Advanced(
        dict(zip(peers, info.weights_N, strict=True)),
        tuple(peers[row] for row in info.refused_by_norm),
        dict(zip(peers, info.norms_N, strict=True)),
    )


def _moving_part(state: AgreedState, layouts: Sequence[StateLayout], f: int) -> AgreedState:
    """The state with only the tensors that move in this round."""
    if state.layout.version == 1:
        return state
    senders = Counter(name for layout in layouts for name in layout.slices)
    return state.select({name for name, count in senders.items() if count > f})


def _with_resting(moved: AgreedState, before: AgreedState) -> AgreedState:
    """Add the tensors that were trained earlier and did not move in this round."""
    resting = before.trained() - moved.layout.slices.keys()
    if not resting:
        return moved
    layout = moved.layout.select(resting | moved.layout.slices.keys())
    parameters_D, float_buffers_B, int_buffers_I = (
        layout.gather(kind, lambda name: (before if name in resting else moved).value(name))
        for kind in AGREED_DTYPES
    )
    return replace(
        moved,
        layout=layout,
        parameters_D=parameters_D,
        float_buffers_B=float_buffers_B,
        int_buffers_I=int_buffers_I,
        outer_momentum_D=layout.realign(moved.outer_momentum_D, moved.layout),
        rule_state={k: layout.realign(v, moved.layout) for k, v in moved.rule_state.items()},
    )


def _outer_step(
    state: AgreedState, gradient_D: Tensor, outer: OuterOptimizer
) -> tuple[Tensor, Tensor]:
    """New parameters and momentum. SGD is elementwise, so it runs in blocks and overwrites the
    gradient with the parameters."""
    if type(outer) is not OuterSGD:
        return outer.step(state.parameters_D, state.outer_momentum_D, gradient_D)
    momentum_D = pooled_empty(len(gradient_D), gradient_D)
    for span in spans(len(gradient_D), STEP_VALUES):
        old = state.parameters_D[span], state.outer_momentum_D[span]
        gradient_D[span], momentum_D[span] = outer.step(*old, gradient_D[span])
        for block in old:
            evict_tensor(block)
    return gradient_D, momentum_D


def _ordered(
    updates: Sequence[tuple[PeerId, Update | PayloadReader]], layout: StateLayout, f: int
) -> list[tuple[PeerId, Update | PayloadReader]]:
    if f < 0 or len(updates) <= 2 * f:
        raise PreconditionError(
            f"a round needs n > 2f updates, got n={len(updates)}, f={f}", code="too-few-updates"
        )
    ordered = sorted(updates, key=lambda item: item[0])
    if len({peer for peer, _ in ordered}) != len(ordered):
        raise MisuseError("a peer has more than one update", code="duplicate-update")
    for peer, update in ordered:
        reason = update_error(update, layout) if isinstance(update, Update) else None
        if update.layout is not None and update.layout.architecture != layout.architecture:
            reason = WRONG_SHAPE
        if reason is not None:
            raise MisuseError(f"the update of {peer} is invalid: {reason}", code="invalid-update")
    return ordered


def pool_float_buffers(rows: Sequence[Tensor], layout: StateLayout, f: int) -> Tensor:
    """One value per float buffer entry from n > 2f rows (float32 B each), f of them lies."""
    if layout.float_buffer_count == 0:
        return torch.zeros(0)
    rows_NB = torch.stack(list(rows)).to(torch.float64)
    mean_places_V, variance_places_V = layout.moments
    pooled_B = _trimmed_mean(rows_NB, f)
    offsets_NV = rows_NB[:, mean_places_V] - pooled_B[mean_places_V]
    moments_NV = rows_NB[:, variance_places_V] + offsets_NV * offsets_NV
    pooled_B[variance_places_V] = _trimmed_mean(moments_NV, f)
    return pooled_B.to(torch.float32)


def _trimmed_mean(rows_NB: Tensor, f: int) -> Tensor:
    """Mean of the n − 2f middle values of each column (Yin et al. 2018, definition 2)."""
    positive_zero_NB = rows_NB + 0.0  # a sort may leave −0 and +0 in either order
    kept_MB = positive_zero_NB.sort(dim=0).values[f : len(rows_NB) - f]
    return torch.from_numpy(sum_in_order(kept_MB.numpy(), axis=0)) / len(kept_MB)


def integer_median(rows_NI: Tensor) -> Tensor:
    """Median of each column (int64 N × I); between two middle values, their floored mean."""
    if rows_NI.numel() == 0:
        return rows_NI.new_zeros(rows_NI.shape[1])
    sorted_NI = rows_NI.sort(dim=0).values
    low_I, high_I = sorted_NI[(len(rows_NI) - 1) // 2], sorted_NI[len(rows_NI) // 2]
    return (low_I & high_I) + ((low_I ^ high_I) >> 1)  # their sum could overflow

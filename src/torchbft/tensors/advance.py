"""Compute the next agreed state from a round's updates.

``advance`` is a pure function that the node, the offline verifier and the simulator all call. Its
sums run in float64 in a fixed order, so the result is bitwise identical on every CPU.

Only parameters go through the aggregation rule and the outer optimizer. Buffers stay out of both: a
running variance in the thousands would dominate every distance, and outer momentum could drive it
negative. They are pooled per coordinate instead:

* Float buffers: the trimmed mean, without the f largest and the f smallest values.
* BatchNorm variances: the trimmed mean of var_i + (mean_i − m)², where m is the pooled mean.
  Without attackers or trimming this equals the variance of the union of the peers' data, (1/n) Σ
  (var_i + mean_i²) − m². No term cancels, so the result is never negative.
* Integer buffers: the median. For an even count, the mean of the middle two, rounded down.

In a version 2 state a tensor moves only if more than f updates contain it, so f members cannot move
a tensor that the others froze. An update that omits a moving tensor counts as no change. A tensor
that does not move keeps its values and loses its outer momentum.

Payloads of the ``mask`` codec move only the round's part of the parameters, the momentum and the
rule's state. Payloads of ``sparseloco`` are clipped chunk by chunk if f > 0. Both must be passed as
readers, from ``codec.read`` or ``codec.open``.

Shape suffixes: N updates in order of peer id, M updates left after trimming, D parameter values, P
values of a mask's part, B float buffer values, I integer buffer values, V BatchNorm variances.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TypeVar

import torch
from torch import Tensor

from torchbft.primitives.errors import MisuseError, PreconditionError
from torchbft.primitives.ids import PeerId
from torchbft.tensors.aggregation import AggregationInfo, Rule, RuleState
from torchbft.tensors.compression.mask import MaskReader, part_rows
from torchbft.tensors.compression.reader import PayloadReader
from torchbft.tensors.compression.sparseloco import SparseLoCoReader, clipped_rows
from torchbft.tensors.exact import refuse_flushed_subnormals, spans, sum_in_order
from torchbft.tensors.layout import StateLayout
from torchbft.tensors.outer import OuterOptimizer, OuterSGD
from torchbft.tensors.short_updates import aggregate_by_steps
from torchbft.tensors.state import AgreedState
from torchbft.tensors.tensor_file import STREAMED_VALUES, evict_tensor
from torchbft.tensors.update import WRONG_SHAPE, Update, update_error
from torchbft.tensors.update_rows import UpdateRows, buffer_rows
from torchbft.tensors.workspace import pooled_empty

STEP_VALUES = 1 << 17
"""Block size of the outer step, chosen so that its temporaries fit in a core's cache."""

_Reader = TypeVar("_Reader", bound=PayloadReader)


@dataclass(frozen=True)
class LedgerFields:
    """The fields of the next ``AgreedState`` that the ledger determines.

    Attributes:
        round: The number of the next round.
        inner_step: Total inner steps of all rounds that counted.
        pass_index: The data epoch.
        cursor: Samples consumed in the current data epoch.
        membership_digest: The ledger's 32-byte digest of the membership.
        credit_digest: The ledger's 32-byte digest of the members' credit.
        steps: Each member's inner steps in the round, or empty if all took the same number.
    """

    round: int
    inner_step: int
    pass_index: int
    cursor: int
    membership_digest: bytes
    credit_digest: bytes
    steps: Mapping[str, int] = field(default_factory=dict)


@dataclass(frozen=True)
class Advanced:
    """How the rule treated each peer's update. For reporting only; not part of the state.

    Attributes:
        weights: Each update's effective share of the aggregate.
        refused_by_norm: Peers whose update was dropped for being too far from the median.
        norms: The Euclidean norm of each update.
    """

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
    """Apply one round's accepted updates to the state that they were trained from.

    Args:
        state: The agreed state at the start of the round. It is not modified.
        updates: (peer, update) pairs in any order.
        rule: The aggregation rule for the parameters.
        f: How many of these updates may be Byzantine: the run's f minus the peers that evidence has
            already excluded.
        outer: The outer optimizer.
        ledger: The counters and digests of the next state.

    Returns:
        The next state, and how the rule treated each update.

    Raises:
        PreconditionError: n <= 2f, or the rule's own precondition does not hold.
        MisuseError: A peer appears twice, or an update fails ``update_error``. In a run, the ledger
            and the decoder rule out both.

    Example:
        >>> from torchbft import robust
        >>> model = torch.nn.Linear(2, 1, bias=False)
        >>> _ = torch.nn.init.zeros_(model.weight)
        >>> state = AgreedState.initial(model)
        >>> buffers = state.float_buffers_B, state.int_buffers_I
        >>> sent = {"a": 1.0, "b": 2.0, "c": 1000.0}  # c is Byzantine
        >>> updates = [(peer, Update(torch.full((2,), x), *buffers)) for peer, x in sent.items()]
        >>> ledger = LedgerFields(1, 1, 0, 0, bytes(32), bytes(32))
        >>> state, _ = advance(
        ...     state, updates, rule=robust.get("median"), f=1, outer=OuterSGD(0.5), ledger=ledger
        ... )
        >>> state.round, state.parameters_D
        (1, tensor([-1., -1.]))
    """
    refuse_flushed_subnormals("advance")
    ordered = _validate_and_sort(updates, state.layout, f)
    peers = [peer for peer, _ in ordered]
    rows = [(update, update.layout or state.layout) for _, update in ordered]
    moving = _select_moving(state, [layout for _, layout in rows], f)
    layout = moving.layout
    steps = [ledger.steps[peer] for peer in peers if ledger.steps]
    if masked := _readers(MaskReader, ordered):
        turn = state.inner_step // max(ledger.inner_step - state.inner_step, 1)
        parameters_D, momentum_D, rule_state, info = _step_part(
            moving, *part_rows(masked, layout, turn, f), rule, f, outer, steps
        )
    else:
        sparse = _readers(SparseLoCoReader, ordered)
        gradient_D, rule_state, info = aggregate_by_steps(
            rule,
            clipped_rows(sparse, layout, f) if sparse and f else UpdateRows(rows, layout),
            f,
            dict(moving.rule_state),
            steps,
            pooled_empty(layout.parameter_count, moving.parameters_D),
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
    if moving is not state:  # keep the tensors that were trained earlier but did not move now
        moved = moved.select(state.trained() | layout.slices.keys(), source=state)
    return moved, Advanced(
        dict(zip(peers, info.weights_N, strict=True)),
        tuple(peers[row] for row in info.refused_by_norm),
        dict(zip(peers, info.norms_N, strict=True)),
    )


def _readers(
    kind: type[_Reader], updates: Sequence[tuple[PeerId, Update | PayloadReader]]
) -> list[_Reader]:
    """Return the updates if they are readers of this kind, or else an empty list."""
    readers = [update for _, update in updates if isinstance(update, kind)]
    if 0 < len(readers) < len(updates):
        raise MisuseError(
            f"only {len(readers)} of {len(updates)} updates are a {kind.__name__}",
            code="invalid-update",
            hint="encode every update with the run's codec, and pass codec.read(payload, layout)",
        )
    return readers


def _step_part(
    state: AgreedState,
    positions_P: Tensor,
    rows_NP: UpdateRows,
    rule: Rule,
    f: int,
    outer: OuterOptimizer,
    steps: Sequence[int],
) -> tuple[Tensor, Tensor, RuleState, AggregationInfo]:
    """Aggregate and step at some positions. Return parameters, momentum, rule state and info."""
    history = {key: values_D[positions_P] for key, values_D in state.rule_state.items()}
    gradient_P, history, info = aggregate_by_steps(rule, rows_NP, f, history, steps)
    rule_state = {key: _copy(state.rule_state[key]) for key in history}
    for key, values_P in history.items():
        rule_state[key][positions_P] = values_P
    parameters_D, momentum_D = _copy(state.parameters_D), _copy(state.outer_momentum_D)
    size = len(positions_P)
    for span in spans(size, STEP_VALUES if type(outer) is OuterSGD else max(size, 1)):
        at = positions_P[span]
        parameters_D[at], momentum_D[at] = outer.step(
            parameters_D[at], momentum_D[at], gradient_P[span]
        )
    return parameters_D, momentum_D, rule_state, info


def _copy(values_D: Tensor) -> Tensor:
    """Copy a vector block by block, so that a mapped one is never resident as a whole."""
    copy_D = pooled_empty(len(values_D), values_D)
    for span in spans(len(values_D), STREAMED_VALUES):
        copy_D[span] = values_D[span]
        evict_tensor(values_D[span])
    return copy_D


def _select_moving(state: AgreedState, layouts: Sequence[StateLayout], f: int) -> AgreedState:
    """Return the state restricted to the tensors that move in this round."""
    if state.layout.version == 1:
        return state
    senders = Counter(name for layout in layouts for name in layout.slices)
    return state.select({name for name, count in senders.items() if count > f})


def _outer_step(
    state: AgreedState, gradient_D: Tensor, outer: OuterOptimizer
) -> tuple[Tensor, Tensor]:
    """Return the new parameters and momentum.

    ``OuterSGD`` is elementwise, so it runs in blocks and reuses ``gradient_D`` for the parameters.
    """
    if type(outer) is not OuterSGD:
        return outer.step(state.parameters_D, state.outer_momentum_D, gradient_D)
    momentum_D = pooled_empty(len(gradient_D), gradient_D)
    for span in spans(len(gradient_D), STEP_VALUES):
        old = state.parameters_D[span], state.outer_momentum_D[span]
        gradient_D[span], momentum_D[span] = outer.step(*old, gradient_D[span])
        for block in old:
            evict_tensor(block)
    return gradient_D, momentum_D


def _validate_and_sort(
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
    """Pool the peers' float buffers as described in the module docstring.

    Args:
        rows: One float32 vector (B,) per peer. There must be more than 2f.
        layout: Locates the BatchNorm means and variances in a vector.
        f: How many of the vectors may be Byzantine.

    Returns:
        The pooled buffers, float32 (B,).
    """
    if layout.float_buffer_count == 0:
        return torch.zeros(0)
    rows_NB = torch.stack(list(rows)).to(torch.float64)
    mean_indices_V, variance_indices_V = layout.moments
    pooled_B = _trimmed_mean(rows_NB, f)
    offsets_NV = rows_NB[:, mean_indices_V] - pooled_B[mean_indices_V]
    moments_NV = rows_NB[:, variance_indices_V] + offsets_NV * offsets_NV
    pooled_B[variance_indices_V] = _trimmed_mean(moments_NV, f)
    return pooled_B.to(torch.float32)


def _trimmed_mean(rows_NB: Tensor, f: int) -> Tensor:
    """Return the mean of the n − 2f middle values of each column (Yin et al. 2018, def. 2)."""
    positive_zero_NB = rows_NB + 0.0  # a sort may leave −0 and +0 in either order
    kept_MB = positive_zero_NB.sort(dim=0).values[f : len(rows_NB) - f]
    return torch.from_numpy(sum_in_order(kept_MB.numpy(), axis=0)) / len(kept_MB)


def integer_median(rows_NI: Tensor) -> Tensor:
    """Return the median of each column.

    Args:
        rows_NI: An int64 matrix with one row per peer.

    Returns:
        int64 (I,). For an even number of rows, the mean of the middle two, rounded down.
    """
    if rows_NI.numel() == 0:
        return rows_NI.new_zeros(rows_NI.shape[1])
    sorted_NI = rows_NI.sort(dim=0).values
    low_I, high_I = sorted_NI[(len(rows_NI) - 1) // 2], sorted_NI[len(rows_NI) // 2]
    return (low_I & high_I) + ((low_I ^ high_I) >> 1)  # low + high could overflow

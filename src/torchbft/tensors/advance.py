"""Compute the next agreed state from a round's updates.

``aggregate_round`` and ``step_stream`` are pure functions, of which the second yields the next
state in blocks. The node writes them to shared memory or to its checkpoint, and ``advance``
collects them for the offline verifier. Sums run in float64 in a fixed order, so the result is
bitwise identical on every CPU, and for any number of threads.

Only parameters go through the aggregation rule and the outer optimizer. Buffers stay out of both: a
running variance in the thousands would dominate every distance, and outer momentum could drive it
negative. They are pooled per coordinate instead:

* Float buffers: the trimmed mean, without the f largest and the f smallest values. With f = 0 and
  member weights, the weighted mean.
* BatchNorm variances: the trimmed mean of var_i + (mean_i − m)², where m is the pooled mean.
  Without attackers or trimming this equals the variance of the union of the peers' data, (1/n) Σ
  (var_i + mean_i²) − m². No term cancels, so the result is never negative.
* Integer buffers: the median. For an even count, the mean of the middle two, rounded down.

From version 2 on, a tensor moves only if more than f updates contain it, so f members cannot move a
tensor that the others froze. An update that omits a moving tensor counts as no change. A tensor
that does not move keeps its values and loses its outer momentum.

In version 3, an update that omits a tensor but marks it as idle counts towards those f + 1.
Followers, the parameters that change without being trained, take no outer step: their changes are
pooled like buffers. The vectors of spectral norm are fitted to the new weights.

In version 8, the state's moving averages then follow the new model; see ``decays``. The state
also keeps a ``track_record``, which can leave a member out of the next round.

Payloads of ``mask`` and ``sparseloco`` must be passed as readers, from ``codec.read`` or
``codec.open``; see ``parameter_step``.

Shape suffixes: N updates in order of peer id, M updates left after trimming, D parameter values, B
float buffer values, I integer buffer values, V BatchNorm variances, P values that were sent.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from statistics import median_low

import torch
from torch import Tensor

from torchbft.primitives.errors import MisuseError, PreconditionError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.shares import capped_weights
from torchbft.tensors.aggregation import Rule
from torchbft.tensors.compression.reader import PayloadReader
from torchbft.tensors.decays import agreed_decays
from torchbft.tensors.exact import refuse_flushed_subnormals, spans, sum_in_order
from torchbft.tensors.files.state_file import RULE, MemberRecord, RoundStatistics, StateHeader
from torchbft.tensors.files.tensor_file import evict_tensor
from torchbft.tensors.layout import StateLayout, TensorSpec
from torchbft.tensors.matrix.columns import Columns
from torchbft.tensors.matrix.update_rows import buffer_rows
from torchbft.tensors.outer import OuterOptimizer
from torchbft.tensors.state import AgreedState
from torchbft.tensors.step.averages import AverageStep
from torchbft.tensors.step.exclusion import opposed_authors, unread_authors
from torchbft.tensors.step.outer_step import OuterStep
from torchbft.tensors.step.parameter_step import RoundUpdates
from torchbft.tensors.step.round_aggregate import (
    Advanced,
    AggregateCodec,
    RoundAggregate,
    moving_buffers,
)
from torchbft.tensors.step.spectral_norm import fit_singular_vectors_, singular_vector_names
from torchbft.tensors.step.state_stream import (
    MOMENTUM,
    VALUES,
    BlockJob,
    BlockMemory,
    StateStream,
    TensorBlock,
    TensorJobs,
)
from torchbft.tensors.step.track_record import (
    next_records,
    opposed_members,
    rounded_standings,
    symptoms,
)
from torchbft.tensors.threads import JOB_VALUES, Jobs
from torchbft.tensors.update import WRONG_SHAPE, Update, update_error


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
        weights: The run file's ``member_weights``, or empty.
        left_out: The authors of the updates that screening has left out. These are at most f, or
            else all, and the model then stays as it is.
    """

    round: int
    inner_step: int
    pass_index: int
    cursor: int
    membership_digest: bytes
    credit_digest: bytes
    steps: Mapping[str, int] = field(default_factory=dict)
    weights: Mapping[str, int] = field(default_factory=dict)
    left_out: tuple[str, ...] = ()


def advance(
    state: AgreedState,
    updates: Sequence[tuple[PeerId, Update | PayloadReader]],
    *,
    rule: Rule,
    f: int,
    outer: OuterOptimizer,
    ledger: LedgerFields,
    rounding: AggregateCodec | None = None,
    bounds_tensors: bool = False,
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
        rounding: In a run with light members, rounds the aggregate before the outer step.
        bounds_tensors: Clip the updates in each tensor, as a run on private data does.

    Returns:
        The next state, and how the rule treated each update.

    Raises:
        PreconditionError: n <= 2f, or the rule's own precondition does not hold.
        MisuseError: A peer appears twice, or an update fails ``update_error``. In a run, the ledger
            and the decoder rule out both.

    Example:
        >>> from torchbft import robust
        >>> from torchbft.tensors.outer import OuterSGD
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
    aggregate = aggregate_round(
        state, updates, rule=rule, f=f, outer=outer, ledger=ledger, bounds_tensors=bounds_tensors
    )
    if rounding is not None:
        aggregate = rounding.decode(rounding.encode(aggregate), state)
    return step_stream(state, aggregate, outer, ledger).collect(), aggregate.advanced


def aggregate_round(
    state: AgreedState,
    updates: Sequence[tuple[PeerId, Update | PayloadReader]],
    *,
    rule: Rule,
    f: int,
    outer: OuterOptimizer,
    ledger: LedgerFields,
    bounds_tensors: bool = False,
) -> RoundAggregate:
    """Do the first half of ``advance``. The result no longer reads the updates."""
    refuse_flushed_subnormals("advance")
    read = read_round(state, updates, rule=rule, f=f, ledger=ledger, bounds_tensors=bounds_tensors)
    peers = read.peers
    moving, followers = read.moving_tensors()
    parameters, statistics, info = read.aggregate(moving, outer)
    advanced = Advanced(
        {peers[row]: info.weights_N[row] for row in read.kept},
        tuple(peers[row] for row in info.refused_by_norm),
        {peers[row]: info.norms_N[row] for row in read.kept},
    )
    if state.layout.format.has_track_record and read.kept:
        whole = read
        if len(peers) < len(updates):
            whole = read_round(state, updates, rule=rule, f=f, ledger=ledger, reads_all=True)
        records = next_records(
            state.statistics.records,
            whole.peers,
            whole.sent_gram(moving),
            f,
            ledger.steps,
            whole.edited_peers(moving),
        )
        statistics = RoundStatistics(statistics.agreement, statistics.norms, records)
        opposed = set(whole.peers).difference(peers, ledger.left_out)
        advanced = replace(_with_records(advanced, records, opposed), sample=whole.sample(moving))
    return RoundAggregate(
        moving,
        parameters,
        read.pool(state.layout.select(followers)) if followers else None,
        pooled_buffers(read, moving),
        statistics,
        advanced,
        # Also the updates that screening leaves out count here, so that most are honest.
        agreed_decays([update.layout.decays if update.layout else () for _, update in updates]),
    )


def _with_records(
    advanced: Advanced, records: Sequence[MemberRecord], opposed: Collection[PeerId]
) -> Advanced:
    """Add the symptoms, and the updates that the track record left out, with estimated norms."""
    typical = median_low(advanced.norms.values())
    norms = {PeerId(x.name): x.size * typical for x in records if x.name in opposed}
    return Advanced(
        {**advanced.weights, **dict.fromkeys(norms, 0.0)},
        advanced.refused_by_norm,
        {**advanced.norms, **norms},
        (*symptoms(records),),
        rounded_standings(records),
    )


def read_round(
    state: AgreedState,
    updates: Sequence[tuple[PeerId, Update | PayloadReader]],
    *,
    rule: Rule,
    f: int,
    ledger: LedgerFields,
    bounds_tensors: bool = False,
    reads_all: bool = False,
) -> RoundUpdates:
    """Validate a round's updates, and return those that its step reads, or all of them."""
    ordered = _validate_and_sort(updates, state.layout, f)
    if not reads_all:
        authors = [peer for peer, _ in ordered]
        opposed = opposed_members(state.statistics.records)
        unread = {
            *unread_authors(authors, ledger.left_out, f),
            *opposed_authors(authors, opposed, ledger.left_out, rule, f),
        }
        ordered = [(peer, update) for peer, update in ordered if peer not in unread]
    peers = [peer for peer, _ in ordered]
    weights = [*capped_weights(ledger.weights, peers, f).values()] if ledger.weights else []
    return RoundUpdates(
        state,
        ordered,
        rule,
        f,
        ledger.inner_step,
        ledger.steps,
        weights,
        ledger.left_out,
        bounds_tensors=bounds_tensors,
    )


def step_stream(
    state: AgreedState, aggregate: RoundAggregate, outer: OuterOptimizer, ledger: LedgerFields
) -> StateStream:
    """Do the second half of ``advance``: take the outer step as the next state is consumed."""
    refuse_flushed_subnormals("advance")
    layout = state.layout
    moving = aggregate.moving
    followers = aggregate.followers
    if moving is not layout or followers:  # keep the tensors that were trained earlier
        changed = {*moving.slices, *(followers[0].places if followers else ())}
        layout = layout.select(state.trained() | changed)
    rule_state = aggregate.parameters.rule_state
    parts = _NextTensors(
        state,
        moving,
        OuterStep(state, aggregate.parameters, outer),
        followers,
        aggregate.buffers,
        (MOMENTUM, *(RULE + key for key in rule_state)),
    )
    counters = ledger.round, ledger.inner_step, ledger.pass_index, ledger.cursor
    digests = ledger.membership_digest, ledger.credit_digest
    averages = AverageStep(state, aggregate.decays)
    return StateStream(
        StateHeader(layout, counters, *digests, aggregate.statistics, averages.updates),
        {key: values_P.dtype for key, values_P in rule_state.items()},
        state.initial_values,
        lambda jobs: averages.extend(parts.jobs(layout, jobs)),
    )


@dataclass(frozen=True, eq=False)
class _NextTensors:
    """The sources of the next state's tensors. See ``RoundAggregate`` for the other attributes.

    Attributes:
        state: The state before the round.
        step: Moves the trained parameters.
        histories: The vectors of the momentum and of the rule's state.
    """

    state: AgreedState
    moving: StateLayout
    step: OuterStep
    followers: tuple[Columns, Tensor] | None
    buffers: AgreedState
    histories: tuple[str, ...]

    def jobs(self, layout: StateLayout, jobs: Jobs) -> TensorJobs:
        """Yield what ``layout`` stores. The buffers come last: some depend on the new weights."""
        normalized = (
            singular_vector_names(self.moving) if layout.format.fits_singular_vectors else {}
        )
        for spec in sorted(layout.tensors, key=lambda spec: spec.kind != "parameter"):
            if spec.name not in self.moving.slices:
                still = partial(self._not_stepped, spec, self.state.value(spec.name))
                yield spec, (partial(still, span) for span in spans(spec.size, JOB_VALUES))
            elif spec.kind != "parameter":
                values = self.buffers.value(spec.name)
                yield (
                    spec,
                    [_giving(TensorBlock(VALUES[spec.kind], spec, slice(0, spec.size), values))],
                )
            elif spec.name in normalized:
                yield spec, self._normalized(spec, normalized[spec.name])
            else:
                yield spec, self.step.jobs(spec, jobs)

    def _normalized(self, spec: TensorSpec, vectors: list[str]) -> Iterator[BlockJob]:
        """Compute on this thread, so that the vectors are fitted before their own jobs start."""
        weight = torch.empty(spec.shape, dtype=torch.float32, device="cpu")
        for block in self.step.blocks(spec):
            if block.vector == VALUES["parameter"]:
                weight.view(-1)[block.span] = block.values_B
            yield _giving(block._replace(values_B=block.values_B.clone()))
        fit_singular_vectors_(weight, *map(self.buffers.value, vectors))

    def _not_stepped(
        self, spec: TensorSpec, values: Tensor, span: slice, _: BlockMemory
    ) -> Iterator[TensorBlock]:
        """Yield a follower or a tensor that does not move. Neither has momentum or rule state."""
        block = values[span].to(self.state.flat(spec.kind).dtype)
        if self.followers and spec.name in self.followers[0].places:
            columns, change_P = self.followers
            block = block - columns.scatter(change_P, spec, span)
        yield TensorBlock(VALUES[spec.kind], spec, span, block)
        evict_tensor(values[span])
        for vector in self.histories if spec.kind == "parameter" else ():
            yield TensorBlock(vector, spec, span, torch.zeros_like(block))


def _giving(block: TensorBlock) -> BlockJob:
    return lambda _: [block]


def pooled_buffers(updates: RoundUpdates, moving: StateLayout) -> AgreedState:
    """Return a state that stores only the buffers that move, with their new values."""
    before = moving_buffers(updates.state, moving)
    floats_NB = buffer_rows("float_buffer", updates.rows, before)
    floats_B = pool_float_buffers(list(floats_NB), before.layout, updates.f, updates.weights)
    integers_I = integer_median(buffer_rows("int_buffer", updates.rows, before))
    return replace(before, float_buffers_B=floats_B, int_buffers_I=integers_I)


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


def pool_float_buffers(
    rows: Sequence[Tensor], layout: StateLayout, f: int, weights: Sequence[int] = ()
) -> Tensor:
    """Pool the peers' float buffers as described in the module docstring.

    Args:
        rows: One float32 vector (B,) per peer. There must be more than 2f.
        layout: Locates the BatchNorm means and variances in a vector.
        f: How many of the vectors may be Byzantine.
        weights: Each vector's weight, if they differ. They apply only with f = 0.

    Returns:
        The pooled buffers, float32 (B,).
    """
    if layout.float_buffer_count == 0:
        return torch.zeros(0)
    rows_NB = torch.stack(list(rows)).to(torch.float64)
    mean_indices_V, variance_indices_V = layout.moments
    pooled_B = _trimmed_mean(rows_NB, f, weights)
    offsets_NV = rows_NB[:, mean_indices_V] - pooled_B[mean_indices_V]
    moments_NV = rows_NB[:, variance_indices_V] + offsets_NV * offsets_NV
    pooled_B[variance_indices_V] = _trimmed_mean(moments_NV, f, weights)
    return pooled_B.to(torch.float32)


def _trimmed_mean(rows_NB: Tensor, f: int, weights: Sequence[int]) -> Tensor:
    """Return the mean of the n − 2f middle values of each column (Yin et al. 2018, def. 2)."""
    if not f and len(set(weights)) > 1:
        total = sum(weights)
        shares_N = torch.tensor([weight / total for weight in weights], dtype=torch.float64)
        return torch.from_numpy(sum_in_order((rows_NB * shares_N[:, None]).numpy(), axis=0))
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
    low_I = sorted_NI[(len(rows_NI) - 1) // 2]
    high_I = sorted_NI[len(rows_NI) // 2]
    return (low_I & high_I) + ((low_I ^ high_I) >> 1)  # low + high could overflow

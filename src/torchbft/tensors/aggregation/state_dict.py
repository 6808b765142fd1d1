"""Aggregate state dicts and streams of blocks, for training loops that do not use a node.

Shape suffixes: N updates, D coordinates, B columns of one block.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import reduce
from itertools import product
from typing import Any

import numpy as np
import torch
from torch import Tensor

from torchbft.primitives.errors import MisuseError, PreconditionError
from torchbft.tensors.aggregation.compose import get
from torchbft.tensors.aggregation.rows import Parameters, Rows
from torchbft.tensors.aggregation.rule import AggregationInfo, Rule, RuleState
from torchbft.tensors.aggregation.sorting_network import as_block, order_statistics
from torchbft.tensors.aggregation.validation import (
    SUPPORTED_DTYPES,
    check_dense,
    check_updates,
    find_mismatch,
)
from torchbft.tensors.exact import Float64s, RowSource, spans

Groups = str | int | Sequence[Sequence[str]]
"""How ``aggregate`` groups the entries; see its argument ``per``."""
VECTOR = "vector"
"""The name of the group of all entries, and of the only entry of a bare tensor."""


@dataclass(frozen=True)
class Outcome:
    """The result of ``aggregate``.

    Attributes:
        parameters: The aggregate, with the same keys as the updates.
        state: The rule's next state, by group. Pass it to the next call.
        info: How the rule treated each update, by group. An absent peer has weight 0.
        absent: The peers whose updates were dropped for NaN or Inf, with the reason.
        peers: The peer ids, in the order that ``info`` uses.
    """

    parameters: dict[str, Tensor]
    state: dict[str, RuleState]
    info: dict[str, AggregationInfo]
    absent: dict[Any, str]
    peers: tuple[Any, ...]


@torch.no_grad()
def aggregate(
    rule: Rule | str,
    updates: Tensor | Sequence[Parameters | Tensor] | Mapping[Any, Parameters | Tensor],
    f: int,
    *,
    per: Groups = VECTOR,
    state: Mapping[str, RuleState] | None = None,
    inputs: Mapping[str, Parameters | Tensor] | None = None,
    mode: str = "deterministic",
    out: Mapping[str, Tensor] | None = None,
    non_finite: str = "refuse",
) -> Outcome:
    """Aggregate state dicts with the same keys and shapes, up to f of them Byzantine.

    Entries are concatenated in the key order that most peers use, so honest peers must agree on it.
    Each result has the widest dtype that was sent for it, and stays on its device. Integer entries,
    such as BatchNorm's counter, bypass the rule and take the lower median.

    Args:
        rule: A rule or its name.
        updates: A list of updates, or a mapping from peer ids to updates. A mapping is read in
            sorted order, so neither rounding nor ties depend on the order of arrival. A bare tensor
            is treated as ``{"vector": tensor}``.
        f: How many of the updates may be Byzantine.
        per: The groups that the rule runs on separately. ``"vector"`` is one group of all entries,
            and ``"layer"`` one group per entry. An integer splits the vector into blocks of that
            many coordinates, and lists of names define the groups explicitly. The rule bounds the
            error of each group, and may select different updates in each.
        state: ``Outcome.state`` from the previous call, for a stateful rule. A group's key is
            ``"vector"``, the name of its first entry, or ``"start:stop"``.
        inputs: The rule's extra inputs, each shaped like an update: ``{"root": gradients}`` for
            ``fltrust``, or ``{"own": update}`` for ``nna``.
        mode: ``"deterministic"`` or ``"fast"``; see ``Rule.__call__``.
        out: Tensors that receive the result, by name. They are written after all groups have
            succeeded, and may belong to one of the updates.
        non_finite: What to do with an update that contains NaN or Inf. ``"refuse"`` raises an
            error. ``"absent"`` drops the update and lowers f by one.

    Returns:
        The aggregate, the rule's next state, and how each update was treated.

    Raises:
        PreconditionError: The rule does not tolerate f of these updates, or more than f of them
            would have to be dropped.
        MisuseError: The keys, shapes, dtypes or values of the updates are invalid, or another
            argument does not match them.

    Example:
        >>> updates = {
        ...     "alice": {"weight": torch.tensor([1.0, 4.0])},
        ...     "bob": {"weight": torch.tensor([2.0, 3.0])},
        ...     "mallory": {"weight": torch.tensor([1e9, -1e9])},
        ... }
        >>> aggregate("median", updates, f=1).parameters
        {'weight': tensor([2., 3.])}
    """
    rule = get(rule)
    if non_finite not in ("refuse", "absent"):
        raise MisuseError(
            f'non_finite must be "refuse" or "absent", got {non_finite!r}', code="invalid-option"
        )
    by_peer = _validate_updates(updates)
    absent = _absent_peers(by_peer, f) if non_finite == "absent" else {}
    present = [update for peer, update in by_peer.items() if peer not in absent]
    rule.check(n=len(present), f=f - len(absent))
    outcome = Outcome({}, {}, {}, absent, (*by_peer,))
    like = present[0]

    supplied = {name: _as_entries(update) for name, update in (inputs or {}).items()}
    _check_inputs(supplied, like)

    def run(key: str, rows: RowSource, names: Sequence[str], span: slice) -> Tensor:
        given = {name: _rows_of([update], names)[:, span][0] for name, update in supplied.items()}
        before = _group_state(rule, state, key, given)
        result_D, outcome.state[key], info = rule.aggregate(rows, f - len(absent), before, mode)
        outcome.info[key] = _expand_info(info, outcome)
        return result_D

    per = int(per) if isinstance(per, np.integer) else per
    try:
        found = _run_groups(present, per, run)
    except MisuseError:  # report a peer and an entry instead of a row index
        for peer, name, reason in _find_non_finite(by_peer) if non_finite == "refuse" else ():
            raise MisuseError(
                f"update {peer}: {reason}",
                where=name,
                code="non-finite-update",
                hint='non_finite="absent" drops such updates',
            ) from None
        raise
    for name, values in like.items():
        entries = [update[name] for update in present]
        piece = found[name].view(values.shape) if name in found else _lower_median(entries)
        sent = reduce(torch.promote_types, (x.dtype for x in entries))
        outcome.parameters[name] = _saturating_cast(piece, sent) if out is None else piece
    if out is not None:
        _write_out(outcome.parameters, out)
    return outcome


def _run_groups(
    updates: Sequence[Parameters],
    per: Groups,
    run: Callable[[str, RowSource, Sequence[str], slice], Tensor],
) -> dict[str, Tensor]:
    """Return the flat result of each float entry, in the dtype of its group."""
    found: dict[str, Tensor] = {}
    for key, names in _groups(updates[0], per).items():
        rows = _rows_of(updates, names)
        sizes = [updates[0][name].numel() for name in names]
        blocks = spans(rows.shape[1], per) if isinstance(per, int) else ()
        parts = [run(f"{span.start}:{span.stop}", rows[:, span], names, span) for span in blocks]
        result_D = torch.cat(parts) if parts else run(key, rows, names, slice(None))
        found |= zip(names, torch.split(result_D, sizes), strict=True)
    return found


def _validate_updates(updates: Any) -> dict[Any, Parameters]:
    """Check that the updates match each other, and return them as dicts sorted by peer id."""
    given = updates if isinstance(updates, Mapping) else dict(enumerate(updates))
    try:
        peers = sorted(given)
    except TypeError as error:
        raise MisuseError(f"peer ids must be sortable: {error}", code="invalid-option") from None
    rows = [_as_entries(given[peer]) for peer in peers]
    if not any(rows):
        raise MisuseError("there are no updates to aggregate", code="no-updates")

    def check_same(what: str, kinds: list[Any]) -> None:
        if odd := find_mismatch(kinds):
            raise MisuseError(
                f"update {peers[odd[0]]} differs from update {peers[odd[1]]} in {what}",
                code="update-mismatch",
            )

    check_same("its keys", [frozenset(update) for update in rows])
    for name in rows[0]:
        entries: list[Any] = [update[name] for update in rows]
        for peer, values in zip(peers, entries, strict=True):
            check_dense(f"update {peer}: {name}", values)
        check_same(f"the shape of {name}", [values.shape for values in entries])
        check_same(
            f"the dtype of {name}", [x.dtype in SUPPORTED_DTYPES or x.dtype for x in entries]
        )
    # Use the majority's key order, so that an attacker cannot permute the rule's state.
    orders = [tuple(update) for update in rows]
    order = orders[odd[1] if (odd := find_mismatch(orders)) else 0]
    return {
        peer: {name: update[name] for name in order}
        for peer, update in zip(peers, rows, strict=True)
    }


def _as_entries(update: Parameters | Tensor) -> Parameters:
    return update if isinstance(update, Mapping) else {VECTOR: update}


def _check_inputs(inputs: Mapping[str, Parameters], like: Parameters) -> None:
    """Raise ``MisuseError`` unless each input has all the float entries of an update."""
    for (key, entries), (name, values) in product(inputs.items(), like.items()):
        if values.is_floating_point() and getattr(entries.get(name), "shape", None) != values.shape:
            raise MisuseError(
                f"inputs[{key!r}] needs an entry {name!r} of shape {tuple(values.shape)}",
                code="missing-rule-input",
            )


def _find_non_finite(by_peer: Mapping[Any, Parameters]) -> Iterator[tuple[Any, str, str]]:
    """Yield (peer, entry name, reason) for the first invalid entry of each update."""
    for peer, update in by_peer.items():
        for name, values in update.items():
            if values.dtype not in SUPPORTED_DTYPES:
                continue
            if reason := check_updates([values.reshape(-1)], values.numel())[0]:
                yield peer, name, reason
                break


def _absent_peers(by_peer: Mapping[Any, Parameters], f: int) -> dict[Any, str]:
    """Return the peers whose updates must be dropped, with the reasons."""
    found = {peer: f"{name}: {reason}" for peer, name, reason in _find_non_finite(by_peer)}
    if found and len(found) > f:
        raise PreconditionError(
            f"{len(found)} updates contain NaN or Inf, more than f={f}: {list(found)}",
            code="too-many-non-finite",
        )
    return found


def _group_state(
    rule: Rule, state: Mapping[str, RuleState] | None, key: str, given: RuleState
) -> RuleState | None:
    """Return a group's rule state merged with the inputs, or None for the initial state."""
    names = [name for name in rule.init(1) if name not in given]
    if not names or not (state or rule.last.inputs):
        return given or None
    if not (isinstance(state, Mapping) and isinstance(state.get(key), Mapping) and state[key]):
        raise MisuseError(
            f"{rule.name} requires {', '.join(names)} for group {key!r}",
            code="missing-rule-input",
            hint=f"inputs={{{names[0]!r}: update}}" if rule.last.inputs else "state=outcome.state",
        )
    return {**state[key], **given}


def _expand_info(info: AggregationInfo, outcome: Outcome) -> AggregationInfo:
    """Reindex ``info`` to include the absent peers, with weight 0 and an infinite norm."""
    indices = [index for index, peer in enumerate(outcome.peers) if peer not in outcome.absent]
    weights_N = [0.0] * len(outcome.peers)
    norms_N = [torch.inf] * len(outcome.peers)
    for index, weight, norm in zip(indices, info.weights_N, info.norms_N, strict=True):
        weights_N[index] = weight
        norms_N[index] = norm
    return AggregationInfo(weights_N, tuple(indices[row] for row in info.refused_by_norm), norms_N)


def _lower_median(entries: list[Tensor]) -> Tensor:
    """Return the lower median of integer tensors, without converting them to floats."""
    rank = (len(entries) - 1) // 2
    block_NB = torch.stack(entries).view(len(entries), entries[0].numel())
    (median_B,) = order_statistics(as_block(block_NB), rank, rank + 1)
    return torch.as_tensor(median_B).clone().view(entries[0].shape)


def _saturating_cast(values: Tensor, dtype: torch.dtype) -> Tensor:
    """Cast a result to its entry's dtype, clamping to the largest finite value."""
    found = values.to(dtype)
    return found.nan_to_num_() if found is not values and dtype in SUPPORTED_DTYPES else found


def _write_out(parameters: dict[str, Tensor], out: Mapping[str, Tensor]) -> None:
    """Copy the results to ``out``, after checking that all of them fit."""
    for name, values in parameters.items():
        to = out.get(name)
        if to is None or to.shape != values.shape or not torch.can_cast(values.dtype, to.dtype):
            wanted = f"{values.dtype} of shape {tuple(values.shape)}"
            raise MisuseError(f"out[{name!r}] must be able to hold {wanted}", code="invalid-out")
        check_dense(f"out: {name}", to)
    parameters |= {
        name: out[name].copy_(_saturating_cast(values, out[name].dtype))
        for name, values in parameters.items()
    }


def _rows_of(updates: Sequence[Parameters], names: Sequence[str]) -> RowSource:
    """Return the named entries as rows: in place on the CPU, concatenated on other devices."""
    chosen = [{name: update[name] for name in names} for update in updates]
    if next(iter(chosen[0].values())).device.type == "cpu":
        return Rows.of(chosen)
    flat = [
        torch.cat([values.detach().reshape(-1) for values in update.values()]) for update in chosen
    ]
    return torch.stack(flat)


def _groups(like: Parameters, per: Groups) -> dict[str, Sequence[str]]:
    """Return the names in each group, excluding integer entries."""
    integers = {name for name, x in like.items() if not (x.is_floating_point() or x.is_complex())}
    names = [name for name in like if name not in integers]
    if not names:
        raise MisuseError("the updates have no floating-point entry", code="no-updates")
    if per == VECTOR or (isinstance(per, int) and per > 0):
        return {VECTOR: names}
    listed = [[name] for name in names] if per == "layer" else per
    groups = [
        [name for name in group if name not in integers]
        for group in (listed if isinstance(listed, Iterable) else ())
    ]
    if sorted(name for group in groups for name in group) != sorted(names):
        raise MisuseError(
            f"per={per!r} does not cover each entry exactly once",
            code="invalid-option",
            hint='use "vector", "layer", a block length, or lists of names',
        )
    return {group[0]: group for group in groups if group}


def stream(
    rule: Rule | str,
    blocks: Iterable[Tensor] | Callable[[], Iterable[Tensor]],
    *,
    n: int,
    f: int,
    mode: str = "deterministic",
) -> Iterator[Tensor]:
    """Aggregate updates that arrive as consecutive blocks of columns.

    Args:
        rule: A rule or its name. It must have neither state nor extra inputs.
        blocks: Tensors (N, B). Rules that use distances read them twice, and so need a list or a
            function that returns the same blocks on each call. For a coordinate-wise rule an
            iterator is enough.
        n: The number of updates, N.
        f: How many of the updates may be Byzantine.
        mode: ``"deterministic"`` or ``"fast"``; see ``Rule.__call__``.

    Yields:
        The aggregate (B,) of each block.

    Raises:
        PreconditionError: The rule does not tolerate f of n. No block has been read then.
        MisuseError: The rule is not supported, a block is invalid, or the two passes differ in
            length.

    Example:
        >>> updates = torch.tensor([[1.0, 2.0, 3.0], [1.0, 2.0, 3.0], [9.0, 9.0, 9.0]])
        >>> list(stream("median", updates.split(2, dim=1), n=3, f=1))
        [tensor([1., 2.]), tensor([3.])]
    """
    rule = get(rule)
    if rule.init(1) or rule.last.inputs:
        raise MisuseError(f"{rule.name} needs state or inputs", code="stateful-rule-unsupported")
    rule.check(n=n, f=f)
    lengths: list[int] = []

    def one_pass() -> Iterator[Tensor]:
        lengths.append(0)
        for block_NB in blocks() if callable(blocks) else blocks:
            check_dense("a block", block_NB)
            if (rows := len(block_NB) if block_NB.ndim else 0) != n:
                raise MisuseError(
                    f"a block has {rows} rows, expected n={n}", code="update-mismatch"
                )
            lengths[-1] += block_NB.numel() // n
            yield block_NB
        if lengths[-1] != lengths[0]:
            raise MisuseError(
                f"{rule.name} reads the blocks twice, but got {lengths[0]} columns, then"
                f" {lengths[1]}",
                code="stream-not-repeatable",
                hint="pass a list, or a function that returns a new iterator on each call",
            )

    gram_NN: Float64s | None = None
    if rule.last.reads_gram(rule.stages):
        for block_NB in one_pass():
            part_NN = rule.partial_gram(block_NB, mode=mode)
            gram_NN = part_NN if gram_NN is None or part_NN is None else gram_NN + part_NN
        if gram_NN is None:
            return
    plan = rule.plan_for(gram_NN, n=n, f=f)
    for block_NB in one_pass():
        yield rule.combine_slice(plan, block_NB, mode=mode)

"""Rules on dictionaries of parameters and on streams of blocks, for a loop without node or keys.

Shapes: N contributions, B columns of one block.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import reduce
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
    odd_one,
)
from torchbft.tensors.exact import Float64s, RowSource, spans

Groups = str | int | Sequence[Sequence[str]]
"""``"vector"``: all entries as one vector; ``"layer"``: each entry by itself; a number: blocks of
so many coordinates of that vector; or lists of names."""
VECTOR = "vector"
"""Names the group of all entries, and the one entry of an update that is a bare tensor."""


@dataclass(frozen=True)
class Outcome:
    """What ``aggregate`` gives: parameters by name; history and info by group; why peers were left
    out; and the peers in the order in which info tells of them, the absent with weight 0."""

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
    """Aggregate dictionaries of tensors with the same names and shapes, f of them a liar's.

    rule: as ``get`` gives it, or its name. updates: a list, or a mapping from peer ids, which is
    read in their sorted order, so that neither bits nor ties depend on who came first. A bare
    tensor stands for ``{"vector": tensor}``. per: the rule runs once for each group. A rule by
    layer bounds the error of each layer and may follow different rows in each. state: what the
    last call's outcome held, by group (``"vector"``, its first name, or ``"start:stop"``).
    inputs: what a rule needs of the caller, each like an update: ``{"root": gradients}`` for
    ``fltrust``, ``{"own": update}`` for ``nna``. out: tensors to write to, by name, once all
    groups are done; they may be one of the updates.
    non_finite: ``"refuse"`` raises MisuseError for NaN and infinity;
    ``"absent"`` leaves such a row out and counts it among the f, so that the rule runs on the rest
    with one liar less.
    Entries stand in the order that most peers give them, so honest ones must agree on it. They come
    back in the widest dtype that was sent, on their device. Those of whole numbers, as BatchNorm's
    counter, are part of no group and take the lower median.
    Raises PreconditionError (n and f), MisuseError (names, shapes, dtypes, state, out).
    """
    rule = get(rule)
    if non_finite not in ("refuse", "absent"):
        raise MisuseError(
            f'non_finite must be "refuse" or "absent", got {non_finite!r}', code="invalid-option"
        )
    by_peer = _by_peer(updates)
    absent = _absent(by_peer, f) if non_finite == "absent" else {}
    present = [one for peer, one in by_peer.items() if peer not in absent]
    rule.check(n=len(present), f=f - len(absent))
    outcome, like = Outcome({}, {}, {}, absent, (*by_peer,)), present[0]

    supplied = {name: _alike(name, one, like) for name, one in (inputs or {}).items()}

    def run(key: str, rows: RowSource, names: Sequence[str], span: slice) -> Tensor:
        given = {name: _rows_of([one], names)[:, span][0] for name, one in supplied.items()}
        before = _state_of(rule, state, key, given)
        result_D, outcome.state[key], info = rule.aggregate(rows, f - len(absent), before, mode)
        outcome.info[key] = _of_all_peers(info, outcome)
        return result_D

    per = int(per) if isinstance(per, np.integer) else per
    try:
        found = _by_groups(present, per, run)
    except MisuseError:  # a rule knows rows and coordinates, not peers and entries
        for peer, name, reason in _no_numbers(by_peer) if non_finite == "refuse" else ():
            raise MisuseError(
                f"update {peer}: {reason}",
                where=name,
                code="non-finite-update",
                hint='non_finite="absent" drops such updates',
            ) from None
        raise
    for name, values in like.items():
        entries = [one[name] for one in present]
        piece = found[name].view(values.shape) if name in found else _lower_median(entries)
        sent = reduce(torch.promote_types, (x.dtype for x in entries))
        outcome.parameters[name] = _narrowed(piece, sent) if out is None else piece
    if out is not None:
        _write(outcome.parameters, out)
    return outcome


def _by_groups(
    updates: Sequence[Parameters],
    per: Groups,
    run: Callable[[str, RowSource, Sequence[str], slice], Tensor],
) -> dict[str, Tensor]:
    """Return the flat result of each float entry, in the dtype of its group."""
    found: dict[str, Tensor] = {}
    for key, names in _groups(updates[0], per).items():
        rows, sizes = _rows_of(updates, names), [updates[0][name].numel() for name in names]
        blocks = spans(rows.shape[1], per) if isinstance(per, int) else ()
        parts = [run(f"{span.start}:{span.stop}", rows[:, span], names, span) for span in blocks]
        result_D = torch.cat(parts) if parts else run(key, rows, names, slice(None))
        found |= zip(names, torch.split(result_D, sizes), strict=True)
    return found


def _by_peer(updates: Any) -> dict[Any, Parameters]:
    """Return dictionaries that fit each other, in order of peer id."""
    given = updates if isinstance(updates, Mapping) else dict(enumerate(updates))
    try:
        peers = sorted(given)
    except TypeError as error:
        raise MisuseError(f"peer ids must be sortable: {error}", code="invalid-option") from None
    rows = [
        one if isinstance(one, Mapping) else {VECTOR: one} for one in map(given.__getitem__, peers)
    ]
    if not any(rows):
        raise MisuseError("there are no updates to aggregate", code="no-updates")

    def alike(what: str, kinds: list[Any]) -> None:
        if odd := odd_one(kinds):
            raise MisuseError(
                f"update {peers[odd[0]]} differs from update {peers[odd[1]]} in {what}",
                code="update-mismatch",
            )

    alike("its keys", [frozenset(one) for one in rows])
    for name in rows[0]:
        entries: list[Any] = [one[name] for one in rows]
        for peer, values in zip(peers, entries, strict=True):
            check_dense(f"update {peer}: {name}", values)
        alike(f"the shape of {name}", [values.shape for values in entries])
        alike(f"the dtype of {name}", [x.dtype in SUPPORTED_DTYPES or x.dtype for x in entries])
    # a liar's order of names must not say which coordinate of a history is which
    orders = [tuple(one) for one in rows]
    order = orders[odd[1] if (odd := odd_one(orders)) else 0]
    return {
        peer: {name: one[name] for name in order} for peer, one in zip(peers, rows, strict=True)
    }


def _alike(what: str, one: Parameters | Tensor, like: Parameters) -> Parameters:
    """Return an input by names. Raises MisuseError unless it has the float entries of an update."""
    found = one if isinstance(one, Mapping) else {VECTOR: one}
    for name, values in like.items():
        if values.is_floating_point() and getattr(found.get(name), "shape", None) != values.shape:
            raise MisuseError(
                f"inputs[{what!r}] needs an entry {name!r} of shape {tuple(values.shape)}",
                code="missing-rule-input",
            )
    return found


def _no_numbers(by_peer: Mapping[Any, Parameters]) -> Iterator[tuple[Any, str, str]]:
    """Yield who sent a value that is no number, the first such entry, and the place in it."""
    for peer, one in by_peer.items():
        for name, values in one.items():
            if values.dtype not in SUPPORTED_DTYPES:
                continue
            if reason := check_updates([values.reshape(-1)], values.numel())[0]:
                yield peer, name, reason
                break


def _absent(by_peer: Mapping[Any, Parameters], f: int) -> dict[Any, str]:
    """Return who is left out, and why."""
    found = {peer: f"{name}: {reason}" for peer, name, reason in _no_numbers(by_peer)}
    if found and len(found) > f:
        raise PreconditionError(
            f"{len(found)} updates contain NaN or Inf, more than f={f}: {list(found)}",
            code="too-many-non-finite",
        )
    return found


def _state_of(
    rule: Rule, state: Mapping[str, RuleState] | None, key: str, given: RuleState
) -> RuleState | None:
    """Return a group's history with the inputs; None before the first round of a rule without."""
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


def _of_all_peers(info: AggregationInfo, outcome: Outcome) -> AggregationInfo:
    """Return the info with a place for each absent peer: weight 0, and no finite norm."""
    places = [place for place, peer in enumerate(outcome.peers) if peer not in outcome.absent]
    weights_N, norms_N = [0.0] * len(outcome.peers), [torch.inf] * len(outcome.peers)
    for place, weight, norm in zip(places, info.weights_N, info.norms_N, strict=True):
        weights_N[place], norms_N[place] = weight, norm
    return AggregationInfo(weights_N, tuple(places[row] for row in info.refused_by_norm), norms_N)


def _lower_median(entries: list[Tensor]) -> Tensor:
    """Of whole numbers, which a float would round."""
    rank = (len(entries) - 1) // 2
    block_NB = torch.stack(entries).view(len(entries), entries[0].numel())
    (median_B,) = order_statistics(as_block(block_NB), rank, rank + 1)
    return torch.as_tensor(median_B).clone().view(entries[0].shape)


def _narrowed(values: Tensor, dtype: torch.dtype) -> Tensor:
    """A group may be wider than an entry: what is too large for that ends at its largest number."""
    found = values.to(dtype)
    return found.nan_to_num_() if found is not values and dtype in SUPPORTED_DTYPES else found


def _write(parameters: dict[str, Tensor], out: Mapping[str, Tensor]) -> None:
    """Move the results to ``out``, once each is known to have a place there."""
    for name, values in parameters.items():
        to = out.get(name)
        if to is None or to.shape != values.shape or not torch.can_cast(values.dtype, to.dtype):
            wanted = f"{values.dtype} of shape {tuple(values.shape)}"
            raise MisuseError(f"out[{name!r}] must be able to hold {wanted}", code="invalid-out")
        check_dense(f"out: {name}", to)
    parameters |= {
        name: out[name].copy_(_narrowed(values, out[name].dtype))
        for name, values in parameters.items()
    }


def _rows_of(updates: Sequence[Parameters], names: Sequence[str]) -> RowSource:
    """Read dictionaries where they are; on another device than the CPU join them."""
    chosen = [{name: one[name] for name in names} for one in updates]
    if next(iter(chosen[0].values())).device.type == "cpu":
        return Rows.of(chosen)
    flat = [torch.cat([values.detach().reshape(-1) for values in one.values()]) for one in chosen]
    return torch.stack(flat)


def _groups(like: Parameters, per: Groups) -> dict[str, Sequence[str]]:
    """Return the names of each group, without those of whole numbers."""
    whole = {name for name, x in like.items() if not (x.is_floating_point() or x.is_complex())}
    names = [name for name in like if name not in whole]
    if not names:
        raise MisuseError("the updates have no floating-point entry", code="no-updates")
    if per == VECTOR or (isinstance(per, int) and per > 0):
        return {VECTOR: names}
    listed = [[name] for name in names] if per == "layer" else per
    groups = [
        [name for name in group if name not in whole]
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
    """Yield the aggregate block by block, of blocks (N, B) that ``blocks`` gives in order.

    Rules that look at distances go through the blocks twice: they need a list, or a function that
    gives the same blocks at each call. For a rule by coordinate an iterator is enough. Rules
    without history and without ``inputs`` only.
    Raises PreconditionError (n and f) before the first block is read; MisuseError for a block that
    does not fit, and if the second pass has another length than the first.
    """
    rule = get(rule)
    if rule.init(1) or rule.last.inputs:
        raise MisuseError(f"{rule.name} needs state or inputs", code="stateful-rule-unsupported")
    rule.check(n=n, f=f)
    lengths: list[int] = []

    def whole() -> Iterator[Tensor]:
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
        for block_NB in whole():
            part_NN = rule.partial_gram(block_NB, mode=mode)
            gram_NN = part_NN if gram_NN is None or part_NN is None else gram_NN + part_NN
        if gram_NN is None:
            return
    plan = rule.plan_for(gram_NN, n=n, f=f)
    for block_NB in whole():
        yield rule.combine_slice(plan, block_NB, mode=mode)

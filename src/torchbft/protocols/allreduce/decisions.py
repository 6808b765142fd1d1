"""What follows when a window of a call closes: pure functions of what is on the ledger.

One function per kind of window. The mode of a call decides which window follows; those of the
sliced modes are in ``slices.py``.
"""

from __future__ import annotations

from collections import Counter

from torchbft.primitives.ids import PeerId
from torchbft.primitives.wire import encode
from torchbft.protocols.allreduce import replicas, slices
from torchbft.protocols.allreduce.availability import (
    ABSENT,
    EQUIVOCATED,
    accept,
    contributors,
    reason,
    statuses,
)
from torchbft.protocols.allreduce.messages import SLICED, CallSpec, HoldStatus, decode_commitment
from torchbft.protocols.allreduce.state import Call, GroupState, Window, WindowKind


def ends_by_quorum(call: Call) -> bool:
    """Whether a quorum of items ends the current window: one in which all do the same."""
    return (
        call.window.kind in (WindowKind.HOLD, WindowKind.GRAM, WindowKind.RESULT)
        and not call.window.duties
    )


def needed(state: GroupState, call: Call) -> set[PeerId]:
    """Members whose items end the current window when all are there."""
    waited = state.waited_for() - call.silent
    if call.window.kind is WindowKind.OPEN:
        return waited & set(call.commits)
    if call.window.kind is WindowKind.VERDICT:
        return waited - set(state.idle)
    return waited & set(call.window.duties) if call.window.duties else waited


def decide(state: GroupState, call: Call) -> None:
    """The current window is complete: draw the consequence, and open the next one if any."""
    if call.index == 0:
        _after_commit(state, call)
        return
    if not ends_by_quorum(call):
        silent = needed(state, call) - call.authors(call.index)
        call.silent |= silent
        for peer in sorted(silent):
            state.dispute_with_all(peer)
    if call.spec is not None and call.spec.mode in SLICED:
        slices.decide(state, call)
    elif call.window.kind is WindowKind.OPEN:
        replicas.after_open(state, call)
    else:
        _after_hold(state, call)


def _after_commit(state: GroupState, call: Call) -> None:
    out, found = state.out(), {}
    for author, body in sorted(call.bodies(0).items()):
        commit = decode_commitment(body)
        if commit is None:
            call.exclude(author, "malformed commitment")
        elif author not in out:
            found[author] = commit
            state.done[author] = max(commit.done, state.done.get(author, 0))
    for peer in state.group.names:
        if peer in out:
            call.exclude(peer, state.banned.get(peer, EQUIVOCATED))
        elif (0, peer) not in call.items:
            call.exclude(peer, ABSENT)
            if peer not in state.absent:
                state.absent.append(peer)
    spec = _agreed_spec(state, call, [commit.spec for commit in found.values()])
    if spec is None:
        return
    for author, commit in found.items():
        if commit.spec == spec:
            call.commits[author] = commit
        else:
            call.exclude(author, f"called another operation: {commit.spec}")
    call.spec = spec
    _begin(state, call, spec)


def _agreed_spec(state: GroupState, call: Call, specs: list[CallSpec]) -> CallSpec | None:
    """What a quorum called, so that honest peers that agree are never outvoted."""
    counted = Counter(encode(spec) for spec in specs)
    quorum = state.group.faults.quorum
    for spec in specs:
        if counted[encode(spec)] >= quorum:
            return spec
    told = sorted({str(spec) for spec in specs})
    called = f"called: {'; '.join(told)}" if len(told) > 1 else f"{len(specs)} called"
    call.fail(f"no {quorum} members called the same operation ({called})")
    return None


def _begin(state: GroupState, call: Call, spec: CallSpec) -> None:
    if spec.collective == "barrier":
        call.accepted, call.over = state.group.in_order(call.commits), True
    elif spec.root and PeerId(spec.root) not in call.commits:
        why = call.excluded.get(PeerId(spec.root), "no member")
        call.fail(f"{spec.root}, root of the broadcast, does not take part: {why}")
    elif spec.mode in SLICED:
        slices.begin(state, call)
    elif spec.mode == "replicated":
        call.windows.append(Window(WindowKind.OPEN))
    else:
        call.windows.append(Window(WindowKind.HOLD))


def _after_hold(state: GroupState, call: Call) -> None:
    """A contribution counts if an honest peer holds it, who then serves the others."""
    said = statuses(state, call, call.index)
    for author in contributors(call):
        word = [each[author] for each in said.values()]
        if author in state.convicted:
            call.exclude(author, EQUIVOCATED)
        elif word.count(HoldStatus.HELD) < state.group.faults.one_honest:
            call.exclude(author, reason(state, word))
    accept(state, call)
    call.over = True


def num_parts(spec: CallSpec, members: int) -> int:
    """How many parts a contribution has."""
    return members if spec.mode in SLICED else 1

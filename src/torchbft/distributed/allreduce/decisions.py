"""What happens when a window closes, as pure functions of the ledger state.

The mode of a call determines which window comes next. The windows of the sliced modes are handled
in ``slices.py``.
"""

from __future__ import annotations

from collections import Counter

from torchbft.distributed.allreduce import slices
from torchbft.distributed.allreduce.availability import (
    ABSENT,
    EQUIVOCATED,
    LEFT,
    OTHER_OPERATION,
    RECOMMITTED,
    contributors,
    exclusion_reason,
    reports_by_author,
    update_accepted,
)
from torchbft.distributed.allreduce.messages import SLICED, CallSpec, HoldStatus, decode_commitment
from torchbft.distributed.allreduce.state import Call, CallWindow, GroupState, WindowKind
from torchbft.distributed.allreduce.unanimous import reports
from torchbft.primitives.ids import PeerId
from torchbft.primitives.wire import encode


def ends_by_quorum(call: Call) -> bool:
    """Return whether any quorum of items closes the window, because all do the same work."""
    return (
        call.window.kind in (WindowKind.HOLD, WindowKind.GRAM, WindowKind.RESULT)
        and not call.window.duties
    )


def expected_members(state: GroupState, call: Call) -> set[PeerId]:
    """Return the members whose items, once all finalized, close the current window."""
    waited = state.waited_for() - call.silent
    if call.window.kind is WindowKind.VERDICT:
        return waited - set(state.suspended)
    return waited & set(call.window.duties) if call.window.duties else waited


def close_window(state: GroupState, call: Call) -> None:
    """Apply the outcome of the current window, then open the next one or end the call."""
    if call.index == 0:
        if standing := reports.standing_vote(state, call):
            reports.let_stand(state, call, *standing)
        else:
            _after_commit(state, call)
        reports.pause(state, call)
        return
    if not ends_by_quorum(call):
        silent = expected_members(state, call) - call.authors(call.index)
        call.silent |= silent
        for peer in sorted(silent):
            state.dispute_with_all(peer)
    if call.spec is not None and call.spec.mode in SLICED:
        slices.close_window(state, call)
    else:
        _after_hold(state, call)


def _after_commit(state: GroupState, call: Call) -> None:
    expelled, commits = state.expelled(), {}
    for author, body in sorted(call.bodies(0).items()):
        commit = decode_commitment(body)
        if commit is None:
            call.exclude(author, "malformed commitment")
        elif author not in expelled:
            commits[author] = commit
            state.done[author] = max(commit.done, state.done.get(author, 0))
    for peer in state.group.names:
        if peer in expelled:
            call.exclude(peer, state.banned.get(peer, EQUIVOCATED))
        elif (0, peer) not in call.items:
            call.exclude(peer, ABSENT)
            if peer not in state.absent:
                state.absent.append(peer)
    spec = _agreed_spec(state, call, [commit.spec for commit in commits.values()])
    if spec is None:
        return
    echoed = reports.echoed_commitments(state, call)
    for author, commit in commits.items():
        if commit.spec.is_farewell and not spec.is_farewell:
            call.exclude(author, LEFT)
            state.absent += [author] if author not in state.absent else []
        elif commit.spec != spec:
            call.exclude(author, f"{OTHER_OPERATION}: {commit.spec}, not {spec}")
        elif echoed.get(author, commit.digest) != commit.digest:
            call.exclude(author, RECOMMITTED)
        else:
            call.commits[author] = commit
    call.spec, call.parts = spec, num_parts(spec, len(state.group.names))
    _begin(state, call, spec)


def _agreed_spec(state: GroupState, call: Call, specs: list[CallSpec]) -> CallSpec | None:
    """Return the operation that a quorum called, so that honest members are never outvoted."""
    counted = Counter(encode(spec) for spec in specs)
    quorum = state.group.faults.quorum
    for spec in specs:
        if counted[encode(spec)] >= quorum:
            return spec
    distinct = sorted({str(spec) for spec in specs})
    called = f"called: {'; '.join(distinct)}" if len(distinct) > 1 else f"{len(specs)} called"
    call.fail(f"fewer than {quorum} members called the same operation ({called})")
    return None


def _begin(state: GroupState, call: Call, spec: CallSpec) -> None:
    if spec.collective == "barrier":
        call.accepted, call.over = tuple(sorted(call.commits)), True
    elif spec.root and PeerId(spec.root) not in call.commits:
        why = call.excluded.get(PeerId(spec.root), "not a member")
        call.fail(f"the broadcast root {spec.root} is excluded: {why}")
    elif spec.mode in SLICED:
        slices.begin(state, call)
    else:
        call.windows.append(CallWindow(WindowKind.HOLD))


def _after_hold(state: GroupState, call: Call) -> None:
    """Accept each contribution that f+1 members hold, since an honest one will then serve it."""
    observed = reports_by_author(state, call, call.index)
    for author in contributors(call):
        statuses = [report[author] for report in observed.values()]
        if author in state.convicted:
            call.exclude(author, EQUIVOCATED)
        elif statuses.count(HoldStatus.HELD) < state.group.faults.one_honest:
            call.exclude(author, exclusion_reason(state, statuses))
    update_accepted(state, call)
    call.over = True


def num_parts(spec: CallSpec, members: int) -> int:
    """Return the number of parts into which a contribution is split."""
    return members if spec.mode in SLICED else 1

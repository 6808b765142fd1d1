"""What the ledger makes of the members' reports on the unanimous path, in a commit window."""

from __future__ import annotations

from collections import defaultdict

from torchbft.distributed.allreduce.messages import (
    CallCommitment,
    CallSpec,
    decode_commitment,
    split_leaves,
)
from torchbft.distributed.allreduce.state import Call, GroupState, SliceClaim
from torchbft.distributed.allreduce.unanimous.route import route_of
from torchbft.primitives.ids import PeerId

MAX_PAUSE = 1024
"""The most calls that go without the unanimous path after it has failed."""

RECOVERY_CALLS = 8
"""So many unanimous calls in a row save more than a failed one wastes, and so reset the pause."""


def _reports(call: Call) -> dict[PeerId, CallCommitment]:
    decoded = {author: decode_commitment(body) for author, body in sorted(call.bodies(0).items())}
    return {author: report for author, report in decoded.items() if report is not None}


def standing_vote(state: GroupState, call: Call) -> tuple[CallSpec, SliceClaim] | None:
    """Return the operation and the vote that f + 1 members report, if there is one."""
    voters: defaultdict[tuple[CallSpec, bytes], list[PeerId]] = defaultdict(list)
    for author, report in _reports(call).items():
        if report.vote is not None:
            voters[report.spec, report.vote].append(author)
    for (spec, vote), names in voters.items():
        if len(names) >= state.group.faults.one_honest:
            return spec, SliceClaim(vote, tuple(names))
    return None


def let_stand(state: GroupState, call: Call, spec: CallSpec, vote: SliceClaim) -> None:
    """End a call with the result for which an honest member has voted."""
    names = state.group.names
    route = route_of(spec, names)
    assert route is not None, "an honest member has taken it"
    call.spec, call.parts, call.standing, call.over = spec, route.parts, vote, True
    call.accepted = (PeerId(spec.root),) if spec.root else names


def echoed_commitments(state: GroupState, call: Call) -> dict[PeerId, bytes]:
    """Return the commitments that f + 1 members have echoed. Tensors may be known since."""
    echoes = [report.echo for report in _reports(call).values() if report.echo]
    for echo in echoes:
        if echoes.count(echo) >= state.group.faults.one_honest:
            return dict(zip(state.group.names, split_leaves(echo), strict=True))
    return {}


def pause(state: GroupState, call: Call) -> None:
    """Pause the unanimous path if a call whose commit window has closed should have taken it."""
    if call.spec is None or route_of(call.spec, state.group.names) is None:
        return
    if state.may_be_unanimous(call.number):
        is_again = call.number < state.unanimous_from + RECOVERY_CALLS
        state.pause = min(2 * state.pause, MAX_PAUSE) if is_again and state.pause else 1
        state.unanimous_from = call.number + 1 + state.pause

"""Interprets hold windows: the holders of each contribution, and the reasons to exclude one.

These are pure functions of the ledger state, shared by all modes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from torchbft.distributed.allreduce.messages import HoldStatus
from torchbft.distributed.allreduce.state import Call, GroupState, PartId, WindowKind
from torchbft.primitives.ids import PeerId

ABSENT = "absent: did not commit in time"
EQUIVOCATED = "equivocated: signed two different statements for one slot"
WITHHELD = "withheld: committed to a tensor but did not deliver it"
NOT_FINITE = "not finite: its tensor contains NaN or Inf"
BAD_REVEAL = "bad reveal: does not match its commitment"
RECOMMITTED = "recommitted: changed its commitment after tensors may have been revealed"
LEFT = "left: it has shut down its process group"
OTHER_OPERATION = "called another operation"

_STATUS = tuple(HoldStatus)


def contributors(call: Call) -> tuple[PeerId, ...]:
    """Return the committed members that contribute a tensor to this operation."""
    if call.spec is None:
        return ()
    named = (call.spec.root,) if call.spec.root else call.spec.authors
    return tuple(peer for peer in call.commits if not named or peer in named)


def hold_reports(
    state: GroupState, call: Call, index: int, length: int
) -> dict[PeerId, list[HoldStatus]]:
    """Return each observer's list of statuses in a hold window, ignoring malformed reports."""
    return {
        observer: [_STATUS[byte] for byte in body]
        for observer, body in call.bodies(index).items()
        if observer not in state.convicted and len(body) == length and max(body) < len(_STATUS)
    }


def reports_by_author(
    state: GroupState, call: Call, index: int
) -> dict[PeerId, dict[PeerId, HoldStatus]]:
    """Return the statuses by observer and author, for a hold window that covers all authors."""
    names = state.group.names
    reports = hold_reports(state, call, index, len(names))
    return {observer: dict(zip(names, report, strict=True)) for observer, report in reports.items()}


def exclusion_reason(state: GroupState, statuses: Sequence[HoldStatus]) -> str:
    """Return the fault that f+1 observers report about a contribution, or else ``WITHHELD``."""
    counts, enough = Counter(statuses), state.group.faults.one_honest
    faults = {HoldStatus.BAD_REVEAL: BAD_REVEAL, HoldStatus.INVALID: NOT_FINITE}
    return next((why for status, why in faults.items() if counts[status] >= enough), WITHHELD)


def update_accepted(state: GroupState, call: Call) -> None:
    """Set S to the contributors that are not excluded.

    The call fails with fewer than n−f contributions, unless it names its contributors.
    """
    spec, quorum = call.agreed_spec, state.group.faults.quorum
    held = [peer for peer in contributors(call) if peer not in call.excluded]
    earlier = [peer for peer in state.withheld if peer not in held]
    withheld = [peer for peer, why in sorted(call.excluded.items()) if why == WITHHELD]
    state.withheld = list(dict.fromkeys([*earlier, *withheld]))
    if held != list(call.accepted):
        call.accepted = tuple(sorted(held))
        call.f = max(0, state.group.faults.f - len(state.expelled() - set(held)))
    if spec.root:
        if not held:
            call.fail(
                f"the broadcast root {spec.root} is excluded: {call.excluded[PeerId(spec.root)]}"
            )
    elif len(held) < quorum and not spec.authors:
        why = "; ".join(f"{peer}: {reason}" for peer, reason in sorted(call.excluded.items()))
        call.fail(f"only {len(held)} of the required {quorum} contributions arrived ({why})")


def holders(state: GroupState, call: Call, part_id: PartId) -> tuple[PeerId, ...]:
    """Return who may hold a part: its author, and members that reported it in a closed window."""
    author, part = part_id
    found = [author]
    for index, window in enumerate(call.closed_windows):
        if window.kind is not WindowKind.HOLD:
            continue
        if part_id in window.shared_parts:
            reports = hold_reports(state, call, index, len(window.shared_parts))
            position = window.shared_parts.index(part_id)
            found += [
                peer for peer, report in reports.items() if report[position] is HoldStatus.HELD
            ]
        elif not window.shared_parts:
            duties = window.duties
            found += [
                peer
                for peer, report in sorted(reports_by_author(state, call, index).items())
                if report[author] is HoldStatus.HELD
                and (not duties or part in duties.get(peer, ()))
            ]
    return tuple(dict.fromkeys(found))

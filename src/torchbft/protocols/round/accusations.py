"""What this peer says of others: accusations from the ledger's outcomes, and who signed what."""

from __future__ import annotations

from collections.abc import Sequence

from torchbft.primitives.effects import Effect
from torchbft.primitives.evidence import PROVABLE_FAULTS, ContributionOutcome, Fault
from torchbft.primitives.ids import Round as RoundNumber
from torchbft.protocols.round.events import Convicted, MemberOutcome, RoundDecided, RoundVoid
from torchbft.protocols.round.interface import ReportFault
from torchbft.protocols.round.roots import RootVotes
from torchbft.protocols.round.state import LedgerState, RoundState
from torchbft.protocols.round.transition import closings_that_count

_FAULT_OF = {
    ContributionOutcome.ABSENT: Fault.ABSENT,
    ContributionOutcome.LATE: Fault.LATE,
    ContributionOutcome.UNOPENED: Fault.UNOPENED,
    ContributionOutcome.MISSING: Fault.WITHHELD,
    ContributionOutcome.MALFORMED: Fault.MALFORMED_PAYLOAD,
}
"""Equivocation is left out: its conviction is an event of its own."""


def accusations(event: RoundDecided | RoundVoid) -> list[Effect]:
    """Named with evidence, suspected without."""
    found = [_accusation(event.round, outcome) for outcome in event.outcomes]
    return [accusation for accusation in found if accusation is not None]


def _accusation(number: RoundNumber, outcome: MemberOutcome) -> ReportFault | None:
    fault = _FAULT_OF.get(outcome.outcome)
    if fault is None:
        return None
    if outcome.reason == "bad-opening":
        fault = Fault.BAD_OPENING
    named = fault in PROVABLE_FAULTS
    return ReportFault(outcome.peer, number, fault, named, outcome.reason, outcome.evidence)


def conviction(event: Convicted) -> ReportFault:
    evidence = event.evidence
    fault, number = Fault(evidence.fault), RoundNumber(evidence.round)
    return ReportFault(event.peer, number, fault, True, "signed twice", evidence)


def too_many_convicts(state: LedgerState) -> str | None:
    """One line for people, if more members of a round are convicted than it bears: then neither
    its blocks nor its set can be relied on, though the next epoch would go on without them."""
    convicted = {member.name for member in state.members if member.convicted}
    for known in (state.previous, state.current):
        if known is None:
            continue
        found = {seat.name for seat in known.members} & convicted
        giving = found & {seat.name for seat in known.contributors}
        if known.power(found) > known.voting.f or len(giving) > known.f:
            return (
                f"{', '.join(sorted(found))} of {len(known.members)} members in round {known.number}"
                f" are convicted: more than f = {known.f}; what was agreed since they began to lie"
                " may be wrong"
            )
    return None


def lying_closings(current: RoundState, slot: str) -> int:
    """Power of the closings on the ledger that list an item which is not there (yet)."""
    if slot == "attest":
        return 0
    said = {found.author for found in current.of_kind(slot)}
    return current.power(said - closings_that_count(current, slot.removeprefix("close-")))


def who_is_silent(current: RoundState, slot: str) -> str:
    """One line for people: why a window does not close, or a set is not fixed."""
    window = slot.removeprefix("close-")
    said = {found.author for found in current.of_kind(slot)}
    counting = said if slot == "attest" else closings_that_count(current, window)
    silent = [seat.name for seat in current.validators if seat.name not in said]
    empty = sorted(said - counting)
    parts = [f"nothing by {', '.join(silent)}"] if silent else []
    if empty:
        parts.append(f"what {', '.join(empty)} list is not on the ledger")
    noun = "attestations" if slot == "attest" else f"closings of the {window} window"
    return f"no quorum of {noun} in round {current.number}: {'; '.join(parts)}"


def too_few_commitments(current: RoundState, silent: Sequence[str], seconds: float) -> str:
    """Return the reason for a halt when at most f contributors finish a round."""
    return (
        f"no commitment from {', '.join(silent)} in round {current.number} after"
        f" {seconds / 3600:.0f} hours; check their training scripts, then start the nodes again"
        " (timing.commit_floor allows longer rounds)"
    )


def who_signed(votes: RootVotes) -> str:
    """One line for people: every root, who signed it, and who signed none."""
    said = [f"{root.hex()[:12]} by {', '.join(names)}" for root, names in votes.by_root().items()]
    silent = votes.missing()
    if silent:
        said.append(f"nothing by {', '.join(silent)}")
    if votes.round.number == 0 and len(votes.by_root()) > 1:
        said.append(
            "did all begin with the same model? call torch.manual_seed before it is built; where"
            " processors or torch versions differ, load one saved file; then begin another run"
            " (change the run file's seed, and torchbft admit)"
        )
    return f"no quorum of equal roots in round {votes.round.number}: {'; '.join(said)}"

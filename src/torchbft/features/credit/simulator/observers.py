"""Recompute pay and admission from a ledger's events. They call none of its code for either."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence

from torchbft.features.audit.ledger.events import AuditClosed
from torchbft.features.audit.ledger.queries import audits
from torchbft.features.credit.ledger.bridge import stake_state
from torchbft.features.credit.ledger.events import ProbationChanged, RoundRated, Slashed
from torchbft.features.credit.ledger.records import GrantState
from torchbft.features.rollouts.ledger.events import TicketClosed
from torchbft.features.scoring.ledger import UNIT
from torchbft.primitives.runspec import RunSpec
from torchbft.protocols.round.ledger.changes import Admit
from torchbft.protocols.round.ledger.events import (
    MembershipChanged,
    RootSigned,
    RoundDecided,
    RunFinished,
)
from torchbft.protocols.round.ledger.jury import jury_of
from torchbft.protocols.round.ledger.outcomes import delivered
from torchbft.protocols.round.ledger.state import LedgerState, extension


def _admitted(event: object) -> list[Admit]:
    changes = event.made if isinstance(event, MembershipChanged) else ()
    return [change for change in changes if isinstance(change, Admit)]


class PayObserver:
    """Checks each block's rewards, and that a failed audit forfeits the recent ones.

    A block in which a member's standing changes is checked only for those who were unpaid
    throughout, because the order of events within it decides the others' shares.

    Attributes:
        checked: How many payouts, unpaid members and forfeits it has checked.
    """

    def __init__(self, run: RunSpec, genesis: LedgerState) -> None:
        assert run.stake, "the run has stake"
        self._stake = run.stake
        self._pays_work = bool(run.audit) and run.format.pays_for_samples
        self._before = genesis
        self._on_probation: set[str] = set()
        self._samples: dict[int, dict[str, int]] = {}
        self.checked: Counter[str] = Counter()

    def violations(self, events: Sequence[object], state: LedgerState) -> list[str]:
        """Return what a block has paid or left in escrow that it should not have."""
        was_on_probation = set(self._on_probation)
        for event in events:
            if isinstance(event, RoundDecided) and (decided := state.round_of(event.round)):
                counts = {name: sum(x.count for x in own) for name, own in decided.assignments}
                self._samples[event.round] = {
                    x.author: counts.get(x.author, 0) for x in event.accepted
                }
            elif isinstance(event, ProbationChanged):
                self._on_probation.discard(event.name)
                self._on_probation.update([event.name] if event.on_probation else [])
            self._on_probation.update(change.name for change in _admitted(event))
        found = [*self._check_forfeits(events, state)]
        if not any(isinstance(event, Slashed) for event in events):  # reporters also earn
            found += self._check_rewards(events, state, was_on_probation)
        self._before = state
        return found

    def _unpaid(self, state: LedgerState, number: int) -> set[str]:
        """Return who has no right to a round's reward, apart from those on probation."""
        stake = stake_state(state)
        granted = extension(state, GrantState).holders
        names = {one.name for one in audits(state).standings if one.owed}
        names.update(case.member for case in audits(state).cases if case.is_silent)
        names.update(leaver.name for leaver in stake.leavers if leaver.since <= number)
        for member in state.members:
            is_bonded = stake.funds.get(member.identity).stake >= self._stake.minimum
            if member.convicted or not (is_bonded or member.identity in granted):
                names.add(member.name)
        return names

    def _payouts(
        self, events: Sequence[object]
    ) -> Iterator[tuple[int, Mapping[str, int], int, int]]:
        """Yield each payout's round, weights, reward, and the mean weight that earns all of it."""
        reward = self._stake.reward
        for_credit = reward // 8 if self._pays_work else reward
        for event in events:
            if isinstance(event, RoundRated):
                yield event.round, dict(event.credits), for_credit, UNIT // 2
            elif isinstance(event, RootSigned) and self._pays_work:
                yield event.round, self._samples[event.round], reward - for_credit, 0

    def _check_rewards(
        self, events: Sequence[object], state: LedgerState, was_on_probation: set[str]
    ) -> Iterator[str]:
        failed = {
            x.case.member for x in events if isinstance(x, AuditClosed) and x.outcome == "failed"
        }
        if any(isinstance(event, RunFinished) for event in events):
            failed.update(case.member for case in audits(state).cases if case.is_silent)
        changed = failed | {event.name for event in events if isinstance(event, ProbationChanged)}
        due: Counter[str] = Counter()
        entitled: set[str] = set()
        is_exact = True
        pool = stake_state(self._before).funds.pool
        for number, weights, reward, full_weight in self._payouts(events):
            before = self._unpaid(self._before, number) | was_on_probation
            after = self._unpaid(state, number) | self._on_probation
            uncertain = (before ^ after) | changed
            paid = {name: weight for name, weight in weights.items() if name not in before | after}
            entitled.update(paid, uncertain)
            is_exact &= uncertain.isdisjoint(weights) and pool - due.total() >= reward
            total = max(sum(paid.values()), full_weight * len(paid), 1)
            due.update({name: reward * weight // total for name, weight in paid.items()})
            self.checked["unpaid"] += len(weights.keys() - entitled)
            self.checked["payout"] += is_exact
        old, new = stake_state(self._before).funds, stake_state(state).funds
        for member in state.members:
            if member.name in failed:  # its forfeit is taken from what it has earned
                continue
            predecessor = self._before.member(member.name) or member
            earned = new.get(member.identity).earned - old.get(predecessor.identity).earned
            if earned != due[member.name] and (is_exact or member.name not in entitled):
                yield f"{member.name} was paid {earned} units, but {due[member.name]} were due"

    def _check_forfeits(self, events: Sequence[object], state: LedgerState) -> Iterator[str]:
        for event in events if self._pays_work else ():
            if isinstance(event, AuditClosed) and event.outcome == "failed":
                member = state.member(event.case.member)
                assert member is not None, "the ledger keeps former members"
                self.checked["forfeit"] += bool(
                    stake_state(self._before).funds.get(member.identity).escrow
                )
                if stake_state(state).funds.get(member.identity).escrow:
                    yield f"{member.name} failed an audit, but keeps its escrow"


class AdmissionObserver:
    """Checks that a member that joined by stake counts only after both of its probations.

    Attributes:
        checked: How many such members have come to count.
    """

    def __init__(self, run: RunSpec, applicant: str) -> None:
        assert run.scoring, "the run has stake"
        self._applicant = applicant
        self._needed_ratings = run.scoring.probation_rounds
        self._needed_audits = run.audit.probation if run.audit else 0
        self._is_checked = run.format.has_juries
        self._seen: Counter[str] = Counter()
        self._has_completed = False
        self.checked = 0

    def violations(self, events: Sequence[object], state: LedgerState) -> list[str]:
        """Return how a block has let the applicant count too early."""
        name = self._applicant
        if self.checked or not self._is_checked:
            return []
        found = []
        for event in events:
            if isinstance(event, RoundDecided) and (decided := state.round_of(event.round)):
                self._seen["updates"] += any(item.author == name for item in delivered(decided))
                if any(item.author == name for item in event.accepted):
                    found.append(f"{name} is new, but round {event.round} aggregates its update")
            elif isinstance(event, RoundRated):
                self._seen["ratings"] += name in dict(event.credits)
            elif isinstance(event, TicketClosed) and event.ticket.worker == name:
                self._seen["ratings"] += event.outcome != "unused"  # a batch is rated too
            elif isinstance(event, AuditClosed) and event.case.member == name:
                self._seen["passes"] += event.outcome in ("passed", "cleared")
        self._has_completed |= self._has_served(state)
        if name in jury_of(state, state.current).members:
            self.checked += 1
            if not self._has_completed:
                found.append(f"{name} counts before its probation is over: {dict(self._seen)}")
        return found

    def _has_served(self, state: LedgerState) -> bool:
        seen = self._seen
        is_audited = any(case.member == self._applicant for case in audits(state).cases)
        has_passed = seen["passes"] >= self._needed_audits or not is_audited
        is_rated = seen["ratings"] >= self._needed_ratings
        return has_passed and is_rated and seen["updates"] >= self._needed_audits

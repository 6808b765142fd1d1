"""Recompute which updates must be audited, and by whom, from the secrets that were opened.

It repeats the specification, and calls none of the ledger's code for draws.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence

from torchbft.features.audit.ledger.events import AuditClosed
from torchbft.features.audit.ledger.queries import audits, marks
from torchbft.features.audit.ledger.records import RATE_SCALE, Case
from torchbft.features.audit.ledger.selection import MAX_OPEN_AUDITS
from torchbft.primitives.digests import sha256
from torchbft.primitives.runspec import Audit
from torchbft.protocols.round.ledger.draws import SecretsOpened
from torchbft.protocols.round.ledger.events import RoundDecided
from torchbft.protocols.round.ledger.jury import jury_of
from torchbft.protocols.round.ledger.outcomes import delivered
from torchbft.protocols.round.ledger.state import LedgerState, RoundPhase


def _drawn(secret: bytes, purpose: str, root: bytes, below: int) -> int:
    return int.from_bytes(sha256("round/draw", secret, purpose.encode(), root), "big") % below


class DrawObserver:
    """Follows a ledger block by block.

    Attributes:
        checked: How many audits it has required, by their reason.
    """

    def __init__(self, audit: Audit, genesis: LedgerState) -> None:
        self._audit = audit
        self._before = genesis
        self._delivered: dict[int, list[str]] = {}
        self._jurors: dict[int, set[str]] = {}
        self._updates: Counter[str] = Counter()
        self._audited: Counter[str] = Counter()
        self._troubled: set[str] = set()
        """The members of which an audit has not ended in a pass."""
        self.checked: Counter[str] = Counter()

    def violations(self, events: Sequence[object], state: LedgerState) -> list[str]:
        """Return the audits that a block should have opened and did not, and the reverse."""
        closed = [event for event in events if isinstance(event, AuditClosed)]
        cases = (*audits(state).cases, *(event.case for event in closed))
        new = [case for case in cases if case.number >= audits(self._before).opened]
        self._troubled.update(
            x.case.member for x in closed if x.outcome not in ("passed", "cleared")
        )
        found: list[str] = []
        for event in events:
            if isinstance(event, RoundDecided) and (decided := state.round_of(event.round)):
                self._delivered[event.round] = [item.author for item in delivered(decided)]
                self._jurors[event.round] = set(jury_of(state, decided).members)
            elif isinstance(event, SecretsOpened) and event.round in self._delivered:
                opened = [case for case in new if case.round == event.round]
                found += self._check_draw(event, opened, self._unsettled(state, closed))
        if state.phase == RoundPhase.FINISHED and audits(state).undrawn:
            found.append("the last round was not audited")
        self._before = state
        return found

    def _unsettled(self, state: LedgerState, closed: Sequence[AuditClosed]) -> set[str]:
        """Return who may not have been in good standing, or free to audit, in this block."""
        names = {event.case.member for event in closed if event.outcome in ("failed", "convicted")}
        for ledger in (self._before, state):
            known = audits(ledger)
            load = Counter(case.auditor for case in known.cases)
            names.update(name for name, count in load.items() if count >= MAX_OPEN_AUDITS)
            names.update(case.member for case in known.cases if case.is_silent)
            names.update(one.name for one in known.standings if one.owed)
            names.update(name for name, _ in marks(ledger).accusers if self._audit.exact)
            names.update(
                member.name for member in ledger.members if member.convicted or member.left
            )
        return names

    def _check_draw(
        self, opened: SecretsOpened, cases: Sequence[Case], unsettled: set[str]
    ) -> Iterator[str]:
        number = opened.round
        names = self._delivered[number]
        auditors = self._jurors[number].intersection(names) - unsettled
        drawn = set(self._draws(opened, names))
        actual = {((*case.replaced, case.auditor)[0], case.member) for case in cases}
        for auditor, member in sorted(drawn):
            if auditor in auditors and member not in unsettled:
                self.checked["drawn"] += 1
                if (auditor, member) not in actual:
                    yield f"{auditor} drew {member}'s round {number}, but does not audit it"
        audited = {member for _, member in actual}
        for name in (name for name in names if name not in unsettled and len(auditors) > 1):
            if self._updates[name] < self._audit.probation or self._audit.rate == 1:
                self.checked["forced"] += 1
                if name not in audited:
                    yield f"{name}'s round {number} must be audited, but is not"
        for auditor, member in sorted(actual - drawn):
            is_due = self._audited[member] < self._audit.probation or member in self._troubled
            if not is_due and self._audit.rate < 1:
                yield f"{auditor} audits {member}'s round {number}, which nobody drew"
        self._updates.update(names)
        self._audited.update(audited)

    def _draws(self, opened: SecretsOpened, names: Sequence[str]) -> Iterator[tuple[str, str]]:
        """Yield each auditor whose secret selects somebody, with that member."""
        threshold = round(self._audit.rate * RATE_SCALE)
        for auditor, secret in opened.secrets:
            others = [name for name in names if name != auditor]
            if others and _drawn(secret, "audit/whether", opened.root, RATE_SCALE) < threshold:
                yield auditor, others[_drawn(secret, "audit/whom", opened.root, len(others))]

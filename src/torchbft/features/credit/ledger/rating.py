"""The ledger's rules for credit: from decided rounds, through their scoring, to reputations.

- Upon a decided round r, open its scoring. Scorers commit to their scores in round r + 1. With
  light members, the scorers are a committee.
- Upon an answer from every scorer that delivered an update in r, seal the scoring. From round r + 2
  on, 2f + 1 commitments suffice.
- Upon all reveals, and once r is signed, rate its updates. After the commit window of r + 2,
  2f + 1 reveals suffice.
- Upon round r + 3, drop a scoring that is still open.

At the end of a run no round follows, so a quorum of timeout votes takes its place.
See ``docs/protocol/credit.md``.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from torchbft.features.audit.ledger.events import AuditClosed
from torchbft.features.audit.ledger.records import AuditSettings
from torchbft.features.credit.ledger import queries, scores
from torchbft.features.credit.ledger.events import (
    ProbationChanged,
    RoundRated,
    RoundUnrated,
)
from torchbft.features.credit.ledger.records import (
    CreditSettings,
    CreditStanding,
    CreditState,
    RoundScores,
)
from torchbft.features.credit.ledger.statements import ScoreTimeout
from torchbft.features.rollouts.ledger.events import TicketClosed, TicketOutcome
from torchbft.features.rollouts.ledger.queries import ticket_credit, worker_credits
from torchbft.features.scoring.ledger import UNIT, decode_scores
from torchbft.primitives.digests import sha256
from torchbft.protocols.round.ledger import events as ev
from torchbft.protocols.round.ledger.changes import Admit
from torchbft.protocols.round.ledger.jury import panel_of
from torchbft.protocols.round.ledger.outcomes import delivered
from torchbft.protocols.round.ledger.rules import Step, has_light_members
from torchbft.protocols.round.ledger.state import (
    LedgerState,
    RoundPhase,
    extension,
    feature,
    with_extension,
)

SCORED_UPDATES = 16
"""The most updates of a round that are scored in a run with light members and audits."""
PROBATION_PLACES = SCORED_UPDATES // 4
"""The places in that sample for members on probation. They are few, because all such members may
be Byzantine, and half of a sample can keep a round from being rated."""

_AUDIT_OBSERVATIONS = {"passed": UNIT, "cleared": UNIT, "failed": 0, "convicted": 0}


def on_events(state: LedgerState, events: Sequence[ev.Event]) -> Step:
    """Apply the rules above after a step of the ledger."""
    emitted: list[ev.Event] = []
    for event in events:
        match event:
            case ev.RoundDecided():
                state = _open_scoring(state, event.round)
            case ev.RoundVoid():
                state = _put_scoring(state, event.round, None)
            case ev.MembershipChanged():
                admitted = (change.name for change in event.made if isinstance(change, Admit))
                state = _start_at_bottom(state, admitted)
            case AuditClosed() if event.outcome in _AUDIT_OBSERVATIONS:
                old = queries.standings(state)[event.case.member]
                new = scores.observe(old, _AUDIT_OBSERVATIONS[event.outcome])
                state, more = _put_standings(state, [new])
                emitted += more
            case TicketClosed() if event.outcome != TicketOutcome.UNUSED:
                state, more = _rate_ticket(state, event)
                emitted += more
    for scoring in queries.open_scorings(state):
        state, more = _try_rate(state, scoring) if scoring.sealed else _try_seal(state, scoring)
        emitted += more
    return state, emitted


def is_busy(state: LedgerState) -> bool:
    """Return whether a round is still being scored."""
    return bool(queries.open_scorings(state))


def _put_scoring(state: LedgerState, number: int, scoring: RoundScores | None) -> LedgerState:
    """Add, replace or remove the scoring of a round."""
    credit = extension(state, CreditState)
    kept = [other for other in credit.scorings if other.round != number]
    if scoring is not None:
        kept.append(scoring)
    ordered = tuple(sorted(kept, key=lambda one: one.round))
    return with_extension(state, replace(credit, scorings=ordered))


def _put_standings(state: LedgerState, changed: Sequence[CreditStanding]) -> Step:
    before = queries.standings(state)
    merged = before | {standing.name: standing for standing in changed}
    credit = replace(extension(state, CreditState), standings=tuple(merged.values()))
    return with_extension(state, credit), [
        ProbationChanged(new.name, new.on_probation)
        for new in changed
        if new.on_probation != before[new.name].on_probation
    ]


def _rate_ticket(state: LedgerState, closed: TicketClosed) -> Step:
    """Rate a passed batch of rollouts as a useful update, and any other as a useless one."""
    settings, old = feature(state, CreditSettings), queries.standings(state)[closed.ticket.worker]
    assert settings is not None
    worth = UNIT if closed.outcome == TicketOutcome.PASSED else 0
    new = scores.after_rating(old, scores.Rating(0, worth, 0), True, settings.probation_rounds)
    return _put_standings(state, [replace(new, credit=old.credit + ticket_credit(state, worth))])


def _start_at_bottom(state: LedgerState, names: Iterable[str]) -> LedgerState:
    """Put admitted members on probation with no reputation, also those that return."""
    known = queries.standings(state)
    fresh = [CreditStanding(name, 0, known[name].credit, on_probation=True) for name in names]
    return _put_standings(state, fresh)[0] if fresh else state


def _open_scoring(state: LedgerState, number: int) -> LedgerState:
    decided = state.round_of(number)
    assert decided is not None, "a round that was just decided is current or previous"
    jury = panel_of(state, decided)
    scoring = RoundScores(
        number,
        state.signed.root if state.signed is not None else b"",
        tuple(sorted(_scored(state, [item.author for item in delivered(decided)]))),
        jury.members,
        jury.f,
    )
    return _put_scoring(state, number, scoring)


def _scored(state: LedgerState, authors: list[str]) -> list[str]:
    """Return the authors whose updates are scored: a sample, if audits decide most of the pay.

    The newest beacon was still unknown when they committed. Without audits all are scored, since
    credit then decides all pay, and a copy shows only beside its original.
    """
    if not has_light_members(state) or feature(state, AuditSettings) is None:
        return authors
    known = queries.standings(state)
    drawn = sorted(authors, key=lambda x: sha256("credit/sample", *state.beacons, x.encode()))
    waiting = [name for name in drawn if known[name].on_probation]
    waiting.sort(key=lambda name: known[name].probation_rounds)
    others = [name for name in drawn if not known[name].on_probation]
    ordered = [*waiting[:PROBATION_PLACES], *others, *waiting[PROBATION_PLACES:]]
    return ordered[:SCORED_UPDATES]


def _is_out_of_time(state: LedgerState, scoring: RoundScores) -> bool:
    if state.current.number > scoring.round + 2:
        return True
    slot = ScoreTimeout.slot_for(scoring.round, sealed=scoring.sealed)
    return state.phase == RoundPhase.ROOT and state.current.is_quorum(state.current.authors(slot))


def _drop(state: LedgerState, scoring: RoundScores, scorers: int) -> Step:
    unrated = RoundUnrated(scoring.round, scorers, 2 * scoring.f + 1)
    return _put_scoring(state, scoring.round, None), [unrated]


def _able(state: LedgerState, names: Iterable[str]) -> set[str]:
    """Return those of the members that can still submit scores."""
    return {x.name for x in state.members if x.contributor and not x.convicted}.intersection(names)


def _try_seal(state: LedgerState, scoring: RoundScores) -> Step:
    answers = queries.score_commitments(state, scoring)
    count = sum(map(bool, answers.values()))
    is_enough = count > 2 * scoring.f
    awaited = _able(state, scoring.scorers).difference(answers)
    if is_enough and state.current.number <= scoring.round + 1:
        awaited.intersection_update(scoring.authors)
    elif is_enough:
        awaited.clear()
    if awaited and not _is_out_of_time(state, scoring):
        return state, []
    if not is_enough:
        return _drop(state, scoring, count)
    return _put_scoring(state, scoring.round, replace(scoring, sealed=True)), []


def _try_rate(state: LedgerState, scoring: RoundScores) -> Step:
    rows = queries.revealed_scores(state, scoring)
    committed = (
        name for name, digest in queries.score_commitments(state, scoring).items() if digest
    )
    is_enough = len(rows) > 2 * scoring.f
    is_late = state.current.number == scoring.round + 2 and state.current.reached_reveal
    is_complete = _able(state, committed) <= rows.keys() or (is_enough and is_late)
    if not (is_complete or _is_out_of_time(state, scoring)):
        return state, []
    if not is_enough:
        return _drop(state, scoring, len(rows))
    if state.signed is None or state.signed.round < scoring.round:
        return state, []
    settings, before = feature(state, CreditSettings), queries.standings(state)
    assert settings is not None
    ratings = scores.rate_updates([decode_scores(row) for row in rows.values()], scoring.f)
    informative = scores.is_informative(ratings)
    rated = dict(zip(scoring.authors, ratings, strict=True))
    after = [
        scores.after_rating(before[name], rating, informative, settings.probation_rounds)
        for name, rating in rated.items()
    ]
    state, changes = _put_standings(_put_scoring(state, scoring.round, None), after)
    earned = worker_credits(state, scoring.round, UNIT)
    earned.update({name: rating.credit for name, rating in rated.items()})
    credits = tuple(sorted(earned.items()))
    payable = tuple(name for name, _ in credits if not before[name].on_probation)
    return state, [RoundRated(scoring.round, credits, payable, tuple(rows)), *changes]

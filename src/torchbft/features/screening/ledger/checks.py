"""Take a round's screening through its attempts, from version 5 on. ``attempts`` has the tallies.

- Upon a decided round, ask for a check of the candidate without the excluded members.
- Upon an answer from every judge, a quorum of valid timeout votes, or 2f + 1 scores that the other
  judges cannot overturn, go on to the next attempt or close the screening.
- Upon so many abstentions that f + 1 scores cannot arrive, close it with the present candidate.

From f + 1 to 2f scores are tallied too, so that a silent attacker gains nothing from a late member.
They cannot show that a candidate is harmless, so such a round is reported as not screened.
From version 6 on, so is one whose last attempt times out while silent judges could overturn it.
From version 7 on, members that do not judge because they have no update count as silent in that.
"""

from __future__ import annotations

from msgspec.structs import replace

from torchbft.features.screening.ledger import attempts, transition
from torchbft.features.screening.ledger.draws import Draws
from torchbft.features.screening.ledger.history import (
    InheritedExclusions,
    ScreeningHistory,
)
from torchbft.features.screening.ledger.records import (
    Checks,
    OpenScreening,
    Screenings,
)
from torchbft.features.screening.ledger.schedule import TrialBudget, TrialSchedule, schedule_of
from torchbft.primitives.screening_counts import KEPT_ROUNDS
from torchbft.protocols.round.ledger import progress
from torchbft.protocols.round.ledger.jury import counted, panel_of
from torchbft.protocols.round.ledger.queries import matching_reveals
from torchbft.protocols.round.ledger.rules import Step
from torchbft.protocols.round.ledger.state import (
    LedgerState,
    RoundState,
    extension,
    feature,
    with_extension,
)


def counted_round(state: LedgerState) -> int:
    """Return the number of the latest decided round, not counting void ones."""
    return progress.rounds_used(state) - 1


def _authors(decided: RoundState) -> tuple[str, ...]:
    return tuple(item.author for item in decided.accepted)


def _schedule(state: LedgerState) -> TrialSchedule:
    return schedule_of(feature(state, TrialBudget))


def history_after(
    state: LedgerState, decided: RoundState, last: attempts.Attempt
) -> ScreeningHistory:
    """Return the history once the latest decided round's screening has ended with this attempt."""
    history = extension(state, Checks).history
    number = counted_round(state)
    was_known = _schedule(state).is_known(history, number)
    places = decided.f
    if state.genesis.format.keeps_exclusions:  # a guest can lower f by staying away
        places = max(places, len(history.running(number)))
    return history.after(number, last, places, was_known=was_known)


def _first_attempt(state: LedgerState, decided: RoundState) -> attempts.Attempt:
    history = extension(state, Checks).history
    return history.first_attempt(counted_round(state), _authors(decided), decided.f_accepted)


def _unforeseen_bytes(state: LedgerState, decided: RoundState) -> bytes:
    """Return what was revealed only together with the round's updates.

    The newest beacon has no secret in round 0, or after a round without reveals. The salts have.
    """
    beacons = b"".join(state.beacons)
    if not state.genesis.format.budgets_trials:
        return beacons
    reveals = matching_reveals(decided)
    # A newcomer risks nothing by withholding its reveal, so it could choose between two draws.
    names = counted(state, reveals) if state.genesis.format.draws_from_jury else reveals
    return beacons + b"".join(reveals[name].salt for name in sorted(names))


def _with_inherited(state: LedgerState) -> LedgerState:
    """Begin the history with the parent run's exclusions."""
    inherited = feature(state, InheritedExclusions)
    if inherited is None or counted_round(state):
        return state
    history = ScreeningHistory(inherited.exclusions)
    return with_extension(state, replace(extension(state, Checks), history=history))


def begin(state: LedgerState, decided: RoundState) -> LedgerState:
    """Open the screening of a round that has just been decided."""
    state = _with_inherited(state)
    checks = extension(state, Checks)
    beacon = _unforeseen_bytes(state, decided)
    before = extension(state, Draws)
    is_due, draws = _schedule(state).draw(
        checks.history, before, counted_round(state), len(decided.accepted), beacon
    )
    if draws != before:  # the state of an older version has none
        state = with_extension(state, draws)
    first = _first_attempt(state, decided)
    checks = Checks(first, is_due, checks.history, checks.tried, checks.rejected)
    return transition.begin(with_extension(state, checks), decided, decided.f_accepted)


def advance(state: LedgerState, screening: OpenScreening, decided: RoundState) -> Step:
    """End the open attempt if its result is known."""
    if not screening.max_dropped:
        return _close(state, decided, transition.NO_ATTACKER)
    if (answers := final_answers(state, screening, decided)) is None:
        return state, []
    rows, why = answers
    checks = extension(state, Checks)
    screened = screened_round(state, screening, decided)
    if (following := attempts.next_attempt(screened, checks.attempt, rows)) is not None:
        return with_extension(state, replace(checks, attempt=following)), []
    return _close(state, decided, why, attempts.is_rejected(screened, checks.attempt, rows))


def screened_round(
    state: LedgerState, screening: OpenScreening, decided: RoundState
) -> attempts.ScreenedRound:
    """Return what the tallies of the latest decided round depend on."""
    is_near_end = state.genesis.rounds - counted_round(state) <= _schedule(state).final_rounds
    is_final = is_near_end or progress.is_stopped(state) or progress.has_stop_quorum(state)
    is_due = extension(state, Checks).is_trial_due
    limit = screening.max_dropped
    return attempts.ScreenedRound(
        _authors(decided), screening.f, limit, is_due, is_final, counted_round(state)
    )


def final_answers(
    state: LedgerState, screening: OpenScreening, decided: RoundState
) -> tuple[attempts.Rows, str] | None:
    """Return the open attempt's scores and why they are too few, or None while it awaits more."""
    rows = transition.score_rows(state, decided)
    silent = len(transition.silent_judges(state, screening, decided))
    needed = 2 * screening.f + 1
    if len(rows) < needed <= len(rows) + silent:
        return (rows, transition.TOO_SLOW) if transition.has_timed_out(state, decided) else None
    screened = screened_round(state, screening, decided)
    attempt = transition.open_attempt(state)
    is_settled = attempts.is_settled(screened, attempt, rows, silent)
    if silent and not is_settled and not transition.has_timed_out(state, decided):
        return None
    if len(rows) < needed:
        return rows, transition.TOO_FEW_JUDGES
    if silent and not is_settled and state.genesis.format.limits_lateness:
        return rows, transition.UNSETTLED
    # Attackers may have kept the update of a member that would have objected out of the round.
    absent = len(panel_of(state, decided).members) - len(screening.judges)
    could_matter = absent and not attempts.is_settled(screened, attempt, rows, silent + absent)
    is_unsettled = could_matter and state.genesis.format.misses_absent_judges
    return rows, transition.ABSENT_JUDGE if is_unsettled else ""


def _close(state: LedgerState, decided: RoundState, why: str, is_rejected: bool = False) -> Step:
    checks = extension(state, Checks)
    number = counted_round(state)
    last = checks.attempt
    history = history_after(state, decided, last)
    named = history.named(number, _first_attempt(state, decided), last)
    rejected = [x for x in checks.rejected if x > decided.number - KEPT_ROUNDS]
    if is_rejected:
        rejected.append(decided.number)
    had_too_few_judges = why not in ("", transition.UNSETTLED, transition.ABSENT_JUDGE)
    if had_too_few_judges and last.number == 1:  # that was the round's only trial
        history = replace(history, was_tried=False)
    untried = None if last.number else extension(state, Screenings).open
    tried = checks.tried + history.was_tried
    checks = replace(
        checks, history=history, tried=tried, rejected=tuple(rejected), untried=untried
    )
    dropped = tuple(name for name in _authors(decided) if is_rejected or name in last.left_out)
    state = with_extension(state, checks)
    return transition.close(state, decided, dropped, why, named=named, is_rejected=is_rejected)

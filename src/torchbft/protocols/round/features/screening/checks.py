"""Take a round's screening through its attempts, from version 5 on. ``attempts`` has the tallies.

- Upon a decided round, ask for a check of the candidate without the excluded members.
- Upon an answer from every judge, a quorum of valid timeout votes, or 2f + 1 scores that the other
  judges cannot overturn, go on to the next attempt or close the screening.
- Upon so many abstentions that f + 1 scores cannot arrive, close it with the present candidate.
- Upon a quorum of stop votes after a round without a trial, let the open round go on as the last
  one, unless f + 1 contributors stop waiting for it.

From f + 1 to 2f scores are tallied too, so that a silent attacker gains nothing from a late member.
They cannot show that a candidate is harmless, so such a round is reported as not screened.
"""

from __future__ import annotations

from msgspec.structs import replace

from torchbft.protocols.round.features.screening import attempts, ledger
from torchbft.protocols.round.features.screening.counts import KEPT_ROUNDS
from torchbft.protocols.round.features.screening.history import FINAL_ROUNDS
from torchbft.protocols.round.features.screening.records import (
    STOP_NOW_SLOT,
    Checks,
    OpenScreening,
    Screenings,
    StopNow,
)
from torchbft.protocols.round.ledger import progress
from torchbft.protocols.round.ledger.jury import counted
from torchbft.protocols.round.ledger.rules import Step
from torchbft.protocols.round.ledger.state import LedgerState, RoundState, extension, with_extension


def _counted_round(state: LedgerState) -> int:
    """Return the number of the latest decided round, not counting void ones."""
    return progress.rounds_used(state) - 1


def _authors(decided: RoundState) -> tuple[str, ...]:
    return tuple(item.author for item in decided.accepted)


def _first_attempt(state: LedgerState, decided: RoundState) -> attempts.Attempt:
    history = extension(state, Checks).history
    return history.first_attempt(_counted_round(state), _authors(decided), decided.f_accepted)


def begin(state: LedgerState, decided: RoundState) -> LedgerState:
    """Open the screening of a round that has just been decided."""
    checks = extension(state, Checks)
    # The newest beacon has secrets that were revealed together with this round's updates.
    is_due = checks.history.is_trial_due(_counted_round(state), b"".join(state.beacons))
    checks = replace(checks, attempt=_first_attempt(state, decided), is_trial_due=is_due)
    return ledger.begin(with_extension(state, checks), decided, decided.f_accepted)


def advance(state: LedgerState, screening: OpenScreening, decided: RoundState) -> Step:
    """End the open attempt if its result is known."""
    if not screening.max_dropped:
        return _close(state, decided, ledger.NO_ATTACKER)
    f = screening.f
    checks = extension(state, Checks)
    screened = attempts.ScreenedRound(
        _authors(decided), f, screening.max_dropped, checks.is_trial_due, _is_final(state)
    )
    rows = ledger.score_rows(state, decided)
    silent = len(ledger.silent_judges(state, screening, decided))
    why = ""
    if len(rows) <= 2 * f:
        why = ledger.TOO_SLOW if len(rows) + silent > 2 * f else ledger.TOO_FEW_JUDGES
    # While 2f + 1 scores can still arrive, wait for them.
    is_settled = why != ledger.TOO_SLOW and attempts.is_settled(
        screened, checks.attempt, rows, silent
    )
    if silent and not is_settled and not ledger.has_timed_out(state, decided):
        return state, []
    if (following := attempts.next_attempt(screened, checks.attempt, rows)) is not None:
        return with_extension(state, replace(checks, attempt=following)), []
    return _close(state, decided, why, attempts.is_rejected(screened, checks.attempt, rows))


def _is_final(state: LedgerState) -> bool:
    is_near_end = state.genesis.rounds - _counted_round(state) <= FINAL_ROUNDS
    return is_near_end or progress.is_stopped(state) or progress.has_stop_quorum(state)


def _close(state: LedgerState, decided: RoundState, why: str, is_rejected: bool = False) -> Step:
    checks = extension(state, Checks)
    number = _counted_round(state)
    last = checks.attempt
    history = checks.history.after(number, last, decided.f)
    named = history.named(number, _first_attempt(state, decided), last)
    rejected = [x for x in checks.rejected if x > decided.number - KEPT_ROUNDS]
    if is_rejected:
        rejected.append(decided.number)
    tried = checks.tried + history.was_tried
    checks = replace(checks, history=history, tried=tried, rejected=tuple(rejected))
    dropped = tuple(name for name in _authors(decided) if is_rejected or name in last.left_out)
    state = with_extension(state, checks)
    return ledger.close(state, decided, dropped, why, named=named, is_rejected=is_rejected)


# --- The last round of a run that is stopped by vote ----------------------------------------------


def lacks_trial(state: LedgerState) -> bool:
    """Return whether the newest model has had no trial, in a run whose members do judge."""
    checks = extension(state, Checks)
    is_closed = extension(state, Screenings).open is None
    return is_closed and checks.tried > 0 and not checks.history.was_tried


def delays_stop(state: LedgerState) -> bool:
    """Return whether a quorum of stop votes has to wait for the open round."""
    current = state.current
    impatient = counted(state, current.authors(STOP_NOW_SLOT))
    return lacks_trial(state) and not state.void_streak and len(impatient) <= current.f


def stop_now_error(statement: StopNow, state: LedgerState) -> str | None:
    """Return why a vote to stop without the last round is invalid, or None."""
    if statement.round == state.current.number and progress.has_stop_quorum(state):
        return None
    return f"the run is not waiting for round {statement.round} in order to stop"

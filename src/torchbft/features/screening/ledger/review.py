"""Give the last model of a run that is stopped by vote the trial that final rounds get.

Nobody knew that its round would be the last, so that model may have had only a check.

- Upon a quorum of stop votes after such a round, pause the open round, and *review* the model: hold
  a final trial of it.
- Upon a review that finds no clear harm, stop with that model.
- Otherwise exclude whom it names. A signed model cannot be withdrawn, so the open round goes on, as
  the last one, to repair it.
- Upon a void round, or ``StopNow`` from f + 1 contributors, stop at once. A member signs one if
  its script has left and has waited too long, if it is asked to stop again, or if too few members
  train the last round.
"""

from __future__ import annotations

from msgspec.structs import replace

from torchbft.features.screening.ledger import attempts, checks, transition
from torchbft.features.screening.ledger.records import (
    STOP_NOW_SLOT,
    Checks,
    ModelReviewed,
    OpenScreening,
    Screenings,
    StopNow,
)
from torchbft.protocols.round.ledger import progress
from torchbft.protocols.round.ledger.membership.guests import permanent_jury
from torchbft.protocols.round.ledger.rules import Step
from torchbft.protocols.round.ledger.state import LedgerState, RoundState, extension, with_extension


def begin_if_due(state: LedgerState) -> LedgerState:
    """Open the review, if the stop votes have passed and the newest model needs one."""
    held = extension(state, Checks)
    screening = held.untried
    if screening is None or not progress.has_stop_quorum(state):
        return state
    decided = state.round_of(screening.round)
    if decided is None or not decided.accepted:  # a void round has come since
        return state
    screened = checks.screened_round(state, screening, decided)
    trial = attempts.next_attempt(screened, held.attempt, transition.score_rows(state, decided))
    if trial is None:  # too few members judge
        return state
    state = with_extension(state, replace(held, attempt=trial, untried=None, is_review=True))
    return with_extension(state, replace(extension(state, Screenings), open=screening))


def advance(state: LedgerState, screening: OpenScreening, decided: RoundState) -> Step:
    """End the review if its result is known."""
    if (answers := checks.final_answers(state, screening, decided)) is None:
        return state, []
    rows, why = answers
    held = extension(state, Checks)
    screened = checks.screened_round(state, screening, decided)
    last, is_harmed = attempts.review_result(screened, held.attempt, rows)
    if is_harmed or not why:
        history = checks.history_after(state, decided, last)
        held = replace(held, history=history, tried=held.tried + 1, needs_repair=is_harmed)
    state = with_extension(state, held)
    state = with_extension(state, replace(extension(state, Screenings), open=None))
    return state, [ModelReviewed(decided.number, is_harmed, last.clear)]


def delays_stop(state: LedgerState) -> bool:
    """Return whether a quorum of stop votes has to wait for the review or for the repair."""
    jury = permanent_jury(state)
    is_pending = transition.is_reviewing(state) or extension(state, Checks).needs_repair
    impatient = state.current.authors(STOP_NOW_SLOT).intersection(jury.members)
    return is_pending and not state.void_streak and len(impatient) <= jury.f


def is_unconfirmed(state: LedgerState) -> bool:
    """Return whether votes have stopped a screened run with a model that passed no trial."""
    held = extension(state, Checks)
    screenings = extension(state, Screenings)
    if not (state.genesis.format.checks_candidates and (held.tried or screenings.screened)):
        return False
    is_over = progress.is_stopped(state) and screenings.open is None
    return is_over and (held.needs_repair or not held.history.was_tried)


def stop_now_error(statement: StopNow, state: LedgerState) -> str | None:
    """Return why a vote to stop at once is invalid, or None."""
    if statement.round == state.current.number and progress.has_stop_quorum(state):
        return None
    return f"the run is not waiting to stop in round {statement.round}"

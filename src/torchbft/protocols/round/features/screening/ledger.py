"""Screening on the ledger: from the judges' scores to the updates that the rule does not get.

- Upon a decided round, open its screening. Nobody aggregates the round until that has closed.
- Upon 2f + 1 scores that drop nothing, close it: further scores could only lower a tally.
- Upon an answer from every judge, or a quorum of valid timeout votes, close it with the scores so
  far.
- Upon so many abstentions that 2f + 1 scores cannot arrive, close it, and let the rule run alone.

A dropped update stays *accepted*, so its author's pay, place and audits do not change. The reasons
for an unscreened round are part of the hashed state. See ``docs/protocol/screening.md``.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from torchbft.protocols.round.features.credit.scores import MAX_SCORE, decode_scores
from torchbft.protocols.round.features.screening.counts import KEPT_ROUNDS
from torchbft.protocols.round.features.screening.records import (
    SCORES_SLOT,
    TIMEOUT_SLOT,
    OpenScreening,
    RoundScreened,
    Screenings,
    ScreeningSettings,
    ScreenScores,
    ScreenTimeout,
)
from torchbft.protocols.round.ledger.events import Event, RoundDecided
from torchbft.protocols.round.ledger.jury import committee_of, jury_of
from torchbft.protocols.round.ledger.messages import Statement, decode_bitmap
from torchbft.protocols.round.ledger.rules import AwaitedStatements, Step
from torchbft.protocols.round.ledger.state import (
    LedgerState,
    RoundState,
    extension,
    feature,
    with_extension,
)

NO_SPARE_UPDATE = "the rule needs every accepted update"
TOO_FEW_JUDGES = "fewer than 2f+1 members judged the updates"
TOO_SLOW = "fewer than 2f+1 scores arrived in time"


def harmful_updates(
    rows: Sequence[Sequence[int]], f: int, max_dropped: int, margin: int
) -> list[int]:
    """Return the indices of the updates to drop, given one row of scores for each judge.

    An update's tally is the (f + 1)-th lowest of its scores. With more than 2f judges, that lies
    within the honest scores. Of equal tallies, the one with the lower index is dropped first.

    Example:
        >>> honest, byzantine = [[0, 0, 900, 0], [0, 0, 2000, 0], [0, 0, 700, 0]], [[9, 9, -9, 9]]
        >>> harmful_updates(honest + byzantine, f=1, max_dropped=1, margin=500)
        [2]
    """
    assert len(rows) > 2 * f, "too few judges"
    tallies = [sorted(scores)[f] for scores in zip(*rows, strict=True)]
    worst_first = sorted(range(len(tallies)), key=lambda index: -tallies[index])
    return sorted(index for index in worst_first[:max_dropped] if tallies[index] > margin)


# --- Queries --------------------------------------------------------------------------------------


def open_screening(state: LedgerState) -> tuple[OpenScreening, RoundState] | None:
    """Return the open screening and its round, if there is one."""
    screening = extension(state, Screenings).open
    decided = state.unsigned_round
    if screening is None or decided is None or decided.number != screening.round:
        return None
    return screening, decided


def score_rows(decided: RoundState) -> list[tuple[int, ...]]:
    """Return the scores of each judge that has not abstained. Its first statement counts."""
    statements = (slot.statement for slot in decided.of_kind(SCORES_SLOT))
    return [decode_scores(x.scores) for x in statements if isinstance(x, ScreenScores) and x.scores]


def dropped_authors(state: LedgerState, number: int) -> tuple[str, ...]:
    """Return the authors whose updates a recent round's screening dropped."""
    return dict(extension(state, Screenings).dropped).get(number, ())


def awaited(state: LedgerState) -> AwaitedStatements | None:
    """Return the judges that the open screening waits for."""
    if (found := open_screening(state)) is None:
        return None
    screening, decided = found
    answered = decided.authors(SCORES_SLOT)
    silent = tuple(name for name in screening.judges if name not in answered)
    return AwaitedStatements(decided.number, SCORES_SLOT, silent)


# --- Validation -----------------------------------------------------------------------------------


def _closed_error(statement: Statement) -> str:
    return f"round {statement.round} is not being screened"


def timeout_error(vote: ScreenTimeout, state: LedgerState) -> str | None:
    """Return why a timeout vote is invalid, or None."""
    found = open_screening(state)
    if found is None or found[0].round != vote.round:
        return _closed_error(vote)
    size = len(found[1].members)
    is_valid = decode_bitmap(vote.authors, size) is not None
    return None if is_valid else f"timeout vote must have a bitmap of {size} members"


def scores_error(statement: ScreenScores, state: LedgerState) -> str | None:
    """Return why a judge's scores are invalid, or None."""
    found = open_screening(state)
    if found is None or found[0].round != statement.round:
        return _closed_error(statement)
    screening, decided = found
    if statement.author not in screening.judges:
        return f"{statement.author} does not judge round {statement.round}"
    if len(statement.scores) not in (0, 2 * len(decided.accepted)):
        return f"there must be one score for each of {len(decided.accepted)} updates, or none"
    is_bounded = all(abs(score) <= MAX_SCORE for score in decode_scores(statement.scores))
    return None if is_bounded else f"a score must be between {-MAX_SCORE} and {MAX_SCORE}"


# --- Transitions ----------------------------------------------------------------------------------


def on_events(state: LedgerState, events: Sequence[Event]) -> Step:
    """Open the screening of a round that was just decided, and close one that is complete."""
    if any(isinstance(event, RoundDecided) for event in events):
        state = _open(state)
    held = extension(state, Screenings)
    if (found := open_screening(state)) is not None:
        return _try_close(state, *found)
    if held.open is not None:  # votes have made its round void
        state = with_extension(state, replace(held, open=None))
    return state, []


def _open(state: LedgerState) -> LedgerState:
    decided = state.unsigned_round
    assert decided is not None, "a round has just been decided"
    jury = jury_of(state, decided)
    panel = committee_of(state, decided, jury) or jury
    # An accepted update shows that its author is up, so nobody waits for an absent member.
    authors = {item.author for item in decided.accepted}
    judges = tuple(name for name in panel.members if name in authors)
    # The rule keeps its full f, and so needs ``m_min`` updates whichever are dropped.
    max_dropped = min(decided.f_accepted, len(decided.accepted) - decided.m_min)
    base = state.signed.root if state.signed else b""
    screening = OpenScreening(decided.number, base, judges, panel.f, max_dropped)
    return with_extension(state, replace(extension(state, Screenings), open=screening))


def _try_close(state: LedgerState, screening: OpenScreening, decided: RoundState) -> Step:
    if screening.max_dropped <= 0:
        return _close(state, decided, (), NO_SPARE_UPDATE)
    rows = score_rows(decided)
    silent = len(screening.judges) - len(decided.authors(SCORES_SLOT))
    needed = 2 * screening.f + 1
    if len(rows) + silent < needed:
        return _close(state, decided, (), TOO_FEW_JUDGES)
    is_over = silent == 0 or decided.is_quorum(_timeout_voters(state, decided))
    if len(rows) < needed:
        return _close(state, decided, (), TOO_SLOW) if is_over else (state, [])
    settings = feature(state, ScreeningSettings)
    assert settings is not None, "the run has screening"
    harmful = harmful_updates(rows, screening.f, screening.max_dropped, settings.margin)
    if harmful and not is_over:
        return state, []
    return _close(state, decided, tuple(decided.accepted[index].author for index in harmful), "")


def _timeout_voters(state: LedgerState, decided: RoundState) -> set[str]:
    """Return the validators whose vote lists only judges that have answered, or no longer can."""
    present = decided.authors(SCORES_SLOT) | {x.name for x in state.members if x.convicted}
    return {
        slot.author
        for slot in decided.of_kind(TIMEOUT_SLOT)
        if isinstance(vote := slot.statement, ScreenTimeout)
        and all(member.name in present for member in decided.members_at(vote.authors))
    }


def _close(state: LedgerState, decided: RoundState, dropped: tuple[str, ...], why: str) -> Step:
    held = extension(state, Screenings)
    recent = [entry for entry in held.dropped if entry[0] > decided.number - KEPT_ROUNDS]
    if dropped:
        recent.append((decided.number, dropped))
    closed = Screenings(
        open=None,
        dropped=tuple(recent),
        screened=held.screened + (0 if why else 1),
        unscreened=held.unscreened + (1 if why else 0),
        why_unscreened=why,
    )
    is_news = why != held.why_unscreened and decided.f > 0  # small runs tolerate no attacker
    event = RoundScreened(decided.number, dropped, why, is_news)
    return with_extension(state, closed), [event]

"""Screening on the ledger: who judges, which statements are valid, and what is recorded.

A screening opens when a round is decided, and nobody signs the round's root until it has closed.
``checks`` decides when and how it does, or ``earlier/single_tally.py`` in a run of version 4.

A dropped update stays *accepted*, so its author's pay, place and audits do not change. The reasons
for an unscreened round are part of the hashed state. See ``docs/protocol/screening.md``.
"""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from torchbft.features.scoring.ledger import MAX_SCORE, decode_scores
from torchbft.features.screening.ledger.attempts import Attempt
from torchbft.features.screening.ledger.records import (
    SCORES_SLOT,
    TIMEOUT_SLOT,
    Checks,
    OpenScreening,
    RoundScreened,
    Screenings,
    ScreenScores,
    ScreenTimeout,
    attempt_slot,
)
from torchbft.primitives.screening_counts import KEPT_ROUNDS
from torchbft.protocols.round.ledger.jury import panel_of
from torchbft.protocols.round.ledger.messages import Statement, decode_bitmap
from torchbft.protocols.round.ledger.progress import has_stop_quorum
from torchbft.protocols.round.ledger.rules import AwaitedStatements, Step
from torchbft.protocols.round.ledger.state import (
    LedgerState,
    RoundState,
    RoundVerdict,
    extension,
    with_extension,
)

NO_SPARE_UPDATE = "the rule needs every accepted update"
NO_ATTACKER = "the round tolerates no Byzantine update"
TOO_FEW_JUDGES = "fewer than 2f+1 members judged the updates"
TOO_SLOW = "fewer than 2f+1 scores arrived in time"
UNSETTLED = "a judge whose scores could have changed the result did not answer in time"
ABSENT_JUDGE = "a member whose scores could have changed the result had no update in the round"


# --- Queries --------------------------------------------------------------------------------------


def open_screening(state: LedgerState) -> tuple[OpenScreening, RoundState] | None:
    """Return the open screening and its round, if there is one."""
    screening = extension(state, Screenings).open
    decided = state.round_of(screening.round) if screening else None
    if screening is None or decided is None:
        return None
    is_open = decided.awaits_root
    if extension(state, Checks).is_review:
        is_open = decided.verdict == RoundVerdict.DECIDED and has_stop_quorum(state)
    return (screening, decided) if is_open else None


def is_reviewing(state: LedgerState) -> bool:
    """Return whether the open screening is a ``review``, of a step that has been taken."""
    return extension(state, Checks).is_review and open_screening(state) is not None


def open_attempt(state: LedgerState) -> Attempt:
    """Return what the open screening asks. One of version 4 has only its first attempt."""
    return extension(state, Checks).attempt


def open_place(state: LedgerState) -> tuple[int, int] | None:
    """Return the round and the number of the attempt that awaits scores, if one does."""
    found = open_screening(state)
    return None if found is None else (found[0].round, open_attempt(state).number)


def open_slot(state: LedgerState, kind: str) -> str:
    """Return the open attempt's slot for ``SCORES_SLOT`` or ``TIMEOUT_SLOT``."""
    if not state.genesis.format.checks_candidates:
        return kind
    return attempt_slot(kind, open_attempt(state).number)


def score_rows(state: LedgerState, decided: RoundState) -> dict[str, tuple[int, ...]]:
    """Return the scores of each judge that has not abstained. Its first statement counts."""
    return {
        slot.author: decode_scores(statement.scores)
        for slot in decided.of_kind(open_slot(state, SCORES_SLOT))
        if isinstance(statement := slot.statement, ScreenScores) and statement.scores
    }


def silent_judges(
    state: LedgerState, screening: OpenScreening, decided: RoundState
) -> tuple[str, ...]:
    """Return the judges that have not answered the open attempt."""
    answered = decided.authors(open_slot(state, SCORES_SLOT))
    return tuple(name for name in screening.judges if name not in answered)


def has_timed_out(state: LedgerState, decided: RoundState) -> bool:
    """Return whether a quorum's votes list only judges that have answered, or no longer can."""
    present = decided.authors(open_slot(state, SCORES_SLOT))
    present |= {member.name for member in state.members if member.convicted}
    voters = {
        slot.author
        for slot in decided.of_kind(open_slot(state, TIMEOUT_SLOT))
        if isinstance(vote := slot.statement, ScreenTimeout)
        and all(member.name in present for member in decided.members_at(vote.authors))
    }
    return decided.is_quorum(voters)


def dropped_authors(state: LedgerState, number: int) -> tuple[str, ...]:
    """Return the authors whose updates a recent round left out: all, if it kept the old model."""
    return dict(extension(state, Screenings).dropped).get(number, ())


def awaited(state: LedgerState) -> AwaitedStatements | None:
    """Return the judges that the open screening waits for."""
    if (found := open_screening(state)) is None:
        return None
    screening, decided = found
    silent = silent_judges(state, screening, decided)
    held_up = state.current if is_reviewing(state) else decided
    return AwaitedStatements(held_up.number, open_slot(state, SCORES_SLOT), silent)


# --- Validation -----------------------------------------------------------------------------------


def _closed_error(statement: Statement) -> str:
    return f"round {statement.round} is not being screened with {statement.slot} statements"


def timeout_error(vote: ScreenTimeout, state: LedgerState) -> str | None:
    """Return why a timeout vote is invalid, or None."""
    found = open_screening(state)
    if found is None or (vote.round, vote.slot) != (found[0].round, open_slot(state, TIMEOUT_SLOT)):
        return _closed_error(vote)
    size = len(found[1].members)
    is_valid = decode_bitmap(vote.authors, size) is not None
    return None if is_valid else f"timeout vote must have a bitmap of {size} members"


def scores_error(statement: ScreenScores, state: LedgerState) -> str | None:
    """Return why a judge's scores are invalid, or None."""
    found = open_screening(state)
    slot = open_slot(state, SCORES_SLOT)
    if found is None or (statement.round, statement.slot) != (found[0].round, slot):
        return _closed_error(statement)
    screening, decided = found
    if statement.author not in screening.judges:
        return f"{statement.author} does not judge round {statement.round}"
    count = len(decided.accepted)
    if state.genesis.format.checks_candidates:
        count = open_attempt(state).row_length(count)
    if len(statement.scores) not in (0, 2 * count):
        return f"there must be {count} scores, or none"
    is_bounded = all(abs(score) <= MAX_SCORE for score in decode_scores(statement.scores))
    return None if is_bounded else f"a score must be between {-MAX_SCORE} and {MAX_SCORE}"


# --- Transitions ----------------------------------------------------------------------------------


def begin(state: LedgerState, decided: RoundState, max_dropped: int) -> LedgerState:
    """Open the screening of a round."""
    panel = panel_of(state, decided)
    # An accepted update shows that its author is up, so nobody waits for an absent member.
    authors = {item.author for item in decided.accepted}
    judges = tuple(name for name in panel.members if name in authors)
    base = state.signed.root if state.signed else b""
    screening = OpenScreening(decided.number, base, judges, panel.f, max_dropped)
    return with_extension(state, replace(extension(state, Screenings), open=screening))


def close(
    state: LedgerState, decided: RoundState, dropped: tuple[str, ...], why: str, **details: Any
) -> Step:
    """Close the screening. ``details`` are further fields of its event."""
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
    event = RoundScreened(decided.number, dropped, why, is_news, **details)
    return with_extension(state, closed), [event]

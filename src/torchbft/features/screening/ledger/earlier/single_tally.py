"""The screening of version 4: one score for each update, one tally, and no memory.

- Upon 2f + 1 scores that drop nothing, close the screening: more could only lower a tally.
- Upon an answer from every judge, or a quorum of valid timeout votes, close it with the scores so
  far.
- Upon so many abstentions that 2f + 1 scores cannot arrive, close it, and let the rule run alone.

The rule keeps its full f, and so needs ``m_min`` updates whichever are dropped.
"""

from __future__ import annotations

from collections.abc import Sequence

from torchbft.features.screening.ledger import transition
from torchbft.features.screening.ledger.records import OpenScreening, ScreeningSettings
from torchbft.protocols.round.ledger.rules import Step
from torchbft.protocols.round.ledger.state import LedgerState, RoundState, feature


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


def begin(state: LedgerState, decided: RoundState) -> LedgerState:
    """Open the screening of a round that has just been decided."""
    spare = len(decided.accepted) - decided.m_min
    return transition.begin(state, decided, min(decided.f_accepted, spare))


def advance(state: LedgerState, screening: OpenScreening, decided: RoundState) -> Step:
    """Close the screening if its result is known."""
    if screening.max_dropped <= 0:
        return transition.close(state, decided, (), transition.NO_SPARE_UPDATE)
    rows = [*transition.score_rows(state, decided).values()]
    silent = len(transition.silent_judges(state, screening, decided))
    needed = 2 * screening.f + 1
    if len(rows) + silent < needed:
        return transition.close(state, decided, (), transition.TOO_FEW_JUDGES)
    is_over = silent == 0 or transition.has_timed_out(state, decided)
    if len(rows) < needed:
        return transition.close(state, decided, (), transition.TOO_SLOW) if is_over else (state, [])
    settings = feature(state, ScreeningSettings)
    assert settings is not None, "the run has screening"
    harmful = harmful_updates(rows, screening.f, screening.max_dropped, settings.margin)
    if harmful and not is_over:
        return state, []
    dropped = tuple(decided.accepted[index].author for index in harmful)
    return transition.close(state, decided, dropped, "")

"""Screening in runs of format version 4, whose ledger asks only once and remembers nothing.

So every round needs a trial. The updates that its best model lacks score that model's gain.
"""

from __future__ import annotations

from collections.abc import Sequence

from torchbft.features.scoring.ledger import MAX_SCORE, UNIT
from torchbft.features.screening.ledger.attempts import (
    Attempt,
    Rows,
    ScreenedRound,
    alternatives,
)
from torchbft.features.screening.ledger.earlier.single_tally import harmful_updates
from torchbft.features.screening.ledger.rows import CheckScores
from torchbft.features.screening.trainer.trial import TrialResult


def trial_after(check: Sequence[int], authors: Sequence[str], limit: int) -> Attempt:
    """Return the trial that follows from a judge's own check."""
    suspicions = dict(zip(authors, CheckScores.from_row(check).suspicions, strict=True))
    return Attempt(alternatives=alternatives(suspicions, (), limit))


def harm_scores(result: TrialResult, trial: Attempt, authors: Sequence[str]) -> tuple[int, ...]:
    """Return each update's harm, in thousandths of a standard error."""
    gain, names = max(zip(result.gains, trial.alternatives, strict=True))
    score = 0
    if gain.mean > 0:
        score = round(min(UNIT * gain.mean / gain.error, MAX_SCORE)) if gain.error else MAX_SCORE
    return tuple(score if name in names else 0 for name in authors)


def dropped_authors(screened: ScreenedRound, rows: Rows, margin: int) -> tuple[str, ...]:
    """Return the authors of the updates that the ledger's tally drops."""
    found = harmful_updates([*rows.values()], screened.f, screened.limit, margin)
    return tuple(screened.authors[index] for index in found)

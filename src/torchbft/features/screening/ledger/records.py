"""The settings, state, statements and event of screening. Their fields are hashed or signed."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

import msgspec

from torchbft.features.screening.ledger.attempts import Attempt
from torchbft.features.screening.ledger.history import ScreeningHistory
from torchbft.primitives.wire import MAX_ITEM_BYTES, Count, Name, Wire
from torchbft.protocols.round.ledger.events import FeatureEvent
from torchbft.protocols.round.ledger.messages import Bitmap, Statement

SCORES_SLOT = "screen"
TIMEOUT_SLOT = "screen-timeout"
STOP_NOW_SLOT = "stop-now"


def attempt_slot(kind: str, attempt: int) -> str:
    """Return the slot of a statement that an author signs once in each attempt."""
    return f"{kind}/{attempt}"


class ScreeningSettings(Wire, frozen=True, tag="screening"):
    """The genesis of a run with screening.

    Attributes:
        margin: In version 4, an update is dropped only if its tallied score is higher than this.
    """

    margin: Count


class OpenScreening(Wire, frozen=True):
    """A decided round that may not be aggregated yet.

    Attributes:
        base: The root of the state that its updates started from. Empty for the initial state.
        judges: The members whose scores count.
        f: How many of the judges may be Byzantine.
        max_dropped: How many updates may be dropped.
    """

    round: Count
    base: bytes
    judges: tuple[Name, ...]
    f: Count
    max_dropped: Count


class Screenings(Wire, frozen=True, tag="screenings"):
    """The feature's part of the ledger state.

    Attributes:
        dropped: The recent rounds in which updates were dropped, with their authors.
        screened: How many rounds were screened.
        unscreened: How many were left to the rule alone.
        why_unscreened: Why the rule ran alone in the latest round, or empty if it did not.
    """

    open: OpenScreening | None = None
    dropped: tuple[tuple[Count, tuple[Name, ...]], ...] = ()
    screened: Count = 0
    unscreened: Count = 0
    why_unscreened: str = ""


class Checks(Wire, frozen=True, tag="checks"):
    """The state that screening adds from version 5 on.

    Attributes:
        attempt: That of the open screening, or the last one of the latest.
        is_trial_due: That screening has a trial even without an alarm.
        tried: How many rounds had a trial.
        rejected: The recent rounds that kept the old model.
        untried: The latest screening, if it ended without a trial.
        is_review: It has been opened again; see ``review``.
        needs_repair: That review found harm.
    """

    attempt: Attempt = Attempt()
    is_trial_due: bool = False
    history: ScreeningHistory = ScreeningHistory()
    tried: Count = 0
    rejected: tuple[Count, ...] = ()
    untried: OpenScreening | None = None
    is_review: bool = False
    needs_repair: bool = False


class ScreenScores(Statement, frozen=True, tag=SCORES_SLOT):
    """A judge scores the harm of each accepted update of the round. Empty scores abstain."""

    scores: Annotated[bytes, msgspec.Meta(max_length=MAX_ITEM_BYTES)]


class ScreenTimeout(Statement, frozen=True, tag=TIMEOUT_SLOT):
    """A validator stops waiting for the remaining judges of the round.

    Attributes:
        authors: The judges whose scores it holds. The vote counts only once those are on the
            ledger, so a leader cannot leave them out.
    """

    authors: Bitmap


class AttemptScores(ScreenScores, frozen=True, tag="attempt"):
    """A judge answers one attempt, with a row that ``rows`` specifies."""

    attempt: Count

    @property
    def slot(self) -> str:
        """One for each attempt."""
        return attempt_slot(SCORES_SLOT, self.attempt)


class AttemptTimeout(ScreenTimeout, frozen=True, tag="attempt-timeout"):
    """A validator stops waiting for the remaining judges of one attempt."""

    attempt: Count

    @property
    def slot(self) -> str:
        """One for each attempt."""
        return attempt_slot(TIMEOUT_SLOT, self.attempt)


class StopNow(Statement, frozen=True, tag=STOP_NOW_SLOT):
    """A contributor of a run that was stopped by vote does not wait for the ``review``."""


@dataclass(frozen=True, slots=True)
class RoundScreened(FeatureEvent):
    """Event: a decided round may now be aggregated.

    Attributes:
        dropped: The authors of the updates that the rule does not get.
        why_unscreened: Why too few members judged it, or empty if enough did.
        is_news: The round before was screened, or was unscreened for another reason. Never in a run
            whose f is 0.
        named: Those of ``dropped`` that were not excluded already, each with the number of rounds
            for which it is now left out. None in version 4.
        is_rejected: No candidate passed, so the round keeps the old model.
    """

    round: int
    dropped: tuple[str, ...]
    why_unscreened: str
    is_news: bool
    named: tuple[tuple[str, int], ...] | None = None
    is_rejected: bool = False


@dataclass(frozen=True, slots=True)
class ModelReviewed(FeatureEvent):
    """Event: the review of the model after a round has ended, and has excluded ``named``."""

    round: int
    is_harmed: bool
    named: tuple[str, ...]

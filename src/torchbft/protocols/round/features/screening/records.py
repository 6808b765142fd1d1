"""The settings, state, statements and event of screening. Their fields are hashed or signed."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

import msgspec

from torchbft.primitives.wire import MAX_ITEM_BYTES, Count, Name, Wire
from torchbft.protocols.round.ledger.events import FeatureEvent
from torchbft.protocols.round.ledger.messages import Bitmap, Statement

SCORES_SLOT = "screen"
TIMEOUT_SLOT = "screen-timeout"


class ScreeningSettings(Wire, frozen=True, tag="screening"):
    """The genesis of a run with screening.

    Attributes:
        margin: An update is dropped only if its tallied score is higher than this.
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


@dataclass(frozen=True, slots=True)
class RoundScreened(FeatureEvent):
    """Event: a decided round may now be aggregated.

    Attributes:
        dropped: The authors of the updates that the rule does not get.
        why_unscreened: Why the rule runs alone, or empty if the scores were tallied.
        is_news: The round before was screened, or was unscreened for another reason. Never in a run
            whose f is 0.
    """

    round: int
    dropped: tuple[str, ...]
    why_unscreened: str
    is_news: bool

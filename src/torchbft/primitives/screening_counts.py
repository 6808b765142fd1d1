"""The counts of screening in a node's status. Commands read them without importing the ledger."""

from __future__ import annotations

import msgspec

from torchbft.primitives.wording import plural

KEPT_ROUNDS = 80
"""The dropped updates stay known for longer than a peer that catches up goes back."""


class ScreeningSummary(msgspec.Struct, frozen=True):
    """Screening so far.

    Attributes:
        screened: The rounds whose updates were judged.
        unscreened: The rounds that too few members judged.
        why_unscreened: The reason for that in the latest round, or empty if it was screened.
        dropped: How many of each member's updates were dropped in recent rounds.
        tried: The rounds that had a trial.
        excluded: For how many more rounds each excluded member is left out.
        rejected: The recent rounds in which no candidate passed, so that the old model stayed.
        lacks_final_trial: Votes stopped the run, and its last model has passed no trial.
    """

    screened: int = 0
    unscreened: int = 0
    why_unscreened: str = ""
    dropped: dict[str, int] = {}
    tried: int = 0
    excluded: dict[str, int] = {}
    rejected: tuple[int, ...] = ()
    lacks_final_trial: bool = False

    def describe(self) -> str:
        """Return one line."""
        counts = ", ".join(f"{name} ({count})" for name, count in self.dropped.items())
        text = f"{self.screened} of {self.screened + self.unscreened} rounds screened"
        if self.tried:
            text += f", {self.tried} with a trial"
        text += f"; recent updates dropped: {counts or 'none'}"
        for name, rounds in self.excluded.items():
            text += f"; {name} is excluded for {plural(rounds, 'more round')}"
        if self.rejected:
            text += f"; rounds that kept the old model: {', '.join(map(str, self.rejected))}"
        if self.lacks_final_trial:
            text += "; the run stopped before its last model had passed a trial"
        if self.why_unscreened:
            text += f"; the last round was not screened, because {self.why_unscreened}"
        return text

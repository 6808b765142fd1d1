"""The counts of screening in a node's status. Commands read them without importing the ledger."""

from __future__ import annotations

import msgspec

KEPT_ROUNDS = 80
"""The dropped updates stay known for longer than a peer that catches up goes back."""


class ScreeningSummary(msgspec.Struct, frozen=True):
    """Screening so far.

    Attributes:
        screened: The rounds whose updates were judged.
        unscreened: The rounds in which the rule ran alone.
        why_unscreened: Why it did in the latest round, or empty if it did not.
        dropped: How many of each member's updates were dropped in recent rounds.
    """

    screened: int = 0
    unscreened: int = 0
    why_unscreened: str = ""
    dropped: dict[str, int] = {}

    def describe(self) -> str:
        """Return one line."""
        counts = ", ".join(f"{name} ({count})" for name, count in self.dropped.items())
        text = f"{self.screened} of {self.screened + self.unscreened} rounds screened"
        text += f"; recent updates dropped: {counts or 'none'}"
        if self.why_unscreened:
            text += f"; in the last round the rule ran alone, because {self.why_unscreened}"
        return text

"""What screening remembers between rounds: who is excluded, and for how long.

Rounds are counted as users count them, without the void ones, so nobody can wait out an exclusion
by making rounds void.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Collection, Mapping

from msgspec.structs import replace

from torchbft.features.screening.ledger.attempts import Attempt
from torchbft.primitives.wire import Count, Name, Wire

TERMS = (3, 12, 48, 192, 768)
"""The rounds of a member's first, second and further exclusions."""
FORGOTTEN_AFTER = 48
"""A member's next exclusion is a first one again once it has been back for so many rounds."""


class Exclusion(Wire, frozen=True):
    """A member's latest exclusion.

    Attributes:
        until: The first round in which its update counts again.
        count: How often it has been excluded. 0 if it was only left out of one round.
    """

    name: Name
    until: Count
    count: Count


class InheritedExclusions(Wire, frozen=True, tag="exclusions"):
    """The genesis of a run that begins with exclusions."""

    exclusions: tuple[Exclusion, ...]

    @classmethod
    def of(cls, terms: Mapping[str, int]) -> InheritedExclusions:
        """Count each as the one of ``TERMS`` that is so long, so that the next is longer."""
        names = sorted(terms)
        return cls(tuple(Exclusion(x, terms[x], bisect_left(TERMS, terms[x]) + 1) for x in names))


def term_of(count: int) -> int:
    """Return the rounds of a member's first, second or later exclusion."""
    return TERMS[min(count, len(TERMS)) - 1]


class ScreeningHistory(Wire, frozen=True):
    """The exclusions that are in force or still remembered, oldest first.

    Attributes:
        was_tried: The latest round had a trial.
    """

    exclusions: tuple[Exclusion, ...] = ()
    was_tried: bool = False

    def running(self, number: int) -> tuple[Exclusion, ...]:
        """Return the exclusions whose terms include a round."""
        return tuple(one for one in self.exclusions if one.until > number)

    def in_force(self, number: int, f: int) -> tuple[Exclusion, ...]:
        """Return a round's exclusions: at most the newest f, even if f has fallen."""
        running = self.running(number)
        return running[max(len(running) - f, 0) :]

    def first_attempt(self, number: int, authors: Collection[str], limit: int) -> Attempt:
        """Return the check with which a round begins."""
        present = ScreeningHistory(tuple(one for one in self.exclusions if one.name in authors))
        return Attempt(left_out=tuple(one.name for one in present.in_force(number, limit)))

    def named(self, number: int, first: Attempt, last: Attempt) -> tuple[tuple[str, int], ...]:
        """After a round, return whom its trials left out, and for how many rounds."""
        terms = {one.name: max(one.until - number, 1) for one in self.exclusions}
        return tuple((x, terms.get(x, 1)) for x in last.left_out if x not in first.left_out)

    def after(self, number: int, last: Attempt, f: int, *, was_known: bool) -> ScreeningHistory:
        """Return the history after a round whose screening ended with this attempt.

        Harm that is not clear starts an exclusion if it recurs. Otherwise one member could cause a
        trial in every round. A trial of version 5's fixed schedule (``was_known``) does not count.
        """
        known = {one.name: one for one in self.exclusions if one.until + FORGOTTEN_AFTER > number}
        running = {one.name for one in self.in_force(number, f)}
        for name in (name for name in last.left_out if name not in running):
            if name in last.clear or (name in known and not was_known):
                count = known.pop(name).count if name in known else 0
                known[name] = Exclusion(name, number + term_of(count + 1), count + 1)
            elif not was_known:
                known[name] = Exclusion(name, number, 0)
        # Beyond f, the members that this round did without are the last to come back.
        ordered = sorted(known.values(), key=lambda one: one.name in last.left_out)
        newest = ScreeningHistory(tuple(ordered)).in_force(number, f)
        exclusions = tuple(
            one if one in newest else replace(one, until=min(one.until, number))
            for one in known.values()
        )
        return ScreeningHistory(exclusions, was_tried=last.number > 0)

"""Local timeouts that adapt to measured arrival times. They decide only when a peer sends.

A phase's timeout is a constant times the (n - f)-th fastest arrival of recent rounds. It has a
floor that grows with the bytes to transfer, and doubles after each void round that more time might
have saved. Until a phase has been measured, its own first n - f arrivals set it. A Byzantine member
can stretch each window to this timeout without ever being absent.
See ``docs/protocol/round.md``, "Timeouts".
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable

from torchbft.primitives.runspec import Timing

RECENT_ROUNDS = 4
"""The slowest of this many rounds counts. That is enough to remember a round with an evaluation,
and few enough to forget a slow period."""

MAX_DOUBLINGS = 6
"""Timeouts grow at most 64-fold. That many consecutive void rounds halt the run anyway."""

MAX_SECONDS = 30 * 86_400.0
"""Upper bound of any timeout. 64 payloads of 28 GB take 21 days over the slowest link."""

TRANSFER_GRACE = 60.0
"""Once n - f payloads have arrived, the time allowed for bytes shrinks to what they needed times
``timing.factor``, but not below this. A withheld payload thus costs a multiple of the rest."""

UNMEASURED = 4.0
"""Floors are multiplied by this until a phase has been measured."""

SLOWEST_LINK = 1_000_000.0
"""The lowest supported bandwidth in bytes per second: 10 Mbit/s less protocol overhead."""


class AdaptiveTimeouts:
    """The timeouts of the phases ``commit``, ``open``, ``attest`` and ``root``, in seconds.

    Example:
        >>> timeouts = AdaptiveTimeouts(Timing(factor=3.0))
        >>> timeouts.observe("commit", [4.0, 5.0, 6.0, 500.0], quorum=3, duration=500.0)
        >>> timeouts.timeout("commit")
        18.0
    """

    def __init__(self, timing: Timing) -> None:
        self.factor = timing.factor
        self.first_round = timing.first_round
        self.grace_floor = timing.open_floor
        self._floors = {
            "commit": timing.commit_floor,
            "open": timing.open_floor,
            "attest": timing.attest_floor,
            "root": timing.root_floor,
        }
        self._initial = {phase: UNMEASURED * floor for phase, floor in self._floors.items()}
        self._initial["commit"] = timing.first_round
        self._recent = {phase: deque[float](maxlen=RECENT_ROUNDS) for phase in self._floors}
        self._doublings = 0
        self._longest = dict.fromkeys(self._floors, 0.0)
        """The longest timeout returned for each phase since it was last measured."""

    def observe(self, phase: str, arrivals: Iterable[float], quorum: int, duration: float) -> None:
        """Record a phase that has ended in a round that is not void.

        With fewer than ``quorum`` arrivals the phase was too short, and the next timeout is twice
        its duration. The next timeout is never more than twice the last: a window that stayed open
        longer was waiting for a quorum, not for slow members.

        Args:
            phase: The name of the phase.
            arrivals: Seconds from the start of the phase to each arrival.
            quorum: n - f.
            duration: Seconds from its start to its end.
        """
        self.timeout(phase)
        ordered, cap = sorted(arrivals), 2 * self._longest[phase]
        self._longest[phase] = 0.0
        measured = 2 * duration if len(ordered) < quorum else self.factor * ordered[quorum - 1]
        self._recent[phase].append(min(measured, cap) / self.factor)

    def round_ended(self, *, void: bool) -> None:
        """Double all timeouts after a void round, and reset the doubling after a decided one."""
        self._doublings = min(self._doublings + 1, MAX_DOUBLINGS) if void else 0

    def timeout(
        self, phase: str, *, size: int = 0, arrivals: Iterable[float] = (), quorum: int = 0
    ) -> float:
        """Return a phase's timeout in seconds from its start.

        Args:
            phase: The name of the phase.
            size: The bytes to transfer in it.
            arrivals: Seconds from its start to each arrival so far. They stand in for a
                measurement until there is one.
            quorum: n - f, if ``arrivals`` is given.
        """
        ordered, transfer, measured = sorted(arrivals), size / SLOWEST_LINK, self._initial[phase]
        if quorum and len(ordered) >= quorum:
            measured = self.factor * ordered[quorum - 1]
            transfer = min(transfer, max(measured, TRANSFER_GRACE))
        if self._recent[phase]:
            measured = self.factor * max(self._recent[phase])
        base = max(measured, self._floors[phase]) + transfer
        seconds = min(base * 2.0**self._doublings, MAX_SECONDS)
        self._longest[phase] = max(self._longest[phase], seconds)
        return seconds

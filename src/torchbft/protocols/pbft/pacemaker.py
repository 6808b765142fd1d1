"""The view timer and the resend timer. They affect only liveness."""

from __future__ import annotations

from torchbft.primitives.ids import View
from torchbft.protocols.pbft.state import PbftConfig

MAX_RESEND_DOUBLINGS = 3
"""Resends back off to 8 intervals, so that the network is not flooded after a long outage."""

IDLE_INTERVALS = 8
"""An idle validator polls one peer for its height once per this many resend intervals."""


class Pacemaker:
    """Timers of the height being decided.

    A height starts inactive, with no view timer. It becomes active when there is work to do.

    Attributes:
        now: The time of the input being processed.
        view_ends: When the current view times out, or None if the view timer is not running.
        resend_at: When to next resend messages and poll peers.
    """

    def __init__(self, config: PbftConfig) -> None:
        self._config = config
        self.now = 0.0
        self.reset()

    def reset(self) -> None:
        """Start a new, inactive height."""
        self._active_since: float | None = None
        self.view_ends: float | None = None
        self._schedule_resend(0)

    @property
    def is_active(self) -> bool:
        """Whether there is work at this height."""
        return self._active_since is not None

    @property
    def is_idle(self) -> bool:
        """Whether this height is inactive and peers have already been polled once."""
        return not self.is_active and self._resends > 0

    @property
    def is_resend_due(self) -> bool:
        """Whether the resend timer has expired."""
        return self.now >= self.resend_at

    @property
    def elapsed(self) -> float:
        """Seconds since this height became active, or 0 if it is inactive."""
        return 0.0 if self._active_since is None else self.now - self._active_since

    def activate(self, view: View) -> None:
        """Start the timers for ``view``, unless the height is already active."""
        if not self.is_active:
            self.start_view(view)

    def start_view(self, view: View) -> None:
        """Restart both timers for a new view."""
        if not self.is_active:
            self._active_since = self.now
        self.view_ends = self.now + self._config.view_seconds(view)
        self._schedule_resend(0)

    def shorten_view(self, at: float) -> None:
        """End the current view no later than this, if its timer is running."""
        if self.view_ends is not None:
            self.view_ends = min(self.view_ends, at)

    def pop_view_timeout(self) -> bool:
        """Return whether the view timer has expired, and stop it if so."""
        expired = self.view_ends is not None and self.now >= self.view_ends
        if expired:
            self.view_ends = None
        return expired

    def back_off(self) -> None:
        """Schedule the next resend, doubling the interval while the height is active."""
        self._schedule_resend(self._resends + 1)

    def _schedule_resend(self, resends: int) -> None:
        self._resends = resends
        intervals = 2 ** min(resends, MAX_RESEND_DOUBLINGS) if self.is_active else IDLE_INTERVALS
        self.resend_at: float = self.now + self._config.resend * intervals

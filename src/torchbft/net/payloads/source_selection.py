"""Policy for choosing which holder to fetch from, and when to switch. No I/O and no clock.

The cheapest attack by a holder is to send very slowly. A trickling payload delays a round as much
as a missing one, yet the connection looks alive. So every holder is measured in short trials:

- A holder that is slower than ``FAIR_RATE`` is replaced after one trial, as long as another
  holder is untried.
- Once all have been tried, the fastest continues. It is replaced when its latest trial shows that
  another would be twice as fast.

Progress is kept across holders, so a switch costs one round trip. f Byzantine holders cost f
trials, and honest holders that are all equally slow cost nothing.

That is enough while the round waits for the payload. ``DecidedSelector`` takes over afterwards.
"""

from __future__ import annotations

import math
import random
from collections.abc import Container, Iterable
from dataclasses import dataclass

from torchbft.primitives.ids import PeerId

TRIAL_SECONDS = 3.0
"""How long a holder is measured, and the timeout for reaching it. It covers the retransmission of
two lost packets.
"""

STALL_SECONDS = 10.0
"""A connection that moves no byte for this long is closed. It covers the longest retransmission
delays of two lost packets."""

FAIR_RATE = 1e6
"""Bytes per second below which a holder may be replaced: 10 Mbit/s less overhead."""

FLOOR_RATE = 32e3
"""Bytes per second below which a trial has failed: a 10 Mbit/s link shared by 39 transfers."""

SLOW_FACTOR = 16.0
"""A holder may also be replaced if it is this many times slower than the best rate observed."""

SWITCH_FACTOR = 2.0
"""How much faster another measured holder must be to replace the current one. Equal holders differ
by less, and each switch costs a round trip.
"""

MIN_BACKOFF, MAX_BACKOFF = 0.1, 5.0
"""Seconds between retries. A restarted peer is found quickly, and an absent one costs little."""

MAX_TRIAL_FACTOR = 16
"""Each failure lengthens a holder's trials, up to this factor. That allows progress on a link where
one 64 KiB chunk takes 48 s.
"""

FIRST_TRIAL_SECONDS = 0.25
"""The first trial of a decided payload, which the round is waiting for."""

GROWTH_PER_ATTEMPT, GROWTH_PER_TRIAL = 1.5, 1.1
"""How those trials lengthen, to outlast a distant holder's latency and a lossy link's pauses."""

FINISHING_TRIALS = 3
"""A holder of a decided payload may finish if it needs at most this many more trials."""

DECIDED_SWITCH_FACTOR = 1.25
"""``SWITCH_FACTOR`` for a decided payload. A Byzantine holder can be this much slower unnoticed."""


@dataclass(slots=True)
class _SourceStats:
    rate: float = math.inf
    """Bytes per second in the latest trial. Infinite before the first, and 0 after a failure."""
    failures: int = 0
    not_before: float = 0.0


class SourceSelector:
    """Ranks the holders of one payload. Times are in seconds, and rates in bytes per second."""

    def __init__(self) -> None:
        self._known: dict[PeerId, _SourceStats] = {}
        self._excluded: set[PeerId] = set()

    def add(self, peers: Iterable[PeerId]) -> None:
        """Add peers that are said to hold the payload. Known peers keep their measurements."""
        for peer in peers:
            if peer not in self._excluded:
                self._known.setdefault(peer, _SourceStats())

    def exclude(self, peer: PeerId) -> None:
        """Never choose this peer again, because it sent wrong data."""
        self._excluded.add(peer)
        self._known.pop(peer, None)

    def choose(self, now: float, connected: Container[PeerId]) -> PeerId | None:
        """Return the holder to try next, or None while all are backing off.

        Untried holders come first, then the fastest. Ties go to fewer failures, then to a connected
        peer, then to chance.
        """
        return max(
            self._available(now),
            key=lambda p: (*self._rank(p), p in connected, random.random()),
            default=None,
        )

    def _available(self, now: float) -> list[PeerId]:
        return [peer for peer, holder in self._known.items() if holder.not_before <= now]

    def _rank(self, peer: PeerId) -> tuple[float, int]:
        holder = self._known[peer]
        return holder.rate, -holder.failures

    def retry_delay(self, now: float) -> float:
        """Return the seconds until some holder may be tried again."""
        waits = [holder.not_before - now for holder in self._known.values()]
        return max(0.0, min(waits, default=MAX_BACKOFF))

    def trial_seconds(self, peer: PeerId) -> float:
        """Return the length of this holder's next trial."""
        holder = self._known.get(peer)
        return TRIAL_SECONDS * min(1 + (holder.failures if holder else 0), MAX_TRIAL_FACTOR)

    def should_switch(
        self, peer: PeerId, rate: float, remaining: int, now: float, best: float
    ) -> bool:
        """Whether to replace the current holder after a trial.

        Args:
            peer: The current holder.
            rate: Its rate in this trial.
            remaining: Bytes still missing.
            now: The current time.
            best: The best rate observed in any transfer.
        """
        if rate >= max(FAIR_RATE, best / SLOW_FACTOR):
            return False
        if rate >= FLOOR_RATE and remaining <= rate * TRIAL_SECONDS:
            return False  # nearly done
        others = [self._known[p].rate for p in self._available(now) if p != peer]
        return bool(others) and (rate < FLOOR_RATE or max(others) > SWITCH_FACTOR * rate)

    def record_attempt(self, peer: PeerId, rate: float, now: float) -> None:
        """Record an attempt that ended without the payload, and back off if it was too slow."""
        holder = self._known.get(peer)
        if holder is None:
            return
        if rate >= FLOOR_RATE:
            holder.rate, holder.failures, holder.not_before = rate, 0, now
            return
        backoff = min(MIN_BACKOFF * 2.0 ** min(holder.failures, 16), MAX_BACKOFF)
        holder.rate, holder.failures = 0.0, holder.failures + 1
        holder.not_before = now + backoff * random.uniform(0.75, 1.25)


class DecidedSelector(SourceSelector):
    """Ranks the holders of a payload that a quorum has, so that nobody waits for this peer.

    Trials start short. No rate is fast enough in itself, because an attacker would send just above
    it. Instead a majority of the holders is measured, which includes an honest one, and the fastest
    continues.

    Args:
        earlier: The selector until now. Only its exclusions are kept: a peer that declined before
            the decision may hold the payload by now.
    """

    def __init__(self, earlier: SourceSelector) -> None:
        super().__init__()
        self._excluded = earlier._excluded
        self._seconds = FIRST_TRIAL_SECONDS
        self._is_first_trial = True
        self._finishing_trials = 0

    def trial_seconds(self, peer: PeerId) -> float:
        """Return the length of this holder's next trial."""
        return self._seconds if self._seconds < TRIAL_SECONDS else super().trial_seconds(peer)

    def should_switch(
        self, peer: PeerId, rate: float, remaining: int, now: float, best: float
    ) -> bool:
        """Count a trial, and return whether to replace the current holder."""
        is_finishing = remaining <= rate * FINISHING_TRIALS * self.trial_seconds(peer)
        is_first = self._is_first_trial
        self._is_first_trial = False
        self._lengthen_trials(GROWTH_PER_TRIAL)
        others = [self._known[other] for other in self._available(now) if other != peer]
        if rate < FLOOR_RATE:
            return bool(others)
        # The count stops a holder that keeps slowing down, and is always about to finish.
        if is_finishing and self._finishing_trials < FINISHING_TRIALS:
            self._finishing_trials += 1
            return False
        if is_first:
            return False  # it included the request's round trip and TCP's slow start
        measured = self._measured() | {peer}
        return any(self._expected_rate(x, measured) > DECIDED_SWITCH_FACTOR * rate for x in others)

    def record_attempt(self, peer: PeerId, rate: float, now: float) -> None:
        """Record an attempt that ended without the payload."""
        self._is_first_trial = True
        self._finishing_trials = 0
        self._lengthen_trials(GROWTH_PER_ATTEMPT)
        super().record_attempt(peer, rate, now)

    def _lengthen_trials(self, factor: float) -> None:
        if self._seconds >= TRIAL_SECONDS:
            return
        self._seconds *= factor
        if self._seconds >= TRIAL_SECONDS:
            # Short trials underrate a distant holder, so a long transfer measures once more.
            self._known = {peer: _SourceStats() for peer in self._known}

    def _measured(self) -> set[PeerId]:
        return {peer for peer, holder in self._known.items() if 0 < holder.rate < math.inf}

    def _expected_rate(self, holder: _SourceStats, measured: set[PeerId]) -> float:
        """Return a holder's rate, or infinity if it is still to be measured."""
        # One failure may be a short trial's fault.
        if holder.rate < math.inf and holder.failures != 1:
            return holder.rate
        return FLOOR_RATE if 2 * len(measured) > len(self._known) else math.inf

    def _rank(self, peer: PeerId) -> tuple[float, int]:
        holder = self._known[peer]
        return self._expected_rate(holder, self._measured()), -holder.failures

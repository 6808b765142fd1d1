"""Leader election: round-robin over the validators, skipping those that recently failed to lead.

The schedule is a pure function of the chain and affects only liveness. It reduces the leader
reputation scheme of DiemBFT v4 (§3.6) to one rule: a validator whose turn passed without its block
being finalized is skipped for a number of heights that doubles with each failure. At most f voting
power is skipped at a time, so honest leaders always remain in the rotation.
"""

from __future__ import annotations

from dataclasses import dataclass

from torchbft.primitives.ids import Height, PeerId, View
from torchbft.protocols.pbft.certificates import ValidatorSet

SKIPPED_HEIGHTS = 16
"""The first penalty, about five rounds. A crashed leader then costs one timeout per 16 heights
rather than one per n.
"""

MAX_DOUBLINGS = 6
"""Caps the penalty at 1024 heights, so that a recovered validator leads again within a run."""


@dataclass(slots=True)
class _Penalty:
    until: int
    failures: int


class LeaderSchedule:
    """The leaders of the next height, derived from the proposers of the finalized blocks."""

    def __init__(self, validators: ValidatorSet) -> None:
        self._penalties: dict[PeerId, _Penalty] = {}
        self._validators = validators
        self._rotation = validators.names

    def leader(self, height: Height, view: View) -> PeerId:
        """Return the only validator that may propose in this view."""
        return self._rotation[(height + view) % len(self._rotation)]

    def record(self, height: Height, proposer: PeerId, validators: ValidatorSet) -> None:
        """Penalize the leaders that preceded this block's proposer, and set the next rotation."""
        if proposer in self._rotation:
            for view in range(len(self._rotation)):
                leader = self.leader(height, View(view))
                if leader == proposer:
                    break
                self._skip(leader, height)
        self._validators = validators
        self._rotation = self._rotation_at(height + 1)

    def _skip(self, name: PeerId, height: int) -> None:
        failures = self._penalties[name].failures if name in self._penalties else 0
        until = height + SKIPPED_HEIGHTS * 2 ** min(failures, MAX_DOUBLINGS)
        self._penalties[name] = _Penalty(until, failures + 1)

    def _rotation_at(self, height: int) -> tuple[PeerId, ...]:
        latest = sorted(self._penalties, key=lambda name: (-self._penalties[name].until, name))
        skipped: set[PeerId] = set()
        for name in latest:
            within = self._validators.power_of([*skipped, name]) <= self._validators.faults.f
            if within and self._penalties[name].until >= height:
                skipped.add(name)
        return tuple(name for name in self._validators.names if name not in skipped)

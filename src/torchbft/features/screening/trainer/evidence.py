"""What one judge concludes from its checks, and remembers from round to round.

A check gives the change of the loss from the old model to the candidate, and each update's *slope*:
how the candidate's loss changes with more of that update. Both come from few batches, so they only
decide whether the judge asks for a trial. It does so if the loss rose unusually, or if one member's
slopes have stood out for long enough (a CUSUM test; Page 1954).
"""

from __future__ import annotations

import bisect
import math
import statistics
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np

REMEMBERED_ROUNDS = 8
"""A usual value is the median of so many rounds."""
ALARM_BATCHES = 3
"""A check takes one batch, and up to so many for as long as their mean raises an alarm."""
UNUSUAL_RISE = 2.5
"""The rise of the loss that raises an alarm, in usual changes."""
SLACK = 1.5
"""A slope that stands out by less than this, in usual spreads, lowers the evidence."""
EVIDENCE_LIMIT = 4.0
EVIDENCE_DECAY = 0.9
TOLERANCE_DECAY = 0.95
"""An alarm that a trial does not confirm doubles its limit, which then shrinks by this factor in
each round. So a given level of harm causes such an alarm in one round of 14 at most."""
REJECTED_RISE = (0.1, 0.5)
"""A judge rejects an unusual rise. That limit stays between these shares of the loss, but doubles
with each round whose last candidate it rejects. Otherwise training that has to pass through a
higher loss would never begin."""
NEGLIGIBLE_SHARE = 0.005
"""Harm is negligible up to this share of the fall of the loss since the judge's first check. A
share of the loss itself would vanish with it, and could exceed all that fine-tuning gains."""
MAX_NEGLIGIBLE = 0.01
"""The most harm that is negligible. For a cross-entropy, it raises the perplexity by 1 %. Without
this cap, a regression whose first loss is huge would excuse many times its final loss."""
FLOOR_SHARE = 0.5
"""With private data, a judge's loss counts as at least this share of a blank model's. A Byzantine
judge gains nothing by inflating its own floor, since its scores are arbitrary anyway."""
MAX_FLOOR = 1.0
"""Without this cap, a regression with large targets would lose all sight of harm."""


@dataclass(slots=True)
class _Check:
    """A round's latest check. Only that one is remembered, since the others' candidates failed."""

    change: float
    spread: float
    evidence: dict[str, float]
    has_risen: bool
    has_suspect: bool
    is_tried: bool = False
    is_rejected: bool = False


class JudgeMemory:
    """One judge's usual values, and its evidence against each member. A restart loses them.

    Args:
        excuses_dilution: A negative slope is no evidence, even if the others are far lower.
    """

    def __init__(self, *, excuses_dilution: bool = False) -> None:
        self._least_baseline = 0.0 if excuses_dilution else -math.inf
        self._changes: deque[float] = deque(maxlen=REMEMBERED_ROUNDS)
        self._spreads: deque[float] = deque(maxlen=REMEMBERED_ROUNDS)
        self.evidence: dict[str, float] = {}
        self.loss_floor: float | None = None
        self._first_loss: float | None = None
        self._round: int | None = None
        self._latest: _Check | None = None
        self._rise_tolerance = 1.0
        self._evidence_tolerance = 1.0
        self._rejection_tolerance = 1.0

    @property
    def _unusual_rise(self) -> float:
        return UNUSUAL_RISE * statistics.median_low(self._changes or [0.0])

    def negligible_harm(self, loss: float) -> float:
        """Return the floor of a trial's limits, which would otherwise vanish on a plateau."""
        if self._first_loss is None:
            return 0.0
        return min(NEGLIGIBLE_SHARE * max(self._first_loss - loss, 0.0), MAX_NEGLIGIBLE)

    def note_blank_losses(self, losses: Sequence[float]) -> None:
        """Set ``loss_floor`` from the losses of a model that knows nothing, if any is of use."""
        if useful := [abs(loss) for loss in losses if loss and math.isfinite(loss)]:
            self.loss_floor = min(FLOOR_SHARE * statistics.fmean(useful), MAX_FLOOR)

    def alarming_rise(self, loss: float) -> float:
        """Return the rise from this loss that raises an alarm. Early progress must not hide one."""
        return self._rise_tolerance * min(self._unusual_rise, abs(loss))

    def rejected_rise(self, loss: float) -> float:
        """Return the rise from this loss above which a trial rejects a model."""
        least, most = (share * abs(loss) for share in REJECTED_RISE)
        return self._rejection_tolerance * min(max(self._unusual_rise, least), most)

    @property
    def usual_spread(self) -> float:
        """The unit of the evidence, or 0 before the first round."""
        return statistics.median_low(self._spreads or [0.0])

    def begin(self, number: int) -> None:
        """Turn to a round. If it is a new one, remember how the last one ended."""
        if number == self._round:
            return
        self._round = number
        if (last := self._latest) is None:
            return
        self._latest = None
        if math.isfinite(last.change) and not last.is_rejected:
            self._changes.append(abs(last.change))
            self._spreads.append(last.spread)
        self.evidence = {x: min(value, 3 * EVIDENCE_LIMIT) for x, value in last.evidence.items()}
        in_vain = last.is_tried and not last.is_rejected
        self._rise_tolerance = _next_tolerance(self._rise_tolerance, in_vain and last.has_risen)
        self._evidence_tolerance = _next_tolerance(
            self._evidence_tolerance, in_vain and last.has_suspect
        )
        self._rejection_tolerance = _next_tolerance(self._rejection_tolerance, last.is_rejected)

    def check(
        self, before: float, after: float, slopes: Mapping[str, float], f: int
    ) -> tuple[bool, dict[str, int]]:
        """Return whether to raise an alarm, and the suspicion of each update.

        Args:
            before: The old model's loss.
            after: The candidate's, which is infinite if it has none.
            slopes: Those of the candidate's updates, by author. They must be finite.
            f: How many of these may be Byzantine.
        """
        if self._first_loss is None:
            self._first_loss = before
        ordered = sorted(slopes.values())
        spread = _spread(ordered, f)
        # If n - f slopes are equal, any other stands out.
        unit = self.usual_spread or spread or (ordered[-1] - ordered[0]) / 100 or 1.0
        usual = ordered[-f - 1]
        carried = {name: EVIDENCE_DECAY * self.evidence.get(name, 0.0) for name in slopes}
        totals = {name: carried[name] + (slope - usual) / unit for name, slope in slopes.items()}
        baseline = max(usual, self._least_baseline)
        # A very low slope must not cancel earlier evidence.
        excesses = {name: max(slope - baseline, 0.0) for name, slope in slopes.items()}
        evidence = {
            name: max(carried[name] + excesses[name] / unit - SLACK, 0.0) for name in slopes
        }
        has_suspect = max(evidence.values()) > self._evidence_tolerance * EVIDENCE_LIMIT
        has_risen = after - before > self.alarming_rise(before)
        self._latest = _Check(after - before, spread, evidence, has_risen, has_suspect)
        return has_risen or has_suspect, _ranks(totals, f)

    @property
    def has_seen_rise(self) -> bool:
        """Whether the loss rose in the latest check, however little."""
        return self._latest is not None and self._latest.change > 0

    def suspects(self) -> set[str]:
        """Return the members against which the latest check has enough evidence."""
        evidence = self._latest.evidence if self._latest else {}
        return {name for name, value in evidence.items() if value > EVIDENCE_LIMIT}

    def note_trial(self, *, is_rejected: bool) -> None:
        """Note that the latest check has led to a trial, and this judge's verdict in it."""
        if self._latest is not None:
            self._latest.is_tried = True
            self._latest.is_rejected = is_rejected


def _next_tolerance(tolerance: float, doubles: bool) -> float:
    return 2 * tolerance if doubles else max(TOLERANCE_DECAY * tolerance, 1.0)


def _spread(ordered: Sequence[float], f: int) -> float:
    """Return the standard deviation of the closest n - f values, which f cannot inflate."""
    count = min(max(len(ordered) - f, 3), len(ordered))
    windows = np.lib.stride_tricks.sliding_window_view(np.array(ordered), count)
    return float(windows.std(axis=1, ddof=1).min())


def _ranks(totals: Mapping[str, float], f: int) -> dict[str, int]:
    """Return each update's place in the order of suspicion, which is positive for the f worst.

    The tally needs only that order. A slope itself would disclose the judge's gradient in a
    direction that the update's author has chosen.
    """
    ordered = sorted(totals.values())
    origin = len(ordered) - f - 1
    return {name: bisect.bisect_left(ordered, total) - origin for name, total in totals.items()}

"""Compare a round's candidate with its alternatives and the old model, on the same batches.

Honest updates differ, so some alternative is often a little better than the candidate. A judge
therefore regrets the candidate only by what exceeds both the measurement's error and a share of the
round's progress. It allows neither to a member that it already suspects.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Callable, Generator, Iterable, Sequence
from functools import partial
from itertools import compress
from typing import NamedTuple

from torchbft.protocols.round.features.credit.scores import MAX_SCORE
from torchbft.protocols.round.features.screening.attempts import DOUBLED_REGRET
from torchbft.pytorch.features.screening.evidence import REJECTED_RISE

Losses = Callable[[int], Generator[None, None, list[float]]]
"""Returns one model's losses on the trial's first so many batches. It yields wherever the work may
pause. A loss that cannot be computed is infinite."""

PASSES = (1, 2, 4)
FINAL_PASSES = (2, 4, 8)
"""The batches after each pass of a comparison, in multiples of ``screening.batches``."""
MIN_BATCHES = 2
"""A first pass with fewer usable batches has no standard error, so it is merged with the next."""
HARMLESS = 0.5
CLEARLY_HARMFUL = 5.0
"""Gains, in standard errors, beyond which a comparison takes no further pass."""
STANDARD_ERRORS = 1.5
"""A gain counts as far as it exceeds so many standard errors, plus ``screening.margin``."""
PROGRESS_SHARE = 0.5
WINSORIZED_FROM = 8
"""Fewer batches are too few to estimate an error without their highest quarter."""
CLEAR_HARM = 2.4
"""Harm is clear above so many usual spreads of the slopes, at one update's weight."""
MIN_COMPARED = 3
"""The median of fewer alternatives may be the best one."""
SMALLEST_REGRET = 2.0**-11
"""The share of the loss that gets the score 0."""


class Gain(NamedTuple):
    """How much lower a model's mean loss is than the candidate's, and the standard error.

    Attributes:
        winsorized: The same with the highest quarter of the batches capped. Without it, great harm
            on a few batches would widen the error enough to hide the harm on all others.
    """

    mean: float
    error: float
    winsorized: tuple[float, float] = (-math.inf, 0.0)

    @staticmethod
    def of(gains: Sequence[float]) -> Gain:
        """Summarize the gains on some batches."""
        if len(gains) < WINSORIZED_FROM:
            return Gain(*_mean_and_error(gains))
        cap = sorted(gains)[-(len(gains) // 4) - 1]
        return Gain(*_mean_and_error(gains), _mean_and_error([min(x, cap) for x in gains]))

    def at_least(self, standard_errors: float) -> float:
        """Return a lower confidence bound."""
        estimates = (self.mean, self.error), self.winsorized
        return max(mean - standard_errors * error for mean, error in estimates)


def _mean_and_error(values: Sequence[float]) -> tuple[float, float]:
    # A dataset of one batch is measured whole.
    error = statistics.stdev(values) / math.sqrt(len(values)) if len(values) > 1 else 0.0
    return statistics.fmean(values), error


def compare(
    candidate: Losses, other: Losses, counts: Sequence[int], allowed: float
) -> Generator[None, None, Gain]:
    """Measure a model's gain, on more batches for as long as it may or may not exceed ``allowed``.

    Args:
        candidate: The candidate's losses, which must not be infinite. NaN skips a batch.
        other: The other model's.
        counts: The batches after each pass.
        allowed: The gain that makes no difference.
    """
    for count in counts:
        own = yield from other(count)
        if math.inf in own:
            return Gain(-math.inf, 0.0)
        reference = yield from candidate(count)
        gains = (before - after for before, after in zip(reference, own, strict=True))
        gain = Gain.of([*filter(math.isfinite, gains)])
        if not gain.at_least(CLEARLY_HARMFUL) <= allowed < gain.at_least(HARMLESS):
            break
    return gain


def regret_score(regret: float, loss: float) -> int:
    """Return the score of a regret, as a share of a loss so that all judges have one unit.

    Example:
        >>> [regret_score(regret, 2.0) for regret in (-1.0, 0.5, 1.0, math.inf)]
        [0, 900, 1000, 4000]
    """
    ratio = max(regret / (loss or 1.0) / SMALLEST_REGRET, 1.0)
    return round(min(DOUBLED_REGRET * math.log2(ratio), MAX_SCORE))


class TrialResult(NamedTuple):
    """One judge's measurements.

    Attributes:
        loss: The size of the old model's loss.
        rise: The old model's gain.
        allowed: The gain that the round's progress excuses.
        gains: Each alternative's.
        has_failed: The candidate had no finite loss on some batch.
    """

    loss: float
    rise: Gain
    allowed: float
    gains: list[Gain]
    has_failed: bool

    def scores(
        self, suspected: Sequence[bool], margin: float, limit: float, usual: float
    ) -> tuple[int, ...]:
        """Return the judge's row.

        Args:
            suspected: Whether each alternative leaves out only suspects, besides the excluded.
            margin: ``screening.margin``.
            limit: The rise of the loss above which a model is rejected.
            usual: The regret that differences between honest members can explain.
        """
        errors = STANDARD_ERRORS + margin
        regrets = [
            gain.mean if is_suspected else gain.at_least(errors) - self.allowed
            for gain, is_suspected in zip(self.gains, suspected, strict=True)
        ]
        own = math.inf if self.has_failed else max(regrets, default=0.0)
        best = max([0.0, *(gain.mean for gain in self.gains)])
        is_rejected = self.has_failed or self.rise.at_least(errors) > limit
        others = (regret_score(best - gain.mean, self.loss) for gain in self.gains)
        rejections = (int(self.rise.mean - gain.mean > limit) for gain in self.gains)
        # A gain that half of the alternatives have is no evidence against any one member.
        means = [gain.mean for gain in self.gains]
        common = max(statistics.median_high(means), 0.0) if len(means) >= MIN_COMPARED else 0.0
        is_clear = own - common > usual or max(compress(regrets, suspected), default=0.0) > common
        return int(is_rejected), int(is_clear), regret_score(own, self.loss), *others, *rejections


def _skipping(old: Losses, model: Losses, count: int) -> Generator[None, None, list[float]]:
    """Return a model's losses, with NaN where neither it nor the old model has a finite one."""
    found = yield from model(count)
    if math.inf not in found:
        return found
    pairs = zip(found, (yield from old(count)), strict=True)
    return [math.nan if loss == before == math.inf else loss for loss, before in pairs]


def hold_trial(
    old: Losses,
    candidate: Losses,
    alternatives: Iterable[Losses],
    counts: Sequence[int],
    *,
    is_final: bool,
) -> Generator[None, None, TrialResult | None]:
    """Measure the models in turn. Return None if the loss is constant, or the old one has none.

    ``counts`` is as for ``compare``. Batches without a finite loss at the old model are skipped.
    """
    skipping = partial(_skipping, old)
    candidate = partial(skipping, candidate)
    old = partial(skipping, old)
    for _ in counts:
        first = [*filter(math.isfinite, (yield from old(counts[0])))]
        if len(first) >= min(MIN_BATCHES, counts[0]):
            break
        counts = counts[1:] or counts
    if not first:
        return None
    loss = statistics.fmean(map(abs, first))
    has_failed = False

    def finite_candidate(count: int) -> Generator[None, None, list[float]]:
        """Where the candidate fails, a high loss stands in, so that the others still compare."""
        nonlocal has_failed
        found = yield from candidate(count)
        has_failed = has_failed or math.inf in found
        return [2 * loss + 1 if value == math.inf else value for value in found]

    rise = yield from compare(finite_candidate, old, counts, min(REJECTED_RISE) * loss)
    allowed = 0.0 if is_final else PROGRESS_SHARE * max(-rise.mean, 0.0)
    gains = []
    for alternative in alternatives:
        gain = yield from compare(finite_candidate, partial(skipping, alternative), counts, allowed)
        gains.append(gain)
    if not any(gain.mean for gain in (rise, *gains)):
        return None
    return TrialResult(loss, rise, allowed, gains, has_failed)

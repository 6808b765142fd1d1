"""Compare a round's candidate with its alternatives and the old model, on the same batches.

Honest updates differ, so some alternative is often a little better than the candidate. A judge
therefore regrets the candidate only by what exceeds both the measurement's error and a share of the
round's progress. It allows neither to a member that it already suspects.

Negligible harm is excused even for a suspect, as long as later rounds can repair it. With
``screening.excuse_dilution``, so is *dilution*: an update that does nothing for this judge still
takes weight from those that do, so the alternative without it makes more progress.
Against one that lacks k of m updates, the candidate is excused k/m of that progress. Judges never
bring back an update that the rule has discarded, since an attacker could earn that exception too.

A last trial excuses no harm that it has measured. But among members with clean records, a judge
stops measuring an alternative whose first batches show no more than an *ordinary* gain: one of the
size by which most alternatives differ from the candidate. An update that the rule discards can make
them all differ greatly, so that size is bounded by the members' differences in earlier rounds.

Alternatives are first approximated. So is the candidate, which shows how far approximations are off
in this round. The real alternative is built only if that error could matter, or if the judge would
object on anything less than plain evidence. It is measured in full only if its first batches differ
from the approximation's by enough to change the verdict.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Callable, Generator, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import compress
from typing import NamedTuple

from torchbft.features.scoring.ledger import MAX_SCORE
from torchbft.features.screening.ledger.attempts import DOUBLED_REGRET
from torchbft.features.screening.ledger.rows import TrialScores
from torchbft.features.screening.trainer.evidence import REJECTED_RISE

Losses = Callable[[int], Generator[None, None, list[float]]]
"""Returns one model's losses on the trial's first so many batches. It yields wherever the work may
pause. A loss that cannot be computed is infinite."""

PASSES = (1, 2, 4)
FINAL_PASSES = (2, 4, 8, 16)
"""The batches after each pass of a comparison, in multiples of ``screening.batches``."""
EARLY_PASSES = (0.5, 1)
"""Smaller passes that come first. They can end a comparison only by finding no harm."""
MIN_BATCHES = 2
"""A first pass with fewer usable batches has no standard error, so it is merged with the next."""
HARMLESS = 0.5
CLEARLY_HARMFUL = 5.0
"""Gains, in standard errors, beyond which a comparison takes no further pass."""
PLAINLY_HARMLESS = -1.0
"""``HARMLESS`` in an early pass, whose standard error is unreliable."""
MOST_ORDINARY = 4.0
"""An ordinary gain is at most so many times the negligible harm."""
DOUBT = 2.0
"""An alternative's approximation may be off by so many times as much as the candidate's."""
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
REGRET_STEP = DOUBLED_REGRET // 4
"""Scores are multiples of this. The tally compares factors of two, and they are public."""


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


class Pass(NamedTuple):
    """One stage of a comparison.

    Attributes:
        batches: Their total number.
        is_early: It is one of ``EARLY_PASSES``.
        harmless: A gain of up to so many standard errors ends the comparison.
    """

    batches: int
    is_early: bool = False
    harmless: float = HARMLESS


def passes_of(batches: int, *, is_final: bool) -> list[Pass]:
    """Return the passes of a trial, given ``screening.batches``.

    Example:
        >>> [(each.batches, each.is_early) for each in passes_of(4, is_final=False)]
        [(2, True), (4, False), (8, False), (16, False)]
    """
    regular = [Pass(multiple * batches) for multiple in PASSES]
    if is_final:  # it ends as soon as the gain so far would not count even after the last pass
        regular = [
            Pass(multiple * batches, False, STANDARD_ERRORS * (multiple / FINAL_PASSES[-1]) ** 0.5)
            for multiple in FINAL_PASSES
        ]
    counts = (int(multiple * batches) for multiple in EARLY_PASSES)
    early = [count for count in counts if MIN_BATCHES <= count < regular[0].batches]
    return [Pass(count, True, PLAINLY_HARMLESS) for count in early] + regular


def _regular(passes: Sequence[Pass]) -> list[Pass]:
    return [each for each in passes if not each.is_early]


def _gains(
    candidate: Losses, other: Losses, count: int
) -> Generator[None, None, list[float] | None]:
    """Return a model's gain on each usable batch, or None if it fails on one."""
    own = yield from other(count)
    if math.inf in own:
        return None
    pairs = zip((yield from candidate(count)), own, strict=True)
    return [*filter(math.isfinite, (before - after for before, after in pairs if before or after))]


def _ordinary_gain(
    candidate: Losses, others: Sequence[Alternative], count: int
) -> Generator[None, None, float]:
    """Return the size of the alternatives' gains on one batch, which half of them reach."""
    sizes = []
    for other in others:
        gains = yield from _gains(candidate, other.approximate, count)
        sizes.append(math.sqrt(statistics.fmean(gain**2 for gain in gains or [0.0])))
    return statistics.median_low(sizes)


def compare(
    candidate: Losses, other: Losses, passes: Sequence[Pass], allowed: float, ordinary: float = 0.0
) -> Generator[None, None, Gain]:
    """Measure a model's gain, on more batches for as long as it may or may not exceed ``allowed``.

    Args:
        candidate: The candidate's losses, which must not be infinite. NaN skips a batch, and so
            does a loss of 0 at both models.
        other: The other model's.
        passes: They must end with one that is not early.
        allowed: The gain that makes no difference.
        ordinary: So much more is allowed in the first early pass, and less in each further one.
    """
    for count, is_early, harmless in passes:
        if (gains := (yield from _gains(candidate, other, count))) is None:
            return Gain(-math.inf, 0.0)
        gain = Gain.of(gains or [0.0])
        if len(gains) < MIN_BATCHES and (is_early or len(gains) < len((yield from other(count)))):
            continue
        if is_early:
            if gain.at_least(harmless) <= allowed + ordinary * passes[0].batches / count:
                return Gain(min(gain.mean, allowed), gain.error)
        elif gain.at_least(harmless) <= allowed or gain.at_least(CLEARLY_HARMFUL) > allowed:
            break
    return gain


def regret_score(regret: float, loss: float) -> int:
    """Return the score of a regret, as a share of a loss so that all judges have one unit.

    Example:
        >>> [regret_score(regret, 2.0) for regret in (-1.0, 0.5, 1.0, math.inf)]
        [0, 900, 1000, 4000]
    """
    ratio = max(regret / (loss or 1.0) / SMALLEST_REGRET, 1.0)
    score = min(DOUBLED_REGRET * math.log2(ratio), MAX_SCORE)
    return REGRET_STEP * math.ceil(score / REGRET_STEP)


class Alternative(NamedTuple):
    """A model that leaves out other updates than the candidate.

    Attributes:
        is_suspected: It leaves out only suspects, besides the excluded.
        dilution: The share of this model's progress that the candidate may lack without regret.
    """

    approximate: Losses
    real: Losses
    is_suspected: bool
    dilution: float = 0.0


class TrialResult(NamedTuple):
    """One judge's measurements.

    Attributes:
        loss: The unit of the scores: the size of the old model's loss.
        rise: The old model's gain.
        errors: The standard errors by which a gain is reduced.
        gains: Each alternative's.
        regrets: What each of these shows against the candidate.
        suspected: Whether each alternative ``is_suspected``.
        has_failed: The candidate had no finite loss on some batch.
        negligible: No model is rejected for a smaller rise.
    """

    loss: float
    rise: Gain
    errors: float
    gains: list[Gain]
    regrets: list[float]
    suspected: list[bool]
    has_failed: bool
    negligible: float = 0.0

    def scores(self, limit: float, usual: float) -> TrialScores:
        """Return the judge's scores.

        Args:
            limit: The rise of the loss above which a model is rejected.
            usual: The regret that differences between honest members can explain.
        """
        limit = max(limit, self.negligible)
        regrets = self.regrets
        own = math.inf if self.has_failed else max(regrets, default=0.0)
        best = max([0.0, *(gain.mean for gain in self.gains)])
        is_rejected = self.has_failed or self.rise.at_least(self.errors) > limit
        others = [regret_score(best - gain.mean, self.loss) for gain in self.gains]
        rejections = [self.rise.mean - gain.mean > limit for gain in self.gains]
        # A gain that half of the alternatives have is no evidence against any one member.
        means = [gain.mean for gain in self.gains]
        common = max(statistics.median_high(means), 0.0) if len(means) >= MIN_COMPARED else 0.0
        by_suspects = max(compress(regrets, self.suspected), default=0.0)
        is_clear = own - common > usual or by_suspects > common
        return TrialScores(is_rejected, is_clear, regret_score(own, self.loss), others, rejections)


def _skipping(old: Losses, model: Losses, count: int) -> Generator[None, None, list[float]]:
    """Return a model's losses, with NaN where neither it nor the old model has a finite one."""
    found = yield from model(count)
    if math.inf not in found:
        return found
    pairs = zip(found, (yield from old(count)), strict=True)
    return [math.nan if loss == before == math.inf else loss for loss, before in pairs]


def _informative(old: Losses, candidate: Losses, count: int) -> Generator[None, None, list[float]]:
    """Return the old model's finite losses, without those that are 0 at the candidate too."""
    found = yield from old(count)
    if 0 in found:
        pairs = zip(found, (yield from candidate(count)), strict=True)
        found = [before for before, after in pairs if before or after]
    return [*filter(math.isfinite, found)]


def _doubt(real: Losses, approximate: Losses, count: int) -> Generator[None, None, float]:
    """Return how far the loss of an approximation may be off."""
    pairs = zip((yield from real(count)), (yield from approximate(count)), strict=True)
    errors = [abs(one - other) for one, other in pairs if not math.isnan(one - other)]
    return DOUBT * statistics.fmean(errors or [math.inf])


@dataclass(frozen=True)
class _Comparisons:
    """What the comparisons of one trial have in common. See ``compare`` and ``TrialResult``."""

    candidate: Losses
    passes: Sequence[Pass]
    progress: float
    """How far the candidate's loss is below the old model's."""
    allowed: float
    """The gain that is excused unless there is a suspect. It includes ``negligible``."""
    negligible: float
    errors: float
    doubt: float
    ordinary: float

    def regret(self, gain: Gain, other: Alternative) -> float:
        """Return what an alternative's gain shows against the candidate."""
        always_excused = self.negligible + other.dilution * max(self.progress + gain.mean, 0.0)
        if other.is_suspected:
            return gain.mean - always_excused
        return gain.at_least(self.errors) - max(self.allowed, always_excused)

    def gain(self, other: Alternative) -> Generator[None, None, Gain]:
        """Measure an alternative, by its approximation if that settles the matter."""
        passes, allowed = _regular(self.passes), self.allowed
        if not other.is_suspected:
            passes = [*self.passes]
            allowed = max(allowed, self.negligible + other.dilution * self.progress)
        if math.isfinite(self.doubt):
            limits = allowed - self.doubt, self.ordinary
            gain = yield from compare(self.candidate, other.approximate, passes, *limits)
            regret = self.regret(gain, other)
            is_harmless = math.isfinite(gain.mean) and regret + self.doubt <= 0
            if is_harmless or gain.at_least(CLEARLY_HARMFUL) - self.doubt > allowed:
                return gain
            own_doubt = yield from _doubt(other.real, other.approximate, passes[0].batches)
            if math.isfinite(gain.mean) and regret > max(own_doubt, self.doubt):
                return gain
        return (yield from compare(self.candidate, other.real, passes, allowed))


def hold_trial(
    old: Losses,
    candidate: Losses,
    approximate_candidate: Losses,
    alternatives: Iterable[Alternative],
    passes: Sequence[Pass],
    *,
    margin: float,
    is_final: bool,
    usual_gain: float = 0.0,
    negligible_at: Callable[[float], float] = lambda loss: 0.0,
) -> Generator[None, None, TrialResult | None]:
    """Measure the models in turn. Return None if the old one has no finite loss.

    Batches without a finite loss at the old model are skipped, and so are those whose loss is 0 at
    both the old model and the candidate. ``margin`` is ``screening.margin``. No gain above
    ``usual_gain`` is ordinary. ``negligible_at`` returns the negligible harm for the old model's
    loss.
    """
    skipping = partial(_skipping, old)
    candidate = partial(skipping, candidate)
    old = partial(skipping, old)
    # The round's progress excuses some harm, so it is not measured on an early pass alone.
    for count, *_ in passes if is_final else _regular(passes):
        first = yield from _informative(old, candidate, count)
        if len(first) >= MIN_BATCHES:
            break
    if not first and 0 not in (yield from old(count)):
        return None
    first = first or [0.0]  # as a hinge loss has on data that the model has learned
    if len(first) < count:
        passes = [each for each in passes if each.batches >= count]
    loss = statistics.fmean(map(abs, first))
    has_failed = False

    def finite_candidate(count: int) -> Generator[None, None, list[float]]:
        """Where the candidate fails, a high loss stands in, so that the others still compare."""
        nonlocal has_failed
        found = yield from candidate(count)
        has_failed = has_failed or math.inf in found
        return [2 * loss + 1 if value == math.inf else value for value in found]

    later = [each for each in passes if each.batches >= count]
    rise = yield from compare(finite_candidate, old, later, min(REJECTED_RISE) * loss)
    progress = -rise.mean
    slight = negligible_at(statistics.fmean(first))
    negligible = 0.0 if is_final else slight
    allowed = negligible + (0.0 if is_final else PROGRESS_SHARE * max(progress, 0.0))
    errors = STANDARD_ERRORS + margin
    others = [
        x._replace(approximate=partial(skipping, x.approximate), real=partial(skipping, x.real))
        for x in alternatives
    ]
    doubt = ordinary = 0.0
    if others:
        stand_in = partial(skipping, approximate_candidate)
        doubt = yield from _doubt(finite_candidate, stand_in, passes[0].batches)
    if usual_gain and len(others) >= MIN_COMPARED and math.isfinite(doubt):
        typical = yield from _ordinary_gain(finite_candidate, others, passes[0].batches)
        ordinary = min(typical, usual_gain, MOST_ORDINARY * slight)
    comparisons = _Comparisons(
        finite_candidate, passes, progress, allowed, negligible, errors, doubt, ordinary
    )
    gains, regrets, suspected = [], [], []
    for other in others:
        gain = yield from comparisons.gain(other)
        gains.append(gain)
        regrets.append(comparisons.regret(gain, other))
        suspected.append(other.is_suspected)
    return TrialResult(loss, rise, errors, gains, regrets, suspected, has_failed, negligible)

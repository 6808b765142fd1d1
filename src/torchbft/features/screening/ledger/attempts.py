"""From the judges' scores to the model that is signed. The ledger and in-process rounds share this.

A *candidate* is the run's real step without some updates. A round is screened in *attempts*, each
of which is a check or a trial of one candidate:

- Begin with a check of the candidate without the excluded members.
- Upon a check, hold a trial if one is due or more than f judges raise an alarm. Otherwise accept.
- Upon a trial in which an alternative has clearly less regret, or avoids more than f judges'
  rejection, check that one.
- Upon any other trial, keep the old model if all but f judges reject the candidate. Otherwise
  accept. The last of ``MAX_TRIALS`` has no alternatives.

``rows`` has the scores. A judge's *regret* of a model is that model's loss above the best one in
the trial, on a logarithmic scale. It needs no unit from earlier rounds, which an attacker could
inflate. Harm is *clear* if it also exceeds the usual differences between members. Only clear harm
starts an exclusion at once.
"""

from __future__ import annotations

import statistics
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from msgspec.structs import replace

from torchbft.features.screening.ledger.rows import CheckScores, TrialScores
from torchbft.primitives.wire import Count, Name, Wire
from torchbft.protocols.round.ledger.assignment import Slice

Names = tuple[str, ...]
Rows = Mapping[str, Sequence[int]]
"""The scores of each judge that has answered and not abstained."""

MAX_TRIALS = 3
MAX_GROUPS = 8
"""A trial has at most two alternatives more than this, whatever the number of members."""
DOUBLED_REGRET = 100
"""The difference between the scores of a regret and of twice that regret."""
SUFFICIENT = 3 * DOUBLED_REGRET
"""An alternative with an eighth of the candidate's regret is as good as one with none."""


class Attempt(Wire, frozen=True):
    """What the judges measure next.

    Attributes:
        number: Counts from 0 in each round. Checks are even, and trials odd.
        left_out: The authors that the candidate lacks.
        alternatives: The same for each other model of a trial.
        is_final: The trial is among the run's last, so later training cannot repair any harm.
        clear: The authors that an earlier trial of the round left out for clear harm.
        was_rejected: The last trial rejected its candidate without a remedy, so another follows.
    """

    number: Count = 0
    left_out: tuple[Name, ...] = ()
    alternatives: tuple[tuple[Name, ...], ...] = ()
    is_final: bool = False
    clear: tuple[Name, ...] = ()
    was_rejected: bool = False

    @property
    def is_trial(self) -> bool:
        """Whether it is a trial, and not a check."""
        return self.number % 2 == 1

    def row_length(self, updates: int) -> int:
        """Return the number of scores that a judge gives in a round of so many updates."""
        if self.is_trial:
            return TrialScores.row_length(len(self.alternatives))
        return CheckScores.row_length(updates)

    def is_objection(self, row: Sequence[int]) -> bool:
        """Return whether a row speaks against the candidate. Up to f such rows have no effect."""
        if self.is_trial:
            scores = TrialScores.from_row(row)
            return scores.is_rejected or scores.regret > 0
        return CheckScores.from_row(row).has_alarm


@dataclass(frozen=True, slots=True)
class ScreeningQuestion:
    """What one judge is asked.

    Attributes:
        limit: How many updates may be left out.
        seed: Draws the batches. It is never revealed.
        trained: The samples that the round assigned, which the batches should avoid.
    """

    round: int
    attempt: Attempt
    limit: int
    seed: bytes = field(repr=False)
    trained: tuple[Slice, ...] = ()


@dataclass(frozen=True, slots=True)
class ScreenedRound:
    """The facts of a round that its tallies depend on.

    Attributes:
        authors: Those of the accepted updates, in order.
        f: How many of the judges may be Byzantine.
        limit: How many updates may be left out.
        is_trial_due: The round has a trial even without an alarm.
        is_final: See ``Attempt``. Such a round has a trial too.
        number: The round's, which varies the alternatives.
    """

    authors: Names
    f: int
    limit: int
    is_trial_due: bool = False
    is_final: bool = False
    number: int = 0


def next_attempt(screened: ScreenedRound, attempt: Attempt, rows: Rows) -> Attempt | None:
    """Return the attempt that these scores lead to, or None if the screening is over."""
    if len(rows) <= screened.f:
        return None
    if attempt.is_trial:
        return _after_trial(screened, attempt, rows)
    return _after_check(screened, attempt, rows)


def is_rejected(screened: ScreenedRound, attempt: Attempt, rows: Rows) -> bool:
    """Return whether the run keeps its old model, if this was the round's last attempt."""
    if not attempt.is_trial:
        return False
    votes = sum(TrialScores.from_row(row).is_rejected for row in rows.values())
    return votes > screened.f >= len(rows) - votes


def review_result(screened: ScreenedRound, trial: Attempt, rows: Rows) -> tuple[Attempt, bool]:
    """Return the attempt that the history takes from a review, and whether the model is harmed."""
    following = next_attempt(screened, trial, rows)
    last = following if following and following.clear else trial
    return last, bool(last.clear) or is_rejected(screened, trial, rows)


def is_settled(screened: ScreenedRound, attempt: Attempt, rows: Rows, silent: int) -> bool:
    """Return whether ``silent`` more judges could not change what kind of attempt follows."""
    if not attempt.is_trial and _needs_trial(screened, attempt, rows):
        return len(rows) > screened.f or len(rows) + silent <= screened.f
    return sum(map(attempt.is_objection, rows.values())) + silent <= screened.f


def _needs_trial(screened: ScreenedRound, check: Attempt, rows: Rows) -> bool:
    if sum(map(check.is_objection, rows.values())) > screened.f:
        return True
    if check.number:  # a trial has just found attackers, and there may be more
        return check.was_rejected or len(check.left_out) < screened.limit
    return screened.is_trial_due or screened.is_final


def _after_check(screened: ScreenedRound, check: Attempt, rows: Rows) -> Attempt | None:
    if not _needs_trial(screened, check, rows):
        return None
    trial = replace(check, number=check.number + 1, is_final=screened.is_final)
    if trial.number + 1 == 2 * MAX_TRIALS:
        return trial
    scores = [*map(CheckScores.from_row, rows.values())]
    suspicions = {
        name: statistics.median_low(each.suspicions[index] for each in scores)
        for index, name in enumerate(screened.authors)
        if name not in check.left_out
    }
    # With every place taken, the trials offer each place in turn to another member, and then all.
    turn = ((MAX_TRIALS - 1) * screened.number + trial.number // 2) % (screened.limit + 1)
    staying = check.left_out
    if len(staying) == screened.limit:
        staying = staying[:turn] + staying[turn + 1 :] if turn < screened.limit else ()
    return replace(trial, alternatives=alternatives(suspicions, staying, screened.limit))


def alternatives(suspicions: Mapping[str, int], staying: Names, limit: int) -> tuple[Names, ...]:
    """Return the models that a trial compares with the candidate, smallest change first.

    Each leaves out ``staying``, and a group of neighbours in the order of suspicion. Updates that
    are alike get similar scores, so a group finds colluders even if those scores are low.

    Example:
        >>> alternatives({"b": 9, "c": 1, "d": 2}, ("a",), limit=2)
        (('a', 'b'), ('a', 'd'), ('a', 'c'))
    """
    ranked = sorted(suspicions, key=lambda name: -suspicions[name])
    size = limit - len(staying)
    starts = len(ranked) - size + 1
    groups = [ranked[:1], ranked[: (size + 1) // 2]]
    stride = min(-(-starts // MAX_GROUPS), size)
    groups += [ranked[start : start + size] for start in range(0, starts, stride)][:MAX_GROUPS]
    return tuple(dict.fromkeys((*staying, *group) for group in groups))


@dataclass(frozen=True, slots=True)
class _BestAlternative:
    """The authors that it lacks, its tallied regret, and whether at most f judges reject it."""

    left_out: Names
    regret: int
    is_acceptable: bool


def _best_alternative(trial: Attempt, scores: Collection[TrialScores], f: int) -> _BestAlternative:
    found = [
        _BestAlternative(
            names,
            _alternative_tally([each.regrets[index] for each in scores], f),
            not _alternative_tally([each.rejections[index] for each in scores], f),
        )
        for index, names in enumerate(trial.alternatives)
    ]
    sufficient = _highest((each.regret for each in scores), f) - SUFFICIENT

    def cost(alternative: _BestAlternative) -> tuple[int, int, int]:
        """A group may include honest members, so the smallest that suffices wins."""
        size = len(_newly_left_out(trial, alternative.left_out))
        return max(alternative.regret, sufficient), size, alternative.regret

    # An attacker can make one honest judge regret its absence, but not reject the model without it.
    acceptable = [alternative for alternative in found if alternative.is_acceptable]
    return min(acceptable or found, key=cost)


def _newly_left_out(trial: Attempt, names: Names) -> Names:
    return tuple(name for name in names if name not in trial.left_out)


def _after_trial(screened: ScreenedRound, trial: Attempt, rows: Rows) -> Attempt | None:
    if not trial.alternatives:
        return None
    scores = {judge: TrialScores.from_row(row) for judge, row in rows.items()}
    alternative = _best_alternative(trial, scores.values(), screened.f)
    best = alternative.left_out
    named = _newly_left_out(trial, best)

    def tally(score: Callable[[TrialScores], int]) -> int:
        """A member that regrets the candidate does not ask for one without its own update."""
        counted = (0 if judge in named else score(each) for judge, each in scores.items())
        return _highest(counted, screened.f)

    lead = tally(lambda each: each.regret) - alternative.regret
    avoids_rejection = alternative.is_acceptable and tally(lambda each: each.is_rejected)
    has_won = lead > DOUBLED_REGRET or avoids_rejection
    if has_won and tally(lambda each: each.is_clear):
        return Attempt(trial.number + 1, best, clear=trial.clear + named)
    # Lesser harm brings no excluded member back, which could otherwise frame its way in.
    is_narrow_win = has_won and set(trial.left_out) <= set(best)
    if is_narrow_win:
        return Attempt(trial.number + 1, best, clear=trial.clear)
    if not is_rejected(screened, trial, rows):
        return None
    if has_won or lead > 0:
        return Attempt(trial.number + 1, best, clear=trial.clear, was_rejected=True)
    if screened.limit > 1:  # the next trial has other groups
        return Attempt(trial.number + 1, trial.left_out, clear=trial.clear, was_rejected=True)
    return None


def _highest(scores: Iterable[int], f: int) -> int:
    """Return the (f + 1)-th highest score, which is at most an honest one."""
    return sorted(scores)[-f - 1]


def _alternative_tally(scores: Sequence[int], f: int) -> int:
    """Return an alternative's tally. Even with 2f scores or fewer, it is at least an honest one."""
    return max(_highest(scores, f), sorted(scores)[f])

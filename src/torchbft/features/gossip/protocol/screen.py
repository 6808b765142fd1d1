"""A member checks its own mixed model on its own data, and excludes neighbours that harm it.

This needs no agreement. With b the bound on Byzantine neighbours, in each consensus step:

- Mix without the excluded neighbours. That is the *candidate*.
- Compare its loss with that of the last mixed model, on a secret batch, and on more if it rose.
- Upon a significant rise, hold a *trial*: measure the real mix without each neighbour. Also hold
  one in steps 0, 1, 2, 4, 8..., in the last rounds, when an exclusion ends, and at random.
- Upon finding, on new batches, that the mix is clearly better without the worst few, exclude them
  for 3, 12, 48... steps, and try the new candidate.
- At most b are excluded. Those whose terms end first make room.
- The member's track record of its neighbours fills the places that remain. So a trial overrules it.

Shape suffixes: M models, B batches.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Generator, Iterable, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain
from random import Random

import numpy as np
from numpy.typing import NDArray

from torchbft.features.gossip.protocol import interface as io
from torchbft.features.gossip.protocol.records import NeighbourRecords
from torchbft.features.gossip.protocol.replica import GossipReplica
from torchbft.primitives.digests import sha256
from torchbft.primitives.ids import PeerId
from torchbft.tensors.state import AgreedState

FIRST_TERM = 3
TERM_GROWTH = 4
LAST_ROUNDS = 2
"""These always have trials, because no training repairs their harm."""
TRIAL_CHANCE = 0.05
STANDARD_ERRORS = 3.0
"""A difference of losses is significant from this many, or if every batch shows it."""
MIN_RECOVERY = 0.5
"""The share of the candidate's loss above the unmixed model's that an exclusion must remove. Where
data differs, every honest neighbour raises the member's own loss a little."""
WORST_LOSS = 1e30
"""Replaces NaN and Inf."""


@dataclass(frozen=True, slots=True)
class Measurement:
    """Asks for each model's loss on the same batches, which ``seed`` draws.

    Attributes:
        models: Can be read once. Each is built on demand, so that they need not all be in memory.
    """

    models: Iterable[AgreedState]
    batches: int
    seed: bytes = field(repr=False)


Losses = Sequence[Sequence[float]] | str
"""The answer to a ``Measurement``: losses by model and batch, or why there are none."""
type Measuring[T] = Generator[Measurement, Losses, T]


class _NotMeasuredError(Exception):
    """Ends a check, with the reason."""


class _BrokenMixError(Exception):
    """Ends a check in which only the unmixed model has a finite loss."""


class NeighbourScreen:
    """Takes a replica's consensus steps, with a check. It does no I/O.

    Args:
        config: The run's settings. Without ``screening_batches``, nothing is checked.
        me: The member's name.
        replica: The member's model.
        secret: Draws the batches and the random trials. No neighbour may know it.
    """

    def __init__(
        self, config: io.GossipConfig, me: PeerId, replica: GossipReplica, secret: bytes
    ) -> None:
        self._config = config
        self._replica = replica
        self._secret = secret
        self._draws = 0
        self._step = 0
        """Counts from the start of the process, which knows of no earlier exclusions."""
        self._previous = replica.state
        self._excluded: dict[PeerId, int] = {}
        """The step in which each exclusion ends."""
        self._next_terms: dict[PeerId, int] = {}
        self._on_probation: set[PeerId] = set()
        """Neighbours that have not been in a trial since their exclusion."""
        self._records = NeighbourRecords(config, me, replica, secret)

    def mix(self, effect: io.MixModels) -> Measuring[io.Mixed]:
        """Take one consensus step. If it cannot be checked, earlier exclusions still apply."""
        self._records.observe(effect)
        mixed = yield from self._mix(effect)
        return replace(mixed, symptoms=self._records.symptoms())

    def _with_opposed(self, effect: io.MixModels, excluded: Collection[PeerId]) -> list[PeerId]:
        opposed = (name for name in self._records.opposed() if name in effect.models)
        return [*dict.fromkeys([*excluded, *opposed])][: self._config.byzantine]

    def _mix(self, effect: io.MixModels) -> Measuring[io.Mixed]:
        if not self._config.screening_batches:
            return self._replica.mix(effect, self._with_opposed(effect, ()))
        self._excluded = {name: end for name, end in self._excluded.items() if end > self._step}
        had_trial = False
        unchecked = ""
        try:
            had_trial = yield from self._check(effect)
        except _NotMeasuredError as error:
            unchecked = str(error)
        except _BrokenMixError:
            had_trial = True
            effect = replace(effect, models={}, catch_up=False)
        mixed = self._replica.mix(effect, self._with_opposed(effect, self._excluded))
        self._previous = self._replica.state
        self._step += 1
        return replace(mixed, had_trial=had_trial, unchecked=unchecked)

    def _check(self, effect: io.MixModels) -> Measuring[bool]:
        """Update the exclusions, and return whether that took a trial."""
        if not self._config.byzantine:
            raise _NotMeasuredError("the run tolerates no Byzantine neighbour")
        candidate, mixed = self._without(effect, ())
        suspects = _with_weight(mixed)
        if not suspects:
            return False
        if not self._is_trial_due(effect, suspects) and not (yield from self._has_risen(candidate)):
            return False
        self._on_probation.difference_update(suspects)
        for _ in range(self._config.byzantine):
            harmful = yield from self._find_harmful(effect)
            if not harmful:
                break
            self._exclude(harmful)
        return True

    def _is_trial_due(self, effect: io.MixModels, suspects: Collection[PeerId]) -> bool:
        is_early = self._step.bit_count() <= 1
        is_late = (effect.next_round or 0) > self._config.rounds - LAST_ROUNDS
        has_returned = not self._on_probation.isdisjoint(suspects)
        is_drawn = Random(self._draw_seed()).random() < TRIAL_CHANCE
        return is_early or is_late or has_returned or is_drawn or effect.catch_up

    def _has_risen(self, candidate: AgreedState) -> Measuring[bool]:
        models = candidate, self._previous
        for batches in (1, self._config.screening_batches):
            new_B, old_B = yield from self._measure(models, batches)
            if not _is_above(new_B, old_B):
                return False
        return True

    def _find_harmful(self, effect: io.MixModels) -> Measuring[Sequence[PeerId]]:
        """Return the fewest neighbours found without which the mix is significantly better."""
        batches = self._config.screening_batches
        _, mixed = self._without(effect, ())
        suspects = _with_weight(mixed)
        if not suspects:
            return ()
        Random(self._secret + str(self._step).encode()).shuffle(suspects)  # varies any ties
        models = (self._without(effect, [name])[0] for name in suspects)
        losses_MB = yield from self._measure(models, batches, may_all_fail=True)
        worst_first = [suspects[index] for index in losses_MB.mean(axis=1).argsort()]
        groups = self._groups(worst_first, mixed)
        models = (self._without(effect, group)[0] for group in ([], *groups))
        losses_MB = yield from self._measure(chain([self._replica.state], models), batches)
        unmixed_B, candidate_B, *alternatives = losses_MB
        target_B = candidate_B - MIN_RECOVERY * np.maximum(candidate_B - unmixed_B, 0.0)
        for group, losses_B in zip(groups, alternatives, strict=True):
            if _is_above(target_B, losses_B):
                return group
        if candidate_B.max() == WORST_LOSS > unmixed_B.max():
            raise _BrokenMixError
        return ()

    def _groups(self, worst_first: list[PeerId], mixed: io.Mixed) -> list[list[PeerId]]:
        """Return the sets of neighbours that may be colluding, smallest first.

        Accomplices hide the gain from excluding one of them. They may be in the mix too, or be
        the next that ``nearest`` would take in.
        """
        bound = self._config.byzantine
        dropped = [name for name in mixed.weights if name not in (*worst_first, *mixed.excluded)]
        dropped.sort(key=mixed.distances.__getitem__)
        groups = [
            worst_first[:inside] + dropped[:outside]
            for inside in range(1, min(bound, len(worst_first)) + 1)
            for outside in range(min(bound - inside, len(dropped)) + 1)
        ]
        return sorted(groups, key=len)

    def _without(
        self, effect: io.MixModels, names: Sequence[PeerId]
    ) -> tuple[AgreedState, io.Mixed]:
        """Return the step that excluding these neighbours would give."""
        excluded = self._with_opposed(effect, [*self._staying(names), *names])
        return self._replica.candidate(effect, excluded)

    def _staying(self, names: Sequence[PeerId]) -> dict[PeerId, int]:
        """Return the other exclusions that remain if these neighbours are excluded."""
        others = [(name, end) for name, end in self._excluded.items() if name not in names]
        others.sort(key=lambda item: -item[1])
        return dict(others[: self._config.byzantine - len(names)])

    def _exclude(self, names: Sequence[PeerId]) -> None:
        self._excluded = self._staying(names)
        self._on_probation.update(names)
        for name in names:
            term = self._next_terms.get(name, FIRST_TERM)
            self._next_terms[name] = TERM_GROWTH * term
            self._excluded[name] = self._step + term

    def _measure(
        self, models: Iterable[AgreedState], batches: int, *, may_all_fail: bool = False
    ) -> Measuring[NDArray[np.float64]]:
        losses = yield Measurement(models, batches, self._draw_seed())
        if isinstance(losses, str):
            raise _NotMeasuredError(losses)
        is_finite_MB = np.isfinite(losses)
        if not (may_all_fail or is_finite_MB.any()):
            raise _NotMeasuredError("the loss is NaN or Inf for every model")
        return np.where(is_finite_MB, losses, WORST_LOSS)

    def _draw_seed(self) -> bytes:
        self._draws += 1
        return sha256("gossip/screen", self._secret, self._draws.to_bytes(8, "big"))


def resume(steps: Measuring[io.Mixed], losses: Losses | None = None) -> Measurement | io.Mixed:
    """Start a step, or answer its last measurement. Return the next one, or the step's result."""
    try:
        return next(steps) if losses is None else steps.send(losses)
    except StopIteration as finished:
        mixed: io.Mixed = finished.value
        return mixed


def complete(steps: Measuring[io.Mixed], measure: Callable[[Measurement], Losses]) -> io.Mixed:
    """Take a whole step at once."""
    found = resume(steps)
    while isinstance(found, Measurement):
        found = resume(steps, measure(found))
    return found


def _with_weight(mixed: io.Mixed) -> list[PeerId]:
    return [name for name, weight in mixed.weights.items() if weight]


def _is_above(high_B: NDArray[np.float64], low_B: NDArray[np.float64]) -> bool:
    """Return whether one model's losses are significantly above another's on the same batches."""
    rises_B = high_B - low_B
    if (rises_B > 0).all():  # harm that varies widely must not hide in its own standard error
        return True
    error = rises_B.std(ddof=1) / math.sqrt(len(rises_B)) if len(rises_B) > 1 else 0.0
    return bool(rises_B.mean() > STANDARD_ERRORS * error)

"""Judge a disputed round in the tolerance tier, from the states that its member has opened."""

from __future__ import annotations

import math
from contextlib import suppress
from itertools import pairwise

import torch

from torchbft.primitives.errors import DecodeError
from torchbft.pytorch.features.audit import snapshots
from torchbft.pytorch.features.audit.bundle import read_snapshot
from torchbft.pytorch.features.audit.opening import Opening
from torchbft.pytorch.features.audit.replica import BaseReplica, Steps, Subject
from torchbft.pytorch.features.audit.snapshots import GRADIENT, Snapshot, with_directions
from torchbft.tensors.dtensors import local_values

PROBES, PROBE_ULPS, PROBE_FACTOR = 3, 32, 2.0
"""A gradient is not continuous: rounding can flip a ReLU or a maximum. So a step that exceeds the
tolerance is repeated with its weights moved by ``PROBE_ULPS``, both ways in ``PROBES`` directions,
and is allowed ``PROBE_FACTOR`` times the largest change that this causes."""


class Dispute:
    """Measures the errors of one round.

    Args:
        replica: Runs the replays.
        subject: The round.
        opening: Its transcript and, on rank 0, the states that the methods below start and end at.
    """

    def __init__(self, replica: BaseReplica, subject: Subject, opening: Opening) -> None:
        self._replica, self._subject, self._opening = replica, subject, opening
        self._work, self._collectives = replica.work, replica.work.collectives

    def worst_step(self, tolerance: float) -> Steps[int | None]:
        """Replay every step, and return the worst that fails, if any."""
        raw: dict[int, float] = {}
        for step in range(1, self._subject.claim.steps + 2):
            raw[step] = yield from self.step_error(step, math.inf)
            if raw[step] == math.inf:  # later steps may start from a state that does not even load
                return step
        for step in sorted((s for s in raw if raw[s] > tolerance), key=lambda s: -raw[s]):
            if (yield from self.step_error(step, tolerance)) > tolerance:
                return step
        return None

    def suspect(self, ends: list[int], tolerance: float, noise: float) -> Steps[int | None]:
        """Return the end of the part of a bisection's interval in which to search on, if any.

        A part of one step is judged outright. Otherwise the part with the larger error is chosen.

        Args:
            ends: The steps at which the parts begin and end.
            tolerance: The error that one step may have.
            noise: The error up to which a longer part needs no search.
        """
        errors, last = {}, self._subject.claim.steps
        if ends == [0, last] and (yield from self.step_error(last + 1, tolerance)):
            return last + 1
        for low, high in pairwise(ends):
            if high > low + 1:
                # The member chooses where the later part starts, so a tie goes to the earlier.
                errors[high] = min((yield from self.span_error(low, high)), 1.0)
            elif (yield from self.step_error(high, tolerance)) > tolerance:
                return high
        return max((x for x in errors if errors[x] > noise), key=errors.__getitem__, default=None)

    def span_error(self, low: int, high: int) -> Steps[float]:
        """Replay from the state after step ``low``, and return the relative error at ``high``."""
        try:
            start = self._jump(low)
            own = yield from self._replica.advance(high)
        except DecodeError:
            return math.inf
        claimed = self._state(high)
        return self._collectives.decide(lambda: snapshots.distance(claimed, own, start))

    def step_error(self, step: int, probe_above: float) -> Steps[float]:
        """Replay one step from the opened state before it, and return the member's relative error.

        The gradient is compared with the member's. The optimizer then gets the member's gradient,
        so its result differs only by rounding, however sensitive it is to small gradients.

        Args:
            step: The step to replay. The encoding is either exact or infinitely wrong.
            probe_above: Subtract the step's own sensitivity from a larger error; see ``PROBES``.
        """
        replica, work, collectives, subject = (
            self._replica,
            self._work,
            self._collectives,
            self._subject,
        )
        if not 0 < step <= subject.claim.steps:
            assert self._opening.transcript is not None, "a disputed round has a transcript"
            before = self._local(step - 1)
            steps = replica.is_wrong_step(subject, self._opening.transcript, step, before)
            return math.inf if (yield from steps) else 0.0
        claimed = self._state(step)
        gradient = snapshots.part(claimed, GRADIENT)
        try:
            start, work.keeps_gradient = self._jump(step - 1), True
            yield from replica.step(collectives.scatter(gradient))
        except DecodeError:
            return math.inf
        own, rest = work.gradient, {n: t for n, t in claimed.items() if n not in gradient}
        after = collectives.copy(work.snapshot())

        def compare() -> tuple[float, float]:
            states = (rest, after, start)
            if self._work.run.version > 2:
                states = (with_directions(rest), with_directions(after), start)
            return snapshots.distance(*states), snapshots.distance(gradient, own, {})

        stepped, error = collectives.decide(compare)
        if probe_above < error < math.inf:
            with suppress(DecodeError):  # a state that raises when it is moved earns no allowance
                error -= PROBE_FACTOR * (yield from self._sensitivity(step, own))
        return max(error, stepped)

    def _sensitivity(self, step: int, gradient: Snapshot) -> Steps[float]:
        """Return how much a step's gradient changes when the weights change by rounding errors."""
        largest, before, work = 0.0, self._local(step - 1), self._work
        for probe in range(2 * PROBES):
            self._replica.jump(self._subject, step - 1, before)
            generator = torch.Generator().manual_seed(probe // 2)
            for weight in map(local_values, snapshots.part(work.snapshot(), "weight/").values()):
                noise = torch.randn(weight.shape, generator=generator, device="cpu").to(weight)
                scale = (-1) ** probe * PROBE_ULPS * torch.finfo(torch.float32).eps
                weight.addcmul_(weight.clone(), noise, value=scale)
            work.keeps_gradient = True
            yield from self._replica.step()
            change = self._collectives.decide(
                lambda: snapshots.distance(work.gradient, gradient, {})
            )
            largest = max(largest, change) if change < math.inf else largest
        return largest

    def _jump(self, step: int) -> Snapshot:
        """Go to the state after a step, and return it whole."""
        self._replica.jump(self._subject, step, self._local(step))
        with self._replica.evaluating():
            return self._collectives.copy(self._work.snapshot())

    def _state(self, step: int) -> Snapshot:
        return self._collectives.read(lambda: read_snapshot(self._opening.states[step]))

    def _local(self, step: int) -> Snapshot | None:
        return self._collectives.scatter(self._state(step)) if step > 0 else None

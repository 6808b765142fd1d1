"""Judge a disputed round in the tolerance tier, from the states that its member has opened."""

from __future__ import annotations

import math
from contextlib import suppress
from itertools import pairwise, product

import torch

from torchbft.primitives.errors import DecodeError
from torchbft.pytorch.features.audit import snapshots
from torchbft.pytorch.features.audit.bundle import read_snapshot
from torchbft.pytorch.features.audit.opening import Opening
from torchbft.pytorch.features.audit.replica import BaseReplica, Steps, Subject
from torchbft.pytorch.features.audit.snapshots import (
    GRADIENT,
    WEIGHT,
    TensorSnapshot,
    with_directions,
)
from torchbft.tensors.dtensors import local_values

PROBES = 3
PROBE_ULPS = 32
PROBE_FACTOR = 2.0
"""A gradient is not continuous: rounding can flip a ReLU or a maximum. So a step that exceeds the
tolerance is repeated with its weights moved by ``PROBE_ULPS``, both ways in ``PROBES`` directions,
and is allowed ``PROBE_FACTOR`` times the largest change that this causes."""

_MAX_SPAN_ERROR = 1.0
"""The parts of a bisection whose errors exceed this are tied."""


class Dispute:
    """Measures the errors of one round.

    Args:
        replica: Runs the replays.
        subject: The round.
        opening: Its transcript and, on rank 0, the states that the methods below start and end at.
    """

    def __init__(self, replica: BaseReplica, subject: Subject, opening: Opening) -> None:
        self._replica = replica
        self._subject = subject
        self._opening = opening
        self._work = replica.work
        self._collectives = replica.work.collectives

    def worst_step(self, tolerance: float) -> Steps[int | None]:
        """Replay every step, and return the worst that fails, if any."""
        errors: dict[int, float] = {}
        encoding_step = self._subject.claim.steps + 1
        for step in range(1, encoding_step + 1):
            errors[step] = yield from self.step_error(step, probe_above=math.inf)
            if errors[step] == math.inf:
                return step  # later steps may start from a state that does not even load
        # Probes repeat a step several times, so only the steps that would fail get them.
        suspects = [step for step, error in errors.items() if error > tolerance]
        for step in sorted(suspects, key=lambda step: -errors[step]):
            if (yield from self._fails(step, tolerance)):
                return step
        return None

    def _fails(self, step: int, tolerance: float) -> Steps[bool]:
        error = yield from self.step_error(step, probe_above=tolerance)
        return error > tolerance

    def suspect(self, ends: list[int], tolerance: float, noise: float) -> Steps[int | None]:
        """Return the end of the part of a bisection's interval in which to search on, if any.

        A part of one step is judged outright. Otherwise the part with the larger error is chosen.

        Args:
            ends: The steps at which the parts begin and end.
            tolerance: The error that one step may have.
            noise: The error up to which a longer part needs no search.
        """
        last = self._subject.claim.steps
        if ends == [0, last]:  # the search begins with the last state, and so with the encoding
            encoding_error = yield from self.step_error(last + 1, tolerance)
            if encoding_error:
                return last + 1
        errors: dict[int, float] = {}
        for low, high in pairwise(ends):
            if high > low + 1:
                error = yield from self.span_error(low, high)
                errors[high] = min(error, _MAX_SPAN_ERROR)
            elif (yield from self._fails(high, tolerance)):
                return high
        suspects = [high for high, error in errors.items() if error > noise]
        # The member chooses where the later part starts, so a tie goes to the earlier.
        return max(suspects, key=lambda high: errors[high], default=None)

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
        if not 0 < step <= self._subject.claim.steps:
            return (yield from self._exact_error(step))
        work = self._work
        claimed = self._state(step)
        claimed_gradient = snapshots.part(claimed, GRADIENT)
        try:
            start = self._jump(step - 1)
            work.keeps_gradient = True  # after the jump, which resets it
            yield from self._replica.step(self._collectives.scatter(claimed_gradient))
        except DecodeError:
            return math.inf
        own_gradient = work.gradient
        own_state = self._collectives.copy(work.snapshot())

        def compare() -> tuple[float, float]:
            theirs = snapshots.without(claimed, GRADIENT)
            ours = own_state
            if self._work.run.format.compares_adam_directions:
                theirs = with_directions(theirs)
                ours = with_directions(ours)
            state_error = snapshots.distance(theirs, ours, start)
            return state_error, snapshots.distance(claimed_gradient, own_gradient, {})

        state_error, gradient_error = self._collectives.decide(compare)
        if probe_above < gradient_error < math.inf:
            with suppress(DecodeError):  # a state that raises when it is moved earns no allowance
                sensitivity = yield from self._sensitivity(step, own_gradient)
                gradient_error -= PROBE_FACTOR * sensitivity
        return max(gradient_error, state_error)

    def _exact_error(self, step: int) -> Steps[float]:
        """Return the error of the opening or of the encoding, which have no tolerance."""
        transcript = self._opening.transcript
        assert transcript is not None, "a disputed round has a transcript"
        before = self._local(step - 1)
        is_wrong = yield from self._replica.is_wrong_step(self._subject, transcript, step, before)
        return math.inf if is_wrong else 0.0

    def _sensitivity(self, step: int, gradient: TensorSnapshot) -> Steps[float]:
        """Return how much a step's gradient changes when the weights change by rounding errors."""
        work = self._work
        before = self._local(step - 1)
        largest = 0.0
        for seed, sign in product(range(PROBES), (1, -1)):
            self._replica.jump(self._subject, step - 1, before)
            self._perturb_weights(seed, sign)
            work.keeps_gradient = True
            yield from self._replica.step()
            change = self._collectives.decide(
                lambda: snapshots.distance(work.gradient, gradient, {})
            )
            if change < math.inf:
                largest = max(largest, change)
        return largest

    def _perturb_weights(self, seed: int, sign: int) -> None:
        generator = torch.Generator().manual_seed(seed)
        scale = sign * PROBE_ULPS * torch.finfo(torch.float32).eps
        for parameter in snapshots.part(self._work.snapshot(), WEIGHT).values():
            weight = local_values(parameter)
            noise = torch.randn(weight.shape, generator=generator, device="cpu").to(weight)
            weight.addcmul_(weight.clone(), noise, value=scale)

    def _jump(self, step: int) -> TensorSnapshot:
        """Go to the state after a step, and return it whole."""
        self._replica.jump(self._subject, step, self._local(step))
        with self._replica.evaluating():
            return self._collectives.copy(self._work.snapshot())

    def _state(self, step: int) -> TensorSnapshot:
        """Return the member's whole state after a step."""
        return self._collectives.read(lambda: read_snapshot(self._opening.states[step]))

    def _local(self, step: int) -> TensorSnapshot | None:
        """Return this rank's part of that state, or None for the round's start."""
        return self._collectives.scatter(self._state(step)) if step > 0 else None

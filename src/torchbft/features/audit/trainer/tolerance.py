"""Judge a disputed round in the tolerance tier, from the states that its member has opened."""

from __future__ import annotations

import math
from contextlib import suppress
from functools import partial
from itertools import pairwise, product
from pathlib import Path

import torch

from torchbft.features.audit.trainer import blocks, reachable, snapshots
from torchbft.features.audit.trainer.bundle import read_snapshot
from torchbft.features.audit.trainer.opening import Opening, Subject
from torchbft.features.audit.trainer.replica import BaseReplica, Steps, with_threads
from torchbft.features.audit.trainer.snapshots import (
    GRADIENT,
    OPTIMIZER,
    WEIGHT,
    TensorSnapshot,
    tensor_name,
    with_directions,
)
from torchbft.primitives.errors import DecodeError
from torchbft.tensors.dtensors import local_values

PROBES = 6
PROBE_FACTOR = 2.0
"""A gradient is not continuous: rounding can flip a ReLU or a maximum. So a step that exceeds the
tolerance is repeated with noise on its weights, both ways in up to ``PROBES`` directions. Each
direction has twice the threads of the last, since they decide the order of sums. Each block is
allowed ``PROBE_FACTOR`` times the largest change that this causes in it."""

PROBE_SHARE = 1 / 50
"""That noise is this share of the tolerance, which by default is 32 float32 ulps. A run with mixed
precision has a higher tolerance, and needs more. It is at least one ulp of the weights."""

LEAST_PROBE = 32 * torch.finfo(torch.float32).eps

_STAT_FLAGS = 6
_FORKED_WITHOUT_EXEC = 0x40

_MAX_SPAN_ERROR = 1.0
"""The parts of a bisection whose errors exceed this are tied."""


class _StepErrors:
    """On rank 0: the error of each block of a member's state after a step.

    Args:
        claimed: That state, with the step's gradient.
        own: The same from the replay.
        before: The state that both started from.
        fresh: As for ``blocks.capped``.
        is_rare: As for ``blocks.without_rounding``.
    """

    def __init__(
        self,
        claimed: TensorSnapshot,
        own: TensorSnapshot,
        before: TensorSnapshot,
        fresh: blocks.BlockSizes | None,
        *,
        is_rare: bool = False,
    ) -> None:
        self._own = with_directions(own)
        self._scales = blocks.step_scales(self._own, before)
        if is_rare:
            # An adaptive optimizer magnifies small state, which must follow from the gradient.
            self._scales |= blocks.differences(snapshots.part(own, OPTIMIZER), before)
        # With 16 bits, a step without momentum may round to nothing, and so sets no limit.
        narrow = _narrow_names(own)
        wide = {name: scale for name, scale in self._scales.items() if name not in narrow}
        self._scales |= blocks.capped(wide, fresh)
        self._errors: blocks.BlockSizes | None = None
        if blocks.have_same_forms(claimed, own):
            claimed = blocks.without_rounding(claimed, own, before, is_rare=is_rare)
            self._errors = blocks.differences(with_directions(claimed), self._own)
            for name in self._errors.keys() & narrow:
                # Probes can miss a change as small as the block's own rounding.
                rounding_B = blocks.NARROW_ROUNDING * self._scales[name]
                self._errors[name] = (self._errors[name] - rounding_B).clamp(min=0)
        self._excess = dict(self._errors or {})

    @property
    def worst(self) -> float:
        """The largest error beyond the allowance, relative to the replay's change in that block."""
        return math.inf if self._errors is None else blocks.worst_ratio(self._excess, self._scales)

    def allow(self, probed: TensorSnapshot) -> float:
        """Forgive what a probe has changed, and return ``worst``."""
        probed = with_directions(probed)
        if self._errors is not None and blocks.have_same_forms(probed, self._own):
            for name, changes_B in blocks.differences(probed, self._own).items():
                excess_B = self._errors[name] - PROBE_FACTOR * changes_B.nan_to_num(0, 0)
                self._excess[name] = self._excess[name].minimum(excess_B.clamp(min=0))
        return self.worst


def _narrow_names(state: TensorSnapshot) -> set[str]:
    """Return the entries that belong to 16-bit weights, with Adam's direction."""
    weights = snapshots.part(state, WEIGHT)
    narrow = {tensor_name(name) for name, weight in weights.items() if blocks.is_narrow(weight)}
    entries = {name for name in state if tensor_name(name) in narrow}
    return entries | {f"direction/{name}" for name in narrow}


def _is_forked() -> bool:
    """Return whether this process is a fork, which may hang if it starts more OpenMP threads."""
    with suppress(OSError):  # only Linux forks by default
        fields = Path("/proc/self/stat").read_text().rpartition(")")[2].split()
        return bool(int(fields[_STAT_FLAGS]) & _FORKED_WITHOUT_EXEC)
    return False


def _are_equal(first: TensorSnapshot, second: TensorSnapshot) -> bool:
    has_same_forms = blocks.have_same_forms(first, second)
    return has_same_forms and all(torch.equal(first[name], second[name]) for name in first)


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
                if error == math.inf:
                    return high  # its state may have disabled the GPU, and no later part is worse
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
        """Replay one step from the opened state before it, and return the member's worst block.

        First the optimizer gets the member's gradient, and must give the member's state. Then it
        gets the replay's own. That compares the gradients as the optimizer uses them: Adam takes a
        full step on a gradient that is tiny beside the others.

        Args:
            step: The step to replay. The encoding is either exact or infinitely wrong.
            probe_above: Subtract the step's own sensitivity from a larger error; see ``PROBES``.
        """
        if not 0 < step <= self._subject.claim.steps:
            return (yield from self._exact_error(step))
        decide = self._collectives.decide
        claimed = self._state(step)
        claimed_gradient = snapshots.part(claimed, GRADIENT)
        try:
            start = self._jump(step - 1)
            followed = yield from self._take(claimed_gradient)
            own_gradient = self._work.gradient.whole
            is_same_gradient = partial(_are_equal, claimed_gradient, own_gradient)
            if decide(lambda: _are_equal(claimed, followed) and is_same_gradient()):
                return 0.0
            fresh = yield from self._fresh_scales(step, own_gradient)
            compare = partial(_StepErrors, claimed, before=start, fresh=fresh)
            state_error = decide(lambda: compare(followed, is_rare=True).worst)
            if state_error == math.inf or decide(is_same_gradient):
                return state_error
            own = yield from self._take_from(step - 1, own_gradient)
        except DecodeError:
            return math.inf
        errors = self._collectives.ranks.lead(lambda: compare(own))
        error = decide(lambda: errors.worst if errors else 0.0)
        with suppress(DecodeError):  # a state that raises when it is moved earns no allowance
            for seed, sign in product(range(PROBES), (1, -1)):
                if error <= probe_above or probe_above == math.inf:
                    break
                probed = yield from self._probe(step, seed, sign)
                error = decide(partial(errors.allow, probed) if errors else float)
        return max(error, state_error)

    def _fresh_scales(self, step: int, gradient: TensorSnapshot) -> Steps[blocks.BlockSizes | None]:
        """Return a step's scales with a new optimizer, on rank 0. See ``blocks.capped``."""
        if not self._subject.carry:
            return None
        self._replica.jump(self._subject, step - 1, self._local(step - 1))
        self._work.reset_optimizers()
        before = self._collectives.copy(self._work.snapshot())
        after = yield from self._take(gradient)
        return blocks.differences(with_directions(after), before)

    def allowance(self, step: int) -> Steps[float]:
        """Return what one probe forgives in a step's weights, relative to the whole step."""
        start = snapshots.part(self._jump(step - 1), WEIGHT)
        own = snapshots.part(self._state(step), WEIGHT)
        probed = snapshots.part((yield from self._probe(step, 0, 1)), WEIGHT)

        def ratio() -> float:
            step_size = reachable.norm(own[name].double() - start[name].double() for name in own)
            change = reachable.norm(own[name].double() - probed[name].double() for name in own)
            return PROBE_FACTOR * change / step_size if step_size else 0.0

        return self._collectives.decide(ratio)

    def _take(self, gradient: TensorSnapshot) -> Steps[TensorSnapshot]:
        """Take the next step with a whole gradient, and return that with the whole state."""
        self._work.gradient.is_kept = True  # a jump resets it
        yield from self._replica.step(self._collectives.scatter(gradient))
        return self._collectives.copy(self._work.snapshot()) | gradient

    def _take_from(self, step: int, gradient: TensorSnapshot) -> Steps[TensorSnapshot]:
        self._replica.jump(self._subject, step, self._local(step))
        return (yield from self._take(gradient))

    def _exact_error(self, step: int) -> Steps[float]:
        """Return the error of the opening or of the encoding, which have no tolerance."""
        transcript = self._opening.transcript
        assert transcript is not None, "a disputed round has a transcript"
        before = self._local(step - 1)
        is_wrong = yield from self._replica.is_wrong_step(self._subject, transcript, step, before)
        return math.inf if is_wrong else 0.0

    def _probe(self, step: int, seed: int, sign: int) -> Steps[TensorSnapshot]:
        """Return a step's result if its gradient comes from weights with rounding errors."""
        self._replica.jump(self._subject, step - 1, self._local(step - 1))
        self._perturb_weights(seed, sign)
        self._work.gradient.is_kept = True
        threads = torch.get_num_threads() if _is_forked() else 2**seed
        yield from with_threads(threads, self._replica.step())
        return (yield from self._take_from(step - 1, self._work.gradient.whole))

    def _perturb_weights(self, seed: int, sign: int) -> None:
        audit = self._work.run.audit
        assert audit, "the run has audits"
        generator = torch.Generator().manual_seed(seed)
        for parameter in snapshots.part(self._work.snapshot(), WEIGHT).values():
            weight = local_values(parameter)
            noise = torch.randn(weight.shape, generator=generator, device="cpu").to(weight)
            scale = max(PROBE_SHARE * audit.tolerance, LEAST_PROBE, torch.finfo(weight.dtype).eps)
            weight.addcmul_(weight.clone(), noise, value=sign * scale)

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

"""Replay another member's round, or single steps of it, on a second copy of the task's model.

Replays are generators that yield after each batch, so that they can run as side jobs. Steps count
from 1. Step 0 stands for the opening itself, and ``claim.steps + 1`` for the encoding of the
payload.
"""

from __future__ import annotations

import math
from collections.abc import Generator
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass
from typing import TypeVar

import torch

from torchbft.primitives.digests import payload_root
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.runspec import RunSpec
from torchbft.protocols.round.features.audit.records import Claim
from torchbft.protocols.round.ledger.assignment import sample_indices
from torchbft.pytorch.audit import snapshots
from torchbft.pytorch.audit.audited_round import AuditedRound
from torchbft.pytorch.audit.bundle import read_snapshot
from torchbft.pytorch.audit.generators import checking_draws, checking_step
from torchbft.pytorch.audit.opening import Opening, Transcript
from torchbft.pytorch.audit.snapshots import GRADIENT, Snapshot
from torchbft.pytorch.blame import blaming_sender
from torchbft.pytorch.data import Feed, MapStyle
from torchbft.pytorch.hooks import hooked_step
from torchbft.pytorch.links.base import RoundStart, TrainerHook
from torchbft.pytorch.round.local_round import Contribution, initial_state, standard_tensor_defaults
from torchbft.pytorch.task import Task, TaskStep, build_model
from torchbft.tensors.state import AgreedState
from torchbft.tensors.update import Update

PROBES, PROBE_ULPS, PROBE_FACTOR = 3, 32, 2.0
"""A gradient is not continuous: rounding can flip a ReLU or a maximum. So a step that exceeds the
tolerance is repeated with its weights moved by ``PROBE_ULPS``, both ways in ``PROBES`` directions,
and is allowed ``PROBE_FACTOR`` times the largest change that this causes."""

_T = TypeVar("_T")
Steps = Generator[None, None, _T]


@dataclass(frozen=True)
class Subject:
    """Everything that determines an audited round."""

    claim: Claim
    state: AgreedState
    carry: Snapshot


def run_to_end(steps: Steps[_T]) -> _T:
    """Run a replay without interruption, and return its result."""
    while True:
        try:
            next(steps)
        except StopIteration as finished:
            result: _T = finished.value
            return result


class Replica:
    """A copy of a task's model and optimizer. It runs one replay at a time.

    Args:
        task: The task that the run pins.
        run: The run's settings.
        train_set: The assigned dataset, if it is not ``task.train_set``.

    Attributes:
        work: The round in progress.
        initial: The state of the newly built model.
    """

    def __init__(self, task: Task, run: RunSpec, train_set: MapStyle | None = None) -> None:
        self._task, self._run = task, run
        self._model = build_model(task, run)
        optimizer = task.build_optimizer(self._model)
        self.initial = initial_state(self._model, run)
        self.work = AuditedRound(self._model, [optimizer], run, start=self.initial)
        self._feed = Feed(
            task.train_set if train_set is None else train_set, run.training.batch_size
        )

    def begin(self, subject: Subject, hook: TrainerHook | None = None) -> None:
        """Go to the start of a round. ``hook`` lets a simulated attacker repeat its own round."""
        claim, work = subject.claim, self.work
        if subject.carry:
            self._learn_forms(subject)
        self._subject, self._hook, work.member = subject, hook, claim.member
        self._positions = [index for part in claim.assignment for index in sample_indices(part)]
        self._honest = TaskStep(self._task, self._model, work.optimizer, self._run, claim.member)
        self._train = hooked_step(self._honest, hook, self._model, work.optimizer)
        work.digests_steps = True
        work.keeps_gradient, work.substitute, self._is_opened = False, None, bool(subject.carry)
        with self._evaluating():
            work.begin_with(RoundStart(claim.round, self._positions, subject.state), subject.carry)

    def _learn_forms(self, subject: Subject) -> None:
        """Take a step from no opened state, once, to see what state the optimizer keeps."""
        if self.work.forms is None:
            self.begin(Subject(subject.claim, subject.state, {}))
            run_to_end(self.step())
            own = snapshots.part(self.work.snapshot(), snapshots.OPTIMIZER)
            self.work.forms = {name: (x.dtype, tuple(x.shape)) for name, x in own.items()}

    def _evaluating(self) -> AbstractContextManager[None]:
        """Blame the member for what raises, once the model holds state that the member opened."""
        what = "the opened state cannot be trained from"
        return blaming_sender(what, code="opening-malformed", is_foreign=self._is_opened)

    def step(self) -> Steps[None]:
        """Take the next optimizer step.

        Raises:
            DecodeError: The step raises on a state that the member supplied.
            ConfigError: It draws from an accelerator that the run does not pin.
        """
        work, claim, size = self.work, self._subject.claim, self._feed.batch_size
        for _ in range(self._run.training.accumulate):
            index = work.batches
            work.seed_batch()
            with checking_draws(self._run):
                batch = next(self._feed.batches(self._positions[index * size : (index + 1) * size]))
            if self._hook is not None and isinstance(batch, tuple | list) and len(batch) == 2:
                batch = self._hook.batch(*batch)
            checking = checking_step(self._run, claim.round, index, claim.member, self._hook)
            with checking, self._evaluating():  # in this order, a mismatch is not blamed on anyone
                base = self._subject.state.inner_step
                work.record(self._train(batch, round=claim.round, index=index, base=base))
            with self._evaluating():
                work.batch_done()
            yield

    def state(self) -> Snapshot:
        """Return the state after the last step, which must have run with ``keeps_gradient``."""
        return snapshots.copied(self.work.snapshot()) | self.work.gradient

    def replay(self, subject: Subject) -> Steps[Contribution]:
        """Replay a whole round, and return what an honest member sends for it."""
        self.begin(subject)
        self.work.digests_steps = self.work.commits_steps
        for _ in range(subject.claim.steps):
            yield from self.step()
        with self._evaluating():
            return self.work.finish()

    @standard_tensor_defaults()
    def payload_distance(self, claimed: memoryview, own: Contribution) -> float:
        """Return how far a payload is from a replayed one, relative to the replayed update."""
        state, codec = self._subject.state, self.work.codec
        if own.fault:
            return math.inf
        theirs, ours = (codec.decode(data, state.layout) for data in (claimed, own.payload))
        if theirs.layout != ours.layout:
            return math.inf
        before = (ours.layout or state.layout).gather("float_buffer", state.value)
        return snapshots.distance(_vectors(theirs), _vectors(ours), {"buffer/": before})

    def jump(self, subject: Subject, step: int, state: Snapshot | None) -> None:
        """Go to the state after a step. None stands for the start of the round."""
        if state is not None:
            self._learn_forms(subject)
        self.begin(subject)
        if state is not None:
            self._is_opened = True
            with self._evaluating():
                self.work.jump(step, state)
            self._honest.skip(subject.state.inner_step, step)

    def is_encoding(self, transcript: Transcript) -> bool:
        """Return whether the model's state encodes to exactly the claimed payload and carry."""
        try:
            with self._evaluating():
                own, made = self.work.finish(), self.work.transcript
        except DecodeError:
            return False
        is_equal = made is not None and made.carry_root == transcript.carry_root
        return is_equal and payload_root(own.payload) == self._subject.claim.payload_root

    # --- Exact tier -------------------------------------------------------------------------------

    def first_wrong_step(
        self, subject: Subject, transcript: Transcript, last: int
    ) -> Steps[int | None]:
        """Replay from the start up to step ``last``, and return the first step that differs."""
        step = 0
        try:
            self.begin(subject)
            for step in range(1, min(last, subject.claim.steps) + 1):
                yield from self.step()
                if self.work.last_digest != transcript.states[step - 1]:
                    return step
        except DecodeError:
            return step
        return last if last > subject.claim.steps and not self.is_encoding(transcript) else None

    def state_before(self, subject: Subject, step: int) -> Steps[Snapshot | None]:
        """Replay up to a step, and return the state that it starts from, as ``jump`` takes it."""
        if step <= 1:
            return None
        self.begin(subject)
        for done in range(1, step):
            self.work.keeps_gradient = done == step - 1
            yield from self.step()
        return self.state()

    def is_wrong_step(
        self, subject: Subject, transcript: Transcript, step: int, before: Snapshot | None
    ) -> Steps[bool]:
        """Replay one step from a committed state, and return whether the result differs."""
        try:
            self.jump(subject, step - 1, before)
            if step > subject.claim.steps:
                return not self.is_encoding(transcript)
            if step:
                yield from self.step()
        except DecodeError:
            return True
        return bool(step) and self.work.last_digest != transcript.states[step - 1]

    # --- Tolerance tier ---------------------------------------------------------------------------

    def worst_step(self, subject: Subject, opening: Opening, tolerance: float) -> Steps[int | None]:
        """Replay every step from the opened states, and return the worst that fails, if any."""
        raw: dict[int, float] = {}
        for step in range(1, subject.claim.steps + 2):
            raw[step] = yield from self.step_error(subject, opening, step, math.inf)
            if raw[step] == math.inf:  # later steps may start from a state that does not even load
                return step
        for step in sorted((s for s in raw if raw[s] > tolerance), key=lambda s: -raw[s]):
            if (yield from self.step_error(subject, opening, step, tolerance)) > tolerance:
                return step
        return None

    def step_error(
        self, subject: Subject, opening: Opening, step: int, probe_above: float
    ) -> Steps[float]:
        """Replay one step from the opened state before it, and return the member's relative error.

        The gradient is compared with the member's. The optimizer then gets the member's gradient,
        so its result differs only by rounding, however sensitive it is to small gradients.

        Args:
            subject: The audited round.
            opening: Its opening, with all states.
            step: The step to replay. The encoding is either exact or infinitely wrong.
            probe_above: Subtract the step's own sensitivity from a larger error; see ``PROBES``.
        """
        assert opening.transcript is not None, "a disputed round has a full opening"
        before = read_snapshot(opening.states[step - 2]) if step > 1 else None
        if not 0 < step <= subject.claim.steps:
            is_wrong = yield from self.is_wrong_step(subject, opening.transcript, step, before)
            return math.inf if is_wrong else 0.0
        claimed = read_snapshot(opening.states[step - 1])
        gradient = snapshots.part(claimed, GRADIENT)
        try:
            self.jump(subject, step - 1, before)
            with self._evaluating():
                start = snapshots.copied(self.work.snapshot())
            self._is_opened = True  # the optimizer gets the member's gradient
            self.work.keeps_gradient, self.work.substitute = True, gradient
            yield from self.step()
        except DecodeError:
            return math.inf
        own, rest = self.work.gradient, {n: t for n, t in claimed.items() if n not in gradient}
        stepped = snapshots.distance(rest, snapshots.copied(self.work.snapshot()), start)
        error = snapshots.distance(gradient, own, {})
        if probe_above < error < math.inf:
            with suppress(DecodeError):  # a state that raises when it is moved earns no allowance
                error -= PROBE_FACTOR * (yield from self._sensitivity(subject, step, before, own))
        return max(error, stepped)

    def _sensitivity(
        self, subject: Subject, step: int, before: Snapshot | None, gradient: Snapshot
    ) -> Steps[float]:
        """Return how much a step's gradient changes when the weights change by rounding errors."""
        largest = 0.0
        for probe in range(2 * PROBES):
            self.jump(subject, step - 1, before)
            generator = torch.Generator().manual_seed(probe // 2)
            for weight in snapshots.part(self.work.snapshot(), "weight/").values():
                noise = torch.randn(weight.shape, generator=generator, device="cpu").to(weight)
                scale = (-1) ** probe * PROBE_ULPS * torch.finfo(torch.float32).eps
                weight.detach().addcmul_(weight.detach().clone(), noise, value=scale)
            self.work.keeps_gradient = True
            yield from self.step()
            if (change := snapshots.distance(self.work.gradient, gradient, {})) < math.inf:
                largest = max(largest, change)
        return largest


def _vectors(update: Update) -> Snapshot:
    return {
        "weight/": update.parameters_D,
        "buffer/": update.float_buffers_B,
        "integer/": update.int_buffers_I,
    }

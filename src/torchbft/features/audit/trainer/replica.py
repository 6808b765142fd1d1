"""Replay another member's round, or parts of it, on a model that is not being trained.

Replays are generators that yield after each batch, so that they can run as side jobs. Steps count
from 1. Step 0 stands for the opening itself, and ``claim.steps + 1`` for the encoding of the
payload. All ranks of a member run a replay together; ``gathering`` says which holds what.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Generator
from contextlib import AbstractContextManager
from pathlib import Path

import torch

from torchbft.features.audit.trainer import carry as carries
from torchbft.features.audit.trainer import reachable, snapshots
from torchbft.features.audit.trainer.audited_round import AuditedRound
from torchbft.features.audit.trainer.drift import Drift, FreshScales, measure_drift
from torchbft.features.audit.trainer.generators import checking_draws, checking_step
from torchbft.features.audit.trainer.opening import Subject, Transcript
from torchbft.features.audit.trainer.sketches import is_sketch_of
from torchbft.features.audit.trainer.snapshots import TensorSnapshot
from torchbft.primitives.digests import payload_root
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.runspec import RunSpec
from torchbft.protocols.round.ledger.assignment import sample_indices
from torchbft.pytorch.data import Batch, Feed, MapStyle
from torchbft.pytorch.extensions.attribution import blaming_sender
from torchbft.pytorch.joining.start_state import initial_state
from torchbft.pytorch.links.base import RoundStart, TrainerHook
from torchbft.pytorch.round.attacker import hooked_batch, hooked_step
from torchbft.pytorch.round.local_round import Contribution
from torchbft.pytorch.round.state_files import TensorForm
from torchbft.pytorch.task import Task, TaskStep, build_start_model
from torchbft.tensors.defaults import standard_tensor_defaults
from torchbft.tensors.state import AgreedState

type Steps[T] = Generator[None, None, T]

OPENING_STEP = 0
"""The step that a verdict names if the opening itself is invalid."""


def run_to_end[T](steps: Steps[T]) -> T:
    """Run a replay without interruption, and return its result."""
    while True:
        try:
            next(steps)
        except StopIteration as finished:
            result: T = finished.value
            return result


def with_threads[T](count: int, steps: Steps[T]) -> Steps[T]:
    """Run a replay with a number of threads, and whatever runs between its steps without."""
    while True:
        before = torch.get_num_threads()
        torch.set_num_threads(count)
        try:
            next(steps)
        except StopIteration as finished:
            result: T = finished.value
            return result
        finally:
            torch.set_num_threads(before)
        yield


class BaseReplica(ABC):
    """Runs one replay at a time. Subclasses say how a step is taken.

    Attributes:
        work: The round in progress.
        initial: A state of the model, for its layout and its frozen values.
        gradient_norm: The largest that ``take_fresh_step`` has seen, which no member can inflate.
        knows_start_gradient: That includes a gradient at the run's first weights.
    """

    work: AuditedRound
    initial: AgreedState
    gradient_norm = 0.0
    knows_start_gradient = False
    _fresh: FreshScales | None = None
    _fresh_round: int | None = None
    _run: RunSpec
    _has_opened_state: bool
    """Whether the model or the optimizer holds values that the audited member supplied."""

    @abstractmethod
    def _open(self, hook: TrainerHook | None) -> None:
        """Prepare to take the steps of ``self._subject``."""

    @abstractmethod
    def _train(self) -> Steps[None]:
        """Train on the batches of the next step, and count them."""

    def _skip(self, steps: int) -> None:  # noqa: B027
        """Take note that the round's first steps are left out."""

    def begin(self, subject: Subject, hook: TrainerHook | None = None) -> None:
        """Go to the start of a round. ``hook`` lets a simulated attacker repeat its own round."""
        claim = subject.claim
        work = self.work
        if subject.carry:
            self.learn_forms(subject)
        self._subject = subject
        work.member = claim.member
        work.decays = subject.decays
        assigned = [index for part in claim.assignment for index in sample_indices(part)]
        self._positions = subject.positions or assigned
        self._open(hook)
        work.digests_steps = work.commits_steps
        work.gradient.is_kept = False
        work.gradient.substitute = None
        self._has_opened_state = bool(subject.carry)
        with self.evaluating():
            start = RoundStart(claim.round, self._positions, subject.state)
            work.begin_with(start, subject.carry, subject.notes.ahead)

    def learn_forms(self, subject: Subject) -> None:
        """Find out, once, what state the optimizer keeps."""
        if self.work.forms is None:
            self.take_fresh_step(subject)
            own = snapshots.part(self.work.snapshot(), snapshots.OPTIMIZER)
            self.work.forms = {name: TensorForm.of(tensor) for name, tensor in own.items()}

    def take_fresh_step(self, subject: Subject) -> None:
        """Take a round's first step from the agreed state alone, and note its gradient's norm."""
        work = self.work
        self.begin(subject.without_carry())
        work.gradient.is_kept = True
        run_to_end(self.step())
        found = work.collectives.decide(lambda: reachable.norm(work.gradient.whole.values()))
        work.gradient.whole = {}
        if math.isfinite(found):
            self.gradient_norm = max(self.gradient_norm, found)

    def learn_start_gradient(self, subject: Subject) -> None:
        """Take a step from the run's first state. Averages remember it long after convergence."""
        self.take_fresh_step(subject)
        self.knows_start_gradient = True

    def check_carry(self, subject: Subject, carry: TensorSnapshot) -> None:
        """Raise DecodeError unless training can lead to a carry, which is whole."""
        work = self.work
        self.learn_forms(subject)
        average = work.collectives.decide(lambda: reachable.average_norm(carry))
        if average > reachable.USUAL_AVERAGE * self.gradient_norm:
            self.take_fresh_step(subject)  # gradients may have grown since the last such step

        def check() -> None:
            weight_norm = reachable.norm([subject.state.parameters_D])
            reference = self.gradient_norm if self.knows_start_gradient else 0.0
            reachable.check_reachable(
                carry, work.optimizers, work.parameters, reference, weight_norm
            )

        work.collectives.decide(check)

    def evaluating(self) -> AbstractContextManager[None]:
        """Blame the member for what raises, once the model holds state that the member opened."""
        return blaming_sender(
            "the opened state cannot be trained from",
            code="opening-malformed",
            is_foreign=self._has_opened_state,
        )

    def step(self, substitute: TensorSnapshot | None = None) -> Steps[None]:
        """Take the next optimizer step, with the member's gradient if that is given.

        Raises:
            DecodeError: The step raises on a state that the member supplied.
            ConfigError: It draws from an accelerator that the run does not pin.
        """
        self.work.gradient.substitute = substitute
        if substitute is not None:
            self._has_opened_state = True
        with self.evaluating():
            self.work.merge_if_due()
        yield from self._train()

    def advance(self, step: int) -> Steps[TensorSnapshot]:
        """Train up to a step, and return the whole state after it."""
        while self.work.steps_done < step:
            self.work.gradient.is_kept = self.work.steps_done == step - 1
            yield from self.step()
        return self.work.collectives.copy(self.work.snapshot()) | self.work.gradient.whole

    def replay(self, subject: Subject) -> Steps[Contribution]:
        """Replay a whole round, and return what an honest member sends for it."""
        self.begin(subject)
        for _ in range(subject.claim.steps):
            yield from self.step()
        with self.evaluating():
            return self.work.finish()

    @standard_tensor_defaults()
    def drift(self, claimed: memoryview, own: Contribution) -> Drift:
        """On rank 0: return how far the member's round is from the replay that has just ended."""
        if own.fault:
            return Drift(math.inf, math.inf)
        subject = self._subject
        fresh = self._fresh if subject.carry else None
        return measure_drift(self.work, subject, claimed, own.payload, self.gradient_norm, fresh)

    def has_fresh_scales(self, subject: Subject) -> bool:
        """Return whether ``drift`` has what it needs. Scales last until the rounds have doubled."""
        known = self._fresh_round
        is_recent = known is not None and known // 2 <= subject.claim.round <= 2 * known
        return is_recent or not subject.carry

    def learn_fresh_scales(self, subject: Subject) -> Steps[None]:
        """Replay a finished replay's round without its carry. ``drift`` still works afterwards."""
        work = self.work
        finished = work.carry, work.sketch
        own = yield from self.replay(subject.without_carry())
        measure = standard_tensor_defaults()(FreshScales.of)
        self._fresh = FreshScales({}, {})  # which allows no error
        self._fresh_round = None
        if not own.fault:
            self._fresh = work.collectives.ranks.lead(lambda: measure(work, own.payload))
            self._fresh_round = subject.claim.round
        self._subject = subject
        work.carry, work.sketch = finished

    def jump(self, subject: Subject, step: int, state: TensorSnapshot | None) -> None:
        """Go to this rank's part of the state after a step. None stands for the round's start."""
        if state is not None:
            self.learn_forms(subject)
        self.begin(subject)
        if state is not None:
            self._has_opened_state = True
        with self.evaluating():
            if state is not None:
                self.work.jump(step, state)
            self.work.merge_if_due()
        self._skip(step if state is not None else 0)

    def is_encoding(self, transcript: Transcript) -> bool:
        """Return whether the model's state encodes to exactly the claimed payload and carry."""
        try:
            with self.evaluating():
                own = self.work.finish()
        except DecodeError:
            return False

        def is_equal() -> bool:
            if own.fault or not self._has_left_carry(transcript):
                return False
            return payload_root(own.payload) == self._subject.claim.payload_root

        return self.work.collectives.decide(is_equal)

    def _has_left_carry(self, transcript: Transcript) -> bool:
        """On rank 0: whether the finished replay left the carry that a transcript commits to."""
        digest = snapshots.digest(self.work.carry)
        # The root has the member's sketch, which may differ from this machine's by rounding.
        sketch = self._subject.notes.sketch
        if carries.carry_root(digest, sketch) != transcript.carry_root:
            return False
        if not self.work.sketch:
            return not sketch
        return is_sketch_of(sketch, self.work.carry, digest, self._run.format)

    def first_wrong_step(
        self, subject: Subject, transcript: Transcript, last: int
    ) -> Steps[int | None]:
        """In the exact tier, replay up to step ``last``, and return the first step that differs."""
        step = OPENING_STEP
        try:
            self.begin(subject)
            for step in range(1, min(last, subject.claim.steps) + 1):
                yield from self.step()
                if self.work.last_digest != transcript.states[step - 1]:
                    return step
        except DecodeError:
            return step
        if last > subject.claim.steps and not self.is_encoding(transcript):
            return last
        return None

    def state_before(self, subject: Subject, step: int) -> Steps[TensorSnapshot | None]:
        """Replay up to a step, and return the whole state that it starts from."""
        if step <= 1:
            return None
        self.begin(subject)
        return (yield from self.advance(step - 1))

    def is_wrong_step(
        self, subject: Subject, transcript: Transcript, step: int, before: TensorSnapshot | None
    ) -> Steps[bool]:
        """Replay one step from a committed state, and return whether the result differs."""
        try:
            self.jump(subject, max(step - 1, 0), before)
            if step > subject.claim.steps:
                return not self.is_encoding(transcript)
            if step == OPENING_STEP:
                return False
            yield from self.step()
        except DecodeError:
            return True
        return self.work.last_digest != transcript.states[step - 1]


class Replica(BaseReplica):
    """A second copy of a task's model and optimizer.

    Args:
        task: The task that the run pins.
        run: The run's settings.
        train_set: The assigned dataset, if it is not ``task.train_set``.
        folder: Has the initial weights, if the run continues another.
    """

    def __init__(
        self,
        task: Task,
        run: RunSpec,
        train_set: MapStyle | None = None,
        folder: Path | None = None,
    ) -> None:
        self._task = task
        self._run = run
        self._model = build_start_model(task, run, folder)
        self._optimizer = task.build_optimizer(self._model)
        self.initial = initial_state(self._model, run)
        self.work = AuditedRound(self._model, [self._optimizer], run, start=self.initial)
        dataset = task.train_set if train_set is None else train_set
        self._feed = Feed(dataset, run.training.batch_size)

    def _open(self, hook: TrainerHook | None) -> None:
        member = self._subject.claim.member
        self._hook = hook
        self._honest = TaskStep(self._task, self._model, self._optimizer, self._run, member)
        self._train_batch = hooked_step(self._honest, hook, self._model, self._optimizer)

    def _skip(self, steps: int) -> None:
        self._honest.skip(self._subject.state.inner_step, steps)

    def _train(self) -> Steps[None]:
        work = self.work
        claim = self._subject.claim
        base = self._subject.state.inner_step
        for _ in range(self._run.training.accumulate):
            index = work.batches
            batch = self._read(index)
            checking = checking_step(self._run, claim.round, index, claim.member, self._hook)
            with checking, self.evaluating():  # in this order, a mismatch is not blamed on anyone
                work.record(self._train_batch(batch, round=claim.round, index=index, base=base))
            with self.evaluating():
                work.batch_done()
            yield

    def _read(self, index: int) -> Batch:
        size = self._feed.batch_size
        self.work.seed_batch()
        with checking_draws(self._run):
            batch = next(self._feed.batches(self._positions[index * size : (index + 1) * size]))
        return hooked_batch(batch, self._hook)

"""The trainer's round cycle: open a round, count its batches, exchange, and end or leave.

Both kinds of training loop in ``session.py`` drive this one cycle. It knows nothing about data.
``phases`` lists its phases and transitions, and ``LocalRound`` does the work on tensors.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from torchbft.primitives.runspec import RunSpec
from torchbft.pytorch.links.base import RoundOutcome, RoundStart, RunOver, Signals
from torchbft.pytorch.links.client import NodeClient
from torchbft.pytorch.randomness import RoundRandomness
from torchbft.pytorch.round.evaluation import Evaluations
from torchbft.pytorch.round.local_round import Contribution, LocalRound
from torchbft.pytorch.round.overlap import Overlap, SubmittedRound
from torchbft.pytorch.round.phases import TrainerEvent, TrainerPhase, next_phase
from torchbft.pytorch.round.position import RunPosition
from torchbft.pytorch.round.reports import Reporters, RoundReports
from torchbft.pytorch.round.script.state import ScriptState
from torchbft.pytorch.round.stop_vote import StopVote
from torchbft.pytorch.round.weights import WeightState
from torchbft.tensors.state import AgreedState

_EARLY_POLL_SECONDS = 0.01


class RoundCycle:
    """One member's rounds, from the agreed state that its node started with.

    Args:
        run: The run.
        node: The node, already started.
        work: Computes the model's update in each round.
        state: What ``node.start`` returned.
        reporters: Outputs for the user.
        script: The script's own state.
        rank: This process's index among those with different samples, which draw different numbers.
        seeded: Seed the global generators in each round. False for a Task, which seeds itself.

    Attributes:
        node: As given.
        script: As given.
        phase: Where the member is in its round.
        position: Where it is in the run.
        start: The open round, or None unless ``phase.is_open``.
        over: How the run ended for this member, once that is known.
        is_abandoned: The script left before that, so an unfinished run is no error.
        interruptions: How many rounds have ended before their last batch.
        randomness: The global generators.
        evaluations: The script's callbacks.
        reports: Shows them each new agreed model.
        stop_vote: The member's vote to end the run early.
    """

    def __init__(
        self,
        run: RunSpec,
        node: NodeClient,
        work: LocalRound,
        state: AgreedState,
        reporters: Reporters,
        script: ScriptState,
        *,
        rank: int,
        seeded: bool,
    ) -> None:
        self._run = run
        self._work = work
        self._reporters = reporters
        self._notices = reporters.notices
        self._rank = rank
        self._seeded = seeded
        self._overlap = Overlap(node, work, run.training.rounds)
        self._holds_link = False
        self._steps_began = 0.0
        self._short_steps = 0
        """The steps of the open round, if it ends early for lack of time."""

        self.node = node
        self.script = script
        self.phase = TrainerPhase.BETWEEN
        self.position = RunPosition(run, state)
        self.start: RoundStart | None = None
        self.over: RunOver | None = None
        self.is_abandoned = False
        self.interruptions = 0
        self.randomness = RoundRandomness(work.model)
        self.evaluations = Evaluations(
            run,
            node,
            work.model,
            self.randomness,
            state.inner_step,
            self._notices.once,
            seeded=seeded,
            is_private=script.is_private,
        )
        self.reports = RoundReports(
            run, self.position, reporters, self.evaluations, script if seeded else None
        )
        self.stop_vote = StopVote(run, node, self._notices)

        work.resume(state)
        self._notices.resumed(self.position.round)

    @property
    def inner_step(self) -> int:
        """The step of the run at which the round in progress began."""
        if self._overlap.deferred is None:
            return self.position.state.inner_step
        return self.position.state.inner_step + self._run.training.inner_steps

    def awaits_weights(self) -> bool:
        """Return whether the model's weights are of no further use, because an outcome is due."""
        return self.phase is TrainerPhase.SUBMITTED

    def describe_position(self) -> str:
        """Return how far the round has got, for a progress line. Any thread may call it."""
        rounds = f"round {self.position.round} of {self._run.training.rounds}"
        if self.phase.is_open and self._work.batches < self.position.round_batches:
            return f"{rounds}, {self._work.batches} of {self.position.round_batches} batches done"
        return f"{rounds}, exchanging and judging the updates"

    def _enter(self, event: TrainerEvent, start: RoundStart | None = None) -> None:
        """Take a transition. ``start`` is the round that it opens."""
        self.phase = next_phase(self.phase, event)
        self.start = start if self.phase.is_open else None

    # Opening a round

    def open(self) -> RoundStart | None:
        """Return the open round, waiting for the next if there is none; None once it is over."""
        if self.phase is TrainerPhase.LEFT:
            self._enter(TrainerEvent.END)
            self.over = RunOver("stopped", "this peer left", self.position.state)
            self._work.load(self.position.state)
        elif self.phase is TrainerPhase.DEFERRED:
            self._open_ahead()
        elif not self.phase.is_open and self.over is None:
            self._open_next()
        return self.start

    def _open_next(self) -> None:
        with self._notices.waiting():
            start = self._overlap.next_round()
        if isinstance(start, RunOver):
            self._end(start)
            return
        self._enter(TrainerEvent.OPEN, start)
        self.position.state = start.state
        self.position.ledger_round = start.round
        completed = self.position.completed_rounds
        self.position.round = self._run.format.rounds_used(start.round, completed)
        self._notices.opened(start.round)
        self.script.begin(start.state.inner_step, has_counted=start.has_counted)
        self._work.begin(start)
        self._start_steps(start)

    def _open_ahead(self) -> None:
        start = self._overlap.run_ahead(self.position.state)
        self._enter(TrainerEvent.OPEN, start)
        self.position.ledger_round = start.round
        self.position.round += 1
        self._work.run_ahead(start)
        self.script.kept.run_ahead()
        self._start_steps(start)

    def _start_steps(self, start: RoundStart) -> None:
        training = self._run.training
        self.position.round_batches = (start.steps or training.inner_steps) * training.accumulate
        self.position.losses.clear()
        self._short_steps = 0
        self.script.steps.begin_round()
        if self.script.secrets is not None:
            self.script.secrets.renew(self._rank)
        self.seed("train")
        self._steps_began = time.perf_counter()

    # While a round is open

    def ends_round(self, batches: int) -> bool:
        """Return whether so many batches in progress are the round's last. Collective.

        They are if the others would not wait for another step, so call this before ``advance``.
        """
        position = self.position
        training = self._run.training
        done = self._work.batches + batches
        steps, accumulated = divmod(done, training.accumulate)
        if done >= position.round_batches:
            return True
        if accumulated or not training.has_short_rounds or self.phase is not TrainerPhase.TRAINING:
            return False
        if self.node.signals().last_cut_round < position.ledger_round:
            return False
        self._notices.stopped_short()
        self._short_steps = steps
        position.round_batches = done
        self.interruptions += 1
        return True

    def advance(self, batches: int) -> None:
        """Count trained batches. Exchange after a round's last one, and detect a finished run."""
        for _ in range(batches):
            self._work.batch_done()
        position = self.position
        done = self._work.batches
        latest_loss = position.losses[-1] if position.losses else None
        self._reporters.bar.advance(position.round, done / position.round_batches, latest_loss)

        if done >= position.round_batches:
            self.exchange()
        elif (over := self.node.poll()) is not None:
            self._end(over)
        elif done % self._run.training.accumulate == 0:  # no gradient is half accumulated
            self._follow_signals()

    def _follow_signals(self) -> None:
        """Between two steps, load an outcome that has arrived, or give up a round that was cut."""
        training = self._run.training
        if not (training.is_adaptive or training.is_overlapped):
            return  # with several ranks, asking costs a broadcast
        signals = self._await_slower_members()
        is_cut = signals.last_cut_round >= self.position.ledger_round
        if self.phase is TrainerPhase.AHEAD and signals.has_outcome:
            self._merge()
        elif self.phase is TrainerPhase.TRAINING and is_cut and not training.has_short_rounds:
            self._give_up()

    def _await_slower_members(self) -> Signals:
        """Keep a head start short, and return the node's signals."""
        share = self._work.batches / self.position.round_batches
        if not self._overlap.is_early(signals := self.node.signals(), share):
            return signals
        paused_at = time.perf_counter()
        with self._notices.waiting():
            while self._overlap.is_early(signals := self.node.signals(), share):
                if (over := self.node.poll(_EARLY_POLL_SECONDS)) is not None:
                    self._end(over)
        self._steps_began += time.perf_counter() - paused_at
        return signals

    def seed(self, purpose: str, *, is_shared: bool = False) -> None:
        """Seed the global generators from the open round's secret, if shared alike on all ranks."""
        if self.start is None:
            return
        key = self.start.seed if self._seeded else b""
        if self.script.secrets is not None:
            key = self.script.secrets.key
        self.randomness.seed(key, purpose, 0 if is_shared else self._rank)

    def rewind(self, *, optimizers: bool) -> None:
        """Discard what the script did in the open round, optionally in its optimizers too."""
        start = self.start
        if start is None:
            return
        if optimizers:
            # A void round is what rolls the optimizers and schedulers back.
            state = self.position.state
            void = RoundOutcome(start.round, accepted=False, void=True, reason="", state=state)
            self._work.settle(void)
            self._work.begin(start)
            self._start_steps(start)
        else:
            self._work.restart()
            self.seed("train")

    def suspend(self) -> None:
        """Load the agreed weights while no loop runs. ``ModelWeights.unsuspend`` undoes this."""
        if self.phase.is_open:
            self._work.weights.suspend()

    def is_at_last_batch(self, batches: int = 1) -> bool:
        """Return whether so many batches in progress are the last ones of the whole run."""
        is_last_round = self.phase.is_open and self.position.round + 1 == self._run.training.rounds
        return is_last_round and self._work.batches + batches == self.position.round_batches

    # Closing a round

    def exchange(self) -> None:
        """Submit the open round's update, wait for the outcome and load the agreed model.

        With overlap, it may return as soon as the update is submitted.
        """
        if self.phase is TrainerPhase.AHEAD:
            self._merge()  # an update is measured from the agreed model, which has to arrive first
        if self.phase is not TrainerPhase.TRAINING:
            return
        submitted = self._submit()
        if self._overlap.defer(submitted):
            self._enter(TrainerEvent.DEFER)
        elif (outcome := self._await_outcome(submitted)) is not None:
            self._settle(submitted, outcome)

    def _submit(self) -> SubmittedRound:
        """Hand the open round's update to the node, or abstain if it is invalid."""
        seconds = time.perf_counter() - self._steps_began
        made = self._finish()
        submitted = self._close(seconds, abstained=bool(made.fault))
        number = self.position.ledger_round
        if (train_loss := self.position.mean_loss()) is not None:
            self.node.link.report_training(number, train_loss)
        if made.fault:
            self._notices.abstained(number, made.fault)
        if submitted.start.byte_limit:
            self._notices.limited()
        if made.is_empty:
            self._notices.unchanged()
        if made.fault:
            self.node.link.abstain(number, made.fault)
        else:
            self.node.link.submit(number, made.payload, made.trace_root, seconds, submitted.steps)
        self._work.end_steps()
        return submitted

    def _finish(self) -> Contribution:
        """Return the open round's contribution, once all that a restart needs is on disk."""
        self.script.report_undone(self._work.weights.revert(self.script.withheld()))
        fault = self.script.finish(self.position.state.inner_step)
        return Contribution(b"", fault=fault) if fault else self._work.finish()

    def _give_up(self) -> None:
        """Abstain from the open round, because the other members will not wait for it."""
        self._notices.gave_up()
        steps = self._work.batches // self._run.training.accumulate
        self.node.link.give_up(self.position.ledger_round, steps)
        self.interruptions += 1
        self._work.weights.hold()  # a side job may now overwrite the weights
        submitted = self._close(time.perf_counter() - self._steps_began, abstained=True)
        self._work.end_steps()
        if (outcome := self._await_outcome(submitted)) is not None:
            self._settle(submitted, outcome)

    def _close(self, seconds: float, *, abstained: bool) -> SubmittedRound:
        assert self.start is not None, "a round is open"
        losses = list(self.position.losses)
        submitted = SubmittedRound(
            self.start, self.position.round, seconds, losses, abstained, self._short_steps
        )
        self._enter(TrainerEvent.SUBMIT)
        return submitted

    def _await_outcome(self, submitted: SubmittedRound) -> RoundOutcome | None:
        """Wait for the outcome of a round. Return None if the run has ended instead."""
        with self._notices.waiting():
            outcome = self.node.outcome(submitted.start.round)
        if isinstance(outcome, RunOver):
            self._end(outcome)
            return None
        return outcome

    def _settle(self, submitted: SubmittedRound, outcome: RoundOutcome) -> None:
        """Load the agreed model after a round, and report that round."""
        # With overlap the counters have moved on, and the callbacks must see this round's.
        self.position.state = outcome.state
        self.position.round = submitted.round
        self.position.ledger_round = submitted.start.round
        self.position.losses = submitted.losses
        self._work.weights.is_watched = self.reports.may_read_model
        self._work.settle(outcome)
        self._enter(TrainerEvent.SETTLE)  # before the callbacks, which may leave
        self._notices.settled(self.position.ledger_round, outcome, abstained=submitted.abstained)
        if outcome.void:
            self.script.after_void()
        else:
            self.reports.after_round(submitted, outcome)

    def _merge(self) -> None:
        """Settle the deferred round, and continue the open one from the new agreed model."""
        paused_at = time.perf_counter()
        ahead_round = self.position.ledger_round
        ahead_losses = self.position.losses
        self._enter(TrainerEvent.MERGE)
        submitted = self._overlap.take_deferred()
        outcome = self._await_outcome(submitted)
        if outcome is None:
            return

        # Settling sets the head start aside, so whether it counts has to be known by then.
        is_kept = self._overlap.resolve(outcome, ahead_round)
        if not is_kept:
            self.interruptions += 1
        self._settle(submitted, outcome)
        if not is_kept or self.phase is not TrainerPhase.BETWEEN:
            return  # a callback may also have left the run, or have opened the round itself

        # The callbacks have seen the agreed model. Only now is the head start added to it.
        start = self._overlap.next_round()
        assert isinstance(start, RoundStart), "the head start is kept"
        self._enter(TrainerEvent.OPEN, start)
        self.position.state = start.state
        self.position.ledger_round = start.round
        self.position.round = self.position.completed_rounds
        self.position.losses = ahead_losses
        self._work.begin(start)
        self.seed("merged")  # "train" would repeat the numbers of the round's first steps
        self._steps_began += time.perf_counter() - paused_at

    # Ending

    def leave(self) -> None:
        """Load the agreed weights, restore the generators and close the link. Idempotent."""
        before = self.phase
        if before.has_left:
            return
        self._enter(TrainerEvent.LEAVE)
        self.is_abandoned = self.over is None
        with ExitStack() as cleanup:
            if self.over is not None or self.position.round:
                cleanup.callback(self._notices.closed)
            if not (self._holds_link and before is TrainerPhase.OVER):
                cleanup.callback(self.node.link.leave)
            cleanup.callback(self._reporters.metrics.close)
            cleanup.callback(self._reporters.bar.close)
            cleanup.callback(self.randomness.restore)
            cleanup.callback(self.script.close)
            cleanup.callback(self._work.cooldown.end)
            if before.has_local_progress or self._work.weights.state is WeightState.STALE:
                self._work.load(self.position.state)
            # A link cannot be polled while it owes an outcome that was not deferred.
            if self.stop_vote.is_cast and before not in (TrainerPhase.SUBMITTED, TrainerPhase.OVER):
                if (over := self.stop_vote.await_end(self.position.completed_rounds)) is not None:
                    self._end(over)
            elif before.has_local_progress:
                self._notices.left(self.position.completed_rounds)

    @contextmanager
    def holding_link(self) -> Iterator[None]:
        """Keep the link open after the run's end, for a framework's last evaluation."""
        self._holds_link = self._run.shares_metrics
        try:
            yield
        finally:
            if self._holds_link and self.phase.has_left:
                self.node.link.leave()
            self._holds_link = False

    def _end(self, over: RunOver) -> None:
        self._enter(TrainerEvent.END)
        self.over = over
        self.position.state = over.state
        self._overlap.deferred = None
        self._work.end(over)
        if over.status == "finished" and over.state.inner_step:
            if self._run.format.repeats_void_rounds:
                self.position.ledger_round = over.state.round - 1
            self.reports.after_run(over)
        self._notices.ended(over, self.position.completed_rounds)

"""The trainer's round cycle: open a round, count its batches, exchange, and end or leave.

Both kinds of training loop in ``session.py`` drive this one cycle. It knows nothing about data.

With overlap, the exchange only submits the update, and the next round opens at once. When the
outcome arrives, at the latest at the end of that round, its steps move onto the new agreed model.
"""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack

from torch import Tensor

from torchbft.primitives.errors import MisuseError
from torchbft.primitives.runspec import RunSpec
from torchbft.primitives.timers import warn_if_slow
from torchbft.pytorch.links.base import (
    ControlLink,
    NodeLink,
    PacedLink,
    RoundOutcome,
    RoundStart,
    RunOver,
)
from torchbft.pytorch.randomness import RoundRandomness
from torchbft.pytorch.reporting.notices import Notices
from torchbft.pytorch.reporting.progress import MetricsSink, ProgressBar
from torchbft.pytorch.round.local_round import LocalRound
from torchbft.tensors.state import AgreedState

Measured = float | tuple[float, float | None] | None
"""What an ``on_round`` callback may return: nothing, a loss, or (loss, accuracy)."""

Callback = Callable[[int], Measured]

STOP_SECONDS = 60.0
"""How long a member that voted to stop waits for the other votes before it leaves."""

STOP_NOTICE_SECONDS = 2.0
"""That wait is reported once it lasts this long."""


@dataclasses.dataclass(frozen=True)
class Reporters:
    """Where a session's warnings, progress and metrics go."""

    notices: Notices
    bar: ProgressBar
    metrics: MetricsSink


@dataclasses.dataclass(frozen=True)
class _Submitted:
    """A round whose outcome is not known yet. ``round`` is its number as users count it."""

    start: RoundStart
    round: int
    seconds: float
    losses: list[Tensor | float]
    abstained: bool


class RoundCycle:
    """One member's rounds, from the agreed state that its node started with.

    Args:
        run: The run.
        link: The node, already started.
        work: Computes the model's update in each round.
        state: What ``link.start`` returned.
        reporters: Outputs for the user.
        rank: This process's index among those with different samples, which draw different numbers.
        seeded: Seed the global generators in each round. False for a Task, which seeds itself.

    Attributes:
        start: The open round, or None between rounds.
        round: The round in progress as users count it: version 2 runs leave out void rounds.
        ledger_round: The same round as the ledger numbers it.
        round_batches: The number of batches in that round.
        interruptions: How many rounds have ended before their last batch.
    """

    def __init__(
        self,
        run: RunSpec,
        link: NodeLink,
        work: LocalRound,
        state: AgreedState,
        reporters: Reporters,
        *,
        rank: int,
        seeded: bool,
    ) -> None:
        self._run, self._link, self._work, self.state = run, link, work, state
        self._reporters, self._notices = reporters, reporters.notices
        self._rank, self._seeded = rank, seeded
        self.control = link if isinstance(link, ControlLink) else None
        is_paced = run.training.is_adaptive or run.training.is_overlapped
        self._paced = link if is_paced and isinstance(link, PacedLink) else None
        self._pending: _Submitted | None = None
        self._next: RoundStart | RunOver | None = None
        self.interruptions = 0
        self.randomness = RoundRandomness(work.model)
        self.round_batches = run.training.inner_steps * run.training.accumulate
        self.start: RoundStart | None = None
        self.over: RunOver | None = None
        self.left = False
        self.round, self.ledger_round = self._completed_rounds(), state.round
        self.callbacks: list[Callback] = []
        self.final_callbacks: list[Callback] = []
        self.losses: list[Tensor | float] = []
        self._began = 0.0
        self._voted = self._submitted = self._trained = False
        self._reported_step = state.inner_step
        self._evaluated_step = 0
        self._train_loss: float | None = None
        """The mean training loss of the round that ended at ``_reported_step``."""
        work.resume(state)
        self._notices.resumed(self.round)

    @property
    def inner_step(self) -> int:
        """The step of the run at which the round in progress began."""
        return self.state.inner_step + (self._run.training.inner_steps if self._pending else 0)

    def open(self) -> RoundStart | None:
        """Return the open round, waiting for the next if there is none; None once it is over."""
        if self.start is not None or self.over is not None:
            return self.start
        if self.left:
            self.over = RunOver("stopped", "this peer left", self.state)
            self._work.load(self.state)
            return None
        if self._pending is not None:
            return self._run_ahead(self._pending.start)
        with self._notices.waiting():
            start, self._next = self._next or self._link.next_round(), None
        if isinstance(start, RunOver):
            self._end(start)
            return None
        self.start, self.state, self.ledger_round = start, start.state, start.round
        self.round = self._completed_rounds() if self._run.version > 1 else start.round
        self._notices.opened(self.ledger_round)
        self._begin(start)
        return start

    def rewind(self, *, optimizers: bool) -> None:
        """Discard what the script did in the open round, optionally in its optimizers too."""
        if self.start is not None and optimizers:
            self._work.settle(RoundOutcome(self.start.round, False, True, "", self.state))
            self._begin(self.start)
        elif self.start is not None:
            self._work.restart()
            self.seed("train")

    def seed(self, purpose: str) -> None:
        """Seed the global generators from the open round's secret."""
        if self._seeded and self.start is not None:
            self.randomness.seed(self.start.seed, purpose, self._rank)

    def advance(self, batches: int) -> None:
        """Count trained batches. Exchange after a round's last one, and detect a finished run."""
        for _ in range(batches):
            self._work.batch_done()
        done = self._work.batches
        loss = self.losses[-1] if self.losses else None
        self._reporters.bar.advance(self.round, done / self.round_batches, loss)
        if done >= self.round_batches:
            self.exchange()
        elif self.control is not None and (over := self.control.poll()) is not None:
            self._end(over)
        elif self._paced is not None and done % self._run.training.accumulate == 0:
            has_outcome, cut = self._paced.signals()
            if self._pending is not None and has_outcome:
                self._merge(self._pending)
            elif self._pending is None and cut >= self.ledger_round:
                self._give_up(self._paced)

    def suspend(self) -> None:
        """Load the agreed weights while no loop runs. ``LocalRound.unsuspend`` undoes this."""
        if self.start is not None:
            self._work.suspend()

    def is_at_last_batch(self) -> bool:
        """Return whether the batch in progress is the last one of the whole run."""
        last_round = self.start is not None and self.round + 1 == self._run.training.rounds
        return last_round and self._work.batches + 1 == self.round_batches

    def exchange(self) -> None:
        """Submit the open round's update, wait for the outcome and load the agreed model."""
        if self._pending is not None:
            self._merge(self._pending)
        if self.start is None:
            return
        seconds = time.perf_counter() - self._began
        submitted = self._close(seconds, abstained=self._submit(seconds))
        is_last = self.round + 1 >= self._run.training.rounds
        if submitted.start.ahead is not None and not (submitted.abstained or is_last):
            self._pending, self._submitted = submitted, False
        elif (outcome := self._outcome(submitted)) is not None:
            self._settle(submitted, outcome)

    def report_evaluation(self, loss: float, accuracy: float | None) -> None:
        """Report an evaluation of the agreed model, unless it has one. Works after ``leave``."""
        if (step := self.state.inner_step) > self._evaluated_step:
            self._evaluated_step = step
            train_loss = self._train_loss if step == self._reported_step else None
            self._link.report(self.state.round - 1, loss, accuracy, train_loss)

    def vote_stop(self) -> None:
        """Vote to end the run. See ``Swarm.stop``."""
        if self._run.version == 1 or self.control is None:
            reason = (
                "the run file has version 1"
                if self._run.version == 1
                else f"{type(self._link).__name__} does not implement ControlLink"
            )
            raise MisuseError(
                f"this run cannot be stopped by vote: {reason}",
                where="swarm.stop",
                hint="leave the loop with break at every member",
                code="stop-unsupported",
            )
        if self.over is None and self.left:
            raise MisuseError(
                "this member has left the run and cannot vote",
                where="swarm.stop",
                hint="call swarm.stop() before break or leave()",
                code="left-run",
            )
        if self.over is None and not self._voted:
            self._voted = True
            self.control.vote_stop()

    def leave(self) -> None:
        """Load the agreed weights, restore the generators and close the link. Idempotent."""
        if self.left:
            return
        self.left = True
        with ExitStack() as cleanup:
            cleanup.callback(self._link.leave)
            cleanup.callback(self._reporters.metrics.close)
            cleanup.callback(self._reporters.bar.close)
            cleanup.callback(self.randomness.restore)
            self.start = None
            if self._trained:
                self._work.load(self.state)
            if self._voted and self.over is None and not self._submitted:
                self._await_stop()
            elif self._trained:
                self._notices.left(self._completed_rounds())

    def _completed_rounds(self) -> int:
        """Return the number of rounds that have changed the agreed model."""
        if self._run.version == 1:
            return self.state.round
        return self.state.inner_step // self._run.training.inner_steps

    def _begin(self, start: RoundStart) -> None:
        self.losses.clear()
        self._trained = True
        self._work.begin(start)
        self._start_steps(start)

    def _start_steps(self, start: RoundStart) -> None:
        training = self._run.training
        self.round_batches = (start.steps or training.inner_steps) * training.accumulate
        self.seed("train")
        self._began = time.perf_counter()

    def _close(self, seconds: float, *, abstained: bool) -> _Submitted:
        """End the open round, whose update or abstention has gone to the node."""
        assert self.start is not None
        start, self.start = self.start, None
        self._work.end_steps()
        return _Submitted(start, self.round, seconds, list(self.losses), abstained)

    def _outcome(self, submitted: _Submitted) -> RoundOutcome | None:
        """Wait for the outcome of a round. Return None if the run has ended instead."""
        with self._notices.waiting():
            outcome = self._link.outcome(submitted.start.round)
        self._submitted = False
        if isinstance(outcome, RunOver):
            self._end(outcome)
            return None
        return outcome

    def _settle(self, submitted: _Submitted, outcome: RoundOutcome) -> None:
        """Load the agreed model after a round, and report that round."""
        self.state, self.losses = outcome.state, submitted.losses
        self.round, self.ledger_round = submitted.round, submitted.start.round
        self._work.settle(outcome)
        self._trained = False
        self._notices.settled(self.ledger_round, outcome, abstained=submitted.abstained)
        if not outcome.void:
            values = {"accepted": float(outcome.accepted), "train_seconds": submitted.seconds}
            if outcome.members:
                values["accepted_members"] = len(outcome.members)
            if self._run.training.is_adaptive:
                values["inner_steps"] = submitted.start.steps or self._run.training.inner_steps
            self._report_round(values)

    def _run_ahead(self, before: RoundStart) -> RoundStart:
        """Open the round after one that has been submitted, from this member's own weights."""
        plan = before.ahead
        assert plan is not None
        self.round, self.ledger_round = self.round + 1, before.round + 1
        self.start = RoundStart(
            self.ledger_round, plan.positions, self.state, before.peers, plan.seed,
            steps=plan.steps, offset=plan.offset,
        )  # fmt: skip
        self.losses.clear()
        self._work.run_ahead(self.start)
        self._start_steps(self.start)
        return self.start

    def _merge(self, submitted: _Submitted) -> None:
        """Settle the previous round, and continue the open one from the new agreed model.

        The open round is dropped if the previous one was void or the run has moved past it.
        """
        began, losses, number = time.perf_counter(), self.losses, self.ledger_round
        self.start = self._pending = None
        if (outcome := self._outcome(submitted)) is None:
            return
        start = self._link.next_round()
        is_dropped = outcome.void or not self._work.keeps_head_start(outcome)
        if isinstance(start, RunOver) or is_dropped or start.round != number:
            self._work.fall_back()
            self._next, self.interruptions = start, self.interruptions + 1
            self._settle(submitted, outcome)
            return
        self._settle(submitted, outcome)
        if not self.left:  # a callback may have left the run
            self.start, self.state, self.ledger_round = start, start.state, start.round
            self.round, self.losses, self._trained = self._completed_rounds(), losses, True
            self._work.begin(start)
            self.seed("merged")
            self._began += time.perf_counter() - began

    def _give_up(self, link: PacedLink) -> None:
        """Abstain from the open round, because the other members will not wait for it."""
        steps = self._work.batches // self._run.training.accumulate
        self._notices.once(
            "this member is slower than the others, so it gives up a round and is assigned fewer"
            " steps for as long as that lasts"
        )
        link.give_up(self.ledger_round, steps)
        self._submitted, self.interruptions = True, self.interruptions + 1
        submitted = self._close(time.perf_counter() - self._began, abstained=True)
        if (outcome := self._outcome(submitted)) is not None:
            self._settle(submitted, outcome)

    def _submit(self, seconds: float) -> bool:
        """Hand the round's contribution to the node; returns whether the member abstained."""
        contribution = self._work.finish()
        self._submitted = True
        if self.losses and (report := getattr(self._link, "report_training", None)):
            report(self.ledger_round, self._mean_loss())
        if contribution.fault:
            self._notices.abstained(self.ledger_round, contribution.fault)
        if contribution.is_empty and self._run.rl:
            self._notices.once(
                "no parameter changed in a round, as happens when each group's rewards are all"
                " equal; if it recurs, use larger groups, easier prompts or a graded reward"
            )
        elif contribution.is_empty:
            self._notices.once(
                "no parameter changed in a round, so this member trains nothing; check"
                " optimizer.step(), the learning rate and requires_grad"
            )
        if contribution.fault and self.control is not None:
            self.control.abstain(self.ledger_round, contribution.fault)
        else:  # without ``abstain``, a faulty update goes out as an empty payload
            payload, trace_root = contribution.payload, contribution.trace_root
            self._link.submit(self.ledger_round, payload, trace_root, bytes(32), seconds)
        return bool(contribution.fault)

    def _await_stop(self) -> None:
        """Stay until the run ends: a node that left at once could lose its vote."""
        assert self.control is not None
        waiting = f"waiting up to {STOP_SECONDS:.0f} s for a quorum to vote to stop"
        with warn_if_slow(STOP_NOTICE_SECONDS, lambda: self._notices.once(waiting)):
            over = self.control.poll(STOP_SECONDS)
        if over is not None:
            self._end(over)
            return
        self._notices.once(
            "too few members voted to stop, so the run continues without this member;"
            f" the model holds the agreed weights after {self._completed_rounds()} rounds"
        )

    def _end(self, over: RunOver) -> None:
        self.start, self.over, self.state, self._pending = None, over, over.state, None
        self._work.load(over.state)
        self._work.local.load(over.state.inner_step)
        self._trained = False
        if over.status == "finished":
            self._work.feedback.forget()
            self._work.kept.files.clear()
        if over.status == "finished" and over.state.inner_step:
            if self._run.version > 1:
                self.ledger_round = over.state.round - 1
            if over.state.inner_step > self._reported_step:  # the run ended ahead of this member
                self._report_round({"accepted": 0.0})
            self._evaluate(self.final_callbacks, self._completed_rounds() - 1, None)
        self._notices.ended(over, self._completed_rounds())

    def _mean_loss(self) -> float | None:
        return sum(map(float, self.losses)) / len(self.losses) if self.losses else None

    def _report_round(self, values: dict[str, float]) -> None:
        """Run the callbacks on a new agreed model, then update the metrics and the bar."""
        round = self._completed_rounds() - 1 if self._run.version > 1 else self.ledger_round
        self._reported_step = self.state.inner_step
        train_loss = self._train_loss = self._mean_loss()
        values = {"round": round, **values, **self._evaluate(self.callbacks, round, train_loss)}
        if train_loss is not None:
            values["train_loss"] = train_loss
        count = values.get("accepted_members")
        accepted = f"{count}/{max(count, len(self._run.contributors))}" if count else ""
        self._reporters.bar.finish_round(
            round, values.get("train_loss", values.get("loss")), accepted
        )
        self._reporters.metrics.write(values)

    def _evaluate(
        self, callbacks: Sequence[Callback], round: int, train_loss: float | None
    ) -> dict[str, float]:
        """Call ``callbacks`` with the same random numbers at every member; report the results."""
        values: dict[str, float] = {}
        modes = [(module, module.training) for module in self._work.model.modules()]
        if callbacks and self._seeded:
            self.randomness.seed(bytes.fromhex(self._run.seed), "evaluate", round)
        for function in callbacks:
            began = time.perf_counter()
            measured = function(round)
            seconds = time.perf_counter() - began
            if isinstance(measured, Mapping):
                raise MisuseError(
                    f"the callback returned a {type(measured).__name__}",
                    where="swarm.on_round",
                    hint='return a loss such as metrics["eval_loss"], (loss, accuracy), or None',
                    code="bad-callback-result",
                )
            if measured is not None:
                loss, accuracy = measured if isinstance(measured, tuple) else (measured, None)
                score = None if accuracy is None else float(accuracy)
                self._link.report(self.ledger_round, float(loss), score, train_loss, seconds)
                self._evaluated_step = self.state.inner_step
                values |= {"loss": float(loss)} | ({} if score is None else {"accuracy": score})
        for module, training in modes:
            module.training = training
        self.randomness.restore()
        return values

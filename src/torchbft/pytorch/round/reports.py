"""Show each new agreed model to the script's callbacks, its metrics and its progress bar."""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import dataclass

from torchbft.primitives.runspec import RunSpec
from torchbft.pytorch.links.base import RoundOutcome, RunOver
from torchbft.pytorch.reporting.notices import Notices
from torchbft.pytorch.reporting.progress import MetricsSink, ProgressBar
from torchbft.pytorch.round.evaluation import AgreedRound, Evaluations
from torchbft.pytorch.round.measurement import Measurement, read_measured
from torchbft.pytorch.round.overlap import SubmittedRound
from torchbft.pytorch.round.position import RunPosition
from torchbft.pytorch.round.script.state import ScriptState


@dataclass(frozen=True)
class Reporters:
    """Where a session's warnings, progress and metrics go."""

    notices: Notices
    bar: ProgressBar
    metrics: MetricsSink


class RoundReports:
    """Reports the agreed model of a ``RunPosition``, which the member's model must hold.

    Args:
        run: The run.
        position: Where the member is.
        reporters: Outputs for the user.
        evaluations: The script's callbacks.
        script: The state that those callbacks may change. None for a Task, which only evaluates.
    """

    def __init__(
        self,
        run: RunSpec,
        position: RunPosition,
        reporters: Reporters,
        evaluations: Evaluations,
        script: ScriptState | None,
    ) -> None:
        self._run = run
        self._position = position
        self._reporters = reporters
        self._evaluations = evaluations
        self._script = script

    @property
    def may_read_model(self) -> bool:
        """Whether a report runs the user's code."""
        return bool(self._evaluations.on_round) or self._reporters.metrics.is_user_code

    def after_round(self, submitted: SubmittedRound, outcome: RoundOutcome) -> None:
        """Report a round that was not void."""
        has_counted = outcome.accepted and not self._reporters.notices.is_dropped(outcome)
        metrics = {"accepted": float(has_counted), "train_seconds": submitted.seconds}
        if outcome.members:
            metrics["accepted_members"] = len(outcome.members) - len(outcome.dropped)
        training = self._run.training
        if training.has_unequal_steps:
            assigned = submitted.start.steps or training.inner_steps
            metrics["inner_steps"] = submitted.steps or assigned
        self._report_round(metrics)

    def after_run(self, over: RunOver) -> None:
        """Report the final model of a finished run."""
        position = self._position
        if over.state.inner_step > self._evaluations.latest_step:
            self._report_round({"accepted": 0.0})  # the run ended ahead of this member
        last = position.completed_rounds - 1
        self._evaluations.after_run(AgreedRound(last, position.ledger_round, over.state.inner_step))

    def report_evaluation(self, loss: float, accuracy: float | None) -> None:
        """Like ``report_measurement``, for a loss and an accuracy."""
        self.report_measurement(read_measured((loss, accuracy), self._reporters.notices.once))

    def report_measurement(self, found: Measurement) -> None:
        """Report a framework's evaluation of the agreed model. Works after ``leave``."""
        state = self._position.state
        agreed = AgreedRound(self._position.completed_rounds - 1, state.round - 1, state.inner_step)
        self._evaluations.report(agreed, found)

    def _report_round(self, own: dict[str, float]) -> None:
        """Run the callbacks on a new agreed model, then update the metrics and the bar."""
        position = self._position
        round = self._run.format.rounds_used(position.ledger_round, position.completed_rounds - 1)
        agreed = AgreedRound(round, position.ledger_round, position.state.inner_step)
        train_loss = position.mean_loss()
        script = self._script if self._evaluations.on_round else None
        with script.around_callbacks(agreed.inner_step) if script else nullcontext():
            measured = self._evaluations.after_round(agreed, train_loss)
        metrics = {"round": round, **own}
        metrics |= {name: value for name, value in measured.items() if name not in metrics}
        if train_loss is not None:
            metrics["train_loss"] = train_loss
        accepted = ""
        if (count := metrics.get("accepted_members")) is not None:
            accepted = f"{count}/{max(count, len(self._run.contributors))}"
            accepted += "" if count else ", model unchanged"
        shown_loss = metrics.get("train_loss", metrics.get("loss"))
        self._reporters.bar.finish_round(round, shown_loss, accepted)
        self._reporters.metrics.write(metrics)

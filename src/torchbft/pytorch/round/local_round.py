"""One member's local training in a round: from the agreed state to an encoded update.

The run file's ``contribution`` selects what is submitted, where H is ``inner_steps``:

* ``pseudo_gradient``: start − end after H inner steps (DiLoCo, Douillard et al. 2023, alg. 1).
* ``gradient`` (H = 1): the gradient g at the agreed weights. With f = 0 this is data-parallel SGD.
* ``momentum`` (H = 1): the member's own average m ← β·m + (1 − β)·g. Without such history, no rule
  resists time-coupled attacks (Karimireddy, He and Jaggi 2021, section 5).

From version 2 on, a contribution contains only the tensors that changed in the round. Version 3
adds the marks of ``parameter_use``.

With a codec that has ``keep`` > 0, the inner steps start from the agreed parameters minus that
fraction of the member's residual, and the pseudo-gradient is measured from there. A follower keeps
its whole residual.

Shape suffix: D parameter values.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from torchbft.primitives.errors import ConfigError
from torchbft.primitives.machine import LocalSettings
from torchbft.primitives.runspec import RunSpec
from torchbft.pytorch.links.base import RoundOutcome, RoundStart, RunOver
from torchbft.pytorch.reporting.discarded import DiscardWarnings
from torchbft.pytorch.round.averages.kept import KeptAverages
from torchbft.pytorch.round.deviation import kept_deviation
from torchbft.pytorch.round.encoding.encoder import UpdateEncoder
from torchbft.pytorch.round.encoding.error_feedback import ErrorFeedback
from torchbft.pytorch.round.encoding.writer import PayloadWriter, UpdateDraft
from torchbft.pytorch.round.gradients import GradientWatch
from torchbft.pytorch.round.local_tensors import LocalTensors
from torchbft.pytorch.round.model_sync import ModelSync, Origin
from torchbft.pytorch.round.optimizers.cooldown import Cooldown
from torchbft.pytorch.round.optimizers.inner_optimizer import InnerState
from torchbft.pytorch.round.optimizers.kept_state import KeptState
from torchbft.pytorch.round.sent_tensors import SentTensors
from torchbft.pytorch.round.step_hooks import StepHooks
from torchbft.pytorch.round.weights import ModelWeights
from torchbft.pytorch.sharding.ranks import Ranks
from torchbft.tensors.compression import BaseCodec
from torchbft.tensors.compression.lowbit import LowBitCodec
from torchbft.tensors.decays import Decay
from torchbft.tensors.defaults import standard_tensor_defaults
from torchbft.tensors.layout import StateLayout
from torchbft.tensors.pipeline import UpdatePipeline
from torchbft.tensors.state import AgreedState

NO_TRACE = bytes(32)
"""The trace root of a round without a transcript."""

_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class Contribution:
    """The result of a round of local training, as it is handed to the node.

    Attributes:
        payload: The encoded update. A large one is a view of memory that is shared with the node
            and reused in the next round.
        trace_root: The root of the round's transcript. Zeros in a run without audits.
        fault: Why the member should abstain instead of submitting; empty for a valid update.
        is_empty: The update contains no parameter.
    """

    payload: bytes | memoryview
    trace_root: bytes = NO_TRACE
    fault: str = ""
    is_empty: bool = False


class LocalRound:
    """Turns the training steps of each round into a contribution.

    In each round call ``begin``, then ``batch_done`` after every batch, then ``finish``, then
    ``settle``. A round that ends without a contribution skips ``finish``. With overlap,
    ``run_ahead`` and batches of the next round come before ``settle``, and ``begin`` keeps them.
    In a job of several ranks all must make those calls; loading weights needs no other rank.

    Args:
        model: The model that is trained.
        optimizers: Its inner optimizers.
        schedulers: Their learning-rate schedulers.
        run: The run's settings.
        start: The state before round 0.
        cadence_path: See ``InnerState``.
        residual_folder: Where to keep the residual, the optimizers' state and the local tensors for
            a restart. None keeps them only in memory.
        ranks: The member's processes. Only rank 0 has a ``residual_folder``, and gets the payload.

    Attributes:
        batches: The batches since the round began.
        hooks: What it runs in the optimizers' steps. Close them after the last round.
        sync: Reads and writes the model's tensors.
        splits: How each tensor is split among the ranks.
        kept: The optimizers' state between rounds, and their copies of the weights.
        local: The tensors that the members do not share.
        averages: The script's moving averages of the weights. Set them before ``resume``.
        sent: The tensors of each update.
        feedback: The error-feedback residual. After a restart, restore it before ``begin``.
        writer: Encodes each update.
        weights: Which weights the model holds.

    Raises:
        ConfigError: The contribution type needs ``inner_steps = 1``, or an update would exceed the
            run's payload limit.
    """

    @standard_tensor_defaults()
    def __init__(
        self,
        model: nn.Module,
        optimizers: Sequence[Optimizer],
        schedulers: Sequence[LRScheduler],
        run: RunSpec,
        *,
        start: AgreedState,
        cadence_path: Path | None = None,
        residual_folder: Path | None = None,
        ranks: Ranks | None = None,
    ) -> None:
        training = run.training
        layout = start.layout
        ranks = ranks or Ranks()
        self.model = model
        self._pipeline = UpdatePipeline.from_run(run)
        self.codec = self._pipeline.codec
        self._run = run
        self._training = training
        self._ranks = ranks
        self.sync = ModelSync(model)
        _check_settings(run, self.codec, layout)
        save_every, by_time = ranks.broadcast_result(lambda: _saving(run))

        hooks = self.hooks = StepHooks()
        # First, since it may raise.
        beta = training.momentum if training.contribution == "momentum" else None
        self._gradients: GradientWatch | None = None
        if training.contribution != "pseudo_gradient":
            self._gradients = GradientWatch(optimizers, hooks, layout, self.sync, beta)
        self._inner = InnerState(
            optimizers,
            schedulers,
            hooks,
            steps=training.inner_steps,
            reset=training.inner_state == "reset",
            cadence_path=cadence_path,
            ranks=ranks,
        )
        self.kept = KeptState(
            model, optimizers, hooks, run, residual_folder, ranks, save_every, by_time=by_time
        )
        self.cooldown = Cooldown(model, optimizers, hooks, training)
        self.local = LocalTensors(model, run, residual_folder, ranks)
        self.averages = KeptAverages(run, model, {})
        self.sent = SentTensors(
            run, layout, self.sync, optimizers, hooks, self.kept.copies, self._gradients, ranks
        )

        live = self.sent.live()
        splits = ranks.splits([live[name] for name in layout.specs])
        self.splits = dict(zip(layout.specs, splits, strict=True))
        encoder = UpdateEncoder(self.codec, ranks, self.splits, residual_folder)
        self.feedback = ErrorFeedback(
            self.codec,
            layout,
            ranks,
            self.splits,
            folder=residual_folder,
            run_id=run.run_id,
            # A rejected update must not enter the residual if it will be sent again anyway:
            # assigned samples are reassigned, and a momentum already includes earlier gradients.
            keeps_rejected=run.data.mode != "assigned" and beta is None,
            saves=save_every == 1,
            is_audited=bool(run.audit),
            drops_unsent=self.codec.lossless or not run.has_error_feedback,
        )
        self.writer = PayloadWriter(self.codec, encoder, self.feedback, is_first=ranks.is_first)
        self._discards = DiscardWarnings(run, self.codec) if ranks.is_first else None

        self.weights = ModelWeights(self.sync, self.kept.copies, self.sent, Origin(start))
        self.batches = 0
        self._round = 0
        self._byte_limit = 0

    @property
    def _state(self) -> AgreedState:
        return self.weights.origin.state

    @standard_tensor_defaults()
    def resume(self, state: AgreedState) -> None:
        """Continue from an agreed state that this process did not help to compute."""
        self.weights.load(Origin(state))
        self.local.load(state.inner_step)
        self.averages.load(state)
        self._inner.resume(state)
        is_under_way = 0 < state.inner_step < self._training.rounds
        if self._training.contribution == "momentum" and is_under_way:
            _log.warning(
                "this member's gradient average is not saved, so it restarts at zero and its next"
                " updates are smaller than the others'"
            )

    @standard_tensor_defaults()
    def load(self, state: AgreedState) -> None:
        """Load the agreed weights into the model, discarding local progress."""
        self._observe(state)
        self.weights.load(Origin(state))
        self.averages.load(state, is_forced=True)

    @standard_tensor_defaults()
    def restart(self) -> None:
        """Load the weights that the open round started from, discarding local progress."""
        self.weights.restart()
        self.averages.restart()
        self.sent.watch_edits()

    @standard_tensor_defaults()
    def end(self, over: RunOver) -> None:
        """Load the last agreed state. After a finished run, delete what only a restart needs."""
        self.cooldown.end()
        self.load(over.state)
        self.local.load(over.state.inner_step)
        self.averages.load(over.state, is_forced=bool(over.state.layout.local))
        if over.status == "finished":
            self.feedback.forget()
            self.kept.clear_files()
            self.averages.check_agreed(over.state)

    def _observe(self, state: AgreedState) -> None:
        """Show the encoder the outer step that led to ``state``, before the weights move there."""
        if state.round != self._state.round:
            self.writer.observe(self._state, state)

    @standard_tensor_defaults()
    def begin(self, start: RoundStart) -> None:
        """Load the agreed state, and prepare the optimizers and schedulers for the round."""
        # The weights depend on the residual, so first settle a round that a restart has missed.
        self.feedback.catch_up(start.round, start.last_accepted)
        self._round = start.round
        self._byte_limit = start.byte_limit
        is_shifted = self._gradients is None and self.writer.is_residual_progress
        shifts = self.feedback.shifts(start.state.layout) if is_shifted else {}
        self._observe(start.state)
        is_ahead = self.weights.is_ahead
        with self.weights.training():
            self.weights.load(Origin(start.state, shifts))
            self.cooldown.begin(start.state)
            if is_ahead:
                # The round is under way, so its counters, optimizers and local tensors stay.
                self.weights.merge_head_start()
            else:
                self._prepare_steps(start.state)
        self.averages.load(start.state)
        if not is_ahead:
            self.averages.restart()
            self.sent.watch_edits()
        elif self.sent.edits is not None:
            self.sent.edits.skip()

    def _prepare_steps(self, state: AgreedState) -> None:
        self.local.load(state.inner_step)
        self._start_steps()
        # Saved optimizer state is loaded first, since ``InnerState`` must know if there was any.
        has_saved_state = self.kept.begin(state.inner_step)
        self._inner.begin(state, is_restored=has_saved_state or self._gradients is not None)
        if self._gradients is not None:
            self._gradients.clear()

    def _start_steps(self) -> None:
        self.batches = 0
        self.local.start_training()
        self.sent.watch_use()

    def end_steps(self) -> None:
        """End a round's steps. With fewer than the run's, the schedulers skip the rest."""
        if self._training.has_unequal_steps:
            self._inner.complete()

    @standard_tensor_defaults()
    def run_ahead(self, start: RoundStart | None = None) -> None:
        """After ``finish``, begin the next round, ``start``, from the model's own weights."""
        self.weights.run_ahead()
        self._start_steps()
        self.cooldown.begin(self._state, rounds_ahead=1)
        self._inner.run_ahead()
        self.kept.run_ahead()
        self.sent.watch_edits()

    def keeps_head_start(self, start: RoundStart) -> bool:
        """Return whether the batches since ``run_ahead`` count after a round that was not void."""
        return True

    def fall_back(self) -> None:
        """Before ``settle``, discard the batches since ``run_ahead``."""
        self.weights.drop_head_start()
        self.weights.hold()
        self._inner.fall_back()

    def batch_done(self) -> None:
        """Count a batch."""
        self.batches += 1
        if self._training.has_unequal_steps and self.batches % self._training.accumulate == 0:
            self._inner.note_step()

    @standard_tensor_defaults()
    def finish(self) -> Contribution:
        """Return the contribution of the batches since ``begin``."""
        layout = self._end_training()
        if decays := self._take_decays():
            layout = replace(layout, decays=decays)
        if reason := _size_error(self._run, self.codec, layout):
            return Contribution(b"", fault=reason)

        draft = self._draft(layout)
        was_shifted = bool(self.weights.origin.shifts)
        # The origin's shifts are the residual, which is about to change.
        self.weights.origin = Origin(self._state)
        written = self.writer.write(draft)
        if written.fault:
            self._discard_invalid_round(was_shifted=was_shifted)
            return Contribution(b"", fault=written.fault)
        if written.is_foreign:
            return Contribution(written.payload)

        # All that a restart needs is on disk before the update leaves this process.
        self.local.save(self._state.inner_step)
        self.feedback.submit(written.read_values)
        is_empty = not layout.parameter_count
        return Contribution(written.payload, self._trace_root(), is_empty=is_empty)

    def _discard_invalid_round(self, *, was_shifted: bool) -> None:
        """Drop all that could carry NaN or Inf into the next round."""
        self._inner.reset()
        self.kept.discard()
        if was_shifted:  # the residual may be what made training diverge
            self.feedback.forget()
        else:
            self.feedback.undo()

    @standard_tensor_defaults()
    def settle(self, outcome: RoundOutcome) -> None:
        """Load the state that the round ended with, and update the error-feedback residual."""
        if self.weights.is_ahead and self.sent.edits is not None:
            self.sent.edits.look()
        self.weights.hold()
        self.feedback.settle(accepted=outcome.accepted)
        if self.weights.is_ahead:
            kept = kept_deviation(self._run, self._pipeline, outcome.state, self.batches)
            self.weights.measure_head_start(kept if outcome.accepted else None, self._ranks)
        else:
            self._inner.end(void=outcome.void)
            self.local.load(outcome.state.inner_step)
        self.local.keep(outcome.state)
        if outcome.accepted and self._discards is not None:
            self._discards.check(self.sent.layout, self._state, outcome.state)
        self._observe(outcome.state)
        self.weights.defer(Origin(outcome.state))
        self.averages.load(outcome.state)
        if outcome.accepted:
            self.averages.check_agreed(outcome.state)

    @standard_tensor_defaults()
    def _end_training(self) -> StateLayout:
        """Save the optimizers' state, and return the tensors to send."""
        # A low-bit codec's residual holds many rounds, which must survive one without a gradient.
        residuals = self.feedback.values if isinstance(self.codec, LowBitCodec) else {}
        edited: set[str] = set()
        if self.sent.edits is not None:
            steps = self.batches // self._training.accumulate
            edited = self.sent.edits.finish(self.sent.layout.specs, steps, residuals)
        # This also puts optimizers into eval mode, which changes the weights that are read below.
        self.kept.finish(self._state.inner_step)
        self.sent.select(self.weights.origin, edited, residuals)
        return self.sent.layout

    def _draft(self, layout: StateLayout) -> UpdateDraft:
        live = self.sync.live(layout)
        if self._gradients is None:
            changes = self.sync.changes(self.weights.origin)
        else:
            changes = self._gradients.take(layout, self._ranks)
        turn = self._state.inner_step // self._training.inner_steps
        return UpdateDraft(self._round, turn, layout, live, changes, self._byte_limit)

    def _take_decays(self) -> tuple[Decay, ...]:
        return self.averages.finish()

    def _trace_root(self) -> bytes:
        return NO_TRACE


def _check_settings(run: RunSpec, codec: BaseCodec, layout: StateLayout) -> None:
    training = run.training
    if training.contribution != "pseudo_gradient" and training.inner_steps != 1:
        raise ConfigError(
            f"contribution {training.contribution!r} needs inner_steps = 1,"
            f" got {training.inner_steps}",
            where="run file",
            hint='use contribution = "pseudo_gradient" for more inner steps',
            code="contribution-needs-one-step",
        )
    if reason := _size_error(run, codec, layout):
        raise ConfigError(
            reason,
            where="join",
            hint="raise max_payload_bytes under [transport], or choose a smaller codec",
            code="update-too-large",
        )


def _size_error(run: RunSpec, codec: BaseCodec, layout: StateLayout) -> str:
    size = codec.payload_bytes(layout)
    if size <= run.transport.max_payload_bytes:
        return ""
    return (
        f"an update of this model takes up to {size:,} bytes with the codec {codec.name},"
        f" and the run file allows {run.transport.max_payload_bytes:,}"
    )


def _saving(run: RunSpec) -> tuple[int, bool]:
    settings = LocalSettings.from_environment()
    return settings.save_every_in(run), settings.saves_by_time_in(run)

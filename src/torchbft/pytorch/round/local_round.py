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
from dataclasses import dataclass
from itertools import compress
from pathlib import Path

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from torchbft.primitives.errors import ConfigError
from torchbft.primitives.filemap import MIN_MAPPED_BYTES
from torchbft.primitives.runspec import RunSpec
from torchbft.pytorch.links.base import RoundOutcome, RoundStart, TrainerHook
from torchbft.pytorch.reporting.discarded import DiscardWarnings
from torchbft.pytorch.round.attacker import HookRunner
from torchbft.pytorch.round.encoding.encoder import UpdateEncoder
from torchbft.pytorch.round.encoding.error_feedback import ErrorFeedback
from torchbft.pytorch.round.gradients import GradientWatch
from torchbft.pytorch.round.head_start import HeadStart
from torchbft.pytorch.round.local_tensors import LocalTensors
from torchbft.pytorch.round.model_sync import Changes, ModelSync, Origin
from torchbft.pytorch.round.optimizers.inner_optimizer import InnerState
from torchbft.pytorch.round.optimizers.kept_state import KeptState
from torchbft.pytorch.round.parameter_use import ParameterUse
from torchbft.pytorch.sharding.ranks import Ranks
from torchbft.tensors.compression import Codec, Residual
from torchbft.tensors.compression.lowbit import LowBitCodec
from torchbft.tensors.defaults import standard_tensor_defaults
from torchbft.tensors.dtensors import local_values
from torchbft.tensors.layout import StateLayout
from torchbft.tensors.pipeline import UpdatePipeline
from torchbft.tensors.state import AgreedState
from torchbft.tensors.update import Update
from torchbft.tensors.workspace import lazy_zeros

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
    trace_root: bytes = bytes(32)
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
        hook: Alters each update, to simulate an attacker.
        cadence_path: See ``InnerState``.
        residual_folder: Where to keep the residual, the optimizers' state and the local tensors for
            a restart. None keeps them only in memory.
        ranks: The member's processes. Only rank 0 has a ``residual_folder``, and gets the payload.

    Attributes:
        splits: How each tensor is split among the ranks.
        feedback: The error-feedback residual.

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
        hook: TrainerHook | None = None,
        cadence_path: Path | None = None,
        residual_folder: Path | None = None,
        ranks: Ranks | None = None,
    ) -> None:
        training = self._training = run.training
        ranks = self._ranks = ranks or Ranks()
        pipeline, layout, folder = UpdatePipeline.from_run(run), start.layout, residual_folder
        self.model, self.codec, self._sync = model, pipeline.codec, ModelSync(model)
        self._max_payload = run.transport.max_payload_bytes
        self._check_settings(layout)
        self._hook = None if hook is None else HookRunner(hook, pipeline)
        steps, reset = training.inner_steps, training.inner_state == "reset"
        self._inner = InnerState(
            optimizers, schedulers, steps=steps, reset=reset, cadence_path=cadence_path, ranks=ranks
        )
        self.kept = KeptState(model, optimizers, run, folder, ranks)
        self.local = LocalTensors(model, run, folder, ranks)
        self._use: ParameterUse | None = None
        if run.version > 2 and not run.is_gossip:
            mirrors = self.kept.copies.mirrors
            self._use = ParameterUse(optimizers, mirrors, reads_gradients=not run.audit)
        beta = training.momentum if training.contribution == "momentum" else None
        self._gradients: GradientWatch | None = None
        if training.contribution != "pseudo_gradient":
            self._gradients = GradientWatch(optimizers, layout, self._sync, beta)
        live = self._sync.live(layout)
        self.splits = dict(
            zip(layout.specs, ranks.splits([live[n] for n in layout.specs]), strict=True)
        )
        self._encoder = UpdateEncoder(self.codec, ranks, self.splits, folder)
        # A rejected update must not enter the residual if it will be sent again anyway: assigned
        # samples are reassigned, and a momentum already includes earlier gradients.
        keeps_rejected = run.data.mode != "assigned" and beta is None
        self.feedback = ErrorFeedback(
            self.codec, self._sync, layout, ranks, self.splits,
            folder=folder, run_id=run.run_id, keeps_rejected=keeps_rejected,
        )  # fmt: skip
        self._ahead: HeadStart | None = None
        self._origin, self._round, self.batches = Origin(start), 0, 0
        self._sent = layout
        """The tensors of the latest update."""
        self._is_unshifted = False
        self._discards = DiscardWarnings(run, self.codec) if ranks.is_first else None
        self._suspended: dict[str, Tensor] | None = None

    def _check_settings(self, layout: StateLayout) -> None:
        training = self._training
        if training.contribution != "pseudo_gradient" and training.inner_steps != 1:
            raise ConfigError(
                f"contribution {training.contribution!r} needs inner_steps = 1,"
                f" got {training.inner_steps}",
                where="run file",
                hint='use contribution = "pseudo_gradient" for more inner steps',
                code="contribution-needs-one-step",
            )
        if reason := self._size_error(layout):
            raise ConfigError(
                reason,
                where="join",
                hint="raise max_payload_bytes under [transport], or choose a smaller codec",
                code="update-too-large",
            )

    @property
    def _state(self) -> AgreedState:
        return self._origin.state

    @standard_tensor_defaults()
    def resume(self, state: AgreedState) -> None:
        """Continue from an agreed state that this process did not help to compute."""
        self._origin = Origin(state)
        self._load_weights(self._origin)
        self.local.load(state.inner_step)
        self._inner.resume(state)
        if (
            self._training.contribution == "momentum"
            and 0 < state.inner_step < self._training.rounds
        ):
            _log.warning(
                "this member's gradient average is not saved, so it restarts at zero and its next"
                " updates are smaller than the others'"
            )

    @standard_tensor_defaults()
    def restore(self) -> None:
        """Read the residual that an earlier process saved. Call it before the first ``begin``."""
        self.feedback.restore()

    @standard_tensor_defaults()
    def load(self, state: AgreedState) -> None:
        """Load the agreed weights into the model, discarding local progress."""
        self._load(Origin(state))

    @standard_tensor_defaults()
    def restart(self) -> None:
        """Load the weights that the open round started from, discarding local progress."""
        self._load(self._origin)
        self.kept.copies.release()

    def _load(self, origin: Origin) -> None:
        if self._hook is not None and origin.state.round != self._state.round:
            self._hook.record(self._state, origin.state)
        self._origin, self._suspended, self._is_unshifted = origin, None, False
        self._load_weights(origin)

    def _load_weights(self, origin: Origin) -> None:
        self.kept.copies.hold()
        self._sync.load(origin)
        self.kept.copies.follow()

    @standard_tensor_defaults()
    def suspend(self) -> None:
        """Load the agreed weights into the model, and set the round's progress aside."""
        self.kept.copies.hold()
        agreed, live = Origin(self._state), self._sync.live(self._sent)
        changed = self._sync.changed(agreed)
        progress = {name: local_values(live[name]).to("cpu", copy=True) for name in changed}
        self._suspended = (self._suspended or {}) | progress
        self._load_weights(agreed)

    @standard_tensor_defaults()
    def unshift(self) -> None:
        """Like ``suspend``, but only before the first batch, where it is usually free."""
        if self._ahead is not None and not self.batches:
            self.suspend()
        elif (self._origin.shifts or self.kept.copies.modal) and not self.batches:
            self._load_weights(Origin(self._state))
            self._is_unshifted = True

    def unsuspend(self) -> None:
        """Undo ``suspend`` or ``unshift``; does nothing without them."""
        if self._is_unshifted:
            self.restart()
        if self._suspended is not None:
            self.kept.copies.hold()
            live = self._sync.live(self._sent)
            for name, values in self._suspended.items():
                local_values(live[name]).copy_(values)
            self._suspended = None
            self.kept.copies.release()

    @standard_tensor_defaults()
    def begin(self, start: RoundStart) -> None:
        """Load the agreed state, and prepare the optimizers and schedulers for the round."""
        self.feedback.catch_up(start.round, start.last_accepted)
        self._round = start.round
        is_attacker = self._hook is not None and self._hook.has_altered
        is_shifted = self._gradients is None and not is_attacker
        self._load(
            Origin(start.state, self.feedback.shifts(start.state.layout) if is_shifted else {})
        )
        ahead, self._ahead = self._ahead, None
        if ahead is not None:
            ahead.restore()
            self.kept.copies.release()
            return
        self.local.load(start.state.inner_step)
        self._start_steps()
        is_restored = self.kept.begin(start.state.inner_step) or self._gradients is not None
        self._inner.begin(start.state, is_restored=is_restored)
        self.kept.copies.release()
        if self._gradients is not None:
            self._gradients.clear()

    def _start_steps(self) -> None:
        self.batches = 0
        self.local.start_training()
        if self._use is not None:
            self._use.begin(self._sent, self._sync.live(self._sent))

    def end_steps(self) -> None:
        """End a round's steps. With fewer than the run's, the schedulers skip the rest."""
        if self._training.is_adaptive:
            self._inner.complete(self.batches // self._training.accumulate)

    @standard_tensor_defaults()
    def run_ahead(self, start: RoundStart | None = None) -> None:
        """After ``finish``, begin the next round, ``start``, from the model's own weights."""
        self.kept.copies.hold()
        self._ahead = HeadStart(self._sync, self._sent)
        self._start_steps()
        self._inner.run_ahead()
        self.kept.run_ahead()

    def keeps_head_start(self, outcome: RoundOutcome) -> bool:
        """Return whether the batches since ``run_ahead`` count after a round that was not void."""
        return True

    def fall_back(self) -> None:
        """Before ``settle``, discard the batches since ``run_ahead``."""
        self._ahead = None
        self.kept.copies.hold()
        self._inner.fall_back()

    def batch_done(self) -> None:
        """Count a batch."""
        self.batches += 1

    @standard_tensor_defaults()
    def finish(self) -> Contribution:
        """Return the contribution of the batches since ``begin``."""
        self.kept.finish(self._state.inner_step)
        layout = self._select()
        if reason := self._size_error(layout):
            return Contribution(b"", fault=reason)
        origin, live, changes = self._origin, self._sync.live(layout), self._changes(layout)
        self._origin = Origin(origin.state)  # the residual is about to change
        turn = self._state.inner_step // self._training.inner_steps
        if self._hook is not None:
            update = self._alter(self._encoder.gather(layout, live, changes))
            if isinstance(update, bytes):
                return Contribution(update)
            payload, values_D = self._encode_whole(update, turn), update.parameters_D
        else:
            totals = self.feedback.add(self._round, layout, changes)
            view, fault = self._encoder.encode(
                layout, live, changes if totals is None else totals, turn
            )
            if fault:
                self._inner.reset()  # with inner_state = "keep" NaN would reach the next round
                self.kept.discard()
                # So would a residual that made training diverge.
                (self.feedback.forget if origin.shifts else self.feedback.undo)()
                return Contribution(b"", fault=fault)
            payload, values_D = bytes(view) if len(view) < MIN_MAPPED_BYTES else view, None
            if isinstance(self.codec, Codec) and self.codec.lossless and self._ranks.is_first:
                values_D = self.codec.parameters_view(view, layout)
        self.local.save(self._state.inner_step)
        self.feedback.submit(values_D)
        return Contribution(payload, self._trace_root(), is_empty=not layout.parameter_count)

    @standard_tensor_defaults()
    def settle(self, outcome: RoundOutcome) -> None:
        """Load the state that the round ended with, and update the error-feedback residual."""
        self.kept.copies.hold()
        self.feedback.settle(accepted=outcome.accepted)
        if self._ahead is None:
            self._inner.end(void=outcome.void)
            self.local.load(outcome.state.inner_step)
        else:
            self._ahead.set_aside()
        if outcome.accepted and self._discards is not None:
            self._discards.check(self._sent, self._state, outcome.state)
        self.load(outcome.state)

    @standard_tensor_defaults()
    def update(self) -> Update | bytes:
        """Return the update since ``begin`` without encoding it. Replaces ``finish``."""
        self.kept.finish(self._state.inner_step)
        layout = self._select()
        return self._alter(
            self._encoder.gather(layout, self._sync.live(layout), self._changes(layout))
        )

    def _select(self) -> StateLayout:
        """Choose the tensors to send."""
        layout, live = self._state.layout, self._sync.live(self._sent)
        if layout.version > 1:
            own = self._sync.changed(self._origin)
            names = set(compress(layout.specs, self._ranks.any([n in own for n in layout.specs])))
            if self._gradients is not None:
                buffers = {name for name in names if layout.specs[name].kind != "parameter"}
                names = buffers | self._gradients.trainable()
            elif isinstance(self.codec, LowBitCodec):
                # Their residual holds many rounds, which must survive one without a gradient.
                names |= {name for name in self.feedback.values if live[name].requires_grad}
            layout = layout.select(names)
        if self._use is not None and self._gradients is None:
            layout = self._use.mark(layout, self._origin, live, self._ranks)
        self._sent = layout
        return layout

    def _size_error(self, layout: StateLayout) -> str:
        size = self.codec.payload_bytes(layout)
        if size <= self._max_payload:
            return ""
        return (
            f"an update of this model takes up to {size:,} bytes with the codec {self.codec.name},"
            f" and the run file allows {self._max_payload:,}"
        )

    def _changes(self, layout: StateLayout) -> Changes:
        if self._gradients is not None:
            return self._gradients.take(layout, self._ranks)
        return self._sync.changes(self._origin)

    def _alter(self, update: Update) -> Update | bytes:
        return update if self._hook is None else self._hook.alter(self._round, update, self._sent)

    def _encode_whole(self, update: Update, turn: int) -> bytes | memoryview:
        """Encode an update that a hook has seen, and which therefore may hold anything."""
        layout, feedback, live = self._sent, self.feedback, self._sync.live(self._sent)
        before_D = lazy_zeros(layout.parameter_count) if feedback.values else None
        for name in feedback.values.keys() & layout.slices:
            before_D[layout.slices[name]] = feedback.values[name].cpu()  # type: ignore[index]
        residual = None if before_D is None else Residual(before_D)
        payload, pending = self.codec.encode(update, residual, turn=turn)
        is_whole = len(update.parameters_D) == layout.parameter_count
        values_D = update.parameters_D if is_whole else lazy_zeros(layout.parameter_count)

        def changes(name: str, span: slice) -> Tensor:
            return values_D[layout.slices[name]][span].to(live[name].device)

        totals = feedback.add(self._round, layout, changes)
        if totals is not None and is_whole and not self.codec.lossless:
            unsent_D = pending.settled(True).values_D
            for name, total in totals.items():
                total.copy_(unsent_D[layout.slices[name]])
        return payload

    def _trace_root(self) -> bytes:
        return bytes(32)

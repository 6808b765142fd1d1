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
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from torchbft.primitives.errors import ConfigError
from torchbft.primitives.filemap import MIN_MAPPED_BYTES, shared_buffer
from torchbft.primitives.runspec import RunSpec
from torchbft.pytorch.hooks import HookRunner
from torchbft.pytorch.links.base import RoundOutcome, RoundStart, TrainerHook
from torchbft.pytorch.round.discarded import DiscardWarnings
from torchbft.pytorch.round.head_start import HeadStart
from torchbft.pytorch.round.inner_optimizer import GradientWatch, InnerState
from torchbft.pytorch.round.kept_state import KeptState
from torchbft.pytorch.round.local_tensors import LocalTensors, check_local_patterns
from torchbft.pytorch.round.model_sync import ModelSync
from torchbft.pytorch.round.parameter_use import ParameterUse
from torchbft.pytorch.round.residual_store import ResidualStore, RoundResidual
from torchbft.tensors.compression import Codec, PendingResidual, Residual
from torchbft.tensors.compression.lowbit import LowBitCodec
from torchbft.tensors.exact import all_finite
from torchbft.tensors.layout import StateLayout
from torchbft.tensors.pipeline import UpdatePipeline
from torchbft.tensors.state import AgreedState
from torchbft.tensors.tensor_file import evict_tensor
from torchbft.tensors.update import NON_FINITE_PARAMETERS, Update, buffers_error, difference
from torchbft.tensors.workspace import pooled_empty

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


@contextmanager
def standard_tensor_defaults() -> Iterator[None]:
    """Create tensors as float32 on the CPU, whatever defaults the training script has set.

    Usable as a context manager or as a decorator.
    """
    before = torch.get_default_dtype()
    torch.set_default_dtype(torch.float32)
    try:
        with torch.device("cpu"):
            yield
    finally:
        torch.set_default_dtype(before)


@standard_tensor_defaults()
def initial_state(model: nn.Module, run: RunSpec, directory: Path | None = None) -> AgreedState:
    """Return the state before round 0, with ``model``'s values. See ``AgreedState.initial``."""
    rule, local = UpdatePipeline.from_run(run).rule, run.training.local_patterns
    check_local_patterns(model, run)
    return AgreedState.initial(
        model, rule=rule, version=run.version, directory=directory, local=local
    )


class LocalRound:
    """Turns the training steps of each round into a contribution.

    In each round call ``begin``, then ``batch_done`` after every batch, then ``finish``, then
    ``settle``. A round that ends without a contribution skips ``finish``. With overlap,
    ``run_ahead`` and batches of the next round come before ``settle``, and ``begin`` keeps them.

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
    ) -> None:
        training = run.training
        if training.contribution != "pseudo_gradient" and training.inner_steps != 1:
            raise ConfigError(
                f"contribution {training.contribution!r} needs inner_steps = 1,"
                f" got {training.inner_steps}",
                where="run file",
                hint='use contribution = "pseudo_gradient" for more inner steps',
                code="contribution-needs-one-step",
            )
        pipeline = UpdatePipeline.from_run(run)
        self.model, self.codec = model, pipeline.codec
        self._max_payload = run.transport.max_payload_bytes
        if reason := self._size_error(start.layout):
            raise ConfigError(
                reason,
                where="join",
                hint="raise max_payload_bytes under [transport], or choose a smaller codec",
                code="update-too-large",
            )
        self._training = training
        self._hook = None if hook is None else HookRunner(hook, pipeline)
        # A rejected update must not enter the residual if it will be sent again anyway: assigned
        # samples are reassigned, and a momentum already includes earlier gradients.
        self._drops_rejected = run.data.mode == "assigned" or training.contribution == "momentum"
        self._inner = InnerState(
            optimizers,
            schedulers,
            steps=training.inner_steps,
            reset=training.inner_state == "reset",
            cadence_path=cadence_path,
        )
        self.kept = KeptState(model, optimizers, run, residual_folder)
        self.local = LocalTensors(model, run, residual_folder)
        self._use: ParameterUse | None = None
        if run.version > 2 and not run.is_gossip:
            mirrors = self.kept.copies.mirrors
            self._use = ParameterUse(optimizers, mirrors, reads_gradients=not run.audit)
        self._gradients = (
            None
            if training.contribution == "pseudo_gradient"
            else GradientWatch(optimizers, start.layout, model)
        )
        self._sync = ModelSync(model)
        self._ahead: HeadStart | None = None
        self._state, self._round, self.batches = start, 0, 0
        self._origin = start
        """What the model held when it was last loaded: the agreed state, or a shifted copy."""
        self._sent = start.layout
        """The tensors of the latest update. The next two fields are aligned with them."""
        self._residual: Residual | None = None
        self._momentum_D: Tensor | None = None
        self._submitted: RoundResidual | None = None
        """The round whose outcome is not known yet."""
        self.residual_store = ResidualStore(residual_folder, run.run_id)
        self._buffer: memoryview | None = None
        self._is_unshifted = False
        self._discards = DiscardWarnings(run, self.codec)
        self._suspended: dict[str, Tensor] | None = None

    @standard_tensor_defaults()
    def resume(self, state: AgreedState) -> None:
        """Continue from an agreed state that this process did not help to compute."""
        self._state = self._origin = state
        self._load_weights(state)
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
    def restore(self, share: Callable[[memoryview], memoryview] | None = None) -> None:
        """Read the residual that an earlier process saved. Call it before the first ``begin``.

        Args:
            share: Passes a file's contents from the rank of a DDP job that has them to all ranks.
        """
        self.kept.share = self.local.share = share
        store, layout = self.residual_store, self._state.layout
        contents = map(share, store.read()) if share else store.read()
        settled, submitted = (store.decode(data, layout) for data in contents)
        if settled is not None and settled.residual_D is not None:
            self._residual, self._sent = Residual(settled.residual_D), settled.layout
        if submitted is not None and (settled is None or settled.round < submitted.round):
            self._submitted = submitted

    @standard_tensor_defaults()
    def load(self, state: AgreedState) -> None:
        """Load the agreed weights into the model, discarding local progress."""
        self._load(state, state)

    @standard_tensor_defaults()
    def restart(self) -> None:
        """Load the weights that the open round started from, discarding local progress."""
        self._load(self._state, self._origin)
        self.kept.copies.release()

    def _load(self, state: AgreedState, origin: AgreedState) -> None:
        if self._hook is not None and state.round != self._state.round:
            self._hook.record(self._state, state)
        if state is not self._state:  # the start state stays mapped, for its frozen tensors
            evict_tensor(self._state.parameters_D)
        self._state, self._origin, self._suspended = state, origin, None
        self._is_unshifted = False
        self._load_weights(origin)

    def _load_weights(self, state: AgreedState) -> None:
        self.kept.copies.hold()
        self._sync.load(state)
        self.kept.copies.follow()

    def _shifted(self, state: AgreedState) -> AgreedState:
        """Return the state to train from: the agreed one, with some of the unsent progress."""
        keep = self.codec.keep if isinstance(self.codec, LowBitCodec) else 0.0
        is_attacker = self._hook is not None and self._hook.has_altered
        if not keep or self._residual is None or self._gradients is not None or is_attacker:
            return state
        unsent_D = state.layout.realign(self._residual.values_D, self._sent)
        kept_D = torch.mul(unsent_D, keep, out=pooled_empty(len(unsent_D), unsent_D))
        for name in self._sent.followers & state.layout.slices.keys():
            kept_D[state.layout.slices[name]] = unsent_D[state.layout.slices[name]]
        return replace(state, parameters_D=torch.sub(state.parameters_D, kept_D, out=kept_D))

    @standard_tensor_defaults()
    def suspend(self) -> None:
        """Load the agreed weights into the model, and set the round's progress aside."""
        self.kept.copies.hold()
        live, changed = self._state.layout.tensors_of(self.model), self._sync.changed(self._state)
        progress = {name: live[name].detach().to("cpu", copy=True) for name in changed}
        self._suspended = (self._suspended or {}) | progress
        self._load_weights(self._state)

    @standard_tensor_defaults()
    def unshift(self) -> None:
        """Like ``suspend``, but only before the first batch, where it is usually free."""
        if self._ahead is not None and not self.batches:
            self.suspend()
        elif (self._origin is not self._state or self.kept.copies.modal) and not self.batches:
            self._load_weights(self._state)
            self._is_unshifted = True

    def unsuspend(self) -> None:
        """Undo ``suspend`` or ``unshift``; does nothing without them."""
        if self._is_unshifted:
            self.restart()
        if self._suspended is not None:
            self.kept.copies.hold()
            live = self._state.layout.tensors_of(self.model)
            for name, values in self._suspended.items():
                live[name].detach().copy_(values)
            self._suspended = None
            self.kept.copies.release()

    @standard_tensor_defaults()
    def begin(self, start: RoundStart) -> None:
        """Load the agreed state, and prepare the optimizers and schedulers for the round."""
        if (earlier := self._submitted) is not None and earlier.round < start.round:
            self._settle_residual(earlier.round, accepted=start.last_accepted == earlier.round)
        self._round, self._submitted = start.round, None
        self._load(start.state, self._shifted(start.state))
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
            self._use.begin(self._sent, self._sent.tensors_of(self.model))

    def end_steps(self) -> None:
        """End a round's steps. With fewer than the run's, the schedulers skip the rest."""
        if self._training.is_adaptive:
            self._inner.complete(self.batches // self._training.accumulate)

    @standard_tensor_defaults()
    def run_ahead(self) -> None:
        """After ``finish``, begin the next round from the model's own weights."""
        self.kept.copies.hold()
        self._ahead = HeadStart(self.model, self._sent)
        self._start_steps()
        self._inner.run_ahead()
        self.kept.run_ahead()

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
        codec, buffer, out_D = self.codec, None, None
        if isinstance(codec, Codec) and self._hook is None:
            buffer = self._buffer_for(layout)
            if codec.lossless and self._residual is None:
                out_D = codec.parameters_view(buffer, layout)
        update = self._update(out_D)
        if isinstance(update, bytes):
            return Contribution(update)
        payload: bytes | memoryview
        if isinstance(codec, Codec) and buffer is not None:
            payload, pending = codec.encode_into(buffer, update, self._residual)
            payload = bytes(payload) if self._buffer is None else payload
        else:
            turn = self._state.inner_step // self._training.inner_steps
            payload, pending = codec.encode(update, self._residual, turn=turn)
        if self._hook is None and (fault := _sent_error(pending, update, layout)):
            self._inner.reset()  # with inner_state = "keep" NaN would reach the next round
            self.kept.discard()
            if self._origin is not self._state:  # so would a residual that made training diverge
                self._residual = None
            return Contribution(b"", fault=fault)
        self.local.save(self._state.inner_step)
        unsent_D = None if codec.lossless else pending.settled(True).values_D
        carried_D = None if self._drops_rejected else update.parameters_D
        self._submitted = RoundResidual(self._round, layout, unsent_D, carried_D)
        if unsent_D is not None or self._residual is not None:
            self.residual_store.submit(self._submitted)
        return Contribution(
            payload, self._trace_root(unsent_D), is_empty=not layout.parameter_count
        )

    @standard_tensor_defaults()
    def settle(self, outcome: RoundOutcome) -> None:
        """Load the state that the round ended with, and update the error-feedback residual."""
        self.kept.copies.hold()
        self._settle_residual(outcome.round, accepted=outcome.accepted)
        if self._ahead is None:
            self._inner.end(void=outcome.void)
            self.local.load(outcome.state.inner_step)
        else:
            self._ahead.set_aside()
        if outcome.accepted:
            self._discards.check(self._sent, self._state, outcome.state)
        self.load(outcome.state)

    @standard_tensor_defaults()
    def update(self) -> Update | bytes:
        """Return the update since ``begin`` without encoding it. Replaces ``finish``."""
        self.kept.finish(self._state.inner_step)
        self._select()
        return self._update(None)

    def _select(self) -> StateLayout:
        """Choose the tensors to send. One that has stopped training loses its residual."""
        before, layout = self._sent, self._state.layout
        if layout.version > 1:
            names = self._sync.changed(self._origin)
            if self._gradients is not None:
                buffers = {name for name in names if layout.specs[name].kind != "parameter"}
                names = buffers | self._gradients.trainable()
            elif self._residual is not None and isinstance(self.codec, LowBitCodec):
                # Their residual holds many rounds, which must survive one without a gradient.
                live = layout.tensors_of(self.model)
                names |= {name for name in before.slices if live[name].requires_grad}
            layout = layout.select(names)
        if self._use is not None and self._gradients is None:
            layout = self._use.mark(layout, self._origin, layout.tensors_of(self.model))
        self._realign(layout)
        return layout

    def _realign(self, layout: StateLayout) -> None:
        before, self._sent = self._sent, layout
        if self._residual is not None:
            self._residual = Residual(layout.realign(self._residual.values_D, before))
        if self._momentum_D is not None:
            self._momentum_D = layout.realign(self._momentum_D, before)

    def _size_error(self, layout: StateLayout) -> str:
        size = self.codec.payload_bytes(layout)
        if size <= self._max_payload:
            return ""
        return (
            f"an update of this model takes up to {size:,} bytes with the codec {self.codec.name},"
            f" and the run file allows {self._max_payload:,}"
        )

    def _buffer_for(self, layout: StateLayout) -> memoryview:
        size = self.codec.payload_bytes(layout)
        if size < MIN_MAPPED_BYTES:
            self._buffer = None
            return memoryview(bytearray(size))
        if self._buffer is None or self._buffer.nbytes != size:
            self._buffer = shared_buffer(size)
        return self._buffer

    def _update(self, out_D: Tensor | None) -> Update | bytes:
        layout = self._sent
        update = difference(self._origin, self.model, layout, out_D)
        if self._gradients is not None:
            update.parameters_D.copy_(self._with_momentum(self._gradients.take(layout)))
        if self._hook is None:
            return update
        return self._hook.alter(self._round, update, layout)

    def _with_momentum(self, gradient_D: Tensor) -> Tensor:
        if self._training.contribution != "momentum" or not all_finite(gradient_D):
            return gradient_D
        beta = self._training.momentum
        before_D = torch.zeros_like(gradient_D) if self._momentum_D is None else self._momentum_D
        self._momentum_D = before_D * beta + gradient_D * (1 - beta)
        return self._momentum_D

    def _settle_residual(self, round: int, *, accepted: bool) -> None:
        submitted, self._submitted = self._submitted, None
        if submitted is None:
            round -= 1  # this round may be trained again, and its file must then count as newer
        else:
            self._realign(submitted.layout)
            if accepted:
                unsent_D = submitted.residual_D
                self._residual = None if unsent_D is None else Residual(unsent_D)
            elif submitted.update_D is not None:
                before = self._residual or Residual.zero(self._sent)
                self._residual = before.rejected(submitted.update_D)
        residual_D = self._residual.values_D if self._residual else None
        self.residual_store.settle(RoundResidual(round, self._sent, residual_D), accepted=accepted)

    def _trace_root(self, unsent_D: Tensor | None) -> bytes:
        return bytes(32)


def _sent_error(pending: PendingResidual, update: Update, layout: StateLayout) -> str | None:
    """Return why the other members would reject an encoded update, or None."""
    if not all_finite(pending.sent_D):
        return NON_FINITE_PARAMETERS
    return buffers_error(layout, update.read)

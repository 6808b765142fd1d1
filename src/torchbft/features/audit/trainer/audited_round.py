"""A round of local training that others can replay. Members and auditors run the same class.

Such a round depends only on the agreed state, the assignment, and the *carry*: the residual, the
gradient average and any kept optimizer state that the member's last accepted update left behind.
With overlap the carry also holds the member's own weights, and the round also depends on how many
steps it took from those.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from torchbft.features.audit.ledger.commitments import encode_witness, witness_batches
from torchbft.features.audit.trainer import carry as carries
from torchbft.features.audit.trainer import snapshots
from torchbft.features.audit.trainer.gathering import SnapshotCollectives
from torchbft.features.audit.trainer.opening import Transcript
from torchbft.features.audit.trainer.sketches import sketch
from torchbft.features.audit.trainer.snapshots import (
    BUFFER,
    MOMENTUM,
    OFFSET,
    OPTIMIZER,
    RESIDUAL,
    VECTORS,
    WEIGHT,
    TensorSnapshot,
    tensor_name,
)
from torchbft.features.audit.trainer.step_gradient import StepGradient, gradients_of, set_gradients
from torchbft.primitives.errors import ConfigError, DecodeError
from torchbft.primitives.runspec import RunSpec
from torchbft.pytorch.links.base import RoundStart
from torchbft.pytorch.randomness import seed_torch
from torchbft.pytorch.round.local_round import Contribution, LocalRound
from torchbft.pytorch.round.optimizers.optimizer_state import around_gradients, hookable, max_abs
from torchbft.pytorch.round.optimizers.weight_copies import StateKey
from torchbft.pytorch.round.state_files import TensorForm
from torchbft.pytorch.round.step_hooks import Stage
from torchbft.pytorch.task import derive_seed
from torchbft.tensors.decays import Decay
from torchbft.tensors.defaults import standard_tensor_defaults
from torchbft.tensors.dtensors import is_dtensor, local_values, with_local_values
from torchbft.tensors.layout import StateLayout

_WITNESS_TENSORS = 8
"""A loop's witness reads at most this many gradients of a step."""


class AuditedRound(LocalRound):
    """A ``LocalRound`` whose trace root commits to its last step and to its carry.

    Snapshots are local unless they are called whole; see ``collectives``.

    Args:
        model: The model.
        optimizers: Its optimizers.
        run: The run's settings.
        schedulers: The schedulers that the member's own loop steps.
        is_task: A ``Task`` takes the steps, and reports their losses. A loop's witness is the
            largest value of some gradients instead.
        options: As for ``LocalRound``.

    Attributes:
        member: The member whose batches are seeded.
        start: The open round, and ``steps`` its number of optimizer steps.
        transcript: What the trace root of the last finished round commits to.
        commits_steps: The trace root commits to every step, as in version 2 and the exact tier.
        digests_steps: Digest every step and not only the last, which costs a pass over the state.
        step_digests: The ``step_digest`` of those steps since the round began.
        carry: What that round leaves behind if it is accepted, whole.
        carry_digest: Its digest.
        sketch: Its sketch. Empty in version 2 and the exact tier.
        ahead: The steps that the round took from the carried weights, or None without a head start.
        decays: Those of the round's payload. A replay is given the member's.
        gradient: The gradient of the latest step.
        forms: The types and shapes that loaded optimizer state must have. It is set before any
            that another member opened is loaded.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizers: Sequence[Optimizer],
        run: RunSpec,
        schedulers: Sequence[LRScheduler] = (),
        *,
        is_task: bool = True,
        **options: Any,
    ) -> None:
        self.optimizers = tuple(optimizers)
        targets = []
        for optimizer in optimizers:
            target = hookable(optimizer)
            if target is None:
                raise ConfigError(
                    f"{type(optimizer).__name__} has no step hooks to read gradients with",
                    where="[audit]",
                    hint="use a torch.optim.Optimizer",
                    code="not-replayable",
                )
            targets.append(target)
        options["residual_folder"] = None
        super().__init__(model, optimizers, schedulers, run, **options)
        for target in targets:
            hook = around_gradients(self._on_gradients)
            self.hooks.before_step(Stage.AUDITED_GRADIENT, target, hook)
        if self.kept.copies.mirrors:
            self.hooks.close()
            raise ConfigError(
                f"{type(optimizers[0]).__name__} keeps weights outside optimizer.state",
                where="[audit]",
                hint="use an optimizer that keeps its master weights in optimizer.state",
                code="not-replayable",
            )
        self.run = run
        self._is_task = is_task
        self.member = ""
        self._groups = [group for optimizer in optimizers for group in optimizer.param_groups]
        self._initial_rates = [group["lr"] for group in self._groups]
        self.collectives = SnapshotCollectives(self._ranks, self.sync.live(self._state.layout))
        self._parameters: TensorSnapshot = {}
        self._buffers: list[str] = []
        self.commits_steps = not run.format.has_short_transcripts or run.is_exact
        self.digests_steps = self.commits_steps
        self.start = RoundStart(0, (), self._state)
        self.steps = 0
        self._stepped_at: int | None = None
        """``steps_done`` when an optimizer last stepped in this round."""
        self.step_digests: list[bytes] = []
        self._losses: list[Tensor | float] = []
        self.transcript: Transcript | None = None
        self.carry: TensorSnapshot = {}
        self.carry_digest = b""
        self.sketch = b""
        self.ahead: int | None = None
        self.decays: tuple[Decay, ...] = ()
        self.gradient = StepGradient(self.collectives, has_several_optimizers=len(optimizers) > 1)
        self.forms: snapshots.Forms | None = None

    @property
    def steps_done(self) -> int:
        """The optimizer steps since the round began."""
        return self.batches // self._training.accumulate

    @standard_tensor_defaults()
    def begin_with(
        self, start: RoundStart, carry: TensorSnapshot, ahead: int | None = None
    ) -> None:
        """Begin a round from a carry. Raises DecodeError if that does not fit the model."""
        self.weights.drop_head_start()
        self.ahead = ahead
        weights = self._prepare(start, carry)
        if ahead is not None and not weights:
            raise DecodeError(
                "the round has a head start, but the carried state has no weights",
                code="opening-malformed",
            )
        LocalRound.begin(self, start)  # a subclass's ``begin`` calls this method
        if ahead is not None:
            with self.weights.training():
                self._load_model(weights)
                self.weights.run_ahead()
        self.seed_batch()

    @standard_tensor_defaults()
    def begin_ahead(self, start: RoundStart, carry: TensorSnapshot) -> None:
        """After ``finish``, begin the next round from the weights in the carry that it left."""
        self._load_model(self._prepare(start, carry))
        self._round = start.round
        self.ahead = None
        LocalRound.run_ahead(self)
        self.seed_batch()

    @standard_tensor_defaults()
    def merge_if_due(self) -> None:
        """In a replay, move the head start onto the agreed model where the member did."""
        if self.weights.is_ahead and self.steps_done >= (self.ahead or 0):
            self.weights.measure_head_start(None, self._ranks)
            LocalRound.begin(self, self.start)

    def _prepare(self, start: RoundStart, carry: TensorSnapshot) -> TensorSnapshot:
        """Forget the last round, load a carry, and return the model's tensors in it."""
        layout = start.state.layout
        self._find_tensors(layout)
        samples_per_step = self._training.accumulate * self._training.batch_size
        self.start = start
        self.steps = len(start.positions or ()) // samples_per_step
        self.step_digests = []
        self.transcript = None
        self._losses = []
        self._stepped_at = None
        carry = carries.expand(carry)
        weights: TensorSnapshot = {}
        if self._training.is_overlapped:
            names = [name for name in carry if name.startswith((WEIGHT, BUFFER))]
            weights = {name: carry.pop(name) for name in names}
        self._load_carry(carry, layout)
        self.drop_gradients()
        if self._is_task:
            for group, rate in zip(self._groups, self._initial_rates, strict=True):
                group["lr"] = rate
        return weights

    def _find_tensors(self, layout: StateLayout) -> None:
        """Choose the parameters and the buffers that the round's snapshots hold."""
        live = self.sync.live(layout)
        self._parameters = {}
        self._buffers = []
        for spec in layout.all_tensors:
            if spec.kind != "parameter":
                self._buffers.append(spec.name)
            elif spec.name in layout.slices or live[spec.name].requires_grad:
                self._parameters[spec.name] = live[spec.name]

    def _load_model(self, weights: TensorSnapshot) -> None:
        layout = self._state.layout
        live = self.sync.live(layout)
        if not weights.keys() <= self._model_tensors().keys():
            raise DecodeError("the carried state has a frozen weight", code="opening-malformed")
        names = {tensor_name(entry) for entry in weights}
        self.sync.distrust(names)
        for entry, values in weights.items():
            local_values(live[tensor_name(entry)]).copy_(local_values(values))
        self.sent.layout = layout.select(names)

    def reset_optimizers(self) -> None:
        """Give them the state that they had before their first step."""
        if self.forms is not None:
            # A reset keeps zeroed tensors, whose keys and shapes another member may have chosen.
            for optimizer in self.optimizers:
                optimizer.state.clear()
        self._inner.reset()
        self.kept.discard()

    def _load_carry(self, carry: TensorSnapshot, layout: StateLayout) -> None:
        """Replace all local state. Raises DecodeError if the run has no use for some entry."""
        self.reset_optimizers()
        self.feedback.forget()
        names = {tensor_name(entry) for entry in carry if entry.startswith(VECTORS)}
        self.sent.layout = layout.select(names & self._parameters.keys())
        residual: TensorSnapshot = {}
        if not self.codec.lossless:
            residual = self._carried_vector(carry, RESIDUAL)
        average: TensorSnapshot = {}
        if self._training.contribution == "momentum":
            average = self._carried_vector(carry, MOMENTUM)
        used = len(residual) + len(average)
        if self._training.inner_state == "keep":
            used += self._load_optimizer(carry)
        if used != len(carry):
            raise DecodeError("the carried state does not fit the run", code="opening-malformed")
        self.feedback.adopt(self.sent.layout, residual)
        if self._gradients is not None:
            self._gradients.average = average

    def _carried_vector(self, carry: TensorSnapshot, kind: str) -> TensorSnapshot:
        """Return one of ``VECTORS`` by parameter, or nothing unless it covers the sent tensors."""
        vector = {}
        for name in self.sent.layout.slices:
            values = carry.get(f"{kind}/{name}")
            expected = TensorForm(torch.float32, (self.splits[name].own.size,))
            if values is None or TensorForm.of(values) != expected:
                return {}
            vector[name] = values
        return vector

    def _load_optimizer(self, carry: TensorSnapshot) -> int:
        """Load the optimizer's part of a carry, and return the number of its entries."""
        copies = self.kept.copies
        offsets: TensorSnapshot = {}
        if copies.owners:
            for entry, values in snapshots.part(carry, OFFSET).items():
                offsets[OPTIMIZER + entry.removeprefix(OFFSET)] = values
        state = snapshots.part(carry, OPTIMIZER) | offsets
        snapshots.load_optimizer_state(self.optimizers, self._parameters, state, self.forms)
        # An entry names its key, but not the optimizer that has it.
        keys = {entry.split("/")[1] for entry in offsets}
        copies.adopt({StateKey(owner, key) for owner in range(len(copies.owners)) for key in keys})
        return len(state)

    def _optimizer_carry(self) -> TensorSnapshot:
        """Return the optimizers' state, with each copy of the weights as its offset from them."""
        offsets = self.kept.copies.offsets or {}
        carry = {}
        for name, tensor in snapshots.optimizer_state(self.optimizers, self._parameters).items():
            offset = offsets.get(tensor)
            if offset is None:
                carry[name] = tensor
                continue
            if is_dtensor(tensor):
                offset = with_local_values(tensor, offset.to(tensor.device))
            carry[OFFSET + name.removeprefix(OPTIMIZER)] = offset
        return carry

    def release(self) -> None:
        """Free the memory of a finished replay."""
        self.carry = {}
        self.gradient.whole = {}
        self.gradient.substitute = None
        self.weights.drop_head_start()
        self.feedback.forget()

    @property
    def cadences(self) -> list[int]:
        """How often each scheduler is taken to step in a round."""
        return self._inner.cadences

    def drop_gradients(self) -> None:
        """Let the next step begin without gradients, as the replay of a single step does."""
        for parameter in self._parameters.values():
            parameter.grad = None

    def seed_batch(self) -> None:
        """Seed torch's generators for reading a task's next batch, in case it is augmented."""
        if self._is_task:
            seed_torch(derive_seed(self.run, "read", self._round, self.batches, peer=self.member))

    def record(self, loss: Tensor) -> None:
        """Note the loss of a task's batch in progress, for the witness."""
        self._losses.append(loss)

    def batch_done(self) -> None:
        """Count a batch, and digest the state if it ends an optimizer step."""
        # Both describe the step in progress, so they are read before the batch is counted.
        is_digested = self._is_digested()
        step = self.steps_done
        super().batch_done()
        if self.steps_done > step:
            self._record_step(step, is_digested=is_digested)
        self.seed_batch()

    def _record_step(self, step: int, *, is_digested: bool) -> None:
        """Add the step that has just ended, counted from 0, to the transcript."""
        if not self.commits_steps and self._stepped_at != step:  # an attacker skips it
            self.gradient.clear()
        if is_digested:
            state = self.collectives.digest(self.snapshot())
            self.step_digests.append(snapshots.join_digests(self.gradient.digest, state))
        if not self._is_task:
            # A step that is not part of the witness gets a placeholder.
            self._losses += [0.0] * (step + 1 - len(self._losses))
            self.drop_gradients()

    def _is_digested(self) -> bool:
        """Whether the step in progress gets a digest."""
        return self.digests_steps or self.steps_done + 1 == self.steps

    @property
    def parameters(self) -> TensorSnapshot:
        """The parameters that the round's snapshots hold, by name."""
        return self._parameters

    @property
    def last_digest(self) -> bytes:
        """The ``step_digest`` of the last step."""
        return self.step_digests[-1]

    def snapshot(self) -> TensorSnapshot:
        """Return the live weights, buffers and optimizer state."""
        return self._model_tensors() | snapshots.optimizer_state(self.optimizers, self._parameters)

    def _model_tensors(self) -> TensorSnapshot:
        found = {WEIGHT + name: tensor for name, tensor in self._parameters.items()}
        if self._buffers:  # a module may replace its buffers
            live = self.sync.live(self._state.layout)
            found |= {BUFFER + name: live[name] for name in self._buffers}
        return found

    @standard_tensor_defaults()
    def jump(self, step: int, state: TensorSnapshot) -> None:
        """Continue from the state after a step. Raises DecodeError if it does not fit the model."""
        # A merge before that step is already part of ``state``, so it must come before the load.
        self.batches = (step - 1) * self._training.accumulate
        self.merge_if_due()
        for optimizer in self.optimizers:
            optimizer.state.clear()
        self.kept.copies.forget()
        self.sync.distrust([*self._parameters, *self._buffers])
        for name, tensor in self.snapshot().items():
            found = state.get(name)
            if found is None or TensorForm.of(found) != TensorForm.of(tensor):
                raise DecodeError(
                    f"the state after step {step} does not have the model's {name[:80]!r}",
                    code="opening-malformed",
                )
            local_values(tensor).copy_(local_values(found))
        snapshots.load_optimizer_state(self.optimizers, self._parameters, state, self.forms)
        self.batches = step * self._training.accumulate
        if self._gradients is not None:
            self._gradients.clear()
            set_gradients(self._parameters, state)
            for optimizer in self.optimizers:
                self._gradients.read(optimizer)

    def _on_gradients(self, optimizer: Optimizer) -> None:
        """Note the gradients that an optimizer is about to step with."""
        step = self.steps_done
        is_first_call = self._stepped_at != step
        self._stepped_at = step
        is_witness = not self._is_task and step in witness_batches(self.steps)
        if not (self._is_digested() or self.gradient.is_kept or is_witness):
            return
        parameters = self._parameters_of(optimizer)
        gradients = gradients_of(parameters)
        if is_witness and is_first_call:
            self._losses[step:] = [self._witness_value(gradients)]
        self.gradient.read(gradients, is_first=is_first_call, is_digested=self._is_digested())
        if self.gradient.substitute is not None:
            set_gradients(parameters, self.gradient.substitute)

    def _parameters_of(self, optimizer: Optimizer) -> TensorSnapshot:
        """Return the parameters of one of several optimizers, or all for a sole optimizer."""
        if len(self.optimizers) == 1:
            return self._parameters
        stepped = {parameter for group in optimizer.param_groups for parameter in group["params"]}
        return {
            name: parameter for name, parameter in self._parameters.items() if parameter in stepped
        }

    def _witness_value(self, gradients: TensorSnapshot) -> float:
        """Return the largest magnitude in some evenly spaced gradients. Collective."""
        stride = len(gradients) // _WITNESS_TENSORS + 1
        sampled = [*gradients.values()][::stride]
        own = max(
            (max_abs(gradient) for gradient in sampled if gradient.is_floating_point()), default=0.0
        )
        largest: float = max(self._ranks.gather(own))
        return largest

    def finish(self) -> Contribution:
        """Return the round's contribution, and set ``transcript``, ``carry`` and ``sketch``."""
        self.merge_if_due()
        return super().finish()

    def _take_decays(self) -> tuple[Decay, ...]:
        return self.decays

    def _trace_root(self) -> bytes:
        carry = self._live_carry()
        if self.run.format.has_bfloat16_carries:
            carry = carries.shrink(carry, self._parameters, self._round)
            self.carry = {
                name: tensor.cpu() for name, tensor in self.collectives.view(carry).items()
            }
        else:
            self.carry = carry
        self.carry_digest, self.sketch = self.collectives.decide(self._digest_and_sketch)
        losses = self._losses or [math.nan]
        witness = encode_witness([float(losses[i]) for i in witness_batches(len(losses))])
        root = carries.carry_root(self.carry_digest, self.sketch)
        full = Transcript(tuple(self.step_digests), witness, root)
        self.transcript = full if self.commits_steps else full.shortened()
        return self.transcript.root()

    def _live_carry(self) -> TensorSnapshot:
        """Return this rank's part of what the round leaves for the next, without copying it."""
        carry: TensorSnapshot = {}
        if not self.codec.lossless:
            carry |= {f"{RESIDUAL}/{name}": tensor for name, tensor in self.feedback.values.items()}
        if self._gradients is not None:
            carry |= {
                f"{MOMENTUM}/{name}": tensor for name, tensor in self._gradients.average.items()
            }
        if self._training.inner_state == "keep":
            carry |= self._optimizer_carry()
        if self._training.is_overlapped:
            moving = {*self._parameters, *self.sent.layout.slices, *self._state.layout.slices}
            for entry, tensor in self._model_tensors().items():
                if tensor_name(entry) in moving:
                    carry[entry] = tensor
        return carry

    def _digest_and_sketch(self) -> tuple[bytes, bytes]:
        digest = snapshots.digest(self.carry)
        if self.commits_steps:
            return digest, b""
        return digest, sketch(self.carry, digest, self.run.format)

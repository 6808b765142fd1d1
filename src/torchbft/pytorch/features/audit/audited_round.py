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

from torchbft.primitives.errors import ConfigError, DecodeError
from torchbft.primitives.runspec import RunSpec
from torchbft.protocols.round.features.audit.commitments import encode_witness, witness_batches
from torchbft.pytorch.features.audit import carry as carries
from torchbft.pytorch.features.audit import snapshots
from torchbft.pytorch.features.audit.gathering import SnapshotCollectives, like_parameter
from torchbft.pytorch.features.audit.opening import Transcript
from torchbft.pytorch.features.audit.snapshots import GRADIENT, OPTIMIZER, VECTORS, Snapshot
from torchbft.pytorch.links.base import RoundStart
from torchbft.pytorch.randomness import seed_torch
from torchbft.pytorch.round.head_start import HeadStart
from torchbft.pytorch.round.local_round import Contribution, LocalRound
from torchbft.pytorch.round.optimizers.optimizer_state import around_gradients, hookable, max_abs
from torchbft.pytorch.task import derive_seed
from torchbft.tensors.defaults import standard_tensor_defaults
from torchbft.tensors.dtensors import is_dtensor, local_values, with_local_values
from torchbft.tensors.layout import StateLayout

_OFFSET = "offset/"
"""Replaces ``optimizer/`` in a carry, for a copy of the weights that is stored as its offset."""
_MODEL = ("weight/", "buffer/")
_WITNESS_TENSORS = 8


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
        keeps_gradient: Copy each step's gradient to ``gradient``, whole.
        substitute: A gradient that the optimizer gets instead of the computed one.
        forms: If set, the types and shapes that loaded optimizer state must have.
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
        for optimizer in optimizers:
            if (target := hookable(optimizer)) is None:
                what = f"{type(optimizer).__name__} has no step hooks to read gradients with"
                hint = "use a torch.optim.Optimizer"
                raise ConfigError(what, where="[audit]", hint=hint, code="not-replayable")
            # First, so that other hooks see a substitute.
            target.register_step_pre_hook(around_gradients(self._on_gradients))
        super().__init__(model, optimizers, schedulers, run, **options | {"residual_folder": None})
        if self.kept.copies.mirrors:
            what = f"{type(optimizers[0]).__name__} keeps weights outside optimizer.state"
            hint = "use an optimizer that keeps its master weights in optimizer.state"
            raise ConfigError(what, where="[audit]", hint=hint, code="not-replayable")
        self.run, self._is_task, self.member = run, is_task, ""
        self._groups = [group for optimizer in optimizers for group in optimizer.param_groups]
        self._rates = [group["lr"] for group in self._groups]
        self.collectives = SnapshotCollectives(self._ranks, self._sync.live(self._state.layout))
        self._parameters: Snapshot = {}
        self._buffers: list[str] = []
        self.digests_steps = self.commits_steps = run.version < 3 or run.is_exact
        self.start = RoundStart(0, (), self._state)
        self.steps, self._stepped_at = 0, -1
        self.step_digests: list[bytes] = []
        self._losses: list[Tensor | float] = []
        self._gradient_digest = self._no_digest = snapshots.digest({})
        self.transcript: Transcript | None = None
        self.carry: Snapshot = {}
        self.carry_digest = self.sketch = b""
        self.ahead: int | None = None
        self.gradient: Snapshot = {}
        self.substitute: Snapshot | None = None
        self.keeps_gradient = False
        self.forms: snapshots.Forms | None = None

    @property
    def steps_done(self) -> int:
        """The optimizer steps since the round began."""
        return self.batches // self._training.accumulate

    @standard_tensor_defaults()
    def begin_with(self, start: RoundStart, carry: Snapshot, ahead: int | None = None) -> None:
        """Begin a round from a carry. Raises DecodeError if that does not fit the model."""
        self._ahead, self.ahead = None, ahead
        weights = self._prepare(start, carry)
        if ahead is not None and not weights:
            what = "the round has a head start, but the carried state has no weights"
            raise DecodeError(what, code="opening-malformed")
        LocalRound.begin(self, start)
        if ahead is not None:
            self._load_model(weights)
            self._ahead = HeadStart(self._sync, self._sent)
            self.kept.copies.release()
        self.seed_batch()

    @standard_tensor_defaults()
    def begin_ahead(self, start: RoundStart, carry: Snapshot) -> None:
        """After ``finish``, begin the next round from the weights in the carry that it left."""
        self._load_model(self._prepare(start, carry))
        self._round, self.ahead = start.round, None
        LocalRound.run_ahead(self)
        self.seed_batch()

    @standard_tensor_defaults()
    def merge_if_due(self) -> None:
        """In a replay, move the head start onto the agreed model where the member did."""
        if self._ahead is not None and self.steps_done >= (self.ahead or 0):
            self.kept.copies.hold()
            self._ahead.set_aside()
            LocalRound.begin(self, self.start)

    def _prepare(self, start: RoundStart, carry: Snapshot) -> Snapshot:
        """Forget the last round, load a carry, and return the model's tensors in it."""
        layout = start.state.layout
        live = self._sync.live(layout)
        self._buffers = [s.name for s in layout.all_tensors if s.kind != "parameter"]
        trained = (s.name for s in layout.all_tensors if s.kind == "parameter")
        self._parameters = {
            name: live[name]
            for name in trained
            if name in layout.slices or live[name].requires_grad
        }
        self.start, self.step_digests, self._losses, self.transcript = start, [], [], None
        samples = self._training.accumulate * self._training.batch_size
        self.steps, self._stepped_at = len(start.positions or ()) // samples, -1
        carry, weights = carries.expand(carry), Snapshot()
        if self._training.is_overlapped:
            weights = {name: carry.pop(name) for name in [*carry] if name.startswith(_MODEL)}
        self._load_carry(carry, layout)
        self.drop_gradients()
        for group, rate in zip(self._groups, self._rates, strict=True) if self._is_task else ():
            group["lr"] = rate
        return weights

    def _load_model(self, weights: Snapshot) -> None:
        layout = self._state.layout
        live = self._sync.live(layout)
        if not weights.keys() <= self._model_tensors().keys():
            raise DecodeError("the carried state has a frozen weight", code="opening-malformed")
        self._sync.distrust(name.partition("/")[2] for name in weights)
        for name, values in weights.items():
            local_values(live[name.partition("/")[2]]).copy_(local_values(values))
        self._sent = layout.select({name.partition("/")[2] for name in weights})

    def _load_carry(self, carry: Snapshot, layout: StateLayout) -> None:
        self._inner.reset()
        self.kept.discard()
        self.feedback.forget()
        names = {name.partition("/")[2] for name in carry if name.startswith(VECTORS)}
        self._sent = layout.select(names & self._parameters.keys())
        is_used = (not self.codec.lossless, self._training.contribution == "momentum")
        vectors: list[Snapshot] = []
        used = 0
        for kind, wanted in zip(VECTORS, is_used, strict=True):
            parts = [carry.get(f"{kind}/{spec.name}") for spec in self._sent.tensors]
            sizes = [(torch.float32, (self.splits[s.name].own.size,)) for s in self._sent.tensors]
            found = [(part.dtype, part.shape) for part in parts if part is not None]
            is_present = wanted and bool(found) and found == sizes
            present = self._sent.slices if is_present else {}
            vectors.append({name: carry[f"{kind}/{name}"] for name in present})
            used += len(parts) * is_present
        if self._training.inner_state == "keep":
            used += self._load_optimizer(carry)
        if used != len(carry):
            raise DecodeError("the carried state does not fit the run", code="opening-malformed")
        self.feedback.adopt(self._sent, vectors[0])
        if self._gradients is not None:
            self._gradients.average = vectors[1]

    def _load_optimizer(self, carry: Snapshot) -> int:
        """Load the optimizer's part of a carry, and return the number of its entries."""
        copies = self.kept.copies
        marked = snapshots.part(carry, _OFFSET) if copies.owners else {}
        offsets = {OPTIMIZER + name.removeprefix(_OFFSET): t for name, t in marked.items()}
        state = snapshots.part(carry, OPTIMIZER) | offsets
        snapshots.load_optimizer_state(self.optimizers, self._parameters, state, self.forms)
        owners = range(len(copies.owners))
        copies.adopt({(owner, name.split("/")[1]) for name in offsets for owner in owners})
        return len(state)

    def _optimizer_carry(self) -> Snapshot:
        offsets, carry = self.kept.copies.offsets or {}, {}
        for name, tensor in snapshots.optimizer_state(self.optimizers, self._parameters).items():
            if (offset := offsets.get(tensor)) is None:
                carry[name] = tensor
                continue
            if is_dtensor(tensor):
                offset = with_local_values(tensor, offset.to(tensor.device))
            carry[_OFFSET + name.removeprefix(OPTIMIZER)] = offset
        return carry

    def release(self) -> None:
        """Free the memory of a finished replay."""
        self.carry, self.gradient, self.substitute, self._ahead = {}, {}, None, None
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
        is_digested, step = self._is_digested(), self.steps_done
        super().batch_done()
        if self.steps_done > step:
            if not self.commits_steps and self._stepped_at != step:  # an attacker skips it
                self._gradient_digest, self.gradient = self._no_digest, {}
            if is_digested:
                state = self.collectives.digest(self.snapshot())
                self.step_digests.append(snapshots.join_digests(self._gradient_digest, state))
            if not self._is_task:
                self._losses += [0.0] * (step + 1 - len(self._losses))
                self.drop_gradients()
        self.seed_batch()

    def _is_digested(self) -> bool:
        """Whether the step in progress gets a digest."""
        return self.digests_steps or self.steps_done + 1 == self.steps

    @property
    def last_digest(self) -> bytes:
        """The ``step_digest`` of the last step."""
        return self.step_digests[-1]

    def snapshot(self) -> Snapshot:
        """Return the live weights, buffers and optimizer state."""
        return self._model_tensors() | snapshots.optimizer_state(self.optimizers, self._parameters)

    def _model_tensors(self) -> Snapshot:
        found = {f"weight/{name}": tensor for name, tensor in self._parameters.items()}
        if self._buffers:  # a module may replace its buffers
            live = self._sync.live(self._state.layout)
            found |= {f"buffer/{name}": live[name] for name in self._buffers}
        return found

    @standard_tensor_defaults()
    def jump(self, step: int, state: Snapshot) -> None:
        """Continue from the state after a step. Raises DecodeError if it does not fit the model."""
        self.batches = (step - 1) * self._training.accumulate
        self.merge_if_due()
        for optimizer in self.optimizers:
            optimizer.state.clear()
        self.kept.copies.forget()
        self._sync.distrust([*self._parameters, *self._buffers])
        for name, tensor in self.snapshot().items():
            found = state.get(name)
            if found is None or (found.dtype, found.shape) != (tensor.dtype, tensor.shape):
                what = f"the state after step {step} does not have the model's {name[:80]!r}"
                raise DecodeError(what, code="opening-malformed")
            local_values(tensor).copy_(local_values(found))
        snapshots.load_optimizer_state(self.optimizers, self._parameters, state, self.forms)
        self.batches = step * self._training.accumulate
        if self._gradients is not None:
            self._gradients.clear()
            self._set_gradient(state, self._parameters)
            for optimizer in self.optimizers:
                self._gradients.read(optimizer)

    def _set_gradient(self, state: Snapshot, parameters: Snapshot) -> None:
        for name, parameter in parameters.items():
            found, parameter.grad = state.get(GRADIENT + name), None
            if found is not None and found.dtype == parameter.dtype:
                fits = found.shape == parameter.shape
                parameter.grad = found.to(parameter.device, copy=True) if fits else None

    def _on_gradients(self, optimizer: Optimizer) -> None:
        """Note the gradients that an optimizer is about to step with."""
        step, own = self.steps_done, self._parameters
        is_again, self._stepped_at = self._stepped_at == step, step
        is_witness = not self._is_task and step in witness_batches(self.steps)
        if not (self._is_digested() or self.keeps_gradient or is_witness):
            return
        if is_one_of_many := len(self.optimizers) > 1:
            stepped = {p for group in optimizer.param_groups for p in group["params"]}
            own = {name: parameter for name, parameter in own.items() if parameter in stepped}
        found = {
            GRADIENT + name: like_parameter(parameter.grad, parameter)
            for name, parameter in own.items()
            if parameter.grad is not None
        }
        if is_witness and not is_again:
            some = [*found.values()][:: len(found) // _WITNESS_TENSORS + 1]
            largest = max((max_abs(x) for x in some if x.is_floating_point()), default=0.0)
            self._losses[step:] = [max(self._ranks.gather(largest))]
        if self.keeps_gradient or (is_one_of_many and self._is_digested()):
            earlier = self.gradient if is_again and is_one_of_many else {}
            whole = self.gradient = earlier | self.collectives.copy(found)
        else:
            whole, self.gradient = self.collectives.view(found) if self._is_digested() else {}, {}
        if self._is_digested():
            self._gradient_digest = self.collectives.decide(lambda: snapshots.digest(whole))
        if self.substitute is not None:
            self._set_gradient(self.substitute, own)

    def finish(self) -> Contribution:
        """Return the round's contribution, and set ``transcript``, ``carry`` and ``sketch``."""
        self.merge_if_due()
        return super().finish()

    def _trace_root(self) -> bytes:
        carry: Snapshot = {}
        unsent = {} if self.codec.lossless else self.feedback.values
        average = self._gradients.average if self._gradients else {}
        for kind, tensors in zip(VECTORS, (unsent, average), strict=True):
            carry |= {f"{kind}/{name}": values for name, values in tensors.items()}
        if self._training.inner_state == "keep":
            carry |= self._optimizer_carry()
        if self._training.is_overlapped:
            moving = {*self._parameters, *self._sent.slices, *self._state.layout.slices}
            carry |= {
                n: x for n, x in self._model_tensors().items() if n.split("/", 1)[1] in moving
            }
        if self.run.version > 2:
            carry = carries.shrink(carry, self._parameters, self._round)
            self.carry = {name: x.cpu() for name, x in self.collectives.view(carry).items()}
        else:
            self.carry = carry
        self.carry_digest, self.sketch = self.collectives.decide(self._seal)
        losses = self._losses or [math.nan]
        witness = encode_witness([float(losses[i]) for i in witness_batches(len(losses))])
        root = carries.carry_root(self.carry_digest, self.sketch)
        whole = Transcript(tuple(self.step_digests), witness, root)
        self.transcript = whole if self.commits_steps else whole.shortened()
        return self.transcript.root()

    def _seal(self) -> tuple[bytes, bytes]:
        digest = snapshots.digest(self.carry)
        return digest, b"" if self.commits_steps else carries.sketch(self.carry, digest)

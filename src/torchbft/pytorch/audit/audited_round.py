"""A round of local training that others can replay. Members and auditors run the same class.

Such a round depends only on the agreed state, the assignment, and the *carry*: the residual, the
gradient average and any kept optimizer state that the member's last accepted update left behind.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from torchbft.primitives.errors import ConfigError, DecodeError
from torchbft.primitives.runspec import RunSpec
from torchbft.protocols.round.features.audit.commitments import encode_witness, witness_batches
from torchbft.pytorch.audit import snapshots
from torchbft.pytorch.audit.opening import Transcript
from torchbft.pytorch.audit.snapshots import GRADIENT, OPTIMIZER, Snapshot
from torchbft.pytorch.links.base import RoundStart
from torchbft.pytorch.round.local_round import LocalRound, standard_tensor_defaults
from torchbft.pytorch.round.optimizer_state import hookable
from torchbft.pytorch.round.randomness import seed_torch
from torchbft.pytorch.task import derive_seed
from torchbft.tensors.layout import StateLayout

_VECTORS = ("residual", "momentum")
_OFFSET = "offset/"
"""Replaces ``optimizer/`` in a carry, for a copy of the weights that is stored as its offset."""


class AuditedRound(LocalRound):
    """A ``LocalRound`` whose trace root commits to its last step and to its carry.

    Args:
        model: The task's model.
        optimizers: Its one optimizer.
        run: The run's settings.
        options: As for ``LocalRound``.

    Attributes:
        member: The member whose batches are seeded.
        transcript: What the trace root of the last finished round commits to.
        commits_steps: The trace root commits to every step, as in version 2 and the exact tier.
        digests_steps: Digest every step and not only the last, which costs a pass over the state.
        step_digests: The ``step_digest`` of those steps since the round began.
        carry: What that round leaves behind if it is accepted. Valid until the next round begins.
        keeps_gradient: Copy each step's gradient to ``gradient``.
        substitute: A gradient that the optimizer gets instead of the computed one.
        forms: If set, the types and shapes that loaded optimizer state must have.
    """

    def __init__(
        self, model: nn.Module, optimizers: Sequence[Optimizer], run: RunSpec, **options: Any
    ) -> None:
        (self.optimizer,) = optimizers
        if (target := hookable(self.optimizer)) is None:
            what = f"{type(self.optimizer).__name__} has no step hooks to read gradients with"
            hint = "use a torch.optim.Optimizer"
            raise ConfigError(what, where="[audit]", hint=hint, code="not-replayable")
        target.register_step_pre_hook(self._before_step)  # first, so that others see a substitute
        super().__init__(model, optimizers, (), run, **options | {"residual_folder": None})
        if self.kept.copies.mirrors:
            what = f"{type(self.optimizer).__name__} keeps weights outside optimizer.state"
            hint = "use an optimizer that keeps its master weights in optimizer.state"
            raise ConfigError(what, where="[audit]", hint=hint, code="not-replayable")
        self._run, self.member = run, ""
        self._rates = [group["lr"] for group in self.optimizer.param_groups]
        self._parameters: Snapshot = {}
        self._buffers: list[str] = []
        self.digests_steps = self.commits_steps = run.version < 3 or run.is_exact
        self._steps, self._stepped_at = 0, -1
        self.step_digests: list[bytes] = []
        self._losses: list[Tensor] = []
        self._gradient_digest = snapshots.digest({})
        self.transcript: Transcript | None = None
        self.carry: Snapshot = {}
        self.gradient: Snapshot = {}
        self.substitute: Snapshot | None = None
        self.keeps_gradient = False
        self.forms: snapshots.Forms | None = None

    @standard_tensor_defaults()
    def begin_with(self, start: RoundStart, carry: Snapshot) -> None:
        """Begin a round from a carry. Raises DecodeError if that does not fit the model."""
        layout = start.state.layout
        live = layout.tensors_of(self.model)
        self._buffers = [s.name for s in layout.all_tensors if s.kind != "parameter"]
        trained = (s.name for s in layout.all_tensors if s.kind == "parameter")
        self._parameters = {
            name: live[name]
            for name in trained
            if name in layout.slices or live[name].requires_grad
        }
        self.step_digests, self._losses, self.transcript = [], [], None
        samples = self._training.accumulate * self._training.batch_size
        self._steps, self._stepped_at = len(start.positions or ()) // samples, -1
        self._load_carry(carry, layout)
        for group, rate in zip(self.optimizer.param_groups, self._rates, strict=True):
            group["lr"] = rate
        self.optimizer.zero_grad(set_to_none=True)
        LocalRound.begin(self, start)
        self.seed_batch()

    def _load_carry(self, carry: Snapshot, layout: StateLayout) -> None:
        self._inner.reset()
        self.kept.discard()
        self.feedback.forget()
        names = {name.partition("/")[2] for name in carry if name.startswith(_VECTORS)}
        self._sent = layout.select(names & self._parameters.keys())
        is_used = (not self.codec.lossless, self._training.contribution == "momentum")
        vectors: list[Snapshot] = []
        used = 0
        for kind, wanted in zip(_VECTORS, is_used, strict=True):
            parts = [carry.get(f"{kind}/{spec.name}") for spec in self._sent.tensors]
            sizes = [(torch.float32, (spec.size,)) for spec in self._sent.tensors]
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
        snapshots.load_optimizer_state(self.optimizer, self._parameters, state, self.forms)
        copies.adopt({(0, name.split("/")[1]) for name in offsets})
        return len(state)

    def _optimizer_carry(self) -> Snapshot:
        offsets, carry = self.kept.copies.offsets or {}, {}
        for name, tensor in snapshots.optimizer_state(self.optimizer, self._parameters).items():
            key = _OFFSET + name.removeprefix(OPTIMIZER) if tensor in offsets else name
            carry[key] = offsets.get(tensor, tensor)
        return carry

    def seed_batch(self) -> None:
        """Seed torch's generators for reading the next batch, in case the dataset augments it."""
        seed_torch(derive_seed(self._run, "read", self._round, self.batches, peer=self.member))

    def record(self, loss: Tensor) -> None:
        """Note the loss of the batch in progress, for the witness."""
        self._losses.append(loss)

    def batch_done(self) -> None:
        """Count a batch, and digest the state if it ends an optimizer step."""
        is_digested = self._is_digested()
        super().batch_done()
        is_step = self.batches % self._training.accumulate == 0
        if is_step and not self.commits_steps and self._stepped_at != self.batches - 1:
            self._gradient_digest, self.gradient = snapshots.digest({}), {}  # an attacker skips it
        if is_step and is_digested:
            state = snapshots.digest(self.snapshot())
            self.step_digests.append(snapshots.join_digests(self._gradient_digest, state))
        self.seed_batch()

    def _is_digested(self) -> bool:
        """Whether the step in progress gets a digest."""
        return self.digests_steps or self.batches // self._training.accumulate + 1 == self._steps

    @property
    def last_digest(self) -> bytes:
        """The ``step_digest`` of the last step."""
        return self.step_digests[-1]

    def snapshot(self) -> Snapshot:
        """Return the live weights, buffers and optimizer state."""
        found = {f"weight/{name}": tensor for name, tensor in self._parameters.items()}
        if self._buffers:  # a module may replace its buffers
            live = self._state.layout.tensors_of(self.model)
            found |= {f"buffer/{name}": live[name] for name in self._buffers}
        return found | snapshots.optimizer_state(self.optimizer, self._parameters)

    @standard_tensor_defaults()
    def jump(self, step: int, state: Snapshot) -> None:
        """Continue from the state after a step. Raises DecodeError if it does not fit the model."""
        self.optimizer.state.clear()
        self.kept.copies.forget()
        own = self.snapshot()
        for name, tensor in own.items():
            found = state.get(name)
            if found is None or (found.dtype, found.shape) != (tensor.dtype, tensor.shape):
                what = f"the state after step {step} does not have the model's {name[:80]!r}"
                raise DecodeError(what, code="opening-malformed")
            tensor.detach().copy_(found)
        snapshots.load_optimizer_state(self.optimizer, self._parameters, state, self.forms)
        self.batches = step * self._training.accumulate
        if self._gradients is not None:
            self._gradients.clear()
            self._set_gradient(state)
            self._gradients.read(self.optimizer)

    def _set_gradient(self, state: Snapshot) -> None:
        for name, parameter in self._parameters.items():
            found, parameter.grad = state.get(GRADIENT + name), None
            if found is not None and found.dtype == parameter.dtype:
                fits = found.shape == parameter.shape
                parameter.grad = found.to(parameter.device, copy=True) if fits else None

    def _before_step(self, *_: Any) -> None:
        gradient = {
            GRADIENT + name: values.to_dense() if values.is_sparse else values
            for name, parameter in self._parameters.items()
            if (values := parameter.grad) is not None
        }
        self._stepped_at = self.batches
        if self._is_digested():
            self._gradient_digest = snapshots.digest(gradient)
        self.gradient = snapshots.copied(gradient) if self.keeps_gradient else {}
        if self.substitute is not None:
            self._set_gradient(self.substitute)

    def _trace_root(self) -> bytes:
        self.carry = {}
        unsent = {} if self.codec.lossless else self.feedback.values
        average = self._gradients.average if self._gradients else {}
        for kind, tensors in zip(_VECTORS, (unsent, average), strict=True):
            self.carry |= {f"{kind}/{name}": values for name, values in tensors.items()}
        if self._training.inner_state == "keep":
            self.carry |= self._optimizer_carry()
        losses = self._losses or [torch.tensor(math.nan)]
        witness = encode_witness([float(losses[i]) for i in witness_batches(len(losses))])
        whole = Transcript(tuple(self.step_digests), witness, snapshots.digest(self.carry))
        self.transcript = whole if self.commits_steps else whole.shortened()
        return self.transcript.root()

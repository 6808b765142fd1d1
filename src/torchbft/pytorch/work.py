"""One peer's work in one round: from the agreed state through inner steps to a contribution.

Shape suffix: D parameter values.

What is submitted (``contribution`` of the run file):

* ``pseudo_gradient``: start − end after H inner steps (DiLoCo, Douillard et al. 2023, alg. 1);
* ``gradient`` (H = 1): the gradient g at the agreed start; with f = 0 this is data-parallel SGD;
* ``momentum`` (H = 1): m ← β·m + (1 − β)·g, each peer's own average: without history no rule
  resists attacks that are coupled over time (Karimireddy, He and Jaggi 2021, section 5).
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from torchbft.primitives.digests import blake3_digest, payload_root
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.runspec import RunSpec
from torchbft.pytorch.inner import GradientWatch, InnerState
from torchbft.pytorch.link import RoundOutcome, RoundStart, TrainerHook
from torchbft.pytorch.trace import LEAF_STEPS, RoundTrace, inner_root, model_root, residual_root
from torchbft.tensors.compression import Codec, PendingResidual, Residual
from torchbft.tensors.exact import all_finite
from torchbft.tensors.layout import StateLayout
from torchbft.tensors.recipe import Recipe
from torchbft.tensors.state import AgreedState
from torchbft.tensors.update import Update, check, difference

HISTORY_ROUNDS = 16
"""Earlier aggregates kept for a test hook: enough for any attack at hand, bounded memory."""


@dataclass(frozen=True)
class Contribution:
    """What the node is handed: payload bytes, and two roots of 32 bytes."""

    payload: bytes
    trace_root: bytes
    local_root: bytes
    fault: str = ""
    """Why the member should abstain instead of submitting this; empty for a valid update."""


@contextmanager
def own_defaults() -> Iterator[None]:
    """PyTorch's first defaults, float32 on the CPU, while our code makes tensors: a training script
    may have set others. Also a decorator."""
    before = torch.get_default_dtype()
    torch.set_default_dtype(torch.float32)
    try:
        with torch.device("cpu"):
            yield
    finally:
        torch.set_default_dtype(before)


@own_defaults()
def initial_state(model: nn.Module, run: RunSpec) -> AgreedState:
    """The state before round 0 with the values of ``model`` and an empty history of the rule."""
    return AgreedState.initial(model, rule=Recipe.of(run).rule)


class RoundWork:
    """A trainer's side of one round after another. ``begin``, ``batch_done`` …, ``finish``,
    ``settle``; a round that ends without a contribution skips ``finish``.

    ``traced`` False leaves out the commitments, for references that nobody audits. ``habits``: as
    of ``InnerState``.
    """

    @own_defaults()
    def __init__(
        self,
        model: nn.Module,
        optimizers: Sequence[Optimizer],
        schedulers: Sequence[LRScheduler],
        run: RunSpec,
        *,
        start: AgreedState,
        hook: TrainerHook | None = None,
        traced: bool = True,
        habits: Path | None = None,
    ) -> None:
        training = run.training
        if training.contribution != "pseudo_gradient" and training.inner_steps != 1:
            raise ConfigError(
                f"contribution {training.contribution!r} needs inner_steps = 1,"
                f" not {training.inner_steps}",
                where="run file",
                hint='with more inner steps the contribution is "pseudo_gradient"',
            )
        recipe = Recipe.of(run)
        _check_model(model, optimizers, start)
        _check_size(start.layout, recipe.codec, run)
        self.model, self.layout, self.codec = model, start.layout, recipe.codec
        self.residual = Residual.zero(start.layout)
        self._training, self._outer, self._hook = training, recipe.outer, hook
        # Samples that the ledger deals are dealt once more, and a momentum holds what it was.
        self._again = run.data.mode == "assigned" or training.contribution == "momentum"
        self._inner = InnerState(
            optimizers,
            schedulers,
            steps=training.inner_steps,
            reset=training.inner_state == "reset",
            habits=habits,
        )
        self._watch = (
            None
            if training.contribution == "pseudo_gradient"
            else GradientWatch(optimizers, start.layout, model)
        )
        self._momentum_D = torch.zeros(start.layout.parameter_count)
        self._traced = traced
        self._state, self._round, self.batches = start, 0, 0
        self._trace: RoundTrace | None = None
        self._pending: PendingResidual | None = None
        self._history: list[Tensor] = []

    @own_defaults()
    def resume(self, state: AgreedState) -> None:
        """Go on from a state that other processes reached."""
        self._state = state
        state.load_into(self.model)
        self._inner.resume(state)

    @own_defaults()
    def load(self, state: AgreedState) -> None:
        """Put the agreed weights into the model, discarding local progress."""
        state.load_into(self.model)

    @own_defaults()
    def begin(self, start: RoundStart) -> None:
        """Load the agreed state and put the inner optimizers where the round starts."""
        self._remember(start.state)
        self._state, self._round, self.batches, self._pending = start.state, start.round, 0, None
        start.state.load_into(self.model)
        self._inner.begin(start.state)
        if self._watch is not None:
            self._watch.take()
        self._trace = RoundTrace(start.round, start.state.root()) if self._traced else None

    def batch_done(self) -> None:
        """After each batch; commits every ``LEAF_STEPS`` inner steps."""
        self.batches += 1
        step, rest = divmod(self.batches, self._training.accumulate)
        if self._trace is not None and rest == 0 and step % LEAF_STEPS == 0:
            with own_defaults():
                model = model_root(self.layout.flatten(self.model))
                self._trace.step(step, model, inner_root(self._inner.optimizers))

    @own_defaults()
    def finish(self) -> Contribution:
        """The contribution of the batches since ``begin``."""
        update = self.update()
        if isinstance(update, bytes):
            return Contribution(update, bytes(32), bytes(32))
        if self._hook is None and (fault := check(update, self.layout)):
            return Contribution(b"", bytes(32), bytes(32), fault)
        payload, pending = self.codec.encode(update, self.residual)
        self._pending = pending
        return Contribution(payload, *self._roots(payload, pending))

    @own_defaults()
    def settle(self, outcome: RoundOutcome) -> None:
        """Take over the agreed state after the round, and what the residual becomes."""
        if self._pending is not None:
            self.residual = self._pending.settled(outcome.accepted, again=self._again)
        self._inner.end(void=outcome.void)
        outcome.state.load_into(self.model)

    def update(self) -> Update | bytes:
        """What the batches since ``begin`` make this peer say; call it once a round."""
        honest = self._honest()
        if self._hook is None:
            return honest
        history = tuple(self._history)
        return self._hook.update(self._round, honest, self.codec, self.layout, history)

    def _honest(self) -> Update:
        update = difference(self._state, self.model)
        if self._watch is None:
            return update
        gradient_D = self._watch.take()
        if self._training.contribution == "momentum":
            beta = self._training.momentum
            self._momentum_D = self._momentum_D * beta + gradient_D * (1 - beta)
            gradient_D = self._momentum_D
        return Update(gradient_D, update.float_buffers_B, update.int_buffers_I)

    def _roots(self, payload: bytes, pending: PendingResidual) -> tuple[bytes, bytes]:
        """``trace_root``, and the root of what stays with the peer."""
        if self._trace is None:
            return bytes(32), bytes(32)
        before = residual_root(pending.before_D)
        after = residual_root(pending.settled(True).values_D)
        end = model_root(self.layout.flatten(self.model))
        trace = self._trace.finish(self.batches, end, before, after, payload_root(payload))
        memory = (inner_root(self._inner.optimizers), residual_root(self._momentum_D))
        return trace, blake3_digest("trace/local", *memory, after)

    def _remember(self, state: AgreedState) -> None:
        """Keep the aggregate that led to ``state``, for a test hook."""
        before = self._state
        if self._hook is None or state.round == before.round:
            return
        if self._outer.momentum == 0:
            aggregate_D = (before.parameters_D - state.parameters_D) / self._outer.lr
        else:
            aggregate_D = state.outer_momentum_D - before.outer_momentum_D * self._outer.momentum
        self._history = [*self._history, aggregate_D][-HISTORY_ROUNDS:]


def _check_model(model: nn.Module, optimizers: Sequence[Optimizer], start: AgreedState) -> None:
    """Raise ConfigError for what could never be agreed on, now and not after five void rounds."""
    owned = {id(parameter) for parameter in model.parameters()}
    groups = [group for optimizer in optimizers for group in optimizer.param_groups]
    strange = sum(id(parameter) not in owned for group in groups for parameter in group["params"])
    if strange:
        raise ConfigError(
            f"the optimizer steps {strange} parameters that are not in the model",
            where="join",
            hint="peers agree on one model: put the modules that train into one nn.ModuleDict; what"
            " each peer keeps for itself gets an optimizer that join does not see",
        )
    weights = {parameter.data_ptr() for parameter in model.parameters()}
    live = start.layout.tensors_of(model)
    for spec, _ in start.layout.group("float_buffer"):
        if spec.size and live[spec.name].data_ptr() in weights:
            raise ConfigError(
                f"buffer {spec.name!r} shares the memory of a parameter, and is averaged apart",
                where="join",
                hint="register a clone of it, or register it with persistent=False",
            )
    values = {"parameter": start.parameters_D, "float_buffer": start.float_buffers_B}
    for kind, values_D in values.items():
        for spec, place in start.layout.group(kind):  # type: ignore[arg-type]
            if not all_finite(values_D[place]):
                raise ConfigError(
                    f"{spec.name!r} holds infinity or NaN, which no contribution may",
                    where="join",
                    hint="a mask is boolean, or registered with persistent=False",
                )


def _check_size(layout: StateLayout, codec: Codec, run: RunSpec) -> None:
    size, most = codec.max_bytes(layout), run.transport.max_payload_bytes
    if size > most:
        raise ConfigError(
            f"an update of this model takes up to {size:,} bytes with the codec {codec.name}, and"
            f" the run file allows {most:,}",
            where="join",
            hint="raise max_payload_bytes under [transport], or choose a smaller codec",
        )

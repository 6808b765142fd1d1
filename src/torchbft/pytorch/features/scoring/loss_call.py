"""Call the user's loss as a function of the weights and the batch alone.

Each call gets its own copy of the batch, the batch's seed in every generator, and the state that
training left. Whatever it changes is put back before the next.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial

import torch
from torch import Tensor, nn
from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook

from torchbft.primitives.errors import DecodeError
from torchbft.pytorch.devices import raise_device_errors
from torchbft.pytorch.features.attribution import blaming_sender
from torchbft.pytorch.features.checked_indices import checking_indices
from torchbft.pytorch.features.extension import LossFunction
from torchbft.pytorch.features.observed_loop import ObservedLoop
from torchbft.pytorch.features.scoring.batches import DrawnBatch
from torchbft.pytorch.features.training_state import TrainingState
from torchbft.pytorch.judging import judging
from torchbft.pytorch.loading.recent_batches import copy_batch
from torchbft.pytorch.randomness import seeding
from torchbft.pytorch.sharding.lockstep import aborting_together
from torchbft.pytorch.sharding.ranks import Ranks


@dataclass(frozen=True)
class CallSetup:
    """What a loop does around its loss function. The self-test finds it out.

    Attributes:
        autocast: The dtype for each device type.
        device: Where it moves the batch, if anywhere.
        needs_gradients: The loss differentiates something itself, as a gradient penalty does.
    """

    autocast: dict[str, torch.dtype] = field(default_factory=dict)
    device: torch.device | None = None
    needs_gradients: bool = False


@dataclass
class LossCall:
    """A loss function and its model. With several ranks, its methods are collective.

    Attributes:
        uses_running_statistics: Layers that have them use them, as the finished model will.
        watched: The model's parameters that are put back too if the loss changes them.
        checks_operands: Raise on the host what would trip an assertion on the device.
        fault: Why the latest ``losses`` has failed on some batch, if it has.
    """

    model: nn.Module
    function: LossFunction
    ranks: Ranks
    loop: ObservedLoop
    uses_running_statistics: bool
    setup: CallSetup = field(default_factory=CallSetup)
    watched: Collection[Tensor] = ()
    checks_operands: bool = False
    fault: str = ""

    def losses(self, batches: Sequence[DrawnBatch]) -> list[float]:
        """Return each batch's loss, which is infinite if it is NaN or cannot be computed.

        An error that is about this machine, such as its memory, is raised.
        """
        saved = self.save()
        self.fault = ""
        losses = []
        for batch in batches:
            with self.prepared(saved, batch) as loss:
                own = self._weighted(loss, batch.weight)
            shares, faults = zip(*self.ranks.gather(own), strict=True)
            self.fault = next(filter(None, faults), self.fault)
            losses.append(sum(shares) if math.isfinite(sum(shares)) else math.inf)
        return losses

    def save(self) -> TrainingState:
        """Return the state from which calls start."""
        with self.ranks.together():
            owners = self.loop.objects
            return TrainingState(self.model, (), (), (), self.watched, owners, [self.function])

    @contextmanager
    def prepared(
        self, saved: TrainingState, batch: DrawnBatch
    ) -> Iterator[Callable[[], Tensor | float]]:
        """Yield a function that computes this rank's loss once, and then restore ``saved``."""
        with self.ranks.together(), ExitStack() as stack:
            stack.callback(saved.restore)
            stack.callback(raise_device_errors)
            stack.enter_context(judging())
            stack.enter_context(seeding(batch.seed, saved.generators))
            stack.enter_context(register_optimizer_step_pre_hook(self._reject_step))
            self._set_modes(stack)
            for parameter in self.model.parameters():  # in case the loss calls backward
                parameter.grad = None
            yield partial(self._compute, batch)

    def _compute(self, batch: DrawnBatch) -> Tensor | float:
        with ExitStack() as stack:
            for kind, dtype in self.setup.autocast.items():
                stack.enter_context(torch.autocast(kind, dtype))
            if self.checks_operands:
                stack.enter_context(checking_indices())
            return self.function(self.model, copy_batch(batch.samples, self.setup.device))

    def _weighted(self, loss: Callable[[], Tensor | float], weight: float) -> tuple[float, str]:
        """Return this rank's term of a loss, and why it has none."""
        try:
            with (
                aborting_together(self.model, self.ranks),
                blaming_sender("the loss cannot be evaluated", code="update-not-scorable"),
                torch.set_grad_enabled(self.setup.needs_gradients),
            ):
                value = loss()
                number = float(value.detach() if isinstance(value, Tensor) else value)
                return weight * number if weight else 0.0, ""
        except DecodeError as error:
            return math.inf, error.what
        return math.inf, ""  # another rank has failed

    def _set_modes(self, stack: ExitStack) -> None:
        if not self.model.training:  # an evaluation has come since the last step
            for module, is_training in self.loop.modes:
                stack.callback(setattr, module, "training", module.training)
                module.training = is_training
        for module in filter(self._needs_eval_mode, self.model.modules()):
            stack.callback(setattr, module, "training", module.training)
            module.training = False
            vars(module)["train"] = lambda mode=True, same=module: same  # the loss may call it
            stack.callback(vars(module).pop, "train")

    def _needs_eval_mode(self, module: nn.Module) -> bool:
        # Rank 0 may score alone, or another rank may fail, so no rank must wait for the others.
        if isinstance(module, nn.SyncBatchNorm):
            return True
        return self.uses_running_statistics and "running_mean" in module._buffers

    def _reject_step(self, optimizer: Optimizer, *_: object) -> None:
        stepped = {parameter for group in optimizer.param_groups for parameter in group["params"]}
        if not stepped.isdisjoint(self.model.parameters()):
            raise RuntimeError("the loss function must not step the model's optimizer")

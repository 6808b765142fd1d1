"""Call the user's loss as a function of the weights and the batch alone.

Each call gets its own copy of the batch, the batch's seed in every generator, and the state that
training left. Whatever it changes is put back before the next.
"""

from __future__ import annotations

import copy
import math
import threading
import traceback
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial

import torch
from torch import Tensor, nn
from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook

from torchbft.features.scoring.trainer.batches import DrawnBatch
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.signals import deferring_handlers
from torchbft.pytorch.devices import raise_device_errors
from torchbft.pytorch.extensions.attribution import blaming_sender
from torchbft.pytorch.extensions.base import LossFunction
from torchbft.pytorch.extensions.checked_indices import checking_indices
from torchbft.pytorch.extensions.observed_loop import ObservedLoop
from torchbft.pytorch.extensions.training_state import SavedValues, TrainingState, WatchedValues
from torchbft.pytorch.judging import judging
from torchbft.pytorch.loading.recent_batches import copy_batch
from torchbft.pytorch.operator_hooks import EAGERLY
from torchbft.pytorch.randomness import seeding
from torchbft.pytorch.round.script.user_code import claim_package, is_script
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
        is_alone: The member has other ranks, but they do not call the loss.
        watches_collectives: Keep the ranks in step through the loss's own collectives.
        has_collectives: One of those has been seen.
        is_eager: Compiled code runs eagerly. A judge's graphs would count towards training's limit
            of recompilations, and a CUDA graph would overwrite outputs that training still holds.
        precision: The dtype of autocast with which the self-test saw the model run, by device type.
        sensitivity: How much the loss changed when the self-test shook the weights.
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
    is_alone: bool = False
    watches_collectives: bool = False
    has_collectives: bool = False
    is_eager: bool = True
    precision: dict[str, torch.dtype] | None = None
    sensitivity: float = 0.0
    fault: str = ""
    _saved: TrainingState | None = field(default=None, init=False)
    _watched_values: WatchedValues | None = field(default=None, init=False)

    def __post_init__(self) -> None:
        claim_package(self.function)

    def losses(self, batches: Sequence[DrawnBatch]) -> list[float]:
        """Return each batch's loss, which is infinite if it is NaN or cannot be computed.

        An error that is about this machine, such as its memory, is raised.
        """
        self.fault = ""
        with self.saving() as saved:
            return [self._measure(saved, batch) for batch in batches]

    def loss_after(self, change: Callable[[], None], batch: DrawnBatch) -> float:
        """Return a batch's loss after a change of ``watched`` parameters, which is then undone."""
        with self.saving() as saved:
            return self._measure(saved, batch, change)

    def _measure(
        self, saved: TrainingState, batch: DrawnBatch, change: Callable[[], None] | None = None
    ) -> float:
        with self.prepared(saved, batch) as loss:
            if change is not None:
                with self.ranks.together():
                    change()
            own = self._weighted(loss, batch.weight)
        shares, faults = zip(*self.ranks.gather(own), strict=True)
        self.fault = next(filter(None, faults), self.fault)
        return sum(shares) if math.isfinite(sum(shares)) else math.inf

    @contextmanager
    def saving(self) -> Iterator[TrainingState]:
        """Yield the state from which calls start.

        Within another ``saving``, the state is not searched for again. Only tensors may have been
        loaded since.
        """
        if self._saved is not None:
            with self.ranks.together():
                self._saved.accept_values()
            yield self._saved
            return
        with deferring_handlers():  # the rollback would erase a flag that one of them sets
            with self.ranks.together():
                saved = TrainingState(
                    self.model,
                    optimizers=(),
                    schedulers=(),
                    moving=(),
                    watched=self.watched,
                    owners=self.loop.objects,
                    searched=[self.function],
                    earlier=self._watched_values,
                )
            self._saved = saved
            try:
                yield saved
            finally:
                self._saved = None
                self._watched_values = saved.watched_values

    @contextmanager
    def prepared(
        self, saved: TrainingState, batch: DrawnBatch
    ) -> Iterator[Callable[[], Tensor | float]]:
        """Yield a function that computes this rank's loss once, and then roll back to ``saved``."""
        with self.ranks.together(), ExitStack() as stack:
            stack.callback(saved.roll_back)
            stack.callback(raise_device_errors)
            stack.enter_context(judging())
            if self.is_eager:
                stack.enter_context(EAGERLY)
            # Inside the loop's own autocast, the casts of earlier weights would outlast a call.
            torch.clear_autocast_cache()
            stack.callback(torch.clear_autocast_cache)
            stack.enter_context(seeding(batch.seed, saved.generators))
            before_step = partial(self._before_step, stack, threading.current_thread())
            stack.enter_context(register_optimizer_step_pre_hook(before_step))
            self._set_modes(stack)
            for parameter in self.model.parameters():  # in case the loss calls backward
                parameter.grad = None
            yield partial(self._compute, batch)

    def in_lockstep(self) -> AbstractContextManager[None]:
        """Return a context that ends the call on all ranks if it raises on one."""
        on_collective = self._note_collective if self.watches_collectives else None
        return aborting_together(self.model, self.ranks, on_collective)

    def _note_collective(self) -> None:
        if self.is_alone:
            raise RuntimeError("the loss waits for other ranks, so call score_with on all of them")
        self.has_collectives = True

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
                self.in_lockstep(),
                blaming_sender("the loss cannot be evaluated", code="update-not-scorable"),
                torch.set_grad_enabled(self.setup.needs_gradients),
            ):
                value = loss()
                number = float(value.detach() if isinstance(value, Tensor) else value)
                return weight * number if weight else 0.0, ""
        except DecodeError as error:
            return math.inf, describe_error(error.__context__ or error)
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

    def _before_step(
        self, stack: ExitStack, caller: threading.Thread, optimizer: Optimizer, *_: object
    ) -> None:
        """Arrange to undo the step of another optimizer, such as that of an online probe."""
        if threading.current_thread() is not caller:
            return
        stepped = {parameter for group in optimizer.param_groups for parameter in group["params"]}
        if not stepped.isdisjoint(self.model.parameters()):
            raise RuntimeError("the loss function must not step the model's optimizer")
        stack.callback(SavedValues(stepped).restore)
        stack.callback(optimizer.load_state_dict, copy.deepcopy(optimizer.state_dict()))


def describe_error(error: BaseException) -> str:
    """Return an error with the last line of the script that it passed through."""
    place = ""
    for frame, line in traceback.walk_tb(error.__traceback__):
        if is_script(frame.f_globals.get("__name__")):
            place = f" at {frame.f_code.co_filename}:{line}"
    return f"{error!r:.200}{place}"

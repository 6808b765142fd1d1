"""Train a model for as long as that lowers its held-out loss."""

from __future__ import annotations

import inspect
import math
import statistics
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from torchbft.primitives.errors import MisuseError
from torchbft.pytorch.classes.hook import lacks_a_class
from torchbft.pytorch.data import Batch
from torchbft.pytorch.judging import judging
from torchbft.pytorch.randomness import seeding
from torchbft.pytorch.round.optimizers.optimizer_state import optimizer_chain
from torchbft.pytorch.round.optimizers.weight_copies import has_modes
from torchbft.pytorch.tuning.samples import MIN_PARTS, Samples
from torchbft.tensors.layout import named_tensors

MAX_STEPS = 200
CHECKS = 20
"""The held-out loss is measured so often in ``MAX_STEPS``."""
PATIENCE = 4
"""Tuning stops after so many measurements without a new best."""
STANDARD_ERRORS = 1.0
"""The best of many measurements is lucky, so its gain must exceed so many standard errors."""
BLANK_SCALE = 1e-3
"""A blank model has its trained parameters multiplied by this. Zero could make a norm 0."""
MEMORIZED = 0.01
"""A model has memorized samples on which its loss is below this share of a blank model's."""

_HOLD_OUT = "To tune, pass your validation set as held_out"

Weights = dict[str, Tensor]


@dataclass(frozen=True)
class Search:
    """What tuning has found.

    Attributes:
        weights: The tensors that training can change, on the CPU. Empty unless they are better.
        steps: How many gave the lowest held-out loss.
        agreed_loss: The held-out loss before tuning.
        tuned_loss: The lowest after it.
        loss_spread: The standard deviation of a sample's loss before tuning, over their mean.
        blank_loss: The held-out loss of a model that has learned nothing.
    """

    weights: Weights
    steps: int
    agreed_loss: float
    tuned_loss: float
    loss_spread: float
    blank_loss: float


def search(
    model: nn.Module,
    loss: Callable[[Batch], Tensor | float],
    optimizers: Sequence[Optimizer],
    training: Samples,
    held_out: Samples,
    batch_size: int,
    max_steps: int = MAX_STEPS,
) -> Search:
    """Tune a model, and put it back as it was. A framework's loss knows no other model."""
    batches = training.endless(batch_size)
    parts = held_out.parts(batch_size)
    interval = math.ceil(max_steps / CHECKS)
    with restoring(model):
        before = _losses(model, loss, parts)
        spread = _relative_spread(before) * math.sqrt(held_out.part_size(batch_size))
        best = Search({}, 0, _mean(before), math.inf, spread, _blank_loss(model, loss, parts))
        for step in range(1, max_steps + 1):
            _take_step(model, loss, optimizers, next(batches))
            if step % interval and step < max_steps:
                continue
            after = _losses(model, loss, parts)
            if _mean(after) < best.tuned_loss:
                weights = changing_tensors(model) if _is_better(before, after) else {}
                best = replace(best, weights=weights, steps=step, tuned_loss=_mean(after))
            elif step >= best.steps + PATIENCE * interval:
                break
    return best


def blind_spot(model: nn.Module, found: Search) -> str:
    """Return why samples that the run has trained on cannot show whether tuning harms, if so."""
    if lacks_a_class(model):
        return f"this site lacks a class, which tuning can forget. {_HOLD_OUT}"
    if 0 <= found.agreed_loss < MEMORIZED * found.blank_loss < math.inf:
        return f"the run has memorized these samples, so tuning may only overfit them. {_HOLD_OUT}"
    return ""


def changing_tensors(model: nn.Module) -> Weights:
    """Return copies on the CPU of the trained parameters and of the buffers."""
    return {
        name: tensor.detach().to("cpu", copy=True)
        for name, tensor in named_tensors(model).items()
        if tensor.requires_grad or not isinstance(tensor, nn.Parameter)
    }


@torch.no_grad()
def load_tensors(model: nn.Module, weights: Weights) -> None:
    """Overwrite the tensors that ``changing_tensors`` has named."""
    live = named_tensors(model)
    for name, values in weights.items():
        live[name].copy_(values)


@contextmanager
def restoring(model: nn.Module) -> Iterator[None]:
    """Put back the model's tensors and modes, and the random generators, after this context."""
    with ExitStack() as stack:
        stack.callback(load_tensors, model, changing_tensors(model))
        stack.callback(model.zero_grad)
        for module in model.modules():
            stack.callback(setattr, module, "training", module.training)
        stack.enter_context(judging())
        stack.enter_context(seeding(0, ()))
        yield


@torch.enable_grad()
def _take_step(
    model: nn.Module,
    loss: Callable[[Batch], Tensor | float],
    optimizers: Sequence[Optimizer],
    batch: Batch,
) -> None:
    """Take a step. An optimizer with modes is in training mode only meanwhile."""
    latest: tuple[int, Tensor | float] | None = None

    @torch.enable_grad()
    def closure() -> Tensor | float:
        """Compute the gradient, unless the weights are still those of the last call."""
        nonlocal latest
        version = sum(parameter._version for parameter in model.parameters())
        if latest is None or latest[0] != version:
            model.zero_grad()
            latest = version, loss(batch)
            if _is_usable(latest[1]):
                torch.autograd.backward(cast(Tensor, latest[1]))
        return latest[1]

    model.train()
    with ExitStack() as stack:
        for wrapped in (each for outer in optimizers for each in optimizer_chain(outer)):
            if has_modes(wrapped):
                cast(Any, wrapped).train()
                stack.callback(cast(Any, wrapped).eval)
        if not getattr(value := closure(), "requires_grad", False):
            raise MisuseError(
                "this member cannot tune: its loss has no gradient",
                where="tune",
                hint="give score_with a function that returns a tensor, without no_grad or item()",
                code="no-tuning",
            )
        if not _is_usable(value):
            return
        for optimizer in optimizers:
            # Several optimizers share one gradient, which a closure would compute again.
            takes_closure = "closure" in inspect.signature(optimizer.step).parameters
            arguments: list[Any] = [closure] if takes_closure and len(optimizers) == 1 else []
            optimizer.step(*arguments)


def _is_usable(value: Tensor | float) -> bool:
    return isinstance(value, Tensor) and value.requires_grad and bool(value.isfinite())


@torch.no_grad()
def _losses(
    model: nn.Module, loss: Callable[[Batch], Tensor | float], parts: Sequence[Batch]
) -> list[float]:
    model.eval()
    return [float(loss(part)) for part in parts]


@torch.no_grad()
def _blank_loss(
    model: nn.Module, loss: Callable[[Batch], Tensor | float], parts: Sequence[Batch]
) -> float:
    with restoring(model):
        for parameter in model.parameters():
            if parameter.requires_grad:
                parameter.mul_(BLANK_SCALE)
        return _mean(_losses(model, loss, parts[:MIN_PARTS]))


def _mean(losses: Sequence[float]) -> float:
    """A masked loss is NaN on a part that has nothing to predict."""
    return statistics.fmean([loss for loss in losses if not math.isnan(loss)] or [math.inf])


def _relative_spread(losses: Sequence[float]) -> float:
    finite = [*filter(math.isfinite, losses)]
    if len(finite) < 2 or not statistics.fmean(finite):
        return 0.0
    return statistics.stdev(finite) / abs(statistics.fmean(finite))


def _is_better(before: Sequence[float], after: Sequence[float]) -> bool:
    gains = [old - new for old, new in zip(before, after, strict=True) if math.isfinite(old)]
    if len(gains) < 2 or not all(map(math.isfinite, gains)):
        return False
    error = statistics.stdev(gains) / math.sqrt(len(gains))
    return statistics.fmean(gains) > STANDARD_ERRORS * error

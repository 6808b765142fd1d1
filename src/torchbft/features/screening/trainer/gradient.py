"""Take one gradient of the user's loss, and leave the training's own gradients alone."""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from torchbft.features.scoring.trainer.batches import DrawnBatch
from torchbft.features.scoring.trainer.loss_call import LossCall, describe_error
from torchbft.pytorch.round.optimizers.optimizer_state import max_abs
from torchbft.tensors.dtensors import fsdp_modules, is_dtensor, reshard

FLOAT16_SCALES = (2.0**16, 2.0**8, 1.0)
"""Small gradients underflow in float16, so the loss gets the first of these that does not overflow.
None is remembered, or one update with a huge gradient could blind the judge."""


class Gradient(NamedTuple):
    """A loss over all ranks, and this rank's gradients.

    Attributes:
        tensors: Each is laid out like its parameter.
        scale: They are so many times too large.
    """

    loss: float
    tensors: dict[str, Tensor]
    scale: float


def take_gradient(
    call: LossCall,
    batch: DrawnBatch,
    parameters: Mapping[str, Tensor],
    *,
    uses_backward: bool,
    spare: Mapping[Tensor, Tensor] | None = None,
) -> Gradient | str:
    """Return the gradient of those parameters that need one, or why there is none. Collective.

    ``torch.autograd.grad`` runs none of the hooks with which DDP or an optimizer awaits a gradient,
    but it cannot enter a reentrant checkpoint. ``uses_backward`` chooses ``backward`` instead.
    ``spare`` has memory for some parameters' gradients.
    """
    trained = {name: tensor for name, tensor in parameters.items() if tensor.requires_grad}
    with call.saving() as saved, _writing_into(spare or {}, trained.values()):
        for scale in FLOAT16_SCALES if _has_float16(call) else (1.0,):
            found: Gradient | str = ""  # frees the one that has overflowed
            with call.prepared(saved, batch) as loss:
                found = _differentiate(call, loss, batch.weight, trained, scale, uses_backward)
            if isinstance(found, str) or scale == 1 or not _has_overflowed(call, found):
                break
    return found


@contextmanager
def _writing_into(spare: Mapping[Tensor, Tensor], parameters: Iterable[Any]) -> Iterator[None]:
    """Move each gradient to its spare memory as soon as the backward pass has computed it."""
    with ExitStack() as hooks:
        for parameter in filter(spare.__contains__, parameters):
            hooks.enter_context(parameter.register_hook(partial(_moved, spare[parameter])))
        yield


def _moved(target: Tensor, gradient: Tensor | None) -> Tensor | None:
    if type(gradient) is not Tensor or gradient.is_sparse or gradient.requires_grad:
        return gradient
    return target.data.copy_(gradient)


@contextmanager
def recording_graph(model: nn.Module) -> Iterator[None]:
    """Enable gradients. A model that is converted to exact arithmetic has them only inside that."""
    exact = sys.modules.get("torchbft.exact")  # other runs do not load it
    arithmetic = exact.arithmetic() if exact and exact.is_converted(model) else nullcontext()
    with torch.enable_grad(), arithmetic:
        yield


def _has_float16(call: LossCall) -> bool:
    dtypes = {*call.loop.autocast.values(), *(each.dtype for each in call.model.parameters())}
    return call.ranks.any([torch.float16 in dtypes])[0]


def _has_overflowed(call: LossCall, gradient: Gradient) -> bool:
    is_finite = all(math.isfinite(max_abs(tensor)) for tensor in gradient.tensors.values())
    return call.ranks.any([not is_finite])[0]


def _differentiate(
    call: LossCall,
    loss: Callable[[], Tensor | float],
    weight: float,
    trained: Mapping[str, Tensor],
    scale: float,
    uses_backward: bool,
) -> Gradient | str:
    ranks = call.ranks
    value: Any = 0.0
    failure = ""
    try:
        with recording_graph(call.model), call.in_lockstep():
            value = loss()
    except Exception as error:  # noqa: BLE001  (the caller measures again, without gradients)
        failure = f"its loss raises {describe_error(error)}"
    if not (failure or (isinstance(value, Tensor) and value.requires_grad and trained)):
        failure = "its loss returns no tensor with a gradient"
    tensors: dict[str, Tensor] = {}
    if not any(ranks.gather(failure)):
        try:
            with recording_graph(call.model):
                scaled = value if scale == 1 else value.float() * scale
                tensors = _backward(call.model, scaled, trained, uses_backward)
        except Exception as error:  # noqa: BLE001
            failure = f"its backward pass raises {describe_error(error)}"
    reshard(call.model)
    if failure := next(filter(None, ranks.gather(failure)), ""):
        return failure
    total = sum(ranks.gather(weight * float(value.detach()) if weight else 0.0))
    return Gradient(total, tensors, scale)


def _backward(
    model: nn.Module, value: Any, trained: Mapping[str, Tensor], uses_backward: bool
) -> dict[str, Tensor]:
    # With FSDP2, the graph has the whole parameters, and hooks reduce their gradients.
    if uses_backward or fsdp_modules(model):
        value.backward()
        found = [tensor.grad for tensor in trained.values()]
        model.zero_grad()
    else:
        found = [*torch.autograd.grad(value, [*trained.values()], allow_unused=True)]
    if all(gradient is None for gradient in found):
        raise RuntimeError("no parameter has a gradient")
    pairs = zip(trained.items(), found, strict=True)
    return {name: _laid_out_like(tensor, gradient) for (name, tensor), gradient in pairs}


def _laid_out_like(parameter: Any, gradient: Any) -> Any:
    if gradient is None:
        return torch.zeros_like(parameter)
    if is_dtensor(gradient):
        return gradient.redistribute(parameter.device_mesh, parameter.placements)
    return gradient.to_dense()

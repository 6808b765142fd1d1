"""Take one gradient of the user's loss, and leave the training's own gradients alone."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor, nn

from torchbft.pytorch.features.scoring.loss_call import LossCall
from torchbft.tensors.dtensors import fsdp_modules, is_dtensor, reshard

_log = logging.getLogger(__name__)


def loss_and_gradient(
    call: LossCall, loss: Callable[[], Tensor | float], parameters: Mapping[str, Tensor]
) -> tuple[float, dict[str, Tensor]] | None:
    """Return this rank's loss and gradients, or None if some rank gets none. Collective.

    The parameters must have no gradients yet. Each result is laid out like its parameter.
    """
    model = call.model
    ranks = call.ranks
    trained = {name: tensor for name, tensor in parameters.items() if tensor.requires_grad}
    value: Tensor | float = 0.0
    try:
        with torch.enable_grad(), call.in_lockstep():
            value = loss()
    except Exception:  # noqa: BLE001  (the caller measures again, without gradients)
        _log.debug("the loss cannot be computed with gradients", exc_info=True)
    gradients = None
    is_differentiable = isinstance(value, Tensor) and value.requires_grad and bool(trained)
    if all(ranks.gather(is_differentiable)):
        try:
            gradients = _backward(model, value, trained)
        except Exception:  # noqa: BLE001  (reentrant checkpoints, for one, allow no autograd.grad)
            _log.debug("the loss has no gradient", exc_info=True)
    reshard(model)
    if not all(ranks.gather(gradients is not None)) or gradients is None:
        return None
    return float(torch.as_tensor(value).detach()), gradients


def _backward(model: nn.Module, value: Any, trained: Mapping[str, Tensor]) -> dict[str, Tensor]:
    if fsdp_modules(model):  # the graph has the whole parameters, and hooks reduce their gradients
        value.backward()
        found = [tensor.grad for tensor in trained.values()]
        model.zero_grad()
    else:  # this runs none of the hooks with which DDP or an optimizer awaits a gradient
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

"""Differentiate an attacker's loss on its own batches, without disturbing its training.

Shapes: D parameters.
"""

from __future__ import annotations

import copy
from collections import deque
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from torchbft.tensors.layout import StateLayout, named_tensors

KEPT_BATCHES = 4
"""The latest training batches, over which each gradient is summed."""


class GradientTap:
    """Wraps a training step, to keep the round's start weights and its latest batches.

    Args:
        train: The honest training step.
        model: The model that it trains. Gradients are computed on a copy.
        loss: The task's loss of a model on a batch.
    """

    def __init__(
        self, train: Callable[..., Tensor], model: nn.Module, loss: Callable[[nn.Module, Any], Any]
    ) -> None:
        self._train, self._model, self._loss = train, model, loss
        self._start = copy.deepcopy(model)
        self._batches: deque[Any] = deque(maxlen=KEPT_BATCHES)

    def __call__(self, batch: Any, *, round: int, index: int, base: int) -> Tensor:
        """Train on a batch as an honest peer does."""
        if index == 0:
            self._start.load_state_dict(self._model.state_dict())
        self._batches.append(batch)
        return self._train(batch, round=round, index=index, base=base)

    def gradient(self, layout: StateLayout, update_D: Tensor) -> Tensor:
        """Return the gradient, by the update, of the loss at the start weights minus the update."""
        tensors = named_tensors(self._start)
        places = {spec.name: place for spec, place in layout.group("parameter")}
        saved_D = layout.gather("parameter", tensors.__getitem__)

        @torch.no_grad()
        def load(weights_D: Tensor) -> None:
            for name, place in places.items():
                tensors[name].copy_(weights_D[place].view_as(tensors[name]))

        load(saved_D - update_D)
        self._start.zero_grad()
        with torch.enable_grad():
            for batch in self._batches:
                self._loss(self._start, batch).backward()
        load(saved_D)
        gradient_D = torch.zeros_like(update_D)
        for name, place in places.items():
            if (grad := tensors[name].grad) is not None:
                gradient_D[place] = -grad.flatten()
        return gradient_D

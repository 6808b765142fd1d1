"""Check that a judge's gradient predicts its loss, before any slope is computed from it.

A gradient can be wrong without an error: it underflows, or a custom backward pass puts it somewhere
else. Two measurements show that. A step along the gradient must change the loss as predicted, and
the parameters without a gradient must not change the loss at all. All functions are collective.

Shape suffix: B values of one block.
"""

from __future__ import annotations

import gc
import math
import weakref
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import partial

import torch
from torch import Tensor

from torchbft.features.scoring.trainer.batches import DrawnBatch
from torchbft.features.scoring.trainer.loss_call import LossCall
from torchbft.features.scoring.trainer.self_test import CPU_TOLERANCE, shake_
from torchbft.features.screening.trainer.gradient import Gradient, recording_graph
from torchbft.pytorch.round.optimizers.optimizer_state import max_abs
from torchbft.pytorch.sharding.box import row_blocks
from torchbft.tensors.dtensors import local_values

CHANGES = (3e-2, 3e-3, 3e-1, 3e-4)
"""The shares of the loss by which a step should change it. Curvature spoils a large step and
rounding a small one, so it is enough that one of them agrees."""
AGREEMENT = 0.25
"""The largest difference between a measured and a predicted change, as a share of the larger."""
NOISE_FACTOR = 4
"""A change of up to so many times the difference between two equal calls is none."""


def gradient_error(
    call: LossCall, batch: DrawnBatch, parameters: Mapping[str, Tensor], gradient: Gradient
) -> str:
    """Return how a gradient contradicts the loss, or nothing. ``call`` must watch the weights."""
    unit = max(abs(gradient.loss), call.sensitivity)
    with call.ranks.together():
        unused = [parameters[name] for name, each in gradient.tensors.items() if not max_abs(each)]
    if call.ranks.any([bool(unused)])[0]:
        first, second = call.losses([batch, batch])
        shaken = call.loss_after(partial(shake_, unused), batch)
        noise = max(NOISE_FACTOR * abs(second - first), CPU_TOLERANCE * unit)
        if not abs(shaken - first) <= noise:
            return "some parameters change its loss, but get no gradient"

    line = _GradientLine(call, batch, parameters, gradient)
    if not math.isfinite(line.squared_norm):
        return "its gradient is NaN or Inf"
    if not line.squared_norm:
        return ""  # the loss is flat, as the first measurement has shown
    for share in CHANGES:
        measured, predicted = line.central_difference(share * unit / line.squared_norm)
        if predicted and math.isclose(measured, predicted, rel_tol=AGREEMENT):
            return ""
    return "its gradient does not predict how its loss changes"


class _GradientLine:
    """The weights that differ from the model's by a multiple of a gradient."""

    def __init__(
        self,
        call: LossCall,
        batch: DrawnBatch,
        parameters: Mapping[str, Tensor],
        gradient: Gradient,
    ) -> None:
        self._call = call
        self._batch = batch
        self._parameters = parameters
        self._gradient = gradient
        splits = call.ranks.splits([*gradient.tensors.values()])
        self._replicas = {
            name: split.boxes.count(split.own)
            for name, split in zip(gradient.tensors, splits, strict=True)
        }
        with call.ranks.together():  # one may run out of memory
            own = sum(float(x.square().sum()) / replicas for _, x, replicas in self._blocks())
        self.squared_norm: float = sum(call.ranks.gather(own))

    def central_difference(self, step: float) -> tuple[float, float]:
        """Return the measured and the predicted change from a step back to a step ahead."""
        ahead, predicted_rise = self._measure(step)
        behind, predicted_fall = self._measure(-step)
        return ahead - behind, predicted_rise - predicted_fall

    def _measure(self, step: float) -> tuple[float, float]:
        products = []

        def move() -> None:
            for weights_B, gradient_B, replicas in self._blocks():
                before_B = weights_B.to(torch.float32, copy=True)
                weights_B.copy_(before_B + step * gradient_B)
                # Rounding to the weights' precision may have lost most of the step.
                moved_B = weights_B.float() - before_B
                products.append(float((gradient_B * moved_B).sum()) / replicas)

        loss = self._call.loss_after(move, self._batch)
        return loss, sum(self._call.ranks.gather(sum(products)))

    def _blocks(self) -> Iterator[tuple[Tensor, Tensor, int]]:
        """Yield views of the weights, their true gradient, and how many ranks have them."""
        for name, gradient in self._gradient.tensors.items():
            weights = row_blocks(local_values(self._parameters[name]).data)
            pairs = zip(weights, row_blocks(local_values(gradient)), strict=True)
            for weights_B, gradient_B in pairs:
                yield weights_B, gradient_B.float() / self._gradient.scale, self._replicas[name]


class _SavedTensor:
    def __init__(self, tensor: Tensor) -> None:
        self.tensor = tensor


def keeps_graph(call: LossCall, batch: DrawnBatch) -> bool:
    """Return whether something that cannot be rolled back still holds a call's autograd graph.

    If training adds such a tensor to its own loss, a backward pass of the judge would break it.
    """
    alive = weakref.WeakSet[_SavedTensor]()

    def pack(tensor: Tensor) -> _SavedTensor:
        saved = _SavedTensor(tensor.detach())
        alive.add(saved)
        return saved

    hooks = torch.autograd.graph.saved_tensors_hooks(pack, lambda saved: saved.tensor)
    with (
        call.saving() as saved,
        call.prepared(saved, batch) as loss,
        suppress(Exception),  # taking the gradient reports it
        recording_graph(call.model),
        hooks,
    ):
        loss()
    if alive:
        gc.collect()
    return bool(alive)

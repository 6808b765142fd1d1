"""Find out how a round used each parameter, for the marks of a version 3 update.

* *Frozen*: unchanged, and no optimizer would step it. It is omitted.
* *Idle*: an optimizer would step it, but some or all of its rows had no gradient. They may still
  change, by weight decay or momentum.
* A *follower*: changed without a gradient, as a moving average of the weights does.

Gradients are read in the optimizers' step hooks. Where there are none to read, a row is idle if it
did not change, and a follower is a parameter that no optimizer steps.

Shape suffixes: R rows of the model or of one tensor, C values of a row.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.optim import Optimizer

from torchbft.pytorch.round.model_sync import COMPARED_VALUES
from torchbft.pytorch.round.optimizer_state import has_closure, hookables, param_groups
from torchbft.tensors.exact import Array, spans
from torchbft.tensors.idle_rows import with_idle_rows
from torchbft.tensors.layout import StateLayout, TensorSpec
from torchbft.tensors.state import AgreedState


class ParameterUse:
    """Watches one member's parameters. Call ``begin`` and ``mark`` in each round.

    Args:
        optimizers: The inner optimizers.
        mirrors: The model's parameter for each copy that an optimizer steps instead.
        reads_gradients: False makes the marks depend only on the round's start and end, as the
            replay of a single step needs.
    """

    def __init__(
        self,
        optimizers: Sequence[Optimizer],
        mirrors: Mapping[Tensor, Tensor],
        *,
        reads_gradients: bool,
    ) -> None:
        self._optimizers, self._mirrors = optimizers, mirrors
        self._watched: dict[str, Tensor] = {}
        """The parameters that may still have an idle row."""
        self._seen: dict[str, Tensor] = {}
        """For each parameter with a ``grad``, the rows in which it was ever non-zero."""
        self._reads = 0
        for optimizer in optimizers if reads_gradients else ():
            for target in hookables(optimizer):
                target.register_step_pre_hook(self._before_step)
                target.register_step_post_hook(self._after_step)

    def begin(self, layout: StateLayout, live: Mapping[str, Tensor]) -> None:
        """Forget the gradients of earlier rounds."""
        self._watched = {spec.name: live[spec.name] for spec in layout.all_tensors if spec.rows}
        self._seen, self._reads = {}, 0

    def mark(
        self, layout: StateLayout, origin: AgreedState, live: Mapping[str, Tensor]
    ) -> StateLayout:
        """Return an update's layout with its followers and idle rows.

        Args:
            layout: The tensors that the update contains.
            origin: What the model held at the start of the round.
            live: The model's tensors.
        """
        rates, idle_R, followers = self._rates(), np.zeros(layout.row_count, np.bool_), set()
        for spec in (spec for spec in layout.all_tensors if spec.rows):
            tensor, rows = live[spec.name], layout.rows[spec.name]
            is_stepped = tensor.requires_grad and tensor in rates
            if spec.name not in layout.slices:
                idle_R[rows] = is_stepped and bool(rates[tensor] != 0)
            elif spec.name in self._seen:
                idle_R[rows] = ~self._seen[spec.name].cpu().numpy()
            else:
                unchanged_R = _unchanged_rows(spec, tensor, origin.value(spec.name))
                if is_stepped and (not self._seen or unchanged_R.all()):
                    idle_R[rows] = unchanged_R
                else:
                    followers.add(spec.name)
        return with_idle_rows(replace(layout, followers=frozenset(followers)), idle_R)

    def _rates(self) -> dict[Tensor, Any]:
        """Return the learning rate of each parameter that belongs to an optimizer."""
        groups = (group for optimizer in self._optimizers for group in param_groups(optimizer))
        return {self._mirrors.get(p, p): g.get("lr") for g in groups for p in g["params"]}

    def _before_step(self, _: Optimizer, args: Any, kwargs: Any) -> None:
        if not has_closure(args, kwargs):
            self._read()

    def _after_step(self, _: Optimizer, args: Any, kwargs: Any) -> None:
        if has_closure(args, kwargs):
            self._read()

    @torch.no_grad()
    def _read(self) -> None:
        for name, parameter in self._watched.items():
            if (gradient := parameter.grad) is not None:
                found_R = _nonzero_rows(gradient)
                self._seen[name] = found_R | self._seen[name] if name in self._seen else found_R
        self._reads += 1
        if self._reads.bit_count() == 1:  # rarely, because it waits for the device
            for name in [name for name in self._watched if name in self._seen]:
                if self._seen[name].all():
                    del self._watched[name]


def _nonzero_rows(gradient: Tensor) -> Tensor:
    if gradient.is_sparse and gradient.dim() > 1:
        found_R = torch.zeros(len(gradient), dtype=torch.bool, device=gradient.device)
        return found_R.index_fill_(0, gradient._indices()[0], True)
    values = gradient.to_dense() if gradient.dim() > 1 else gradient.to_dense().reshape(1, -1)
    others = tuple(range(1, values.dim()))
    return (values.amax(others) != 0) | (values.amin(others) != 0)


def _unchanged_rows(spec: TensorSpec, live: Tensor, agreed: Tensor) -> Array:
    """Return the rows that equal ``agreed`` as rounded to the model's precision."""
    now_RC, before_RC = live.detach().reshape(spec.rows, -1), agreed.view(spec.rows, -1)
    found_R = now_RC[:, 0].cpu() == before_RC[:, 0].to(spec.torch_dtype)
    for span in spans(spec.rows, max(COMPARED_VALUES // now_RC.shape[1], 1)):
        if found_R[span].any():
            found_R[span] = (now_RC[span].cpu() == before_RC[span].to(spec.torch_dtype)).all(1)
    return found_R.numpy()

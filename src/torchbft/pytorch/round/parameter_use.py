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
from itertools import compress
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from torchbft.pytorch.round.model_sync import Origin
from torchbft.pytorch.round.optimizers.optimizer_state import has_closure, hookables, param_groups
from torchbft.pytorch.sharding.box import Box, block_values
from torchbft.pytorch.sharding.ranks import Ranks
from torchbft.tensors.dtensors import local_values
from torchbft.tensors.exact import spans
from torchbft.tensors.layout import StateLayout
from torchbft.tensors.matrix.idle_rows import with_idle_rows


class ParameterUse:
    """Watches one member's parameters. Call ``begin`` and ``mark`` in each round.

    Args:
        optimizers: The inner optimizers.
        mirrors: The model's parameter for each copy that an optimizer steps instead.
        reads_gradients: False makes the marks depend only on the round's start and end, as the
            replay of a single step needs. A scheduler's base rate then counts, because a member's
            scheduler has moved past the last step, and a replay's has not.
    """

    def __init__(
        self,
        optimizers: Sequence[Optimizer],
        mirrors: Mapping[Tensor, Tensor],
        *,
        reads_gradients: bool,
    ) -> None:
        self._optimizers, self._mirrors = optimizers, mirrors
        self._rate_key = "lr" if reads_gradients else "initial_lr"
        self._watched: dict[str, Tensor] = {}
        """The parameters that may still have an idle row."""
        self._seen: dict[str, tuple[slice, Tensor]] = {}
        """For each parameter with a ``grad``: this rank's rows, and which were ever non-zero."""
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
        self, layout: StateLayout, origin: Origin, live: Mapping[str, Tensor], ranks: Ranks
    ) -> StateLayout:
        """Return an update's layout with its followers and idle rows. Collective.

        Args:
            layout: The tensors that the update contains.
            origin: What the model held at the start of the round.
            live: The model's tensors.
            ranks: The member's processes.
        """
        names = [spec.name for spec in layout.all_tensors if spec.rows]
        seen = set(compress(names, ranks.any([name in self._seen for name in names])))
        used = torch.zeros(layout.row_count, dtype=torch.uint8)
        for name in layout.slices.keys() & names:
            own = self._seen.get(name) if name in seen else _changed_rows(name, live[name], origin)
            if own is not None:
                used[layout.rows[name]][own[0]] = own[1].cpu()
        ranks.reduce_(used, "MAX")
        rates, idle_R, followers = self._rates(), used.numpy() == 0, set()
        for name in names:
            tensor, rows = live[name], layout.rows[name]
            is_stepped = tensor.requires_grad and tensor in rates
            if name not in layout.slices:
                idle_R[rows] = is_stepped and bool(rates[tensor] != 0)
            elif name not in seen and not (is_stepped and (not seen or idle_R[rows].all())):
                idle_R[rows] = False
                followers.add(name)
        return with_idle_rows(replace(layout, followers=frozenset(followers)), idle_R)

    def _rates(self) -> dict[Tensor, Any]:
        """Return the learning rate of each parameter that belongs to an optimizer."""
        groups = (group for optimizer in self._optimizers for group in param_groups(optimizer))
        return {
            self._mirrors.get(parameter, parameter): group.get(self._rate_key, group.get("lr"))
            for group in groups
            for parameter in group["params"]
        }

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
                rows, found_R = Box.of(gradient).rows, _nonzero_rows(local_values(gradient))
                if name in self._seen:
                    found_R |= self._seen[name][1]
                self._seen[name] = rows, found_R
        self._reads += 1
        if self._reads.bit_count() == 1:  # rarely, because it waits for the device
            for name in [name for name in self._watched if name in self._seen]:
                if self._seen[name][1].all():
                    del self._watched[name]


def _nonzero_rows(gradient: Tensor) -> Tensor:
    if not gradient.numel():
        return torch.zeros(0, dtype=torch.bool, device=gradient.device)
    if gradient.is_sparse and gradient.dim() > 1:
        found_R = torch.zeros(len(gradient), dtype=torch.bool, device=gradient.device)
        return found_R.index_fill_(0, gradient._indices()[0], True)
    values = gradient.to_dense() if gradient.dim() > 1 else gradient.to_dense().reshape(1, -1)
    others = tuple(range(1, values.dim()))
    return (values.amax(others) != 0) | (values.amin(others) != 0)


def _changed_rows(name: str, tensor: Tensor, origin: Origin) -> tuple[slice, Tensor] | None:
    """Return this rank's rows, and which differ from their start in the model's precision."""
    box, start = Box.of(tensor), origin.reader(name, tensor)
    if not box.size:
        return None
    now_RC = local_values(tensor).reshape(box.rows.stop - box.rows.start, -1)
    width, found = now_RC.shape[1], []
    for span in spans(len(now_RC), max(block_values(now_RC.device) // width, 1)):
        before_RC = start(slice(span.start * width, span.stop * width)).view(-1, width)
        is_moved_R = now_RC[span, 0] != before_RC[:, 0]
        found.append(is_moved_R if is_moved_R.all() else (now_RC[span] != before_RC).any(1))
    return box.rows, torch.cat(found)

"""The progress that a trainer makes, with overlap, before it knows the model that it builds on."""

from __future__ import annotations

import torch
from torch import Tensor

from torchbft.pytorch.round.deviation import KeptDeviation
from torchbft.pytorch.round.model_sync import ModelSync
from torchbft.pytorch.sharding.ranks import Ranks
from torchbft.pytorch.sharding.whole import scatter_
from torchbft.tensors.dtensors import local_values
from torchbft.tensors.layout import StateLayout


class HeadStart:
    """Moves the steps taken since a round was submitted onto the next agreed model.

    It keeps one copy of the trained parameters, on their device. Buffers, such as running
    statistics, keep their local values.

    Args:
        sync: Has the model at the end of the submitted round.
        sent: The tensors of that round's update.
    """

    def __init__(self, sync: ModelSync, sent: StateLayout) -> None:
        self._sync = sync
        self._layout = sent
        self._changes: dict[str, Tensor] = {}
        """The trained parameters as they are now. ``set_aside`` turns them into start − end."""
        live = sync.live(sent)
        for spec in sent.all_tensors:
            tensor = live[spec.name]
            if spec.kind == "parameter" and (spec.name in sent.slices or tensor.requires_grad):
                self._changes[spec.name] = local_values(tensor).clone()
        self._buffers: dict[str, Tensor] = {}

    def set_aside(self, kept: KeptDeviation | None, ranks: Ranks) -> None:
        """Measure the progress, before the agreed model is loaded. With ``kept``, collective."""
        live = self._live()
        tensors = self._sync.live(self._layout)
        for name, before in self._changes.items():
            deviation = None
            if kept is not None and name in kept.state.layout.slices:
                average = torch.empty_like(tensors[name].detach(), dtype=torch.float32)
                scatter_(ranks, {name: average}, kept.average)
                deviation = local_values(average).neg_().add_(before).mul_(kept.share)
            before.sub_(live[name])
            if deviation is not None:
                before.sub_(deviation)
        buffers = [spec.name for spec in self._layout.tensors if spec.kind != "parameter"]
        self._buffers = {name: live[name].clone() for name in buffers}

    def restore(self) -> None:
        """Add the progress to the model, which holds the weights that the round starts from."""
        live = self._live()
        for name, change in self._changes.items():
            live[name].sub_(change)
        for name, values in self._buffers.items():
            live[name].copy_(values)

    def _live(self) -> dict[str, Tensor]:
        return {name: local_values(x) for name, x in self._sync.live(self._layout).items()}

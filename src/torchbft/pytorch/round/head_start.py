"""The progress that a trainer makes, with overlap, before it knows the model that it builds on."""

from __future__ import annotations

from torch import Tensor

from torchbft.pytorch.round.model_sync import ModelSync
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
        self._sync, self._layout, live = sync, sent, sync.live(sent)
        specs = [s for s in sent.all_tensors if s.name in sent.slices or live[s.name].requires_grad]
        names = (spec.name for spec in specs if spec.kind == "parameter")
        self._changes = {name: local_values(live[name]).clone() for name in names}
        self._buffers: dict[str, Tensor] = {}

    def set_aside(self) -> None:
        """Measure the progress, before the agreed model is loaded."""
        live = self._live()
        for name, before in self._changes.items():
            before.sub_(live[name])
        stored = self._layout.tensors
        self._buffers = {s.name: live[s.name].clone() for s in stored if s.kind != "parameter"}

    def restore(self) -> None:
        """Add the progress to the model, which holds the weights that the round starts from."""
        live = self._live()
        for name, change in self._changes.items():
            live[name].sub_(change)
        for name, values in self._buffers.items():
            live[name].copy_(values)

    def _live(self) -> dict[str, Tensor]:
        return {name: local_values(x) for name, x in self._sync.live(self._layout).items()}

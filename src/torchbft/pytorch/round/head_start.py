"""The progress that a trainer makes, with overlap, before it knows the model that it builds on."""

from __future__ import annotations

from torch import Tensor, nn

from torchbft.tensors.layout import StateLayout


class HeadStart:
    """Moves the steps taken since a round was submitted onto the next agreed model.

    Buffers, such as running statistics, keep their local values.

    Args:
        model: The model at the end of the submitted round.
        sent: The tensors of that round's update.
    """

    def __init__(self, model: nn.Module, sent: StateLayout) -> None:
        live = sent.tensors_of(model)
        specs = [s for s in sent.all_tensors if s.name in sent.slices or live[s.name].requires_grad]
        self._parameters = [live[s.name].detach() for s in specs if s.kind == "parameter"]
        self._changes = [values.to("cpu", copy=True) for values in self._parameters]
        self._model, self._layout = model, sent
        self._buffers: dict[str, Tensor] = {}

    def set_aside(self) -> None:
        """Measure the progress, before the agreed model is loaded."""
        for before, now in zip(self._changes, self._parameters, strict=True):
            before.sub_(now.to("cpu"))
        live, stored = self._layout.tensors_of(self._model), self._layout.tensors
        self._buffers = {s.name: live[s.name].clone() for s in stored if s.kind != "parameter"}

    def restore(self) -> None:
        """Add the progress to the model, which holds the weights that the round starts from."""
        for change, now in zip(self._changes, self._parameters, strict=True):
            now.sub_(change.to(now.device))
        live = self._layout.tensors_of(self._model)
        for name, values in self._buffers.items():
            live[name].detach().copy_(values)

"""List a model's modules and tensors once, for ``check_model`` and ``check_job``."""

from __future__ import annotations

from dataclasses import dataclass

from torch import Tensor, nn

from torchbft.tensors.dtensors import is_dtensor
from torchbft.tensors.layout import named_tensors


@dataclass(frozen=True)
class ModelInventory:
    """What a model holds at one moment. Names are those of ``named_modules``.

    Attributes:
        model: The model, without a DDP wrapper.
        modules: Each module once.
        parameters: Each parameter once.
        buffers: The persistent buffers.
        shared: The tensors that members agree on, under all of their names in the agreed state.
    """

    model: nn.Module
    modules: dict[str, nn.Module]
    parameters: dict[str, nn.Parameter]
    buffers: dict[str, Tensor]
    shared: dict[str, Tensor]

    @staticmethod
    def of(model: nn.Module) -> ModelInventory:
        """Return the inventory of a model."""
        shared = named_tensors(model)  # first, since it makes FSDP2 show its shards
        modules = dict(model.named_modules())
        buffers: dict[str, Tensor] = {}
        for prefix, module in modules.items():
            for name, buffer in module.named_buffers(recurse=False):
                if name not in module._non_persistent_buffers_set:
                    buffers[f"{prefix}.{name}".lstrip(".")] = buffer
        parameters = dict(model.named_parameters())
        return ModelInventory(model, modules, parameters, buffers, shared)

    @property
    def is_sharded(self) -> bool:
        """Whether some tensor is a DTensor."""
        return any(map(is_dtensor, self.shared.values()))

    @property
    def has_weights(self) -> bool:
        """Whether no shared tensor is on the meta device."""
        return not any(tensor.is_meta for tensor in self.shared.values())

"""Forecast whether all members of a local run fit on this machine, before they train."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from torchbft.primitives.machine import machine_memory
from torchbft.primitives.runspec import RunSpec
from torchbft.primitives.wording import format_bytes
from torchbft.report.resources import ModelSize, forecast

if TYPE_CHECKING:
    from torch import nn

PROCESS_BYTES = 300 << 20
"""A trainer or a node that has loaded PyTorch, without any model."""
CONTEXT_BYTES = 400 << 20
"""What CUDA itself typically takes of a GPU for each process. It was not measured."""
TRAINING_COPIES = 3
"""A plain loop holds a gradient and Adam's two moments for each trained weight."""


class Footprint(msgspec.Struct, frozen=True):
    """A member's model.

    Attributes:
        trained_bytes: Those of its trained parameters, in their own dtype.
        gpu_bytes: The memory of the GPU that it is on, or 0 if it is on none.
    """

    trained_parameters: int
    trained_bytes: int
    model_bytes: int
    gpu_bytes: int = 0

    @staticmethod
    def of(model: nn.Module) -> Footprint:
        """Measure a model. Lazy parameters, which ``join`` rejects, do not count."""
        import torch

        is_lazy = torch.nn.parameter.is_lazy
        tensors = [x for x in (*model.parameters(), *model.buffers()) if not is_lazy(x)]
        trained = [tensor for tensor in tensors if tensor.requires_grad]
        gpu = next((tensor.device for tensor in tensors if tensor.is_cuda), None)
        return Footprint(
            sum(tensor.numel() for tensor in trained),
            sum(tensor.numel() * tensor.itemsize for tensor in trained),
            sum(tensor.numel() * tensor.itemsize for tensor in tensors),
            torch.cuda.get_device_properties(gpu).total_memory if gpu else 0,
        )


def fit_lines(run: RunSpec, model: Footprint, directory: Path, gpus: int) -> Iterator[str]:
    """Yield what the members need together, and a warning for each resource that is short.

    Args:
        run: The run.
        model: Each member's.
        directory: The run's.
        gpus: How many GPUs the members are spread over.
    """
    if not model.trained_parameters:
        return
    count = len(run.members)
    each = forecast(run, ModelSize(model.trained_parameters, model.model_bytes, "the model"))
    training = model.model_bytes + TRAINING_COPIES * model.trained_bytes
    host = 2 * PROCESS_BYTES + each.host_memory_bytes + (0 if model.gpu_bytes else training)
    resources = [("host memory", count, host, machine_memory())]
    if model.gpu_bytes:
        sharing = -(-count // max(gpus, 1))
        device = CONTEXT_BYTES + training + each.device_memory_bytes
        resources.append(("memory per GPU", sharing, device, model.gpu_bytes))
    resources.append(("disk", count, each.disk_bytes, shutil.disk_usage(directory).free))

    *needs, last = (f"{format_bytes(n * size)} of {name}" for name, n, size, _ in resources)
    who = f"the {count} members need" if count > 1 else "the member needs"
    yield f"{who} about {', '.join(needs)} and {last}, assuming Adam, and without activations"
    for name, members, size, available in resources:
        if members * size > available:
            yield (
                f"warning: that will not fit: this machine has {format_bytes(available)} of {name}."
                f" {_remedy(name, available // size)}"
            )


def _remedy(resource: str, fitting: int) -> str:
    fewer = f"Use --peers {fitting}, or rehearse" if fitting > 1 else "Rehearse"
    text = f"{fewer} with a smaller model or fewer trained layers"
    if resource == "disk":
        return f"{text}, or choose a larger disk with --out"
    return f"{text}. In a real run, each member has a machine of its own"

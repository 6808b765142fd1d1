"""Recognize DTensors and FSDP2 modules without importing ``torch.distributed.tensor``."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn


def is_dtensor(value: object) -> bool:
    """Return whether a value is a tensor that is laid out over a device mesh."""
    return hasattr(value, "_local_tensor")


def local_values(tensor: Tensor) -> Tensor:
    """Return a detached view of the values that this process holds of a tensor."""
    values: Tensor = getattr(tensor, "_local_tensor", tensor)
    return values.detach()


def with_local_values(like: Any, values: Tensor) -> Tensor:
    """Return a tensor that is laid out as ``like`` is, and of which this process holds these."""
    if not is_dtensor(like):
        return values
    from torch.distributed.tensor import DTensor

    mesh = like.device_mesh
    placements = like.placements
    return DTensor.from_local(values, mesh, placements, shape=like.shape, stride=like.stride())


def fsdp_modules(model: nn.Module) -> list[Any]:
    """Return the modules to which ``fully_shard`` was applied."""
    return [module for module in model.modules() if hasattr(type(module), "_get_fsdp_state")]


def reshard(model: nn.Module) -> None:
    """Make FSDP2 drop the whole parameters that a forward pass without a backward pass leaves.

    They hide the shards, and the next forward pass would use them even if the shards have changed.
    """
    for module in fsdp_modules(model):
        module.reshard()


def is_writable(tensor: Tensor) -> bool:
    """Return whether ``copy_`` can fill a tensor. An expanded one has a value in several places."""
    values = local_values(tensor)
    if values.layout != torch.strided or values.is_inference():
        return False
    dimensions = zip(values.stride(), values.shape, strict=True)
    return not any(stride == 0 and size > 1 for stride, size in dimensions)

"""Check that the ranks of a job train one model together, and find how they divide a batch."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from torchbft.primitives.errors import ConfigError
from torchbft.pytorch.sharding.ranks import Ranks
from torchbft.tensors.dtensors import fsdp_modules, is_dtensor
from torchbft.tensors.layout import named_tensors
from torchbft.tensors.state import values_digest

_PIPELINE = "pipeline stages are not supported: use FSDP2, tensor parallelism or DDP instead"


def unwrap(model: nn.Module) -> nn.Module:
    """Return a model without its DDP wrapper."""
    return model.module if isinstance(model, DistributedDataParallel) else model


def is_sharded(model: nn.Module) -> bool:
    """Return whether some tensor of a model is a DTensor."""
    return any(map(is_dtensor, named_tensors(model).values()))


def check_job(
    shared: Mapping[str, Tensor], ranks: Ranks, *, is_ddp: bool, has_values: bool
) -> None:
    """Raise ConfigError on every rank unless they all hold parts of one model. Collective.

    Args:
        shared: The model's ``named_tensors``.
        ranks: The member's processes.
        is_ddp: DDP has already given all ranks rank 0's values.
        has_values: The model's own weights matter.
    """
    tensors = dict(sorted(shared.items()))
    described = {name: f"{x.dtype}{list(x.shape)}{is_dtensor(x)}" for name, x in tensors.items()}
    if found := _first_difference(ranks, described):
        raise _job_error(f"{found} is missing or has another shape or dtype", _PIPELINE)
    if sharded := {name: tensor for name, tensor in tensors.items() if is_dtensor(tensor)}:
        _check_shards(sharded, ranks)
    elif ranks.size > 1 and has_values and not is_ddp:
        parameters = ((n, x) for n, x in tensors.items() if isinstance(x, nn.Parameter))
        found = _first_difference(ranks, {n: values_digest(x, x.dtype) for n, x in parameters})
        if found:
            hint = f"use one seed on all ranks, or pass join the DDP wrapper; {_PIPELINE}"
            raise _job_error(f"{found} has other values than on rank 0", hint)


def data_share(model: nn.Module, ranks: Ranks) -> tuple[int, int]:
    """Return this process's (index, count) among the ranks that train on different samples.

    Those are the ranks of FSDP2's mesh. Tensor-parallel ranks need the same samples.
    """
    meshes = [
        group.mesh_info.mesh.mesh.flatten().tolist()
        for module in fsdp_modules(model)
        for group in param_groups(module._get_fsdp_state())
    ]
    if meshes:
        largest = max(meshes, key=len)
        return largest.index(dist.get_rank()), len(largest)
    return (0, 1) if is_sharded(model) else (ranks.rank, ranks.size)


def param_groups(state: Any) -> list[Any]:
    """Return the parameter groups of an FSDP2 module's state."""
    groups = getattr(state, "_fsdp_param_groups", None)  # older versions have at most one
    return [*filter(None, [state._fsdp_param_group] if groups is None else groups)]


def _check_shards(sharded: Mapping[str, Any], ranks: Ranks) -> None:
    mesh_size = max(tensor.device_mesh.size() for tensor in sharded.values())
    if mesh_size > ranks.size:
        raise ConfigError(
            f"the model is sharded across {mesh_size} processes, but the member has {ranks.size}",
            where="process_group",
            hint="make this call on every rank, with process_group=torch.distributed.group.WORLD",
            code="sharded-tensor",
        )
    if mesh_size < ranks.size:
        what = f"the model's device mesh has {mesh_size} of the member's {ranks.size} ranks"
        raise _job_error(what, f"apply fully_shard along the mesh's other dimension; {_PIPELINE}")
    splits = ranks.splits([*sharded.values()])
    for (name, tensor), split in zip(sharded.items(), splits, strict=True):
        if any(placement.is_partial() for placement in tensor.placements) or not split.is_tiling():
            raise ConfigError(
                f"tensor {name!r} is not split into blocks: its placements are {tensor.placements}",
                where="join",
                hint="use Shard and Replicate, and apply tensor parallelism before fully_shard",
                code="unsupported-placement",
            )


def _first_difference(ranks: Ranks, own: Mapping[str, object]) -> str:
    """Name a tensor that some rank describes otherwise than rank 0, on every rank."""
    first = ranks.broadcast(own)
    names = sorted(name for name in {*own, *first} if own.get(name) != first.get(name))
    found = enumerate(ranks.gather(names[:1]))
    return next(
        (f"on rank {rank}, tensor {candidate[0]!r}" for rank, candidate in found if candidate), ""
    )


def _job_error(what: str, hint: str) -> ConfigError:
    what = f"the ranks do not hold one model: {what}"
    return ConfigError(what, where="process_group", hint=hint, code="ranks-differ")

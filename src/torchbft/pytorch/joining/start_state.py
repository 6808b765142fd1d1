"""The state that a member offers its node when it joins."""

from __future__ import annotations

import os
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from torchbft.primitives.errors import ConfigError, DecodeError, MisuseError, StorageError
from torchbft.primitives.runspec import LATEST_VERSION, RunSpec
from torchbft.pytorch.devices import offloaded_shards
from torchbft.pytorch.joining.inventory import ModelInventory
from torchbft.pytorch.round.local_tensors import check_local_patterns
from torchbft.pytorch.sharding.job_checks import check_job, unwrap
from torchbft.pytorch.sharding.ranks import Ranks
from torchbft.pytorch.sharding.state_shard import StateShard
from torchbft.pytorch.sharding.whole import WholeTensor, assemble, shards_of
from torchbft.storage.fsync import storage_error
from torchbft.storage.peer_keys import WEIGHTS_FILE
from torchbft.tensors.aggregation import Rule
from torchbft.tensors.defaults import standard_tensor_defaults
from torchbft.tensors.dtensors import is_dtensor
from torchbft.tensors.files.state_file import NO_DIGEST, StateHeader
from torchbft.tensors.layout import StateLayout, local_tensors, named_tensors, shape_differences
from torchbft.tensors.pipeline import UpdatePipeline
from torchbft.tensors.state import AgreedState, frozen_names, is_start_state, snapshot


@standard_tensor_defaults()
def initial_state(model: nn.Module, run: RunSpec, directory: Path | None = None) -> AgreedState:
    """Return the state before round 0, with ``model``'s values. See ``AgreedState.initial``."""
    rule = UpdatePipeline.from_run(run).rule
    check_local_patterns(model, run)
    return _copy_model(model, run, rule, directory)


def _copy_model(model: nn.Module, run: RunSpec, rule: Rule, directory: Path | None) -> AgreedState:
    local = run.training.local_patterns
    return AgreedState.initial(
        model, rule=rule, version=run.version, directory=directory, local=local
    )


@standard_tensor_defaults()
def offered_state(
    inventory: ModelInventory,
    run: RunSpec,
    ranks: Ranks,
    directory: Path | None,
    *,
    has_weights: bool,
) -> AgreedState:
    """Return the model's initial state on rank 0, and elsewhere only its layout. Collective.

    Rank 0 also gets only the layout if neither the model nor the member's directory has the weights
    that the run pins. Its node then fetches them.

    Raises:
        ConfigError: The run cannot take a sharded model, pins another, or cannot supply weights.
    """
    model = inventory.model
    check_local_patterns(model, run)
    layout = StateLayout.from_module(model, run.training.local_patterns, version=run.version)
    layout = replace(layout, format_version=run.version)
    rule = UpdatePipeline.from_run(run).rule

    # Take the weights from the member's directory, or else from the model.
    state = None
    if run.task.weights:
        state = ranks.lead(lambda: _stored_weights(layout, run, rule, directory))
    if ranks.broadcast(state is not None):
        has_weights = True
    elif has_weights and not inventory.is_sharded:
        state = ranks.lead(lambda: _copy_model(model, run, rule, directory))
    elif not run.format.allows_partial_models:
        raise ConfigError(
            "a run file of version 1 needs each member's whole model, with its weights",
            where="join",
            hint="create a new run with torchbft init",
            code="needs-version-2",
        )
    elif has_weights:
        state = _gather(model, layout, rule, ranks, directory)

    # Weights other than the pinned ones are not offered. The node then fetches the right ones.
    if has_weights and run.task.weights:
        root = ranks.lead(lambda: state.root().hex() if state else "")
        has_weights = ranks.broadcast(root == run.task.start_root)
    if not has_weights and run.is_gossip:
        raise ConfigError(
            "the model does not have the pinned weights, and gossip cannot fetch them",
            where="join",
            hint=f"copy {WEIGHTS_FILE} from the founder's directory into this member's",
            code="gossip-unsupported",
        )
    if has_weights and state is not None:
        return state
    if run.format.omits_frozen_tensors:
        layout = replace(layout, initial_digests=(NO_DIGEST,) * len(layout.tensors))
        layout = layout.select(layout.specs.keys() - frozen_names(layout.tensors_of(model)))
    return StateShard(StateHeader(layout))


def describe_architecture(layout: StateLayout) -> str:
    """Return a run file's ``task.architecture`` for a model."""
    specs = layout.all_tensors
    dtypes = "+".join(sorted({spec.dtype for spec in specs if spec.kind == "parameter"}))
    size, digest = sum(spec.size for spec in specs), layout.architecture.digest().hex()[:16]
    return f"{size:,} {dtypes} values in {len(specs)} tensors, {digest}"


def _stored_weights(
    layout: StateLayout, run: RunSpec, rule: Rule, directory: Path | None
) -> AgreedState | None:
    """Check the model against the pin, and return the pinned state if the directory has it."""
    state = None
    if directory is not None and (directory / WEIGHTS_FILE).exists():
        with suppress(DecodeError, StorageError):  # it is then fetched
            state = AgreedState.load(directory / WEIGHTS_FILE, trusted=True)
    if state and not (state.root().hex() == run.task.start_root and is_start_state(state, rule)):
        state = None
    if (own := describe_architecture(layout)) != run.task.architecture:
        detail = f"it has {own}, but the pinned one {run.task.architecture}"
        raise ConfigError(
            "the model is not the one whose weights the run pins: "
            + (shape_differences(layout, state.layout) if state else detail),
            where="join",
            hint="build it with the founder's configuration and dtype. To pin another, create a new"
            " run with torchbft init --weights and --weights-dtype. Only a file from"
            " torchbft.save_weights records which tensors are buffers",
            code="model-mismatch",
        )
    return state


@standard_tensor_defaults()
def save_weights(
    model: nn.Module, path: str | os.PathLike[str], process_group: dist.ProcessGroup | None = None
) -> None:
    """Write a model's tensors to a file that ``torchbft init --weights`` can pin.

    Unlike a plain safetensors file, it records which tensors are buffers, tied or frozen.

    Args:
        model: The model as it will join. It may be sharded.
        path: The file to write.
        process_group: The ranks of a sharded model. All must call this, and rank 0 writes.

    Raises:
        StorageError: The file cannot be written.

    Example:
        >>> import torch, torchbft
        >>> torchbft.save_weights(torch.nn.Linear(4, 2), "start.safetensors")
    """
    with closing(Ranks(process_group)) as ranks:
        is_ddp = unwrap(model) is not model
        model = unwrap(model)
        check_job(named_tensors(model), ranks, is_ddp=is_ddp, has_values=True)
        directory = Path(path).resolve().parent
        layout = StateLayout.from_module(model, version=LATEST_VERSION)
        ranks.lead(lambda: _create_directory(directory))
        state = _gather(
            model, replace(layout, format_version=LATEST_VERSION), None, ranks, directory
        )
        ranks.lead(lambda: state.save(path) if state else None)


def _create_directory(directory: Path) -> None:
    try:
        directory.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise storage_error(error, directory, "creating a directory") from error


def _gather(
    model: nn.Module, layout: StateLayout, rule: Rule | None, ranks: Ranks, directory: Path | None
) -> AgreedState | None:
    live = layout.tensors_of(model)

    def write(tensors: dict[str, WholeTensor]) -> AgreedState:
        header, frozen = StateHeader(layout), frozen_names(live)
        return snapshot(header, lambda name: tensors[name].blocks(), frozen, rule, directory)

    return assemble(ranks, shards_of(ranks, {name: live[name] for name in layout.specs}), write)


def materialize_(inventory: ModelInventory, run: RunSpec) -> None:
    """Give memory to a model that has tensors on the meta device. This outdates its inventory.

    Parameters stay the same objects, so optimizers and ties remain valid. Shards go to their mesh's
    device, or to the CPU if they are offloaded. Others go to the mesh's or the default device.

    Raises:
        MisuseError: The run pins no weights, or a tensor that it cannot supply has no values.
    """
    model = inventory.model
    shared = inventory.shared
    empty = [name for name, tensor in shared.items() if tensor.is_meta]
    if any(map(_is_offloaded_by_accelerate, inventory.modules.values())):
        raise MisuseError(
            f"Accelerate has offloaded tensor {empty[0]!r}, so it is in the model only during a"
            " forward pass",
            where="join",
            hint='load the model with a device_map that names no "cpu" or "disk". If it does not'
            " fit, quantize its frozen weights, or use fully_shard with CPUOffloadPolicy",
            code="uninitialized-tensor",
        )
    if not run.task.start_root:
        hint = "load its weights first, or create a run that pins them: torchbft init --weights"
        raise _no_values(empty[0], hint)
    supplied = {*shared.values()} - {*local_tensors(model, run.training.local_patterns).values()}
    for name, tensor in (*model.named_parameters(), *model.named_buffers()):
        if tensor.is_meta and tensor not in supplied:
            hint = (
                "members do not share it, so create it on a real device, outside the meta context"
            )
            raise _no_values(name, hint)
    sharded: list[Any] = [*filter(is_dtensor, shared.values())]
    device = sharded[0].device_mesh.device_type if sharded else torch.get_default_device()
    offloaded = offloaded_shards(model)
    for tensor in {shared[name] for name in empty}:
        new: Tensor = torch.zeros_like(tensor, device="cpu" if tensor in offloaded else device)
        if isinstance(tensor, nn.Parameter):
            new = nn.Parameter(new, tensor.requires_grad)
        vars(new).update(vars(tensor))
        torch.utils.swap_tensors(tensor, new)  # type: ignore[no-untyped-call]
    for module in inventory.modules.values():
        for name in module._non_persistent_buffers_set & module._buffers.keys():
            if (buffer := module._buffers[name]) is not None:
                module._buffers[name] = buffer.to(device)


def _is_offloaded_by_accelerate(module: nn.Module) -> bool:
    hook = vars(module).get("_hf_hook")
    return any(getattr(inner, "offload", False) for inner in getattr(hook, "hooks", [hook]))


def _no_values(name: str, hint: str) -> MisuseError:
    what = f"tensor {name!r} has no values yet: it is on the meta device"
    return MisuseError(what, where="join", hint=hint, code="uninitialized-tensor")

"""Pin a file of weights as the state that a run starts from."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path

import msgspec
import torch
from torch import Tensor

from torchbft.primitives.errors import ConfigError, DecodeError, MisuseError
from torchbft.primitives.filemap import map_file
from torchbft.primitives.runspec import RunSpec, Task
from torchbft.pytorch.joining.start_state import describe_architecture
from torchbft.runfile.runnable import check_payload_size, start_checksum
from torchbft.tensors import aggregation
from torchbft.tensors.compression import get_codec
from torchbft.tensors.exact import all_finite
from torchbft.tensors.files import tensor_file
from torchbft.tensors.files.state_file import StateHeader
from torchbft.tensors.layout import FLOAT_DTYPES, StateLayout, TensorSpec, is_local_name
from torchbft.tensors.state import AgreedState, snapshot

_SAVE = "write the model with torchbft.save_weights(model, path), and pin that file"
_Weights = tuple[StateLayout, Mapping[str, Tensor]]


def pin_weights(
    run: RunSpec, path: Path, dtype: str, directory: Path
) -> tuple[RunSpec, AgreedState]:
    """Return ``run`` with the root of a model's weights, and the state that has this root.

    The weights are streamed, so they need not fit in memory.

    Args:
        run: A run without a task.
        path: A file from ``save_weights``, a checkpoint of a run, a transformers model directory or
            a plain safetensors file. In the last, only integer tensors and those named
            ``running_*`` count as buffers, and only ``safetensors.torch.save_model`` records ties.
        dtype: The dtype of the members' parameters, or empty for that in the file.
        directory: Where to keep the state, in an anonymous file.

    Raises:
        ConfigError: The weights cannot be read, or do not fit the run.
    """
    if dtype and dtype not in FLOAT_DTYPES:
        what = f"must be one of {', '.join(FLOAT_DTYPES)}, got {dtype[:20]!r}"
        raise ConfigError(what, where="--weights-dtype", code="bad-weights")
    try:
        weights = _read_directory(path) if path.is_dir() else _read_file(path)
        state = _start_state(run, weights, dtype, directory)
    except (OSError, DecodeError, MisuseError) as error:
        reason = error.strerror if isinstance(error, OSError) else error.what
        hint = f"name a safetensors file or a transformers model directory, or {_SAVE}"
        raise ConfigError(str(reason), where=str(path), hint=hint, code="bad-weights") from None
    return _with_pin(run, state, path.resolve().name[:200] or "weights"), state


def pin_parent_state(
    run: RunSpec, agreed: AgreedState, directory: Path
) -> tuple[RunSpec, AgreedState]:
    """Like ``pin_weights``, for a run that continues from a state of its parent. Keeps the task."""
    assert run.parent, "the run continues another"
    state = _start_state(run, _weights_of(agreed), "", directory)
    return _with_pin(run, state, f"round {run.parent.round} of the parent run"), state


def _start_state(run: RunSpec, weights: _Weights, dtype: str, directory: Path) -> AgreedState:
    layout, values = weights
    frozen = {spec.name for spec in layout.frozen}
    layout = _shared_layout(layout, run.training.local_patterns, dtype)
    header = StateHeader(replace(layout, format_version=run.version))
    rule, specs = aggregation.get(run.aggregation.rule), layout.specs
    return snapshot(header, lambda n: _rounded(values[n], specs[n]), frozen, rule, directory)


def _with_pin(run: RunSpec, state: AgreedState, name: str) -> RunSpec:
    check_payload_size(run, get_codec(run.aggregation.codec).payload_bytes(state.layout))
    root, architecture = state.root().hex(), describe_architecture(state.layout)
    task = Task(run.task.name, run.task.digest, root, weights=name, architecture=architecture)
    run = msgspec.structs.replace(run, task=task)
    task = msgspec.structs.replace(task, start_checksum=start_checksum(run))
    return msgspec.structs.replace(run, task=task)


def _weights_of(state: AgreedState) -> _Weights:
    return state.layout, {name: state.value(name) for name in state.layout.specs}


def _rounded(values: Tensor, spec: TensorSpec) -> Iterator[Tensor]:
    """Yield the blocks of a tensor as a member's model holds them."""
    for data in tensor_file.stream(values, spec.torch_dtype):
        block = tensor_file.tensor_from_bytes(data, spec.torch_dtype)
        if block.is_floating_point() and not all_finite(block.float()):
            raise DecodeError(f"{spec.name!r} holds infinity or NaN as {spec.dtype}")
        yield block


def _read_file(path: Path) -> _Weights:
    tensors, metadata = tensor_file.decode(map_file(path))
    if "torchbft" in metadata:
        return _weights_of(AgreedState.load(path, trusted=True))
    ties: dict[str, list[str]] = {name: [name] for name in tensors}
    for dropped, kept in metadata.items():
        if kept in ties and dropped not in tensors:
            ties[kept].append(dropped)
    values = {min(names): tensors[kept] for kept, names in ties.items()}
    aliases = sorted((name, min(names)) for names in ties.values() for name in sorted(names)[1:])
    specs = tuple(_guess_spec(name, values[name]) for name in sorted(values))
    return StateLayout(specs, tuple(aliases)), values


def _guess_spec(name: str, values: Tensor) -> TensorSpec:
    shape, dtype = tuple(values.shape), str(values.dtype).removeprefix("torch.")
    if not values.is_floating_point():
        return TensorSpec(name, shape, dtype, "int_buffer")
    is_buffer = name.rpartition(".")[2].startswith("running_")
    return TensorSpec(name, shape, dtype, "float_buffer" if is_buffer else "parameter")


def _read_directory(path: Path) -> _Weights:
    """The model's own class, built without weights, knows its buffers and ties."""
    tensors: dict[str, Tensor] = {}
    for file in sorted(path.glob("model*.safetensors")):
        tensors |= tensor_file.decode(map_file(file))[0]
    if not tensors or not (path / "config.json").is_file():
        raise DecodeError("the directory needs config.json and model*.safetensors")
    try:
        import transformers

        config = transformers.AutoConfig.from_pretrained(path, trust_remote_code=False)
        with torch.device("meta"):
            model = getattr(transformers, config.architectures[0])(config)
    except (ImportError, AttributeError, TypeError, ValueError, LookupError) as error:
        raise DecodeError(f"transformers cannot build the model: {error}") from None
    layout, values = StateLayout.from_module(model, version=3, allows_meta=True), {}
    for spec in layout.tensors:
        names = (spec.name, *(alias for alias, name in layout.aliases if name == spec.name))
        keys = (*names, *(name.removeprefix(f"{model.base_model_prefix}.") for name in names))
        found = next((tensors[key] for key in keys if key in tensors), None)
        if found is None or tuple(found.shape) != spec.shape:
            raise DecodeError(f"the files lack {spec.name!r} of shape {list(spec.shape)}")
        values[spec.name] = found
    stored = (
        replace(spec, dtype=_guess_spec("", values[spec.name]).dtype)
        if spec.kind == "parameter"
        else spec
        for spec in layout.tensors
    )
    return replace(layout, tensors=tuple(stored)), values


def _shared_layout(layout: StateLayout, local: tuple[str, ...], dtype: str) -> StateLayout:
    """Return the layout of a member's model: with its dtype, and without its local tensors."""
    stored_as = {**{name: name for name in layout.specs}, **dict(layout.aliases)}
    left_out = {kept for name, kept in stored_as.items() if is_local_name(name, local)}
    specs = tuple(
        replace(spec, dtype=dtype) if dtype and spec.kind != "int_buffer" else spec
        for spec in layout.all_tensors
        if spec.name not in left_out
    )
    if not specs:
        raise DecodeError("it has no tensors that members share")
    aliases = tuple(pair for pair in layout.aliases if pair[1] not in left_out)
    shared = StateLayout(specs, aliases, local=local)
    shared.validate()
    return shared

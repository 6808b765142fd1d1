"""The canonical order of a model's tensors, on which all peers must agree.

Tensors are sorted by name and flattened into three groups:

* Parameters, as a float32 master copy, whatever the model's own precision.
* Float buffers, as float32.
* Integer and bool buffers, as int64, including scalars such as ``num_batches_tracked``.

Tied weights are stored once, under the smallest of their names. The prefix that ``torch.compile``
adds to names is removed, and in version 3 that of activation checkpointing. Buffers with
``persistent=False`` are ignored. A sharded tensor counts with its whole shape, and a quantized one
as its plain parts.

A version 1 layout stores every tensor. A version 2 layout records a digest of each tensor's initial
values and may omit tensors from the flat groups by listing them as ``frozen``. The layout of an
update uses ``frozen`` for the tensors that the update does not contain.

A version 3 layout may leave out ``local`` tensors altogether. That of an update also names its
``followers`` and its ``idle`` rows, and from version 8 on the ``decays`` of its author's averages.

Shape suffixes: D parameter values, B float buffer values, I integer buffer values, V BatchNorm
variances.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field, replace
from fnmatch import fnmatchcase
from functools import cached_property, lru_cache
from itertools import accumulate, pairwise
from typing import Literal

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from torchbft.primitives import formats
from torchbft.primitives.digests import blake3_digest
from torchbft.primitives.errors import DecodeError, MisuseError
from torchbft.tensors.decays import Decay
from torchbft.tensors.dtensors import is_dtensor, reshard
from torchbft.tensors.quantized import plain_parts
from torchbft.tensors.workspace import lazy_zeros

Kind = Literal["parameter", "float_buffer", "int_buffer"]

AGREED_DTYPES: dict[Kind, torch.dtype] = {
    "parameter": torch.float32,
    "float_buffer": torch.float32,
    "int_buffer": torch.int64,
}
"""The dtype in which each group is stored, sent and hashed."""

FLOAT_DTYPES = {
    "float64": torch.float64,
    "float32": torch.float32,
    "float16": torch.float16,
    "bfloat16": torch.bfloat16,
}
INT_DTYPES = {
    "int64": torch.int64,
    "int32": torch.int32,
    "int16": torch.int16,
    "int8": torch.int8,
    "uint8": torch.uint8,
    "bool": torch.bool,
}

_COMPILED = "_orig_mod"
_CHECKPOINTED = "_checkpoint_wrapped_module"

MAX_TENSORS = 1 << 16
"""Limit on the names in an untrusted layout: ten times as many as the largest public models have.
"""
MAX_NAME_BYTES = 1024
"""Limit on the length of an untrusted tensor name. Real module paths are far shorter."""
MAX_DIMENSIONS = 16
"""Limit on the dimensions of an untrusted tensor. Real tensors have far fewer."""
MAX_VALUES = 1 << 40
"""Limit on the values in an untrusted layout: 4 TiB of float32, more than one machine holds."""
NAMED_TENSORS = 4
"""A message about different models names so many tensors."""


@dataclass(frozen=True)
class TensorSpec:
    """The description of one tensor of a model.

    Attributes:
        name: Its key in ``state_dict()``.
        shape: Its shape.
        dtype: The name of its dtype in the model, such as ``"bfloat16"``.
        kind: The flat group that it belongs to.
    """

    name: str
    shape: tuple[int, ...]
    dtype: str
    kind: Kind

    @cached_property
    def size(self) -> int:
        """The number of values."""
        return math.prod(self.shape)

    @property
    def rows(self) -> int:
        """The number of rows of a parameter; see ``idle_rows``. A buffer has none."""
        if self.kind != "parameter" or not self.size:
            return 0
        return self.shape[0] if len(self.shape) > 1 else 1

    @property
    def torch_dtype(self) -> torch.dtype:
        """The tensor's dtype in the model."""
        return (INT_DTYPES if self.kind == "int_buffer" else FLOAT_DTYPES)[self.dtype]

    @property
    def integer_range(self) -> tuple[int, int]:
        """The smallest and the largest value of an integer or boolean tensor."""
        if self.dtype == "bool":
            return 0, 1
        return torch.iinfo(self.torch_dtype).min, torch.iinfo(self.torch_dtype).max


@dataclass(frozen=True)
class FlatModel:
    """A copy of a model's values, as one flat CPU tensor per group, in layout order.

    Attributes:
        parameters_D: The parameters, float32.
        float_buffers_B: The float buffers, float32.
        int_buffers_I: The integer and bool buffers, int64.
    """

    parameters_D: Tensor
    float_buffers_B: Tensor
    int_buffers_I: Tensor


@dataclass(frozen=True)
class StateLayout:
    """The names, shapes, dtypes and ties of a model's tensors, in canonical order.

    Attributes:
        tensors: The tensors stored in the flat groups, sorted by name.
        aliases: Sorted (alias, stored name) pairs for tied weights.
        frozen: The model's remaining tensors, which the flat groups omit.
        initial_digests: The digest of the initial values of each of ``all_tensors``, or None in
            version 1. ``digest`` covers them, but ``==`` does not.
        format_version: The version, if there are ``initial_digests``. ``==`` ignores it.
        local: The patterns of the model's tensors that the layout leaves out.
        followers: In an update, the parameters that changed without being trained, such as a moving
            average of the weights.
        idle: In an update, the packed bits of ``idle_rows``. Empty if no row is idle.
        decays: In an update, what its round has done to each moving average, in order of name.
    """

    tensors: tuple[TensorSpec, ...]
    aliases: tuple[tuple[str, str], ...] = ()
    frozen: tuple[TensorSpec, ...] = ()
    initial_digests: tuple[bytes, ...] | None = field(default=None, compare=False)
    format_version: int = field(default=2, compare=False)
    local: tuple[str, ...] = ()
    followers: frozenset[str] = frozenset()
    idle: bytes = field(default=b"", repr=False)
    decays: tuple[Decay, ...] = ()

    @staticmethod
    def from_module(
        model: nn.Module,
        local: tuple[str, ...] = (),
        *,
        version: int = 2,
        allows_meta: bool = False,
    ) -> StateLayout:
        """Return the layout of ``model``, which stores every tensor but the ``local`` ones.

        The format ``version`` decides the names. ``allows_meta`` accepts the meta device.

        Raises:
            MisuseError: A tensor is lazy, on the meta device, or has an unsupported dtype.
        """
        first: dict[tuple[object, ...], str] = {}
        specs: list[TensorSpec] = []
        aliases: list[tuple[str, str]] = []
        for name, (tensor, owner) in sorted(_shared_tensors(model, local, version).items()):
            is_meta = allows_meta and tensor.is_meta
            place = (id(tensor), id(owner)) if is_meta else _tie_key(name, tensor, owner)
            if place in first:
                aliases.append((name, first[place]))
                continue
            first[place] = name
            specs.append(_spec(name, tensor, is_parameter=owner is None))
        return StateLayout(tuple(specs), tuple(aliases), local=local)

    @property
    def version(self) -> int:
        """The format version."""
        return 1 if self.initial_digests is None else self.format_version

    @property
    def format(self) -> formats.Format:
        """What the format version has."""
        return formats.of(self.version)

    @cached_property
    def all_tensors(self) -> tuple[TensorSpec, ...]:
        """The stored and the frozen tensors, sorted by name."""
        return tuple(sorted((*self.tensors, *self.frozen), key=lambda spec: spec.name))

    @cached_property
    def architecture(self) -> StateLayout:
        """The layout as ``from_module`` returns it, which all states of one model share."""
        return StateLayout(self.all_tensors, self.aliases, local=self.local)

    @cached_property
    def specs(self) -> dict[str, TensorSpec]:
        """``all_tensors`` by name."""
        return {spec.name: spec for spec in self.all_tensors}

    @cached_property
    def slices(self) -> dict[str, slice]:
        """The slice of each stored tensor within its flat group, by name."""
        return {spec.name: place for kind in AGREED_DTYPES for spec, place in self.group(kind)}

    @cached_property
    def rows(self) -> dict[str, slice]:
        """The slice of each of ``all_tensors`` among the rows of the model, by name."""
        edges = accumulate((spec.rows for spec in self.all_tensors), initial=0)
        return {name: slice(*pair) for name, pair in zip(self.specs, pairwise(edges), strict=True)}

    @cached_property
    def row_count(self) -> int:
        """The number of rows of the model, R."""
        return sum(spec.rows for spec in self.all_tensors)

    @cached_property
    def initial_digest(self) -> dict[str, bytes]:
        """``initial_digests`` by name."""
        return dict(zip(self.specs, self.initial_digests or (), strict=False))

    def is_initial(self, spec: TensorSpec, digest: bytes) -> bool:
        """Return whether ``digest`` is the digest of the tensor's initial values."""
        return self.initial_digest.get(spec.name) == digest

    def select(self, names: Collection[str]) -> StateLayout:
        """Return the layout that stores exactly these tensors; ``self`` if it already does."""
        if self.slices.keys() == set(names):
            return self
        return replace(
            self,
            tensors=tuple(spec for spec in self.all_tensors if spec.name in names),
            frozen=tuple(spec for spec in self.all_tensors if spec.name not in names),
        )

    def gather(self, kind: Kind, tensor_of: Callable[[str], Tensor]) -> Tensor:
        """Copy the tensors of one group, looked up by name on any device, to a flat CPU tensor."""
        flat = torch.empty(self.count(kind), dtype=AGREED_DTYPES[kind], device="cpu")
        for spec, place in self.group(kind):
            flat[place].copy_(tensor_of(spec.name).detach().reshape(-1))
        return flat

    def realign(self, values_D: Tensor, source: StateLayout) -> Tensor:
        """Rearrange per-parameter values from layout ``source`` to this one, filling with zeros."""
        if source.tensors == self.tensors:
            return values_D
        aligned_D = lazy_zeros(self.parameter_count)
        for spec, place in self.group("parameter"):
            if spec.name in source.slices:
                aligned_D[place] = values_D[source.slices[spec.name]]
        return aligned_D

    def count(self, kind: Kind) -> int:
        """Return the number of values in one flat group."""
        return sum(spec.size for spec, _ in self.group(kind))

    def group(self, kind: Kind) -> Iterator[tuple[TensorSpec, slice]]:
        """Yield each tensor of the group ``kind`` in order, with its slice of the flat tensor."""
        start = 0
        for spec in self.tensors:
            if spec.kind == kind:
                yield spec, slice(start, start + spec.size)
                start += spec.size

    @cached_property
    def parameter_count(self) -> int:
        """The number of stored parameter values, D."""
        return self.count("parameter")

    @cached_property
    def float_buffer_count(self) -> int:
        """The number of stored float buffer values, B."""
        return self.count("float_buffer")

    @cached_property
    def int_buffer_count(self) -> int:
        """The number of stored integer buffer values, I."""
        return self.count("int_buffer")

    @cached_property
    def moments(self) -> tuple[Tensor, Tensor]:
        """The indices of the running means, and of their variances, in the float buffers (V,)."""
        places = {spec.name: (spec.shape, place) for spec, place in self.group("float_buffer")}
        pairs = [
            (places[mean_name][1], place)
            for name, (shape, place) in places.items()
            if name.rpartition(".")[2] == "running_var"
            and places.get(mean_name := name[: -len("var")] + "mean", ((-1,),))[0] == shape
        ]
        mean_V = [i for mean, _ in pairs for i in range(mean.start, mean.stop)]
        variance_V = [i for _, variance in pairs for i in range(variance.start, variance.stop)]
        both_2V = torch.tensor([mean_V, variance_V], dtype=torch.int64, device="cpu")
        return both_2V[0], both_2V[1]

    def digest(self) -> bytes:
        """Return the layout's 32-byte digest, which ignores which tensors are stored."""
        return self._digest

    @cached_property
    def _digest(self) -> bytes:
        parts = [
            "\0".join((spec.kind, spec.dtype, ",".join(map(str, spec.shape)), spec.name)).encode()
            for spec in self.all_tensors
        ]
        ties = ["\0".join(pair).encode() for pair in self.aliases]
        count = len(parts).to_bytes(8, "little")
        rest = (*(self.initial_digests or ()), *map(str.encode, self.local))
        return blake3_digest("state/layout", count, *parts, *ties, *rest)

    def validate(self) -> None:
        """Check an untrusted layout.

        Raises:
            DecodeError: The layout is not canonical or exceeds a size limit.
        """
        if len(self.tensors) + len(self.aliases) > MAX_TENSORS:
            raise DecodeError(f"the layout has more than {MAX_TENSORS} tensors")
        names = [spec.name for spec in self.tensors]
        if any(a >= b for a, b in pairwise(names)):
            raise DecodeError("tensor names are not in strictly ascending order")
        for spec in self.tensors:
            _validate_spec(spec)
        if sum(spec.size for spec in self.tensors) > MAX_VALUES:
            raise DecodeError(f"the layout has more than {MAX_VALUES} values")
        self._validate_aliases(set(names))

    def _validate_aliases(self, names: set[str]) -> None:
        alias_names = [alias for alias, _ in self.aliases]
        if any(a >= b for a, b in pairwise(alias_names)):
            raise DecodeError("aliases are not in strictly ascending order")
        for alias, name in self.aliases:
            if name not in names or alias in names or alias <= name:
                raise DecodeError(f"alias {alias[:80]!r} of {name[:80]!r} is not canonical")
            if len(alias.encode(errors="replace")) > MAX_NAME_BYTES:
                raise DecodeError(f"a tensor name is longer than {MAX_NAME_BYTES} bytes")

    def tensors_of(self, model: nn.Module) -> dict[str, Tensor]:
        """Return the tensors of ``model`` by name, without copying them.

        Raises:
            MisuseError: The model has a different layout.
        """
        version = 2 if self._names_wrappers else 3
        found = StateLayout.from_module(model, self.local, version=version)
        if found != self.architecture:
            raise MisuseError(
                f"the model differs from the agreed layout: {shape_differences(found, self)}",
                code="layout-mismatch",
                hint="build the model exactly as when it joined the run",
            )
        return self.find(model)

    def find(self, model: nn.Module) -> dict[str, Tensor]:
        """Like ``tensors_of``, but without checking the model."""
        found = _shared_tensors(model, self.local, 2 if self._names_wrappers else 3)
        return {name: tensor for name, (tensor, _) in found.items()}

    @cached_property
    def _names_wrappers(self) -> bool:
        return any(_CHECKPOINTED in name for name in (*self.specs, *dict(self.aliases)))

    def flatten(self, model: nn.Module) -> FlatModel:
        """Copy the stored tensors of ``model`` to flat CPU tensors.

        Raises:
            MisuseError: The model has a different layout.
        """
        live = self.tensors_of(model)
        return FlatModel(*(self.gather(kind, live.__getitem__) for kind in AGREED_DTYPES))

    def gradients(self, model: nn.Module) -> Tensor:
        """Return the gradients of ``model`` as float32 (D,), with zeros where ``grad`` is None.

        Raises:
            MisuseError: The model has a different layout.
        """
        live = self.tensors_of(model)

        def gradient(name: str) -> Tensor:
            found = live[name].grad
            return lazy_zeros(live[name].numel()) if found is None else found

        return self.gather("parameter", gradient)

    def rounded(self, parameters_D: Tensor) -> Tensor:
        """Return a copy of the float32 master weights, each rounded to its dtype in the model."""
        seen_D = parameters_D.clone()
        for spec, place in self.group("parameter"):
            seen_D[place] = seen_D[place].to(spec.torch_dtype).to(torch.float32)
        return seen_D


@lru_cache(maxsize=1 << 16)
def is_local_name(name: str, patterns: tuple[str, ...]) -> bool:
    """Return whether a tensor's name, or that of a module above it, matches a pattern."""
    return any(
        fnmatchcase(name, pattern) or fnmatchcase(name, f"{pattern}.*") for pattern in patterns
    )


def local_tensors(model: nn.Module, patterns: tuple[str, ...]) -> dict[str, Tensor]:
    """Return the tensors whose name or module matches a pattern, under all of their names."""
    named = named_tensors(model)
    matched = {id(tensor) for name, tensor in named.items() if is_local_name(name, patterns)}
    return {name: tensor for name, tensor in named.items() if id(tensor) in matched}


def named_tensors(model: nn.Module) -> dict[str, Tensor]:
    """Return every persistent tensor under all of its version 3 names."""
    return {name: tensor for name, (tensor, _) in _named_tensors(model, 3).items()}


def _shared_tensors(
    model: nn.Module, local: tuple[str, ...], version: int
) -> dict[str, tuple[Tensor, nn.Module | None]]:
    left_out = local_tensors(model, local) if local else ()
    named = _named_tensors(model, version)
    return {name: found for name, found in named.items() if name not in left_out}


def _named_tensors(model: nn.Module, version: int) -> dict[str, tuple[Tensor, nn.Module | None]]:
    """Map every name of a persistent tensor to the tensor and, for a buffer, its module."""
    reshard(model)
    found: dict[str, tuple[Tensor, nn.Module | None]] = {}
    for prefix, module in model.named_modules(remove_duplicate=False):
        unsaved = module._non_persistent_buffers_set
        owned: list[tuple[str, Tensor | None, nn.Module | None]] = [
            *((name, tensor, None) for name, tensor in module._parameters.items()),
            *((n, tensor, module) for n, tensor in module._buffers.items() if n not in unsaved),
        ]
        for attribute, whole, owner in owned:
            for name, tensor in () if whole is None else plain_parts(attribute, whole):
                full = without_wrappers(f"{prefix}.{name}" if prefix else name, version)
                if full in found and found[full][0] is not tensor:
                    raise MisuseError(f"two tensors are named {full!r}", code="unsupported-tensor")
                found[full] = (tensor, owner)
    return found


def without_wrappers(name: str, version: int = 3) -> str:
    """Remove what ``torch.compile`` and activation checkpointing add to a tensor's name."""
    strips_both = formats.of(version).strips_checkpoint_wrappers
    wrappers = (_COMPILED, _CHECKPOINTED) if strips_both else (_COMPILED,)
    return ".".join(part for part in name.split(".") if part not in wrappers)


def _tie_key(name: str, tensor: Tensor, owner: nn.Module | None) -> tuple[object, ...]:
    """Return a key that two tensors share exactly if they are tied.

    A buffer's key includes its module, because ``Module.to`` unties buffers of different modules.
    """
    if is_lazy(tensor) or tensor.is_meta:
        raise MisuseError(
            f"tensor {name!r} has no values yet",
            code="uninitialized-tensor",
            hint="run one batch through lazy modules, and materialise meta tensors",
        )
    if tensor.numel() == 0:
        return (name,)
    if is_dtensor(tensor):  # the addresses of empty shards are all equal
        return id(tensor), id(owner)
    where = (tensor.device, tensor.untyped_storage().data_ptr(), tensor.storage_offset())
    return (*where, tensor.shape, tensor.stride(), tensor.dtype, id(owner))


def _spec(name: str, tensor: Tensor, *, is_parameter: bool) -> TensorSpec:
    dtype = str(tensor.dtype).removeprefix("torch.")
    kind: Kind
    if dtype in FLOAT_DTYPES:
        kind = "parameter" if is_parameter else "float_buffer"
    elif dtype in INT_DTYPES:
        kind = "int_buffer"
    else:
        raise MisuseError(
            f"tensor {name!r} has unsupported dtype {dtype}", code="unsupported-tensor"
        )
    return TensorSpec(name, tuple(tensor.shape), dtype, kind)


def _validate_spec(spec: TensorSpec) -> None:
    shown = repr(spec.name[:80])
    if len(spec.name.encode(errors="replace")) > MAX_NAME_BYTES:
        raise DecodeError(f"a tensor name is longer than {MAX_NAME_BYTES} bytes")
    if spec.dtype not in (INT_DTYPES if spec.kind == "int_buffer" else FLOAT_DTYPES):
        raise DecodeError(f"{spec.kind} {shown} cannot have dtype {spec.dtype[:20]!r}")
    if len(spec.shape) > MAX_DIMENSIONS or any(n < 0 or n > MAX_VALUES for n in spec.shape):
        raise DecodeError(f"tensor {shown} has an invalid shape")


def shape_differences(
    own: StateLayout, other: StateLayout, there: str = "in the run", here: str = "here"
) -> str:
    """Describe how the architecture of a model differs from another."""

    def describe(spec: TensorSpec | None) -> str:
        return (
            f"a {spec.dtype}{list(spec.shape)} {spec.kind.replace('_', ' ')}" if spec else "absent"
        )

    names = sorted({spec.name for spec in {*own.all_tensors} ^ {*other.all_tensors}})
    found = [
        f"{name[:80]} is {describe(own.specs.get(name))} {here},"
        f" but {describe(other.specs.get(name))} {there}"
        for name in names[:NAMED_TENSORS]
    ]
    if names[NAMED_TENSORS:]:
        found.append(f"{len(names) - NAMED_TENSORS} more tensors differ")
    return "; ".join(found) or f"the tied weights are not the same {here} and {there}"

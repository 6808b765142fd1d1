"""The agreed state, which is bitwise identical at every honest peer, and its root hash.

The state lives on the CPU, whichever device trains the model. Its root covers every field. A state
read from a file is untrusted until its root has been compared with a signed root. ``state_file``
specifies the file format.

From version 2 on, a state omits frozen tensors, which still have their initial values. Its root
does not depend on which tensors are stored, so members that froze different tensors of the same
model start from the same root.

Shape suffixes: D parameter values, B float buffer values, I integer buffer values.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path

import msgspec
import torch
from blake3 import blake3
from torch import Tensor, nn

from torchbft.primitives import formats, wire
from torchbft.primitives.digests import blake3_digest, merkle_root
from torchbft.primitives.errors import INPUT_ERRORS, DecodeError, MisuseError, StorageError
from torchbft.primitives.filemap import MIN_MAPPED_BYTES, map_file
from torchbft.primitives.filesync import sync_file
from torchbft.primitives.formats import LATEST_VERSION
from torchbft.tensors.aggregation import Rule
from torchbft.tensors.files import state_file
from torchbft.tensors.files.state_file import (
    AVERAGED_TENSORS,
    FIXED_TENSORS,
    NO_DIGEST,
    START_FILE,
    RoundStatistics,
    StateHeader,
    average_vector,
)
from torchbft.tensors.files.state_root import root_of_bytes, tensor_root, tensor_view
from torchbft.tensors.files.tensor_file import TensorEntry, evict_tensor, stream
from torchbft.tensors.layout import AGREED_DTYPES, FlatModel, Kind, StateLayout, TensorSpec
from torchbft.tensors.threads import Jobs
from torchbft.tensors.workspace import lazy_zeros

__all__ = ["AgreedState", "FlatModel", "StateLayout", "TensorSpec"]

MAX_STATE_BYTES = 1 << 40
"""Default size limit of a state file: 1 TiB, the largest model that one machine would hold."""

_VALUES_KEY = blake3_digest("state/values")


def values_hasher() -> blake3:
    """Return a hasher that, given a tensor's bytes, computes its ``values_digest``."""
    return blake3(key=_VALUES_KEY)


def values_digest(tensor: Tensor | Iterable[Tensor], dtype: torch.dtype) -> bytes:
    """Return the 32-byte digest of the values of a tensor, or of its blocks, as ``dtype``."""
    digest = values_hasher()
    for part in [tensor] if isinstance(tensor, Tensor) else tensor:
        for block in stream(part, dtype):
            digest.update(block)
    return digest.digest()


@dataclass(frozen=True, eq=False)
class AgreedAverage:
    """A moving average of a state's stored tensors. That of any other tensor is its agreed value.

    Attributes:
        updates: How often the members' scripts have updated it.
        parameters_D: The average of the parameters, float32.
        float_buffers_B: That of the float buffers, float32.
    """

    updates: int
    parameters_D: Tensor
    float_buffers_B: Tensor


def averages_of(header: StateHeader, vectors: Mapping[str, Tensor]) -> dict[str, AgreedAverage]:
    """Return the averages that a header lists, given the tensors of its file by name."""
    return {
        name: AgreedAverage(updates, *(vectors[average_vector(name, x)] for x in AVERAGED_TENSORS))
        for name, updates in header.average_updates.items()
    }


@dataclass(frozen=True, eq=False)
class AgreedState:
    """The agreed model and everything else that determines the next round. Immutable.

    The flat tensors are contiguous, on the CPU, and hold ``layout.tensors``.

    Attributes:
        layout: The names, shapes and order of the model's tensors.
        parameters_D: The float32 master weights.
        float_buffers_B: The float buffers, float32.
        int_buffers_I: The integer and bool buffers, int64.
        outer_momentum_D: The outer optimizer's momentum, float32.
        rule_state: The state of the aggregation rule, if it has any.
        round: The number of the next round.
        inner_step: Total inner steps of all rounds that counted.
        pass_index: The data epoch.
        cursor: Samples consumed in the current data epoch.
        membership_digest: The ledger's 32-byte digest of the membership.
        credit_digest: The ledger's 32-byte digest of the members' credit.
        initial_values: The values of frozen tensors by name, from the start state. They are not
            part of the root, and are checked against the layout's digests when used.
        statistics: What the state records of the last round.
        averages: The moving averages of the weights, by name.
        mapped: The memory-mapped file that the tensors are views of, if any.

    Raises:
        MisuseError: A field has the wrong shape, dtype, device or range.

    Example:
        >>> state = AgreedState.initial(nn.Linear(4, 2))
        >>> copy = AgreedState.decode(state.encode())
        >>> copy.root() == state.root()
        True
        >>> model = nn.Linear(4, 2)
        >>> copy.load_into(model)
        >>> torch.equal(model.weight, state.state_dict()["weight"])
        True
    """

    layout: StateLayout
    parameters_D: Tensor
    float_buffers_B: Tensor
    int_buffers_I: Tensor
    outer_momentum_D: Tensor
    rule_state: Mapping[str, Tensor] = field(default_factory=dict)
    round: int = 0
    inner_step: int = 0
    pass_index: int = 0
    cursor: int = 0
    membership_digest: bytes = NO_DIGEST
    credit_digest: bytes = NO_DIGEST
    initial_values: Mapping[str, Tensor] = field(default_factory=dict, repr=False)
    statistics: RoundStatistics = field(default_factory=RoundStatistics)
    averages: Mapping[str, AgreedAverage] = field(default_factory=dict, repr=False)
    mapped: memoryview | None = field(default=None, init=False, repr=False)

    def __post_init__(self) -> None:
        reason = _shape_error(self)
        if reason is not None:
            raise MisuseError(reason, where="AgreedState")

    def __getstate__(self) -> dict[str, object]:
        return {**vars(self), "mapped": None}  # a memoryview cannot be copied

    @staticmethod
    def initial(
        model: nn.Module,
        *,
        rule: Rule | None = None,
        membership_digest: bytes = NO_DIGEST,
        credit_digest: bytes = NO_DIGEST,
        version: int = LATEST_VERSION,
        directory: Path | None = None,
        local: tuple[str, ...] = (),
    ) -> AgreedState:
        """Return the state before round 0: the model's values, with zero momentum and counters.

        Args:
            model: The model to copy.
            rule: The aggregation rule, whose initial state is included.
            membership_digest: The ledger's digest of the initial membership.
            credit_digest: The ledger's digest of the initial credit.
            version: The format version, by default the latest. The root depends on it, so pass
                ``run.version`` for a run. From 2 on, parameters that need no gradient are omitted.
            directory: Where such a state keeps its snapshot of the model, in an anonymous
                file. Defaults to the temporary directory.
            local: Patterns of the tensors that the state leaves out.

        Raises:
            MisuseError: A tensor is lazy, on the meta device, or has an unsupported dtype.
            StorageError: The snapshot cannot be written.
        """
        flags = formats.of(version)
        patterns = local if flags.has_local_tensors else ()
        layout = StateLayout.from_module(model, patterns, version=version)
        if flags.omits_frozen_tensors:
            layout = replace(layout, format_version=version)
            header = StateHeader(layout, (0, 0, 0, 0), membership_digest, credit_digest)
            live = layout.tensors_of(model)
            return snapshot(header, lambda name: [live[name]], frozen_names(live), rule, directory)
        flat = layout.flatten(model)
        return AgreedState(
            layout,
            flat.parameters_D,
            flat.float_buffers_B,
            flat.int_buffers_I,
            lazy_zeros(layout.parameter_count),
            {} if rule is None else rule.init(layout.parameter_count),
            membership_digest=membership_digest,
            credit_digest=credit_digest,
        )

    def flat(self, kind: Kind) -> Tensor:
        """Return the stored values of one group."""
        if kind == "parameter":
            return self.parameters_D
        return self.float_buffers_B if kind == "float_buffer" else self.int_buffers_I

    def value(self, name: str) -> Tensor:
        """Return the agreed values of one tensor, flat. Do not write to the result.

        Raises:
            MisuseError: The tensor is frozen, and its initial values are missing or differ.
        """
        spec = self.layout.specs[name]
        if name in self.layout.slices:
            return self.flat(spec.kind)[self.layout.slices[name]]
        found = self.initial_values.get(name)
        if found is None or not self.layout.is_initial(spec, _digest_of(spec, found)):
            raise MisuseError(
                f"the frozen tensor {name!r} does not have its initial values",
                code="frozen-tensor-mismatch",
                hint="build the model from the same pretrained weights or seed as the other"
                f" members, or keep the member's {START_FILE} beside the checkpoint",
            )
        return found.reshape(-1)

    @cached_property
    def average_updates(self) -> Mapping[str, int]:
        """The names of the moving averages, each with its number of updates."""
        return {name: average.updates for name, average in self.averages.items()}

    def averaged(self, name: str) -> AgreedState:
        """Return a view whose model is one of the moving averages. Its root is not signed."""
        average = self.averages[name]
        return replace(
            self,
            parameters_D=average.parameters_D,
            float_buffers_B=average.float_buffers_B,
            averages={},
        )

    def state_dict(self, *, frozen: bool = True) -> dict[str, Tensor]:
        """Return copies of the model's tensors by name, in the model's dtypes, tied names included.

        Args:
            frozen: Include the frozen tensors, which needs ``initial_values``.
        """
        specs = self.layout.all_tensors if frozen else self.layout.tensors
        found = {
            s.name: self.value(s.name).to(s.torch_dtype, copy=True).view(s.shape) for s in specs
        }
        return found | {alias: found[name] for alias, name in self.layout.aliases if name in found}

    def load_into(self, model: nn.Module, *, skip: Collection[str] = ()) -> None:
        """Copy the state into ``model`` in place, so that weight ties and optimizers stay valid.

        Each value is rounded to its tensor's dtype and copied to its device. A frozen tensor is
        compared by digest, and restored only if it differs.

        Args:
            model: The model to overwrite.
            skip: Frozen tensors that the caller knows to be unchanged.

        Raises:
            MisuseError: The model has a different layout, or a frozen tensor cannot be restored.
                The model is then left unmodified.
        """
        layout = self.layout
        live = self.layout.tensors_of(model)
        unknown = (spec for spec in layout.frozen if spec.name not in skip)
        stale = [s for s in unknown if not layout.is_initial(s, _digest_of(s, live[s.name]))]
        sources = [(spec, self.value(spec.name)) for spec in (*layout.tensors, *stale)]
        with torch.no_grad():
            for spec, values in sources:
                live[spec.name].copy_(values.view(spec.shape))

    def select(self, names: Collection[str], source: AgreedState | None = None) -> AgreedState:
        """Return a state that stores exactly these tensors. Added tensors get zero momentum.

        The root is unchanged if every dropped tensor has its initial values and zero momentum.

        Args:
            names: The tensors to store.
            source: The state that supplies the added tensors. By default they have their initial
                values.
        """
        layout = self.layout.select(names)
        if layout is self.layout:
            return self
        stored = self.layout.slices
        other = source or self
        parameters_D, float_buffers_B, int_buffers_I = (
            layout.gather(kind, lambda name: (self if name in stored else other).value(name))
            for kind in AGREED_DTYPES
        )
        averages = {}
        for name, updates in self.average_updates.items():
            selected = self.averaged(name).select(names, other)
            averages[name] = AgreedAverage(updates, selected.parameters_D, selected.float_buffers_B)
        return replace(
            self,
            averages=averages,
            layout=layout,
            parameters_D=parameters_D,
            float_buffers_B=float_buffers_B,
            int_buffers_I=int_buffers_I,
            outer_momentum_D=layout.realign(self.outer_momentum_D, self.layout),
            rule_state={k: layout.realign(v, self.layout) for k, v in self.rule_state.items()},
        )

    def trained(self) -> set[str]:
        """Return the names of tensors that differ from their initial values (version 2 on)."""
        digests = self._value_digests
        layout = self.layout
        return {s.name for s in layout.tensors if not layout.is_initial(s, digests[s.name])}

    def root(self) -> bytes:
        """Return the 32-byte hash of the state, which validators sign. The result is cached."""
        return self._root

    @cached_property
    def _root(self) -> bytes:
        leaves = self._leaves_v2() if self.layout.format.has_tensor_leaves else self._leaves_v1()
        return _root_of(self._header, leaves)

    @property
    def _header(self) -> StateHeader:
        digests = self.membership_digest, self.credit_digest
        return StateHeader(
            self.layout, _counters(self), *digests, self.statistics, self.average_updates
        )

    def _leaves_v1(self) -> Iterator[bytes]:
        groups: tuple[tuple[str, Kind, Tensor], ...] = (
            ("parameters", "parameter", self.parameters_D),
            ("outer_momentum", "parameter", self.outer_momentum_D),
            ("float_buffers", "float_buffer", self.float_buffers_B),
            ("int_buffers", "int_buffer", self.int_buffers_I),
        )
        for group, kind, values in groups:
            flat = tensor_view(values)
            size = values.element_size()
            for spec, place in self.layout.group(kind):
                piece = flat[place.start * size : place.stop * size]
                yield root_of_bytes(f"{group}/{spec.name}", piece, values.dtype, spec.shape)
                evict_tensor(values[place])
        for key in sorted(self.rule_state):
            yield tensor_root(f"rule/{key}", self.rule_state[key])

    def _leaves_v2(self) -> Iterator[bytes]:
        layout = self.layout
        yield from _tensor_leaves(
            layout, self.rule_state, self._value_digests, self._history_digests
        )
        for name, updates in sorted(self.average_updates.items()):
            stored = self._average_digests[name]
            averaged = (spec.name for spec in layout.all_tensors if spec.kind != "int_buffer")
            digests = (stored.get(x) or layout.initial_digest[x] for x in averaged)
            count = updates.to_bytes(8, "little")
            yield blake3_digest("state/average", name.encode(), count, *digests)

    @cached_property
    def _average_digests(self) -> dict[str, dict[str, bytes]]:
        return {name: self.averaged(name)._value_digests for name in self.averages}

    @cached_property
    def _history_digests(self) -> dict[str, tuple[bytes, ...]]:
        vectors = (self.outer_momentum_D, *(self.rule_state[k] for k in sorted(self.rule_state)))
        places = {spec.name: place for spec, place in self.layout.group("parameter")}
        with Jobs(self.layout.parameter_count) as jobs:
            found = {
                name: [jobs.start(_digest_unless_zero, vector_D[place]) for vector_D in vectors]
                for name, place in places.items()
            }
        return {name: tuple(digest() for digest in own) for name, own in found.items()}

    @cached_property
    def _value_digests(self) -> dict[str, bytes]:
        with Jobs(self.layout.parameter_count) as jobs:
            specs = self.layout.tensors
            found = {
                spec.name: jobs.start(_digest_of, spec, self.value(spec.name)) for spec in specs
            }
        return {name: digest() for name, digest in found.items()}

    def encode_chunks(self, *, frozen: bool = True) -> Iterator[memoryview]:
        """Yield the state's safetensors file in chunks.

        Args:
            frozen: Include the frozen tensors if this is the start state.
        """
        fixed = (self.parameters_D, self.float_buffers_B, self.int_buffers_I, self.outer_momentum_D)
        entries = {
            name: TensorEntry.of(values) for name, values in zip(FIXED_TENSORS, fixed, strict=True)
        }
        entries |= {state_file.RULE + key: TensorEntry.of(v) for key, v in self.rule_state.items()}
        for name, average in self.averages.items():
            own = zip(
                AVERAGED_TENSORS, (average.parameters_D, average.float_buffers_B), strict=True
            )
            entries |= {average_vector(name, vector): TensorEntry.of(x) for vector, x in own}
        for spec in self.layout.frozen if frozen and not self.inner_step else ():
            values = map(self.value, [spec.name])
            entries[state_file.FROZEN + spec.name] = TensorEntry(
                spec.torch_dtype, spec.shape, values
            )
        return state_file.encode(self._header, entries)

    def encode(self) -> bytes:
        """Return the state as a safetensors file. Equal states give equal bytes."""
        return b"".join(self.encode_chunks())

    @staticmethod
    def decode(
        data: bytes | memoryview,
        layout: StateLayout | None = None,
        *,
        initial_values: Mapping[str, Tensor] | None = None,
        trusted: bool = False,
        copy: bool = True,
    ) -> AgreedState:
        """Parse the bytes that ``encode`` returns.

        Args:
            data: The contents of a state file.
            layout: If given, the state must belong to this model.
            initial_values: The source of frozen tensors, unless ``data`` contains them.
            trusted: ``data`` is this member's own and never changes. A large state then remains a
                view of it, and frozen tensors are not checked until they are used.
            copy: With False, a large state remains a view even of untrusted ``data``, which must
                then not change.

        Raises:
            DecodeError: ``data`` is not a valid state, or does not match ``layout``.
        """
        view = memoryview(data).cast("B")
        copied = view.readonly or view.nbytes < MIN_MAPPED_BYTES
        is_view = (trusted or not copy) and not copied
        try:
            content = state_file.decode(memoryview(bytearray(view)) if copied else view)
            state = _from_content(content, initial_values or {}, clone=not (copied or is_view))
            if not trusted and content.frozen:
                for name in content.frozen:
                    state.value(name)
        except (msgspec.MsgspecError, MisuseError, *INPUT_ERRORS) as error:
            raise DecodeError(f"not a valid model state: {error}") from error
        if layout is not None and state.layout.architecture != layout.architecture:
            raise DecodeError("the state's layout differs from the model's", code="layout-mismatch")
        if is_view:
            object.__setattr__(state, "mapped", view)
        return state

    def remap(self, path: Path, initial_values: Mapping[str, Tensor]) -> AgreedState:
        """Return this state backed by the file that it was saved to, so its memory can be freed."""
        found = AgreedState.load(path, initial_values=initial_values, trusted=True)
        for cached in {"_root", "_value_digests"} & vars(self).keys():
            vars(found)[cached] = vars(self)[cached]
        return found

    def save(self, path: str | os.PathLike[str]) -> None:
        """Write the state to ``path`` atomically and durably.

        Raises:
            StorageError: The file cannot be written.
        """
        target = Path(path)
        draft = target.with_name(target.name + ".part")
        try:
            with draft.open("wb") as file:
                file.writelines(self.encode_chunks())
                file.flush()
                sync_file(file.fileno())
            draft.replace(target)
            directory = os.open(target.parent, os.O_RDONLY)
            try:
                sync_file(directory)
            finally:
                os.close(directory)
        except OSError as error:
            raise StorageError(
                f"cannot write the model state: {error.strerror}",
                where=str(target),
                code="state-write-failed",
                hint="free disk space or check the directory's permissions",
            ) from error

    @staticmethod
    def load(
        path: str | os.PathLike[str],
        layout: StateLayout | None = None,
        *,
        max_bytes: int = MAX_STATE_BYTES,
        initial_values: Mapping[str, Tensor] | None = None,
        trusted: bool = False,
        copy: bool = True,
    ) -> AgreedState:
        """Read a state file, which may be untrusted. Compare ``root()`` to authenticate it.

        Args:
            path: The file to read.
            layout: If given, the state must belong to this model.
            max_bytes: Reject larger files.
            initial_values: The source of frozen tensors. By default they come from the start state
                in the file's directory or its parent.
            trusted: See ``decode``.
            copy: See ``decode``.

        Raises:
            StorageError: The file cannot be read.
            DecodeError: The file is too large, is not a valid state, or does not match ``layout``.
        """
        try:
            data = map_file(path)
        except OSError as error:
            raise StorageError(
                f"cannot read the model state: {error.strerror}",
                where=str(path),
                code="state-read-failed",
            ) from error
        if data.nbytes > max_bytes:
            raise DecodeError(
                f"the state file has {data.nbytes} bytes, more than max_bytes={max_bytes}",
                where=str(path),
                code="state-too-large",
            )
        try:
            state = AgreedState.decode(
                data, layout, initial_values=initial_values, trusted=trusted, copy=copy
            )
        except DecodeError as error:
            raise DecodeError(error.what, where=str(path), code=error.code) from error
        if initial_values is None and state.layout.format.omits_frozen_tensors and state.inner_step:
            object.__setattr__(state, "initial_values", _initial_values_near(Path(path)))
        return state


def cache_digests(
    state: AgreedState,
    values: Mapping[str, bytes],
    histories: Mapping[str, tuple[bytes, ...]],
    averages: Mapping[str, Mapping[str, bytes]],
) -> None:
    """Give a state the digests that were computed while it was written. They are not checked.

    Args:
        state: A state of version 2 or later.
        values: The ``values_digest`` of each stored tensor.
        histories: For each stored parameter, that of its momentum and then of its rule state in
            order of key, with ``NO_DIGEST`` for zeros.
        averages: For each moving average, that of each stored tensor that it covers.
    """
    vars(state).update(_value_digests=values, _history_digests=histories, _average_digests=averages)


def _initial_values_near(checkpoint: Path) -> Mapping[str, Tensor]:
    for directory in checkpoint.resolve().parents[:2]:
        with suppress(StorageError, DecodeError):
            start = AgreedState.load(directory / START_FILE, initial_values={}, trusted=True)
            return start.initial_values
    return {}


def _from_content(
    content: state_file.StateFileContent, initial_values: Mapping[str, Tensor], *, clone: bool
) -> AgreedState:
    def own(values: Tensor) -> Tensor:
        return values.clone() if clone else values  # another process may rewrite a mapped file

    header = content.header
    layout = content.header.layout
    parameters_D, float_buffers_B, int_buffers_I, momentum_D = map(own, content.fixed)
    state = AgreedState(
        layout,
        parameters_D,
        float_buffers_B,
        int_buffers_I,
        momentum_D,
        {key: own(values) for key, values in content.rule_state.items()},
        *header.counters,
        header.membership_digest,
        header.credit_digest,
        initial_values,
        header.statistics,
        averages_of(header, {name: own(values) for name, values in content.averaged.items()}),
    )
    if state.inner_step and content.frozen:
        raise DecodeError("only the start state may contain frozen tensors")
    if not layout.format.omits_frozen_tensors or state.inner_step:
        return state
    if layout.frozen and not (content.frozen or initial_values):
        raise DecodeError("the start state lacks its frozen tensors")
    stored = {spec.name: state.value(spec.name) for spec in layout.tensors}
    return replace(state, initial_values={**initial_values, **stored, **content.frozen})


def _root_of(header: StateHeader, leaves: Iterable[bytes]) -> bytes:
    layout = header.layout
    statistics = header.statistics.stored(layout)
    return blake3_digest(
        "state/root",
        layout.version.to_bytes(8, "little"),
        layout.digest(),
        merkle_root("state/tensors", list(leaves)),
        b"".join(count.to_bytes(8, "little") for count in header.counters),
        header.membership_digest,
        header.credit_digest,
        *([wire.encode(statistics)] if layout.format.has_round_statistics else []),
    )


def _tensor_leaves(
    layout: StateLayout,
    rule_keys: Iterable[str],
    values: Mapping[str, bytes],
    histories: Mapping[str, tuple[bytes, ...]],
) -> Iterator[bytes]:
    keys = sorted(rule_keys)
    yield blake3_digest("state/rule", *(key.encode() for key in keys))
    no_history = (NO_DIGEST,) * (1 + len(keys))
    for name in layout.specs:
        digest = values.get(name) or layout.initial_digest[name]
        yield blake3_digest("state/tensor", digest, *histories.get(name, no_history))


def start_root(layout: StateLayout, rule: Rule) -> bytes:
    """Return the root of the state before round 0, which a layout of version 2 or later decides."""
    return _root_of(StateHeader(layout), _tensor_leaves(layout, rule.init(0), {}, {}))


def is_start_state(state: AgreedState, rule: Rule) -> bool:
    """Return whether a state of version 2 or later holds its initial values, and nothing else."""
    return state.root() == start_root(state.layout, rule)


def frozen_names(tensors: Mapping[str, Tensor]) -> set[str]:
    """Return the names of the parameters that do not require a gradient."""
    return {n for n, t in tensors.items() if isinstance(t, nn.Parameter) and not t.requires_grad}


def snapshot(
    header: StateHeader,
    blocks_of: Callable[[str], Iterable[Tensor]],
    frozen: Collection[str],
    rule: Rule | None,
    directory: Path | None,
) -> AgreedState:
    """Stream a model into a start state of version 2 or later on disk, without a copy in memory.

    Args:
        header: Has the model's layout, with its ``format_version``.
        blocks_of: Returns the consecutive values of a tensor. It is called twice for each.
        frozen: The tensors that the flat groups omit.
        rule: The aggregation rule, whose initial state is included.
        directory: See ``AgreedState.initial``.

    Raises:
        StorageError: The snapshot cannot be written.
    """

    def blocks(*specs: TensorSpec) -> Iterator[Tensor]:
        return (block for spec in specs for block in blocks_of(spec.name))

    whole = header.layout
    digests = tuple(values_digest(blocks(s), AGREED_DTYPES[s.kind]) for s in whole.tensors)
    layout = replace(whole, initial_digests=digests).select(whole.specs.keys() - frozen)
    entries = {
        state_file.FROZEN + spec.name: TensorEntry(spec.torch_dtype, spec.shape, blocks(spec))
        for spec in layout.frozen
    }
    for name, (kind, dtype) in zip(FIXED_TENSORS, AGREED_DTYPES.items(), strict=False):
        specs = (spec for spec, _ in layout.group(kind))
        entries[name] = TensorEntry(dtype, (layout.count(kind),), blocks(*specs))
    rule_names = [state_file.RULE + key for key in (rule.init(0) if rule else ())]
    for name in (FIXED_TENSORS[-1], *rule_names):
        entries[name] = TensorEntry.of(lazy_zeros(layout.parameter_count))
    try:
        with tempfile.TemporaryFile(dir=directory) as file:
            file.writelines(state_file.encode(replace(header, layout=layout), entries))
            file.flush()
            return AgreedState.decode(map_file(file.fileno()), trusted=True)
    except OSError as error:
        raise StorageError(
            f"cannot write the initial model: {error.strerror}",
            where=str(directory or tempfile.gettempdir()),
            code="state-write-failed",
            hint="free disk space there" + ("" if directory else ", or set TMPDIR"),
        ) from error


def _digest_of(spec: TensorSpec, tensor: Tensor) -> bytes:
    return values_digest(tensor, AGREED_DTYPES[spec.kind])


def _digest_unless_zero(values: Tensor) -> bytes:
    blocks = (torch.frombuffer(block, dtype=torch.uint8) for block in stream(values, torch.float32))
    if any(block[:64].any() or block.numpy().any() for block in blocks):
        return values_digest(values, torch.float32)
    return NO_DIGEST


def _counters(state: AgreedState) -> tuple[int, int, int, int]:
    return state.round, state.inner_step, state.pass_index, state.cursor


def _shape_error(state: AgreedState) -> str | None:
    layout = state.layout
    expected = [
        ("parameters_D", state.parameters_D, torch.float32, layout.parameter_count),
        ("outer_momentum_D", state.outer_momentum_D, torch.float32, layout.parameter_count),
        ("float_buffers_B", state.float_buffers_B, torch.float32, layout.float_buffer_count),
        ("int_buffers_I", state.int_buffers_I, torch.int64, layout.int_buffer_count),
    ]
    if layout.format.has_tensor_leaves:  # the rule state is split by tensor, like the momentum
        histories = state.rule_state.values()
        expected += [("rule_state", h, torch.float32, layout.parameter_count) for h in histories]
    for average in state.averages.values():
        expected += [
            ("an average", average.parameters_D, torch.float32, layout.parameter_count),
            ("an average", average.float_buffers_B, torch.float32, layout.float_buffer_count),
        ]
    for name, values, dtype, size in expected:
        if values.dtype != dtype or tuple(values.shape) != (size,) or values.device.type != "cpu":
            return f"{name} must be a CPU tensor of shape ({size},) and dtype {dtype}"
    if any(tensor.device.type != "cpu" for tensor in state.rule_state.values()):
        return "rule_state must be on the CPU"
    if any(not 0 <= count < 1 << 63 for count in _counters(state)):
        return f"counters must be in [0, 2**63), got {_counters(state)}"
    if len(state.membership_digest) != 32 or len(state.credit_digest) != 32:
        return "membership_digest and credit_digest must be 32 bytes long"
    return None

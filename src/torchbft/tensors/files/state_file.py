"""The file format of the agreed state.

A safetensors file with the flat tensors ``parameters``, ``float_buffers``, ``int_buffers``,
``outer_momentum`` and ``rule/<name>``, and one metadata entry ``torchbft`` (JSON: version, layout,
counters, digests). Equal states give equal files.

In version 2 the flat tensors leave out frozen tensors, and the metadata has the digest of every
tensor's initial values. The start state alone also holds each frozen tensor, in the model's own
dtype, as ``frozen/<name>``.

In version 3 the metadata also has the patterns of the local tensors, and ``RoundStatistics``.

In version 8 it also lists the moving averages of the weights, each with its number of updates.
Their tensors are ``average/<name>/parameters`` and ``average/<name>/float_buffers``.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Annotated

import msgspec
import torch
from torch import Tensor

from torchbft.primitives import formats, wire
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.nesting import decode_json
from torchbft.primitives.runspec import MAX_CONTRIBUTORS, LocalPatterns
from torchbft.tensors.decays import MAX_AVERAGES, AverageName
from torchbft.tensors.files import tensor_file
from torchbft.tensors.files.tensor_file import TensorEntry
from torchbft.tensors.layout import Kind, StateLayout, TensorSpec

START_FILE = "start.safetensors"
"""The file in a member's directory that holds the state before round 0."""
FIXED_TENSORS = ("parameters", "float_buffers", "int_buffers", "outer_momentum")
"""The tensors in every state file, in the order of the fields of ``AgreedState``."""
AVERAGED_TENSORS = FIXED_TENSORS[:2]
"""The tensors of which each moving average has its own."""
RULE = "rule/"
FROZEN = "frozen/"
MAX_RULE_TENSORS = 64
"""Limit on the tensors of an untrusted rule state. Built-in rules have at most three."""
MAX_RULE_KEY_BYTES = 256
RULE_DTYPES = (torch.float64, torch.float32, torch.int64)
NO_DIGEST = bytes(32)


_Norm = Annotated[float, msgspec.Meta(ge=0.0, le=sys.float_info.max)]


MAX_RECORDED = 1e30
_Size = Annotated[float, msgspec.Meta(ge=1 / MAX_RECORDED, le=MAX_RECORDED)]


class MemberRecord(wire.Wire, frozen=True):
    """One member's entry in the track record. ``track_record`` explains the terms.

    Attributes:
        support, weight: The two sums of its standing.
        size: That of its update in the last round.
        usual_size: A moving average of the sizes that were not unusual.
        is_edited: That update came mostly from an edit of the weights.
    """

    name: wire.Name
    support: Annotated[float, msgspec.Meta(ge=-MAX_RECORDED, le=MAX_RECORDED)] = 0.0
    weight: Annotated[float, msgspec.Meta(ge=0.0, le=MAX_RECORDED)] = 0.0
    size: _Size = 1.0
    usual_size: _Size = 1.0
    is_edited: bool = False


class EarlierStatistics(msgspec.Struct, frozen=True, forbid_unknown_fields=True, array_like=True):
    """What a version 3 state records of the last round that counted.

    Attributes:
        agreement: See ``agreement``. It is 1 unless the outer optimizer is adaptive.
        norms: For each member of that round, in order of name, the norm of its latest update with a
            gradient. See ``rare_signals``.
    """

    agreement: Annotated[float, msgspec.Meta(ge=0.0, le=1.0)] = 1.0
    norms: Annotated[tuple[tuple[str, _Norm], ...], msgspec.Meta(max_length=MAX_CONTRIBUTORS)] = ()

    def current(self) -> RoundStatistics:
        """Return these in the latest form."""
        return RoundStatistics(*msgspec.structs.astuple(self))


class RoundStatistics(EarlierStatistics, frozen=True):
    """What a state records of its rounds. Version 8 adds the ``records``, in order of name."""

    records: Annotated[tuple[MemberRecord, ...], msgspec.Meta(max_length=MAX_CONTRIBUTORS)] = ()

    def stored(self, layout: StateLayout) -> EarlierStatistics:
        """Return the form that a layout's format encodes."""
        if layout.format.has_track_record:
            return self
        return EarlierStatistics(self.agreement, self.norms)


def statistics_type(layout: StateLayout) -> type[EarlierStatistics]:
    """Return the form that a layout's format encodes."""
    return RoundStatistics if layout.format.has_track_record else EarlierStatistics


@dataclass(frozen=True)
class StateHeader:
    """Everything in a state file except the tensors."""

    layout: StateLayout
    counters: tuple[int, int, int, int] = (0, 0, 0, 0)
    membership_digest: bytes = NO_DIGEST
    credit_digest: bytes = NO_DIGEST
    statistics: RoundStatistics = field(default_factory=RoundStatistics)
    average_updates: Mapping[str, int] = field(default_factory=dict)

    @property
    def average_vectors(self) -> list[str]:
        """The names in the file of the averages' tensors."""
        return [average_vector(name, x) for name in self.average_updates for x in AVERAGED_TENSORS]


def average_vector(name: str, vector: str) -> str:
    """Return the name in a state file of an average's counterpart of a flat tensor."""
    return f"average/{name}/{vector}"


@dataclass(frozen=True)
class StateFileContent:
    """A parsed state file. The tensors are views of its bytes, and their sizes are unchecked."""

    header: StateHeader
    fixed: tuple[Tensor, ...]
    rule_state: dict[str, Tensor] = field(default_factory=dict)
    frozen: dict[str, Tensor] = field(default_factory=dict)
    averaged: dict[str, Tensor] = field(default_factory=dict)


class _Metadata(msgspec.Struct, frozen=True, forbid_unknown_fields=True, array_like=True):
    version: int
    tensors: tuple[tuple[str, tuple[int, ...], str, Kind], ...]
    aliases: tuple[tuple[str, str], ...]
    counters: tuple[int, int, int, int]
    membership: str
    credit: str


class _MetadataV2(_Metadata, frozen=True):
    initial: tuple[tuple[str, bool], ...]
    """For each tensor: the digest of its initial values, and whether it is frozen."""


class _MetadataV3(_MetadataV2, frozen=True):
    local: LocalPatterns
    statistics: bytes
    """In the wire encoding, because JSON does not fix how a float is spelled."""


class _MetadataV8(_MetadataV3, frozen=True):
    averages: Annotated[
        tuple[tuple[AverageName, wire.Count], ...], msgspec.Meta(max_length=MAX_AVERAGES)
    ]


_METADATA = {b"2": _MetadataV2} | {
    b"%d" % version: _MetadataV8 if formats.of(version).has_averages else _MetadataV3
    for version in range(3, formats.LATEST_VERSION + 1)
}


def encode(header: StateHeader, entries: Mapping[str, TensorEntry]) -> Iterator[memoryview]:
    """Yield a state file in chunks."""
    return tensor_file.encode(entries, metadata_of(header))


def metadata_of(header: StateHeader) -> dict[str, str]:
    """Return the safetensors metadata of a state file."""
    layout = header.layout
    fields = (
        layout.version,
        tuple((t.name, t.shape, t.dtype, t.kind) for t in layout.all_tensors),
        layout.aliases,
        header.counters,
        header.membership_digest.hex(),
        header.credit_digest.hex(),
    )
    metadata = _Metadata(*fields)
    if layout.format.omits_frozen_tensors:
        digests = layout.initial_digest.items()
        initial = tuple((digest.hex(), name not in layout.slices) for name, digest in digests)
        metadata = _MetadataV2(*fields, initial)
    if layout.format.has_round_statistics:
        later = initial, layout.local, wire.encode(header.statistics.stored(layout))
        metadata = _MetadataV3(*fields, *later)
    if layout.format.has_averages:
        metadata = _MetadataV8(*fields, *later, tuple(sorted(header.average_updates.items())))
    return {"torchbft": msgspec.json.encode(metadata).decode()}


def encode_layout(layout: StateLayout) -> str:
    """Return a layout on its own, as a state file has it."""
    return metadata_of(StateHeader(layout))["torchbft"]


def decode_layout(text: str) -> StateLayout:
    """Parse an untrusted layout. Raises what ``decode`` does."""
    return _header(text).layout


def decode(data: memoryview) -> StateFileContent:
    """Parse an untrusted state file.

    Raises:
        DecodeError: The file is invalid.
        ValueError: Its metadata is malformed.
    """
    tensors, metadata = tensor_file.decode(data)
    if metadata.keys() != {"torchbft"}:
        raise DecodeError("the file has no torchbft metadata")
    header = _header(metadata["torchbft"])
    rule_state = _take(tensors, RULE)
    frozen = _take(tensors, FROZEN)
    too_long = any(len((RULE + key).encode()) > MAX_RULE_KEY_BYTES for key in rule_state)
    if len(rule_state) > MAX_RULE_TENSORS or too_long:
        raise DecodeError("the rule state has too many tensors, or a name that is too long")
    if any(values.dtype not in RULE_DTYPES for values in rule_state.values()):
        raise DecodeError("the rule state has an unsupported dtype")
    found = {name: (values.dtype, tuple(values.shape)) for name, values in frozen.items()}
    wanted = {spec.name: (spec.torch_dtype, spec.shape) for spec in header.layout.frozen}
    if tensors.keys() != {*FIXED_TENSORS, *header.average_vectors} or (frozen and found != wanted):
        raise DecodeError("the file has missing or unexpected tensors")
    fixed = tuple(tensors.pop(name) for name in FIXED_TENSORS)
    return StateFileContent(header, fixed, rule_state, frozen, tensors)


def _take(tensors: dict[str, Tensor], prefix: str) -> dict[str, Tensor]:
    names = sorted(name for name in tensors if name.startswith(prefix))
    return {name.removeprefix(prefix): tensors.pop(name) for name in names}


def _header(text: str) -> StateHeader:
    version = decode_json(text, list[msgspec.Raw])[:1]
    kind = _METADATA.get(b"".join(version), _Metadata)
    metadata = decode_json(text, kind)
    if msgspec.json.encode(metadata).decode() != text:
        raise DecodeError("the metadata is not canonical")
    if not formats.of(metadata.version).is_known:
        known = f"{formats.FIRST_VERSION} to {formats.LATEST_VERSION}"
        raise DecodeError(f"unsupported state version {metadata.version}, expected {known}")
    layout = StateLayout(tuple(TensorSpec(*t) for t in metadata.tensors), metadata.aliases)
    layout.validate()
    if isinstance(metadata, _MetadataV2):
        digests = tuple(bytes.fromhex(digest) for digest, _ in metadata.initial)
        if len(digests) != len(layout.tensors) or any(len(digest) != 32 for digest in digests):
            raise DecodeError("the metadata does not have one digest for each tensor")
        pairs = zip(layout.tensors, metadata.initial, strict=True)
        stored = {spec.name for spec, (_, frozen) in pairs if not frozen}
        layout = replace(layout, initial_digests=digests, format_version=metadata.version)
        layout = layout.select(stored)
    statistics = RoundStatistics()
    if isinstance(metadata, _MetadataV3):
        layout = replace(layout, local=metadata.local)
        stored_as = statistics_type(layout)
        statistics = wire.decode(metadata.statistics, stored_as, limit=len(text)).current()
    membership = bytes.fromhex(metadata.membership)
    credit = bytes.fromhex(metadata.credit)
    averages = metadata.averages if isinstance(metadata, _MetadataV8) else ()
    if [*averages] != sorted(dict(averages).items()):
        raise DecodeError("the averages are not in strictly ascending order")
    return StateHeader(layout, metadata.counters, membership, credit, statistics, dict(averages))

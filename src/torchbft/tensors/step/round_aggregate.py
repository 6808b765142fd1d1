"""All that a round's updates contribute to the next state, and its encoding for light members.

The encoding is a 4-byte little-endian length, a wire header of that length, and these sections,
whose lengths follow from the header and the state before the round:

1. The pseudo-gradient, and then each vector of the rule's state, rounded (see ``rounding``).
2. The change of the followers, rounded.
3. One bit per row of the model, set if the row is rare.
4. The float buffers and the integer buffers that move, as little-endian float32 and int64.
5. The decays of the moving averages, if the run has any. They state their own length.

Shape suffixes: P columns, R rows of the model.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from itertools import accumulate
from typing import Annotated

import msgspec
import numpy as np
import torch
from torch import Tensor

from torchbft.primitives import wire
from torchbft.primitives.digests import Buffer
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import MAX_CONTRIBUTORS
from torchbft.primitives.telemetry import Symptom
from torchbft.tensors.compression import BaseCodec
from torchbft.tensors.compression.mask import MaskCodec, PartColumns
from torchbft.tensors.decays import Decay, decode_decays, encode_decays
from torchbft.tensors.exact import Array
from torchbft.tensors.files.state_file import MAX_RULE_TENSORS, EarlierStatistics, RoundStatistics
from torchbft.tensors.layout import StateLayout
from torchbft.tensors.matrix.columns import Columns
from torchbft.tensors.state import AgreedState
from torchbft.tensors.step.outer_step import Aggregate
from torchbft.tensors.step.reversal import RoundSample
from torchbft.tensors.step.rounding import read_rounded, rounded_bytes, write_rounded
from torchbft.tensors.step.track_record import rounded_standings, symptoms

MAX_HEADER_BYTES = 128 * 1024
"""Enough for the most tensors, and for the most members with the longest names."""

_STILL, _MOVES, _FOLLOWS = range(3)


@dataclass(frozen=True)
class Advanced:
    """How the rule treated each peer's update. For reporting only; not part of the state.

    Attributes:
        weights: Each update's effective share of the aggregate.
        refused_by_norm: Peers whose update was dropped for being too far from the median.
        norms: The Euclidean norm of each update.
        symptoms: What the track record finds wrong after the round.
        standings: Each member's standing in the track record, rounded.
        sample: For a comparison with the next round, if this member has read the updates.
    """

    weights: Mapping[PeerId, float]
    refused_by_norm: tuple[PeerId, ...]
    norms: Mapping[PeerId, float]
    symptoms: tuple[Symptom, ...] = ()
    standings: Mapping[str, float] = field(default_factory=dict)
    sample: RoundSample | None = field(default=None, compare=False, repr=False)


@dataclass(frozen=True, eq=False)
class RoundAggregate:
    """The result of aggregating a round, before the outer step.

    Attributes:
        moving: Stores the trained parameters and the buffers that move.
        parameters: The aggregate of those parameters.
        followers: The pooled change of the followers that move, if any do.
        buffers: Stores those buffers, pooled.
        decays: What the round does to each moving average.
    """

    moving: StateLayout
    parameters: Aggregate
    followers: tuple[Columns, Tensor] | None
    buffers: AgreedState
    statistics: RoundStatistics
    advanced: Advanced
    decays: tuple[Decay, ...] = ()


def moving_buffers(state: AgreedState, moving: StateLayout) -> AgreedState:
    """Return a state that stores only the buffers that move, with their old values."""
    return state.select({spec.name for spec in moving.tensors if spec.kind != "parameter"})


class _EarlierHeader(wire.Wire, frozen=True):
    """``motions`` has a byte per tensor. A member has its weight, its norm and its rejection."""

    motions: bytes
    part: wire.Count
    statistics: EarlierStatistics
    rule_keys: Annotated[tuple[str, ...], msgspec.Meta(max_length=MAX_RULE_TENSORS)]
    members: Annotated[
        tuple[tuple[wire.Name, float, float, bool], ...], msgspec.Meta(max_length=MAX_CONTRIBUTORS)
    ]


class _Header(_EarlierHeader, frozen=True):
    statistics: RoundStatistics


@dataclass(frozen=True)
class AggregateCodec:
    """Encodes a ``RoundAggregate``. Every member steps with the decoded one, so all get one state.

    Attributes:
        bits: The bits per value, 4 or 8.
        codec: The codec of the updates.
    """

    bits: int
    codec: BaseCodec

    def encode(self, aggregate: RoundAggregate) -> memoryview:
        """Return the encoding, which is bitwise identical on every CPU."""
        parameters = aggregate.parameters
        advanced = aggregate.advanced
        followers = aggregate.followers
        motions = dict.fromkeys(aggregate.moving.specs, _STILL)
        motions |= dict.fromkeys(aggregate.moving.slices, _MOVES)
        motions |= dict.fromkeys(followers[0].places if followers else (), _FOLLOWS)
        members = tuple(
            (peer, float(weight), float(advanced.norms[peer]), peer in advanced.refused_by_norm)
            for peer, weight in advanced.weights.items()
        )
        columns = parameters.columns
        keys = tuple(parameters.rule_state)
        part = columns.part if isinstance(columns, PartColumns) else 0
        statistics = aggregate.statistics.stored(aggregate.moving)
        head = wire.encode(_EarlierHeader(bytes(motions.values()), part, statistics, keys, members))
        vectors = [(columns, x) for x in (parameters.gradient_P, *parameters.rule_state.values())]
        vectors += [followers] if followers else []
        rest = (
            np.packbits(parameters.rare_R).tobytes()
            + aggregate.buffers.float_buffers_B.numpy().astype("<f4").tobytes()
            + aggregate.buffers.int_buffers_I.numpy().astype("<i8").tobytes()
            + encode_decays(aggregate.decays)
        )
        sizes = [4 + len(head), *(rounded_bytes(own, self.bits) for own, _ in vectors), len(rest)]
        data = np.empty(sum(sizes), np.uint8)
        first, *middle, last = _sections(data, sizes)
        first[:] = np.frombuffer(len(head).to_bytes(4, "little") + head, np.uint8)
        for (own, values_P), section in zip(vectors, middle, strict=True):
            write_rounded(values_P, own, self.bits, section)
        last[:] = np.frombuffer(rest, np.uint8)
        return data.data

    def decode(self, encoded: Buffer, state: AgreedState) -> RoundAggregate:
        """Decode the aggregate of the round that began with ``state``.

        Raises:
            DecodeError: The bytes are not an aggregate for this model.
        """
        data = np.frombuffer(encoded, np.uint8)
        layout = state.layout
        length = int.from_bytes(data[:4].tobytes(), "little")
        kind = _Header if layout.format.has_track_record else _EarlierHeader
        header = wire.decode(data[4 : 4 + length].data, kind, limit=MAX_HEADER_BYTES)
        statistics = header.statistics.current()
        moving, following = _selections(header, layout)
        columns = self._columns(moving, header.part)
        others = self._columns(following, header.part)
        buffers = moving_buffers(state, moving)
        sizes = [
            4 + length,
            *[rounded_bytes(columns, self.bits)] * (1 + len(header.rule_keys)),
            rounded_bytes(others, self.bits),
            -(-layout.row_count // 8),
            4 * buffers.layout.float_buffer_count,
            8 * buffers.layout.int_buffer_count,
        ]
        rest = data[sum(sizes) :].data
        decays = decode_decays(rest) if len(rest) and layout.format.has_averages else ()
        sizes.append(len(encode_decays(decays)))
        if len(data) != sum(sizes):
            raise DecodeError(f"the aggregate has {len(data)} bytes, expected {sum(sizes)}")
        _, *vectors, change, rare, floats, integers, _ = _sections(data, sizes)
        gradient_P, *history = (read_rounded(section, columns, self.bits) for section in vectors)
        rare_R = np.unpackbits(rare, count=layout.row_count).astype(np.bool_)
        rule_state = dict(zip(header.rule_keys, history, strict=True))
        return RoundAggregate(
            moving,
            Aggregate(columns, gradient_P, statistics.agreement, rare_R, rule_state),
            (others, read_rounded(change, others, self.bits)) if following.tensors else None,
            replace(
                buffers,
                float_buffers_B=torch.from_numpy(floats.view("<f4").astype(np.float32)),
                int_buffers_I=torch.from_numpy(integers.view("<i8").astype(np.int64)),
            ),
            statistics,
            Advanced(
                {PeerId(name): weight for name, weight, _, _ in header.members},
                tuple(PeerId(name) for name, _, _, is_rejected in header.members if is_rejected),
                {PeerId(name): norm for name, _, norm, _ in header.members},
                (*symptoms(statistics.records),),
                rounded_standings(statistics.records),
            ),
            decays,
        )

    def _columns(self, layout: StateLayout, part: int) -> Columns:
        codec = self.codec
        if part >= (codec.parts if isinstance(codec, MaskCodec) else 1):
            raise DecodeError(f"the aggregate holds part {part}, which the codec does not have")
        return PartColumns(codec, layout, part) if isinstance(codec, MaskCodec) else Columns(layout)


def _selections(header: _EarlierHeader, layout: StateLayout) -> tuple[StateLayout, StateLayout]:
    """Return the layouts of the tensors that move, and of the followers that do."""
    if len(header.motions) != len(layout.specs):
        raise DecodeError(
            f"the aggregate has {len(header.motions)} tensors, not {len(layout.specs)}"
        )
    pairs = list(zip(layout.all_tensors, header.motions, strict=True))
    if any(motion > (_FOLLOWS if x.kind == "parameter" else _MOVES) for x, motion in pairs):
        raise DecodeError("the aggregate changes a tensor in an unknown way")
    moving = layout.select({spec.name for spec, motion in pairs if motion == _MOVES})
    return moving, layout.select({spec.name for spec, motion in pairs if motion == _FOLLOWS})


def _sections(data: Array, sizes: list[int]) -> list[Array]:
    return np.split(data, list(accumulate(sizes[:-1])))

"""Valid payloads of ``mask`` and ``sparseloco``, and the checks that the fuzzers apply to any.

Shape suffix: D parameter values.
"""

from __future__ import annotations

import struct
from functools import cache

import numpy as np
import torch
from torch import Tensor, nn

from torchbft import robust
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.ids import PeerId
from torchbft.tensors.advance import LedgerFields, advance
from torchbft.tensors.compression import get_codec, mask, wire
from torchbft.tensors.compression.lowbit import LowBitReader
from torchbft.tensors.layout import StateLayout
from torchbft.tensors.outer import OuterSGD
from torchbft.tensors.state import AgreedState
from torchbft.tensors.update import Update, update_error

NAMES = (
    "mask:parts=3,bits=2,dense=8",
    "mask:parts=2,bits=1,dense=0",
    "sparseloco:chunk=64,k=5,bits=2,dense=8",
    "sparseloco:chunk=4096,k=64,bits=1,dense=0",
)
SECTION_LENGTH_OFFSET = 24


def _model() -> nn.Module:
    """A tensor of several groups and chunks, small tensors, an empty one, and both buffer kinds."""
    model = nn.Sequential(nn.Linear(115, 7), nn.BatchNorm1d(7))
    model.empty = nn.Parameter(torch.zeros(0))
    nn.init.zeros_(model[0].weight), nn.init.zeros_(model[0].bias)
    return model


STATE = AgreedState.initial(_model())
LAYOUTS = (
    STATE.layout,
    STATE.layout.select(set(STATE.layout.specs) - {"0.bias", "1.weight"}),
    STATE.layout.select(set()),
)
"""What an update may contain: every tensor, some, or none."""


def update_of(values_D: Tensor, layout: StateLayout = STATE.layout) -> Update:
    ones = torch.ones(layout.float_buffer_count)
    return Update(values_D, ones, torch.ones(layout.int_buffer_count, dtype=torch.int64), layout)


@cache
def valid_payload(name: str, layout: int = 0, seed: int = 0) -> bytes:
    """Return the payload of heavy-tailed values for ``LAYOUTS[layout]``."""
    size, generator = LAYOUTS[layout].parameter_count, torch.Generator().manual_seed(seed)
    values_D = torch.randn(size, generator=generator) ** 5
    return get_codec(name).encode(update_of(values_D, LAYOUTS[layout]))[0]


def section_of(payload: bytes, layout: StateLayout) -> bytes:
    (length,) = struct.unpack_from("<Q", payload, SECTION_LENGTH_OFFSET)
    return payload[wire.head_bytes(layout) :][:length]


def framed(name: str, section: bytes, update: Update) -> bytes:
    """Return a payload with a correct header and buffers around any parameter section."""
    head = wire.encode_head(get_codec(name).header_fields, len(section), update)
    buffers = update.float_buffers_B, update.int_buffers_I
    return head + section + b"".join(each.numpy().tobytes() for each in buffers)


def read_checked(name: str, payload: bytes) -> LowBitReader | None:
    """Return the reader of a payload, or None if the decoder raises ``DecodeError``.

    Asserts that an accepted payload holds a valid update and is its own canonical encoding.
    """
    with np.errstate(all="raise"):
        try:
            reader = get_codec(name).read(payload, STATE.layout)
        except DecodeError:
            return None
        update = reader.update()
    assert update_error(update, STATE.layout) is None
    assert framed(name, encode_section(reader), update) == payload
    return reader


def check_influence(name: str, reader: LowBitReader) -> None:
    """Assert that beside three honest payloads, this one cannot move the state far."""
    codec = get_codec(name)
    honest = [codec.read(valid_payload(name, seed=seed), STATE.layout) for seed in (1, 2, 3)]
    rule = "norm_scaling+min_covariance" if codec.robust_compatible else "norm_clipping+mean"
    after, _ = advance(
        STATE,
        [(PeerId(f"peer-{index}"), each) for index, each in enumerate([reader, *honest])],
        rule=robust.get(rule),
        f=1,
        outer=OuterSGD(1.0),
        ledger=LedgerFields(1, 1, 0, 0, bytes(32), bytes(32)),
    )
    limit = torch.cat([each.update().parameters_D for each in honest]).norm()
    assert (after.parameters_D - STATE.parameters_D).norm() <= limit


def encode_section(reader: LowBitReader) -> bytes:
    """Return the canonical parameter section of a reader's decoded values."""
    if isinstance(reader.codec, mask.MaskCodec):
        return mask._encode_section(reader.part, reader.levels, reader.codec.bits)
    return reader.codec._section(reader._positions_M, reader.levels, reader.layout, 0)

"""A trainer's block-wise encoding has the bytes and the residual of ``codec.encode``."""

from dataclasses import replace

import numpy as np
import pytest
import torch

from torchbft.pytorch.round.encoding.encoder import UpdateEncoder
from torchbft.pytorch.sharding import box
from torchbft.pytorch.sharding.ranks import Ranks
from torchbft.tensors.compression import get_codec
from torchbft.tensors.layout import StateLayout, TensorSpec
from torchbft.tensors.matrix.idle_rows import with_idle_rows
from torchbft.tensors.update import Update

SHAPES = {"a": (37, 301), "b": (5,), "c": (0, 3), "d": (), "e": (3, 7, 257)}
SPECS = tuple(TensorSpec(name, shape, "float32", "parameter") for name, shape in SHAPES.items())
LAYOUT = StateLayout(SPECS, initial_digests=(bytes(32),) * len(SPECS), format_version=3)
CODECS = [
    *("mask:parts=4", "mask:parts=3,bits=2,dense=0", "mask:parts=1", "sparseloco:chunk=64,k=4"),
    *("float32", "bfloat16", "int8", "compact", "topk:100:7:int8"),
]
NO_BUFFERS = torch.zeros(0), torch.zeros(0, dtype=torch.int64)


def encoded(codec, layout, values_D, turn):
    ranks, total_D = Ranks(), values_D.clone()
    splits = dict(zip(SHAPES, ranks.splits([*map(torch.empty, SHAPES.values())]), strict=True))
    totals = {name: total_D[place] for name, place in layout.slices.items()}
    payload, fault = UpdateEncoder(codec, ranks, splits, None).encode(layout, {}, totals, turn)
    return bytes(payload), total_D, fault


@pytest.mark.covering
@pytest.mark.parametrize("has_idle_rows", [False, True])
@pytest.mark.parametrize("name", CODECS)
def test_bytes_and_residual_are_the_codecs(name, has_idle_rows, monkeypatch):
    monkeypatch.setattr(box, "CPU_BLOCK_VALUES", 1024)
    codec, rng = get_codec(name), torch.Generator().manual_seed(0)
    idle_R = np.random.default_rng(0).random(LAYOUT.row_count) < 0.4 * has_idle_rows
    layout = with_idle_rows(LAYOUT, idle_R)
    for turn, scale in enumerate((1.0, 1e-20, 1e-31, 1e-40, 1e30, 0.0, 1e-3)):
        values_D = torch.randn(layout.parameter_count, generator=rng) * scale
        values_D[torch.rand(len(values_D), generator=rng) < 0.2] = 0.0
        values_D += 0.0
        expected, pending = codec.encode(Update(values_D, *NO_BUFFERS, layout), turn=turn)
        payload, total_D, fault = encoded(codec, layout, values_D, turn)
        assert (payload, fault) == (expected, "")
        residual_D = values_D if codec.lossless else pending.settled(True).values_D
        assert torch.equal(total_D.view(torch.int32), residual_D.view(torch.int32))
        assert not scale or scale < 1e-30 or encoded(codec, layout, -values_D, turn)[0] != expected


@pytest.mark.parametrize("value", [torch.nan, -torch.inf])
@pytest.mark.parametrize("name", CODECS)
def test_one_non_finite_value_is_a_fault(name, value):
    values_D = torch.ones(LAYOUT.parameter_count)
    values_D[4321] = value
    payload, _, fault = encoded(get_codec(name), replace(LAYOUT), values_D, 0)
    assert not payload
    assert fault

"""The codec compact: its rounding, what it leaves out, and what its decoder rejects."""

import math
import random
from dataclasses import replace

import numpy as np
import pytest
import torch

from kernel_selection import use_kernels
from torchbft.primitives.errors import ConfigError, DecodeError
from torchbft.pytorch.solo import local_run
from torchbft.runfile.new_run import RunSettings
from torchbft.tensors import kernels
from torchbft.tensors.compression import compact, get_codec, wire
from torchbft.tensors.layout import StateLayout, TensorSpec
from torchbft.tensors.matrix.idle_rows import with_idle_rows
from torchbft.tensors.pipeline import UpdatePipeline
from torchbft.tensors.update import Update

CODEC = get_codec("compact")
NO_BUFFERS = torch.zeros(0), torch.zeros(0, dtype=torch.int64)


def layout_of(*shapes):
    specs = tuple(TensorSpec(str(i), x, "float32", "parameter") for i, x in enumerate(shapes))
    return StateLayout(specs, initial_digests=(bytes(32),) * len(specs), format_version=5)


def encode(values_D, layout):
    return CODEC.encode(Update(values_D, *NO_BUFFERS, layout))[0]


def naive_rounding(block):
    largest = float(block.abs().max())
    exponent = math.ceil(math.log2(largest / 127)) if largest else -126
    step = 2.0**exponent
    return ((block.double() / step).round() * step).float() * (exponent > -126)


@pytest.mark.parametrize("level", [None, *kernels.built()])
def test_any_span_reads_as_the_rounded_blocks(level, monkeypatch):
    monkeypatch.setattr(compact, "_INDEXED_BLOCKS", 7)
    monkeypatch.setattr(compact, "BLOCK_VALUES", 512)
    rng = random.Random(0)
    torch.manual_seed(0)
    layout = layout_of((37, 301), (5,), (0, 3), (), (2, 128), (3, 7, 257))
    tensors = [torch.randn(spec.size) for spec in layout.tensors if spec.size]
    sizes = (0.0, 1e-42, 1e-36, 1e-3, 1.0, 1e37)
    blocks = [block * rng.choice(sizes) for each in tensors for block in each.split(128)]
    expected_D = torch.cat([*map(naive_rounding, blocks)])
    with use_kernels(level):
        reader = CODEC.read(encode(torch.cat(blocks), layout), layout)
        assert torch.equal(reader.update().parameters_D, expected_D)
        for _ in range(50):
            span = slice(*sorted(rng.sample(range(len(expected_D) + 1), 2)))
            assert torch.equal(reader.read("parameter", span), expected_D[span])


@pytest.mark.parametrize(("width", "omitted"), [(256, 2), (160, 0)])
def test_only_idle_blocks_that_hardly_changed_are_left_out(width, omitted):
    layout = with_idle_rows(layout_of((5, width)), np.array([0, 1, 0, 1, 0], bool))
    values_D = torch.tensor([1.0, 0.01, 0.001, 0.001, 0.001]).repeat_interleave(width)
    if not omitted:  # the idle row shares each of its blocks with a used one
        layout = with_idle_rows(layout, np.array([0, 0, 1, 0, 0], bool))
    payload = encode(values_D, layout)
    assert len(payload) == CODEC.payload_bytes(layout) - 128 * omitted
    assert (CODEC.decode(payload, layout).parameters_D == 0).sum() == 128 * omitted


@pytest.mark.parametrize("level", [None, *kernels.built()])
@pytest.mark.parametrize("value", [math.nan, -math.inf, 3.4e38])
def test_a_value_without_a_code_is_rejected(value, level):
    layout = layout_of((2,))
    with use_kernels(level), pytest.raises(DecodeError) as raised:
        CODEC.decode(encode(torch.tensor([1.0, value]), layout), layout)
    assert raised.value.code == "payload-invalid-values"


def test_a_changed_payload_is_rejected_unless_it_is_canonical():
    layout = layout_of((130,), (3,), (2,))
    payload = encode(torch.tensor([*range(130), 0, 0, 0, 1, 0.0]), layout)
    codes = set()
    for position in range(wire.head_bytes(layout), len(payload)):
        for byte in (0, 1, 128, 248):
            changed = bytearray(payload)
            changed[position] = byte
            try:
                assert CODEC.encode(CODEC.decode(changed, layout))[0] == changed
            except DecodeError as error:
                codes.add(error.code)
    assert codes == {"payload-wrong-size", "payload-not-canonical", "payload-invalid-values"}


def test_an_older_run_cannot_use_it():
    with pytest.raises(ConfigError) as raised:
        UpdatePipeline.from_run(local_run(4, version=4, aggregation={"codec": "compact"}))
    assert raised.value.code == "needs-version-5"


@pytest.mark.parametrize(
    "changes", [{}, {"plain_outer": True}, {"contribution": "gradient"}, {"codec": "float32"}]
)
def test_a_new_run_gets_it_unless_the_exact_values_matter(changes):
    other = local_run(4)
    run = replace(RunSettings(), **changes).draft("a", bytes(32), other.members, other.data)
    assert run.aggregation.codec == ("float32" if changes else "compact")


def test_idle_rows_before_the_first_used_one_are_left_out_too():
    layout = with_idle_rows(layout_of((3, 128)), np.array([1, 1, 0], bool))
    payload = encode(torch.tensor([0.001, 0.001, 1.0]).repeat_interleave(128), layout)
    assert len(payload) == CODEC.payload_bytes(layout) - 2 * 128

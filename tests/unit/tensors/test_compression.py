"""Codecs: names, sizes, precision against independent oracles, validation and error feedback."""

from __future__ import annotations

import re
import struct
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from checks import raises
from torchbft.primitives.errors import DecodeError, MisuseError, PreconditionError
from torchbft.pytorch.solo import local_run
from torchbft.tensors.compression import Residual, get_codec, max_payload_bytes
from torchbft.tensors.compression.presets import with_codec_preset
from torchbft.tensors.compression.quantiser import Int8Blocks
from torchbft.tensors.compression.wire import HEADER
from torchbft.tensors.state import StateLayout, TensorSpec
from torchbft.tensors.update import (
    NEGATIVE_VARIANCE,
    NON_FINITE_BUFFERS,
    NON_FINITE_PARAMETERS,
    Update,
)

NAMES = ["float32", "bfloat16", "int8", "topk:64:5", "topk:64:5:float32", "topk:64:5:int8"]


def layout_of(size: int) -> StateLayout:
    return StateLayout((TensorSpec("w", (size,), "float32", "parameter"),))


def update_of(values: Tensor) -> Update:
    return Update(values, torch.zeros(0), torch.zeros(0, dtype=torch.int64))


def noise(size: int, seed: int = 0) -> Tensor:
    return torch.randn(size, generator=torch.Generator().manual_seed(seed)) * 0.01


def through(name: str, values: Tensor) -> Tensor:
    codec, layout = get_codec(name), layout_of(len(values))
    return codec.decode(codec.encode(update_of(values))[0], layout).parameters_D


def encoded(name: str, values: Tensor) -> bytearray:
    return bytearray(get_codec(name).encode(update_of(values))[0])


def rejection(name: str, payload: bytes | bytearray, size: int) -> DecodeError:
    with pytest.raises(DecodeError) as caught:
        get_codec(name).decode(payload, layout_of(size))
    return caught.value


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("size", [0, 1, 63, 64, 65, 256, 300, 1000])
def test_payloads_decode_canonically_within_their_bound(name: str, size: int) -> None:
    codec, layout = get_codec(name), layout_of(size)
    payload, pending = codec.encode(update_of(noise(size)))
    assert len(payload) <= max_payload_bytes(layout, codec)
    decoded = codec.decode(memoryview(payload), layout)
    assert torch.equal(decoded.parameters_D, pending.sent_D)
    assert codec.encode(decoded)[0] == payload


@pytest.mark.parametrize("name", NAMES)
def test_a_full_payload_reaches_the_size_bound(name: str) -> None:
    codec = get_codec(name)
    payload, _ = codec.encode(update_of(torch.ones(128)))
    assert len(payload) == max_payload_bytes(layout_of(128), codec)


@pytest.mark.parametrize("name", NAMES)
def test_buffers_are_sent_unchanged(name: str) -> None:
    layout = StateLayout.from_module(nn.BatchNorm1d(3))
    update = Update(
        noise(6), torch.tensor([1e-30, -3.7, 1e9, 0.1, 2.0, 3e38]), torch.tensor([2**40])
    )
    codec = get_codec(name)
    decoded = codec.decode(codec.encode(update)[0], layout)
    assert torch.equal(decoded.float_buffers_B, update.float_buffers_B)
    assert torch.equal(decoded.int_buffers_I, update.int_buffers_I)


def test_float32_is_exact_to_the_bit() -> None:
    values = torch.tensor([0.0, 1e-45, -1e-38, 3.4e38, 1 / 3])
    assert through("float32", values).numpy().tobytes() == values.numpy().tobytes()


def test_bfloat16_rounds_to_nearest_even_like_torch() -> None:
    patterns = np.random.default_rng(1).integers(0, 2**32, 20_000, dtype=np.uint32)
    values = torch.from_numpy(patterns.view(np.float32))
    values = values[values.abs() < 3e38]
    expected = values.to(torch.bfloat16).to(torch.float32)
    assert torch.equal(through("bfloat16", values), expected)


def test_int8_error_is_at_most_half_a_step() -> None:
    values = noise(1000) * torch.logspace(-30, 30, 1000)
    decoded = through("int8", values)
    for start in range(0, 1000, 256):
        block, sent = values[start : start + 256].double(), decoded[start : start + 256].double()
        step = 2.0 ** np.ceil(np.log2(float(block.abs().max()) / 127))
        assert float((block - sent).abs().max()) <= step / 2


@pytest.mark.parametrize(
    ("value", "code", "scale"),
    [
        (127.0, 127, 126),
        (127.1, 64, 127),
        (128.0, 64, 127),
        (-127.0, -127, 126),
        (1.0, 64, 120),
        (127.75, 64, 127),
        (2.0**-126, 1, 0),
        (2.0**-128, 0, 0),
        (127 * 2.0**121, 127, 247),
        (0.0, 0, 0),
    ],
)
def test_int8_takes_the_smallest_scale_that_fits(value: float, code: int, scale: int) -> None:
    codes = Int8Blocks().codes(torch.tensor([[value, 0.0]]))
    assert codes.codes_RW.tolist() == [[code, 0]]
    assert codes.scales_R.tolist() == [scale]


def test_topk_selects_the_largest_and_breaks_ties_by_index() -> None:
    values = torch.tensor([1.0, -2.0, 2.0, 2.0, 0.5, 0.0, 3.0, 3.0])
    expected = [0.0, -2.0, 2.0, 0.0, 0.0, 0.0, 3.0, 3.0]
    assert through("topk:4:2:float32", values).tolist() == expected


def test_topk_agrees_with_a_sort() -> None:
    values = noise(4096 * 3 + 100)
    decoded = through("topk:4096:64:float32", values)
    for start in range(0, len(values), 4096):
        chunk, sent = values[start : start + 4096], decoded[start : start + 4096]
        kept = sorted(range(len(chunk)), key=lambda i: (-abs(float(chunk[i])), i))[:64]
        assert sent.nonzero().flatten().tolist() == sorted(kept)
        assert torch.equal(sent[kept], chunk[kept])


def test_topk_sends_no_zeros() -> None:
    values = torch.zeros(128)
    values[70] = 1.0
    payload = encoded("topk:64:5:int8", values)
    assert payload[HEADER.size :] == struct.pack("<HHBBHb", 0, 1, 0, 120, 6, 64)


@pytest.mark.covering(pairs=True)
@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("bad", [torch.nan, -torch.nan, torch.inf, -torch.inf])
@pytest.mark.parametrize("place", [0, 100, 257])
def test_non_finite_values_are_rejected_as_such(name: str, bad: float, place: int) -> None:
    values = noise(258)  # the last chunk of 64 has two values, fewer than k
    values[place] = bad
    assert rejection(name, encoded(name, values), 258).what == NON_FINITE_PARAMETERS


@pytest.mark.parametrize("name", ["bfloat16", "int8"])
def test_values_that_round_to_infinity_are_rejected(name: str) -> None:
    largest = float(np.finfo(np.float32).max)
    assert rejection(name, encoded(name, torch.tensor([largest])), 1).what == NON_FINITE_PARAMETERS


@pytest.mark.parametrize("name", NAMES)
def test_broken_headers_and_lengths_are_rejected(name: str) -> None:
    payload = bytes(encoded(name, noise(300)))
    for place in (0, 4, 5, 6, 7, 8, 12, 16, 24, 32, 40):
        broken = bytearray(payload)
        broken[place] ^= 1
        rejection(name, broken, 300)
    for length in (0, 1, 47, 48, len(payload) - 1):
        rejection(name, payload[:length], 300)
    assert rejection(name, payload + bytes(10_000), 300).code == "payload-too-large"
    rejection(name, payload, 301)
    rejection(name, payload, 299)


@pytest.mark.parametrize("length", [2**64 - 1, 2**63, 1200 + 2**32])
def test_lengths_that_overflow_are_rejected(length: int) -> None:
    payload = encoded("float32", noise(300))
    payload[24:32] = struct.pack("<Q", length)
    rejection("float32", payload, 300)


def test_lengths_that_cancel_are_rejected() -> None:
    payload = encoded("float32", noise(300))
    payload[24:48] = struct.pack("<QQQ", 1200 - 8, 0, 8)
    assert rejection("float32", payload, 300).code == "payload-wrong-size"


def sparse(counts: list[int], indices: list[int], codes: list[float]) -> bytes:
    """Build a topk:64:5:float32 payload for 100 values (chunks of 64 and 36) field by field."""
    body = struct.pack(f"<{len(counts)}H", *counts) + struct.pack(f"<{len(indices)}H", *indices)
    body += struct.pack(f"<{len(codes)}f", *codes)
    return HEADER.pack(b"TBUP", 1, 1, 1, 0, 64, 5, 100, len(body), 0, 0) + body


def test_a_sparse_payload_built_from_the_specification_decodes() -> None:
    decoded = get_codec("topk:64:5:float32").decode(
        sparse([2, 1], [3, 63, 35], [1.0, 2.0, 3.0]), layout_of(100)
    )
    assert {i: v for i, v in enumerate(decoded.parameters_D.tolist()) if v} == {3: 1, 63: 2, 99: 3}


@pytest.mark.parametrize(
    ("payload", "code"),
    [
        (sparse([6, 0], [*range(6)], [1.0] * 6), "payload-not-canonical"),
        (sparse([2, 0], [3, 3], [1.0, 2.0]), "payload-not-canonical"),
        (sparse([2, 0], [4, 3], [1.0, 2.0]), "payload-not-canonical"),
        (sparse([1, 0], [64], [1.0]), "payload-bad-index"),
        (sparse([1, 0], [65535], [1.0]), "payload-bad-index"),
        (sparse([0, 1], [36], [1.0]), "payload-bad-index"),
        (sparse([1, 0], [3], [0.0]), "payload-not-canonical"),
        (sparse([1, 0], [3], [-0.0]), "payload-not-canonical"),
        (sparse([1, 0], [3], [1.0, 1.0]), "payload-wrong-size"),
        (sparse([2, 0], [3, 4], [1.0]), "payload-wrong-size"),
        (sparse([65535, 65535], [3], [1.0]), "payload-not-canonical"),
        (sparse([1], [], []), "payload-wrong-size"),
        (sparse([1, 0], [3], [float("nan")]), "payload-invalid-values"),
    ],
)
def test_invalid_sparse_payloads_are_rejected(payload: bytes, code: str) -> None:
    assert rejection("topk:64:5:float32", payload, 100).code == code


@pytest.mark.parametrize(
    ("scale", "codes", "code"),
    [
        (121, [32, 0], "payload-not-canonical"),
        (120, [-128, 0], "payload-not-canonical"),
        (1, [0, 0], "payload-not-canonical"),
        (248, [64, 0], "payload-invalid-values"),
        (255, [64, 0], "payload-invalid-values"),
    ],
)
def test_invalid_int8_payloads_are_rejected(scale: int, codes: list[int], code: str) -> None:
    payload = encoded("int8", torch.tensor([1.0, 0.0]))
    payload[HEADER.size :] = struct.pack("<Bbb", scale, *codes)
    assert rejection("int8", payload, 2).code == code


def test_invalid_buffers_are_rejected() -> None:
    layout, codec = StateLayout.from_module(nn.BatchNorm1d(1)), get_codec("float32")
    valid = Update(torch.zeros(2), torch.tensor([0.0, 1.0]), torch.tensor([1]))
    codec.decode(codec.encode(valid)[0], layout)
    for change, reason in (
        ({"float_buffers_B": torch.tensor([torch.nan, 1.0])}, NON_FINITE_BUFFERS),
        ({"float_buffers_B": torch.tensor([0.0, -1.0])}, NEGATIVE_VARIANCE),
    ):
        with raises(DecodeError, "payload-invalid-values") as caught:
            codec.decode(codec.encode(replace(valid, **change))[0], layout)
        caught.match(reason)


@pytest.mark.parametrize("rule", ["krum", "median", "arc+nnm+trimmed_mean", "mean"])
def test_sparse_codecs_are_rejected_with_robust_rules(rule: str) -> None:
    codec = get_codec("topk:4096:64")
    with raises(PreconditionError, "sparse-codec-not-robust") as caught:
        codec.check(rule, 1)
    caught.match("topk:4096:64")
    codec.check(rule, 0)
    codec.check("norm_clipping+mean", 2)
    for dense in ("float32", "bfloat16", "int8"):
        get_codec(dense).check(rule, 2)


@pytest.mark.parametrize(
    "name",
    ["", "gzip", "topk", "topk:64", "topk:0:0", "topk:64:65", "topk:65537:5", "topk:64:-1",
     "topk:64:5:int4", "topk:64:5:int8:x", "int8:64:5", "topk:06:5", "topk:64:٥",
     "topk:65536:65536"],
)  # fmt: skip
def test_invalid_codec_names_are_rejected(name: str) -> None:
    with pytest.raises(PreconditionError):
        get_codec(name)


@pytest.mark.parametrize("name", NAMES)
def test_error_feedback_loses_nothing(name: str) -> None:
    codec, residual = get_codec(name), Residual.zero(layout_of(300))
    decoded, intended = torch.zeros(300, dtype=torch.float64), torch.zeros(300, dtype=torch.float64)
    for seed in range(30):
        payload, pending = codec.encode(update_of(noise(300, seed)), residual)
        decoded += codec.decode(payload, layout_of(300)).parameters_D
        intended += noise(300, seed)
        residual = pending.settled(accepted=True)
        assert torch.allclose(decoded + residual.values_D, intended, atol=1e-6)


def test_a_rejected_payload_goes_back_into_the_residual() -> None:
    codec = get_codec("int8")
    update = update_of(noise(300))
    _, pending = codec.encode(update)
    assert torch.equal(pending.settled(accepted=False).values_D, update.parameters_D)
    assert not torch.equal(pending.settled(accepted=True).values_D, update.parameters_D)


def test_repeated_rejections_do_not_grow_the_residual() -> None:
    codec, residual = get_codec("topk:64:5"), Residual.zero(layout_of(300))
    update = update_of(torch.ones(300))
    for _ in range(20):
        _, pending = codec.encode(update, residual)
        residual = pending.settled(accepted=False)
        norm = float(residual.values_D.norm())
        assert norm == pytest.approx(float(update.parameters_D.norm()), rel=1e-5)


def test_a_diverged_update_does_not_corrupt_later_ones() -> None:
    values = noise(300)
    values[7] = torch.nan
    for name in NAMES:
        for accepted in (True, False):
            _, pending = get_codec(name).encode(update_of(values))
            assert not bool(pending.settled(accepted).values_D.any())


def test_a_residual_of_another_size_is_rejected() -> None:
    with pytest.raises(MisuseError):
        get_codec("int8").encode(update_of(noise(300)), Residual.zero(layout_of(299)))


GUIDE = Path(__file__).parents[3] / "docs" / "guides" / "compression.md"


def test_the_guides_example_runs() -> None:
    (code,) = re.findall(r"```python\n(.*?)```", GUIDE.read_text(), re.DOTALL)
    exec(compile(code, str(GUIDE), "exec"), {})


def test_the_guides_payload_sizes_match_the_codecs() -> None:
    rows = re.findall(r"^\| `(\S+)` \| ([\d.]+) \|", GUIDE.read_text(), re.MULTILINE)
    assert len(rows) == 8
    size = 1 << 24
    for name, bits in rows:
        run = local_run(4, training={"rounds": 100}, aggregation={"codec": name})
        written = with_codec_preset(run).aggregation.codec  # what --codec puts in the run file
        expected = 8 * get_codec(written).payload_bytes(layout_of(size)) / size
        assert float(bits) == round(expected, 2), name

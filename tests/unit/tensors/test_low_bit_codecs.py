"""The codecs mask and sparseloco: names, payloads, and how a round aggregates them."""

import dataclasses
import math
import struct

import numpy as np
import pytest
import torch
from msgspec.structs import replace
from torch import nn

from checks import raises
from kernel_selection import use_kernels
from lowbit_payloads import encode_section
from torchbft import robust
from torchbft.primitives.errors import ConfigError, DecodeError, MisuseError, PreconditionError
from torchbft.primitives.runspec import NEW_OUTER, Aggregation, Outer
from torchbft.pytorch.solo import local_run
from torchbft.tensors import kernels
from torchbft.tensors.advance import LedgerFields, advance
from torchbft.tensors.compression import Residual, get_codec, levels, rice
from torchbft.tensors.compression.lowbit import BLOCK_VALUES
from torchbft.tensors.compression.presets import ADAPTIVE_PRESETS, PRESETS, with_codec_preset
from torchbft.tensors.compression.wire import HEADER
from torchbft.tensors.layout import StateLayout, TensorSpec
from torchbft.tensors.outer import OuterSGD
from torchbft.tensors.pipeline import UpdatePipeline
from torchbft.tensors.state import AgreedState
from torchbft.tensors.update import Update

MASK = "mask:parts=5,bits=2,keep=1.0,decay=1.0,dense=256"
TOP_K = "sparseloco:chunk=512,k=16,bits=2,keep=0.0,decay=0.5,dense=256"
NAMES = [MASK, TOP_K, MASK.replace("bits=2", "bits=1"), TOP_K.replace("bits=2", "bits=1")]
CHUNKS = [(4096, 64), (1001, 7), (3, 2), (65_536, 1)]


def layout_of(*sizes):
    specs = (TensorSpec(f"t{i:03}", (n,), "float32", "parameter") for i, n in enumerate(sizes))
    return StateLayout(tuple(specs))


LAYOUT = layout_of(3003, 0, 7, 1400)
SIZE = LAYOUT.parameter_count


def update_of(values, layout=LAYOUT):
    return Update(values, torch.zeros(0), torch.zeros(0, dtype=torch.int64), layout)


def normal(seed, size=SIZE):
    return torch.randn(size, generator=torch.Generator().manual_seed(seed))


def sent(name, values, layout=LAYOUT, turn=0):
    codec = get_codec(name)
    return codec.decode(codec.encode(update_of(values, layout), turn=turn)[0], layout).parameters_D


def test_a_short_name_is_spelled_out_and_parses_to_the_same_codec():
    for short in ("mask", "sparseloco", "mask:keep=0.5,parts=6", "sparseloco:decay=1"):
        codec = get_codec(short)
        assert codec.name.count("=") == len(dataclasses.fields(codec))
        assert get_codec(codec.name) == codec
    assert [get_codec(name).name for name in NAMES] == NAMES


@pytest.mark.parametrize(
    "name",
    [
        *("mask:", "mask:parts=0", "mask:parts=257", "mask:bits=3", "mask:keep=nan", "mask:k=1"),
        *("mask:bits=1,bits=1", "mask:parts=2.5", "sparseloco:k=5000", "sparseloco:decay=-1"),
    ],
)
def test_invalid_parameters_are_rejected(name):
    with raises(PreconditionError, "invalid-codec-parameter"):
        get_codec(name)


def test_a_run_file_must_spell_the_codec_out_and_have_version_2():
    short = replace(local_run(4), aggregation=Aggregation(codec="mask"))
    with raises(ConfigError, "codec-not-spelled-out"):
        UpdatePipeline.from_run(short)
    assert UpdatePipeline.from_run(with_codec_preset(short)).codec.kind == "mask"
    with raises(ConfigError, "needs-version-2"):
        UpdatePipeline.from_run(replace(with_codec_preset(short), version=1))


def test_a_preset_replaces_only_default_settings():
    run = local_run(4, aggregation={"codec": "sparseloco"})
    assert run.outer == ADAPTIVE_PRESETS["sparseloco"][0]
    assert run.aggregation.rule == "norm_clipping+mean"
    own = replace(
        run, outer=Outer(learning_rate=0.1), aggregation=Aggregation(rule="krum", codec=TOP_K)
    )
    assert with_codec_preset(own) == own
    with raises(ConfigError, "sparse-codec-not-robust"):
        UpdatePipeline.from_run(own)
    assert local_run(4, aggregation={"codec": "int8"}).outer == NEW_OUTER


@pytest.mark.parametrize("kind", PRESETS)
def test_a_version_2_run_gets_the_released_presets(kind):
    run = local_run(4, version=2, aggregation={"codec": kind}, training={"rounds": 2})
    assert (run.outer, run.aggregation.codec) == (PRESETS[kind], get_codec(kind).name)


@pytest.mark.parametrize(("rounds", "parts"), [(1, 1), (3, 1), (4, 2), (7, 3), (400, 4)])
def test_a_short_run_gets_fewer_mask_parts_unless_they_are_given(rounds, parts):
    def codec(name):
        run = local_run(4, aggregation={"codec": name}, training={"rounds": rounds})
        assert run.outer.learning_rate <= get_codec(run.aggregation.codec).parts
        return get_codec(run.aggregation.codec)

    assert codec("mask").parts == codec("mask:keep=0.1").parts == parts
    assert (codec("mask:parts=9").parts, codec("mask:keep=0.1").keep) == (9, 0.1)


def test_the_parts_partition_large_tensors_and_all_include_small_ones():
    codec = get_codec(MASK)
    times = np.bincount(np.concatenate([codec.positions(LAYOUT, part) for part in range(5)]))
    assert times.tolist() == [1] * 3003 + [5] * 7 + [1] * 1400
    assert len(set(np.diff(codec.positions(LAYOUT, 0)[:600]))) == 9  # no fixed stride


def test_a_tensors_part_does_not_depend_on_the_other_tensors():
    codec = get_codec(MASK)
    alone = codec.positions(LAYOUT.select({"t003"}), 2)
    assert np.array_equal(codec.positions(LAYOUT, 2)[-len(alone) :], alone + 3010)


@pytest.mark.parametrize("bits", [1, 2])
def test_values_match_a_float64_least_squares_fit(bits):
    values = normal(0, 256) ** 3
    x = values.double()
    levels = x.sign() * (1 + 2 * ((x.abs() > 1.25 * x.abs().mean()) & (bits == 2)))
    expected = levels * (levels @ x) / (levels @ levels)
    got = sent(f"mask:bits={bits}", values, layout_of(256))
    torch.testing.assert_close(got.double(), expected, rtol=2**-7, atol=0)


@pytest.mark.parametrize("rounded", [False, True])
def test_top_k_matches_a_stable_sort(rounded):
    values = (normal(1) * 0.4).round() if rounded else normal(1)
    values[512:1020] = 0
    expected = set(range(3003, 3010))
    for start, stop in ((0, 3003), (3010, SIZE)):
        for at in range(start, stop, 512):
            chunk = values[at : min(at + 512, stop)].abs()
            order = chunk.sort(descending=True, stable=True).indices[: math.ceil(len(chunk) / 32)]
            expected |= {at + int(i) for i in order if chunk[i]}
    codec = get_codec(TOP_K)
    reader = codec.read(codec.encode(update_of(values))[0], LAYOUT)
    assert reader.positions().tolist() == sorted(expected)


@pytest.mark.parametrize("name", [MASK, *(f"sparseloco:chunk={c},k={k}" for c, k in CHUNKS)])
def test_the_kernels_encode_like_the_reference_at_every_simd_level(name):
    if not kernels.built():
        pytest.skip("the extension was not built")
    codec, layout = get_codec(name), layout_of(BLOCK_VALUES + 70_001, 300)
    values, before = normal(5, layout.parameter_count), normal(6, layout.parameter_count) ** 3
    for vector in (values, before):
        vector[:9000] = (vector[:9000] * 0.3).round()  # ties, and zeros of both signs
        vector[9000:19000] *= 2.0**-103
        vector[19000:29000] *= 2.0**-135
    results = set()
    for chosen in (None, *kernels.built()):
        with use_kernels(chosen):
            payload, pending = codec.encode(update_of(values, layout), Residual(before), turn=3)
            overflowing = torch.full_like(values, 3e38)
            invalid, _ = codec.encode(update_of(overflowing, layout), Residual(overflowing))
        results.add((payload, invalid, pending.unsent_D.numpy().tobytes()))
    assert len(results) == 1
    sent_D = codec.decode(payload, layout).parameters_D
    assert torch.equal(pending.unsent_D, before * codec.decay + values - sent_D)


@pytest.mark.parametrize("name", NAMES)
def test_the_residual_is_what_was_not_sent(name):
    codec, before = get_codec(name), Residual(normal(2))
    payload, pending = codec.encode(update_of(normal(3)), before, turn=7)
    total = normal(2) * codec.decay + normal(3)
    after = pending.settled(True).values_D
    assert torch.equal(after, total - codec.decode(payload, LAYOUT).parameters_D)
    assert after.norm() < total.norm()
    assert torch.equal(pending.settled(False, again=True).values_D, normal(2))


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("value", [0.0, -0.0, 1e-45, -1e-38, 2.0**-100, -1.5, 3.4e38])
def test_constant_tensors_of_any_magnitude_give_valid_payloads(name, value):
    codec = get_codec(name)
    payload, pending = codec.encode(update_of(torch.full((SIZE,), value)), turn=4)
    reader = codec.read(payload, LAYOUT)
    expected = 0.0 if abs(value) < 2.0**-100 else min(value, 2.0**120)
    assert reader.update().parameters_D[reader.positions()].unique().tolist() == [expected]
    assert encode_section(reader) == payload[HEADER.size :]
    assert len(payload) <= codec.max_bytes(LAYOUT)
    assert pending.settled(True).values_D.isfinite().all()


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("sizes", [(), (0,), (1,), (257,)])
def test_empty_and_tiny_models_round_trip(name, sizes):
    values = sent(name, torch.ones(sum(sizes)), layout_of(*sizes))
    assert len(values) == sum(sizes)
    assert values.any() == any(sizes)


@pytest.mark.parametrize("name", [MASK, TOP_K])
@pytest.mark.parametrize("bad", [math.nan, math.inf])
def test_a_non_finite_value_invalidates_the_payload_even_if_it_is_not_due(name, bad):
    values = normal(0)
    values[3002] = bad
    with raises(DecodeError, "payload-invalid-values"):
        sent(name, values)


def test_an_update_without_a_layout_is_rejected():
    with raises(MisuseError, "invalid-update"):
        get_codec(MASK).encode(update_of(normal(0), None))


@pytest.mark.parametrize("name", NAMES)
def test_every_changed_bit_is_rejected_or_decodes_to_another_update(name):
    codec, layout = get_codec(name), layout_of(3, 300)
    values = normal(4, 303) ** 3
    payload = codec.encode(update_of(values, layout))[0]
    seen = {codec.decode(payload, layout).parameters_D.numpy().tobytes()}
    for bit in range(8 * len(payload)):
        changed = bytearray(payload)
        changed[bit // 8] ^= 1 << bit % 8
        try:
            reader = codec.read(changed, layout)
        except DecodeError:
            continue
        decoded = reader.update().parameters_D
        assert encode_section(reader) == changed[HEADER.size :]
        assert decoded.isfinite().all()
        assert decoded.numpy().tobytes() not in seen
        seen.add(decoded.numpy().tobytes())
    assert len(seen) > 20


@pytest.mark.parametrize(
    ("section", "code"),
    [
        (struct.pack("<BHBB", 5, 0x3F80, 0, 0), "payload-bad-index"),
        (struct.pack("<BHBB", 0, 0x3F80, 0, 0b111), "payload-not-canonical"),
        (struct.pack("<BHBB", 0, 0x3F80, 0b1000, 0), "payload-not-canonical"),
        (struct.pack("<BHBB", 0, 0, 1, 0), "payload-not-canonical"),
        (struct.pack("<BHBB", 0, 0xBF80, 0, 0), "payload-not-canonical"),
        (struct.pack("<BHBB", 0, 0x7B81, 0, 0), "payload-not-canonical"),
        (struct.pack("<BHBB", 0, 0x0001, 0, 0), "payload-not-canonical"),
    ],
)
def test_a_mask_section_has_one_valid_form(section, code):
    codec, layout = get_codec(MASK), layout_of(3)
    head = codec.encode(update_of(torch.ones(3), layout))[0][: HEADER.size]
    valid = codec.decode(head + struct.pack("<BHBB", 0, 0x3F80, 0b001, 0b010), layout)
    assert valid.parameters_D.tolist() == [-1.0, 3.0, 1.0]
    with raises(DecodeError, code):
        codec.decode(head + section, layout)


def test_a_chunk_with_more_than_k_indices_is_rejected():
    layout, values = layout_of(4096), torch.zeros(4096)
    values[:17] = 1
    payload = bytearray(
        get_codec(TOP_K.replace("k=16", "k=17")).encode(update_of(values, layout))[0]
    )
    payload[12] = 16
    with raises(DecodeError, "payload-not-canonical"):
        get_codec(TOP_K).decode(payload, layout)


def test_rice_codes_round_trip_within_their_bound():
    generator = np.random.default_rng(0)
    for universe in (1, 9, 64, 5000):
        for count in {0, 1, universe // 64, universe // 2, universe}:
            random = np.sort(generator.choice(universe, count, replace=False))
            for positions in (random, np.arange(count), np.arange(universe - count, universe)):
                code = rice.encode(positions, universe)
                assert len(code) <= rice.max_bytes(count, universe)
                assert np.array_equal(rice.decode(memoryview(code), count, universe), positions)


@pytest.mark.parametrize(("name", "ratio"), [("mask", 150), ("sparseloco", 220)])
def test_default_payloads_of_a_transformer_with_a_million_parameters_are_small(name, ratio):
    d = 144
    block = (3 * d * d, 3 * d, d * d, d, 4 * d * d, 4 * d, 4 * d * d, d, d, d, d, d)
    layout = layout_of(96 * d, 64 * d, *block * 4, d, d)
    payload, _ = get_codec(name).encode(update_of(normal(0, layout.parameter_count), layout))
    assert layout.parameter_count > 1e6
    assert 4 * layout.parameter_count / len(payload) >= ratio


@pytest.fixture(scope="module")
def state():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(64, 50), nn.Linear(50, 20, bias=False))
    return AgreedState.initial(model, version=2)


def step(state, readers, f, rule="median", outer=OuterSGD(1.0)):  # noqa: B008
    ledger = LedgerFields(state.round + 1, state.inner_step + 3, 0, 0, bytes(32), bytes(32))
    updates = [(f"p{index}", reader) for index, reader in enumerate(readers)]
    return advance(state, updates, rule=robust.get(rule), f=f, outer=outer, ledger=ledger)[0]


def readers_of(name, state, *, turns=(0,) * 5, omit=()):
    """Five updates of different magnitudes. The last is large on one group; some omit a tensor."""
    codec, found = get_codec(name), []
    for index, turn in enumerate(turns):
        layout = state.layout.select({"0.bias", "1.weight"}) if index in omit else state.layout
        values = normal(index, layout.parameter_count) * (1 + index)
        values[-900:] *= 1e6 if index == 4 else 1
        found.append(
            codec.read(codec.encode(update_of(values, layout), turn=turn)[0], state.layout)
        )
    return found


def dense_rows(readers, layout):
    updates = (reader.update() for reader in readers)
    return torch.stack([layout.realign(u.parameters_D, u.layout) for u in updates]).double()


@pytest.mark.parametrize("omit", [(), (1,)])
def test_mask_groups_are_rescaled_to_the_median_norm_before_the_rule(state, omit):
    readers = readers_of(MASK, state, omit=omit)
    rows, positions = dense_rows(readers, state.layout), torch.from_numpy(readers[0].positions())
    for _, place in state.layout.group("parameter"):
        for group in positions[(positions >= place.start) & (positions < place.stop)].split(256):
            norms = rows[:, group].norm(dim=1, keepdim=True)
            rows[:, group] *= (norms.median() / norms).clamp(max=32)
    moved = state.parameters_D - step(state, readers, 1).parameters_D
    torch.testing.assert_close(moved, rows.median(dim=0).values.float())


@pytest.mark.parametrize("name", [MASK, TOP_K])
def test_without_faults_nothing_is_rescaled(state, name):
    readers = readers_of(name, state)[:4]
    moved = state.parameters_D - step(state, readers, 0, "mean").parameters_D
    torch.testing.assert_close(moved, dense_rows(readers, state.layout).mean(dim=0).float())


def test_only_the_part_that_is_due_moves_with_its_momentum_and_rule_state(state):
    size = state.layout.parameter_count
    history = dict.fromkeys(robust.get("centred_clipping").init(size), torch.ones(size))
    before = dataclasses.replace(
        state, outer_momentum_D=torch.ones(size), rule_state=history, round=9, inner_step=3 * 7
    )
    readers = readers_of(MASK, state, turns=[7] * 5)
    after = step(before, readers, 1, "centred_clipping", OuterSGD(1.0, 0.5))
    pairs = [(after.parameters_D, before.parameters_D), (after.outer_momentum_D, 1)]
    for new, old in pairs + [(vector, 1) for vector in after.rule_state.values()]:
        assert (new != old).nonzero()[:, 0].tolist() == readers[0].positions().tolist()


def test_a_payload_of_another_part_counts_as_zeros(state):
    codec, zeros = get_codec(MASK), torch.zeros(state.layout.parameter_count)
    nothing = codec.read(codec.encode(update_of(zeros, state.layout))[0], state.layout)
    readers = readers_of(MASK, state, turns=(3, 0, 0, 0, 0))
    assert step(state, readers, 1).root() == step(state, [nothing, *readers[1:]], 1).root()


@pytest.mark.parametrize("omit", [(), (1,)])
def test_top_k_chunks_are_clipped_to_the_largest_norm_after_f(state, omit):
    readers = readers_of(TOP_K, state, omit=omit)
    rows = dense_rows(readers, state.layout)
    for _, place in state.layout.group("parameter"):
        for chunk in rows[:, place].split(512, dim=1):
            norms = chunk.norm(dim=1, keepdim=True)
            chunk *= (norms.sort(dim=0).values[-2] / norms).clamp(max=1)
    moved = (
        state.parameters_D
        - step(state, readers, 1, "static_clipping(threshold=1e9)+mean").parameters_D
    )
    torch.testing.assert_close(moved, rows.mean(dim=0).float())


def test_readers_cannot_be_mixed_with_dense_updates(state):
    first, *readers = readers_of(MASK, state)
    with raises(MisuseError, "invalid-update"):
        step(state, [first.update(), *readers], 1)


@pytest.mark.parametrize("has_idle_values", [False, True])
@pytest.mark.parametrize("outer_share", [0.0, 0.02, 0.5])
def test_kernels_decode_any_span_as_the_reference_does(outer_share, has_idle_values):
    rng, edges = np.random.default_rng(0), levels.group_edges([3, 700, 0, 256, 41])
    negative, outer, idle = (levels.pack(rng.random(1000) < p) for p in (0.5, outer_share, 0.03))
    scales = rng.random(len(edges) - 1, np.float32) * (np.arange(len(edges) - 1) != 2)
    coded = levels.Levels(edges, scales, negative, outer, idle if has_idle_values else None)
    spans = [slice(0, 1000), *(slice(*sorted(rng.integers(1001, size=2))) for _ in range(40))]
    results = set()
    for chosen in (None, *kernels.built()):
        with use_kernels(chosen):
            results.add(tuple(coded.values(scales, span).tobytes() for span in spans))
    assert len(results) == 1


@pytest.mark.parametrize(("version", "is_bounded"), [(6, False), (7, True)])
def test_the_default_rule_does_not_stretch_a_mask_update_with_empty_groups(version, is_bounded):
    name = get_codec("mask:parts=1").name
    pipeline = UpdatePipeline.from_run(local_run(4, version=version, aggregation={"codec": name}))
    state = AgreedState.initial(nn.Linear(256, 256, bias=False))
    size = state.layout.parameter_count
    concentrated = (torch.arange(size) < 1024).float()
    values = [normal(0, size), normal(1, size), normal(2, size), concentrated]
    updates = [update_of(x, state.layout) for x in values]
    readers = [pipeline.codec.read(pipeline.codec.encode(x)[0], state.layout) for x in updates]
    moved = state.parameters_D - step(state, readers, 1, pipeline.rule).parameters_D
    largest_honest = dense_rows(readers[:3], state.layout).abs().max()
    assert (moved.abs().max() <= largest_honest) == is_bounded

"""The rounded aggregate from which light members compute the next state."""

import random
from dataclasses import replace

import numpy as np
import pytest
import torch
from torch import nn

from kernel_selection import use_kernels
from streamed_rounds import CASES, numbers, round_arguments, start_state
from torchbft import robust
from torchbft.primitives.errors import DecodeError
from torchbft.tensors.advance import LedgerFields, advance, aggregate_round, step_stream
from torchbft.tensors.compression import get_codec
from torchbft.tensors.layout import StateLayout, TensorSpec
from torchbft.tensors.matrix.columns import Columns
from torchbft.tensors.outer import DILOCO
from torchbft.tensors.state import AgreedState
from torchbft.tensors.step import rounding
from torchbft.tensors.step.round_aggregate import AggregateCodec
from torchbft.tensors.update import Update

both_sizes = pytest.mark.parametrize("bits", [4, 8])
LEDGER = LedgerFields(1, 1, 0, 0, bytes(32), bytes(32))


def rounded(values, sizes, bits):
    specs = (TensorSpec(f"t{n}", (size,), "float32", "parameter") for n, size in enumerate(sizes))
    columns = Columns(StateLayout(tuple(specs)))
    data = np.empty(rounding.rounded_bytes(columns, bits), np.uint8)
    rounding.write_rounded(values, columns, bits, data)
    return rounding.read_rounded(data, columns, bits)


@both_sizes
def test_each_value_is_within_a_step_of_its_own_group(bits):
    sizes, levels = (1, 0, 64, 65, 70_000), 2 ** (bits - 1) - 1
    values = (
        numbers(sum(sizes), 0)
        * 10 ** (8 * numbers(sum(sizes) // 30 + 1, 1)).repeat_interleave(30)[: sum(sizes)]
    )
    values[::7] = 0
    result = rounded(values, sizes, bits)
    for before, after in zip(values.double().split(sizes), result.split(sizes), strict=True):
        for group, own in zip(before.split(64), after.split(64), strict=True):
            step = group.abs().max() / levels if len(group) else 0
            assert ((own - group).abs() <= step * (0.5 if bits == 4 else 1)).all()
            assert len(own.unique()) <= 2 * levels + 1
    assert not result[::7].any()


@both_sizes
@pytest.mark.parametrize("size", [0.0, 1e-45, 1e-39, 1.0, torch.finfo().max])
def test_extreme_values_stay_finite_and_do_not_grow(bits, size):
    values = torch.tensor([size, -size, size / 3])
    assert (rounded(values, [3], bits).abs() <= values[0]).all()


@pytest.mark.parametrize("case", [case for case in CASES if case.startswith("3")])
def test_the_aggregate_alone_gives_the_validators_state(case):
    state, codec = start_state(case), AggregateCodec(8, get_codec(CASES[case][1]))
    for _ in range(3):
        updates, options = round_arguments(case, state)
        aggregate = aggregate_round(state, updates, **options)
        decoded = codec.decode(bytes(codec.encode(aggregate)), state)
        light = step_stream(state, decoded, options["outer"], options["ledger"]).collect()
        full, _ = advance(state, updates, rounding=codec, **options)
        unrounded = step_stream(state, aggregate, options["outer"], options["ledger"]).collect()
        assert light.root() == full.root() != unrounded.root()
        assert (light.layout, light.statistics) == (unrounded.layout, unrounded.statistics)
        assert decoded.advanced == aggregate.advanced
        assert torch.equal(light.int_buffers_I, unrounded.int_buffers_I)
        assert torch.equal(light.value("norm.running_var"), unrounded.value("norm.running_var"))
        for name in ("tall", "wide", "follower", "vector"):
            step = unrounded.value(name) - state.value(name)
            assert (light.value(name) - unrounded.value(name)).norm() <= 0.03 * step.norm()
        for key, centre in unrounded.rule_state.items():
            assert (light.rule_state[key] - centre).norm() <= 0.03 * centre.norm()
        state = light


def small_round(rule="median", members=7):
    model = nn.Sequential(nn.Linear(30, 40), nn.BatchNorm1d(40))
    state = AgreedState.initial(model, rule=robust.get(rule), version=3)
    codec = get_codec("mask:parts=2")
    size, buffers = state.layout.parameter_count, (state.float_buffers_B, state.int_buffers_I)
    own = (
        Update(numbers(size, 99) + numbers(size, n), *buffers, state.layout) for n in range(members)
    )
    updates = [(f"p{n}", codec.read(codec.encode(x)[0], state.layout)) for n, x in enumerate(own)]
    ledger = replace(LEDGER, steps={name: 1 + n % 3 for n, (name, _) in enumerate(updates)})
    options = {"rule": robust.get(rule), "f": 1, "outer": DILOCO, "ledger": ledger}
    aggregates = AggregateCodec(4, codec)
    return state, aggregates, bytes(aggregates.encode(aggregate_round(state, updates, **options)))


@pytest.mark.parametrize("rule", [*robust.rules_that_fit(7, 1), "arc+nnm+trimmed_mean"])
def test_validators_with_and_without_kernels_offer_the_same_bytes(rule):
    with use_kernels(None):
        reference = small_round(rule)[2]
    assert small_round(rule)[2] == reference


def test_each_member_adds_only_a_few_bytes():
    assert len(small_round(members=24)[2]) - len(small_round(members=8)[2]) < 16 * 48


def test_damaged_bytes_decode_to_a_finite_state_or_are_rejected():
    (state, codec, data), draw, rejected = small_round(), random.Random(0), 0
    for _ in range(600):
        damaged = bytearray(data[: draw.choice([len(data), len(data), draw.randrange(len(data))])])
        if damaged:
            place = draw.randrange(min(len(damaged), draw.choice([30, 400, 900])))
            damaged[place : place + 2] = draw.choice([b"\xff\x7f", draw.randbytes(2)])
        try:
            aggregate = codec.decode(bytes(damaged), state)
        except DecodeError:
            rejected += 1
            continue
        assert aggregate.parameters.gradient_P.isfinite().all()
        assert step_stream(state, aggregate, DILOCO, LEDGER).collect().round == 1
    assert 200 < rejected < 600

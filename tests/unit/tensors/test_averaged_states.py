"""The moving averages of the agreed state, and the decays that updates carry."""

import dataclasses
import math

import pytest
import torch
from torch import nn

from checks import raises
from torchbft import robust
from torchbft.primitives.errors import DecodeError
from torchbft.tensors.advance import LedgerFields, advance, aggregate_round, step_stream
from torchbft.tensors.compression import get_codec, wire
from torchbft.tensors.decays import (
    MAX_AVERAGES,
    MAX_DECAY_BYTES,
    Decay,
    agreed_decays,
    decode_decays,
    encode_decays,
)
from torchbft.tensors.outer import OuterSGD
from torchbft.tensors.state import AgreedState
from torchbft.tensors.step.round_aggregate import AggregateCodec
from torchbft.tensors.update import Update

EMA = Decay("ema", 0.75, 0.5, 10)
STEP = {"rule": robust.get("median"), "f": 1, "outer": OuterSGD(0.7)}


def start(**options):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(5, 7), nn.BatchNorm1d(7), nn.Linear(7, 3))
    model[2].requires_grad_(False)
    return AgreedState.initial(model, **options)


def update(state, decays, seed=0, names=None):
    layout = dataclasses.replace(state.layout.select(names or state.layout.slices), decays=decays)
    rng = torch.Generator().manual_seed(seed + 10 * state.round)
    return Update(
        torch.randn(layout.parameter_count, generator=rng),
        torch.rand(layout.float_buffer_count, generator=rng),
        torch.full((layout.int_buffer_count,), state.round + 1),
        layout,
    )


def inputs(state, stated, names=None, left_out=()):
    updates = [(f"m{i}", update(state, decays, i, names)) for i, decays in enumerate(stated)]
    ledger = LedgerFields(state.round + 1, state.inner_step + 10, 0, 0, bytes(32), bytes(32))
    return updates, dataclasses.replace(ledger, left_out=left_out)


def after(state, stated=[(EMA,)] * 4, **options):
    updates, ledger = inputs(state, stated, **options)
    return advance(state, updates, **STEP, ledger=ledger)[0]


def test_an_average_follows_the_models_also_where_tensors_freeze_and_thaw():
    state = start()
    expected = {name: x.double() for name, x in state.state_dict().items()}
    for names in (None, state.layout.specs, ["0.weight"], None):
        state = after(state, names=names)
        for name, values in state.state_dict().items():
            kind = state.layout.specs[name].kind
            share = {"parameter": EMA.parameters, "float_buffer": EMA.buffers}.get(kind, 0.0)
            expected[name] = share * expected[name] + (1 - share) * values.double()
        found = {name: x.double() for name, x in state.averaged("ema").state_dict().items()}
        torch.testing.assert_close(found, expected, rtol=1e-6, atol=1e-6)
    assert state.average_updates == {"ema": 40}


def test_an_average_changes_neither_the_model_nor_a_state_without_one():
    plain, averaged = after(start(), [()] * 4), after(start())
    assert not plain.averages
    assert dataclasses.replace(averaged, averages={}).encode() == plain.encode()


def test_every_way_to_compute_a_state_gives_the_same_file_and_root(tmp_path):
    state = after(start())
    updates, ledger = inputs(state, [(EMA, Decay("swa", 0.5, 0.0, 1))] * 4)
    aggregate = aggregate_round(state, updates, **STEP, ledger=ledger)
    streams = [step_stream(state, aggregate, STEP["outer"], ledger) for _ in range(3)]
    streams[0].write(tmp_path / "state")
    states = [
        streams[0].load(tmp_path / "state"),
        streams[1].fill(memoryview(bytearray(streams[1].file_bytes))),
        collected := streams[2].collect(),
        AgreedState.decode(collected.encode()),
    ]
    assert len({(each.encode(), each.root()) for each in states}) == 1
    assert collected.select(collected.layout.specs).root() == collected.root()


@pytest.mark.parametrize("field", ["parameters_D", "float_buffers_B", "updates", "name"])
def test_the_root_covers_all_of_an_average(field):
    state = after(start())
    average = state.averages["ema"]
    averages = {"other": average}
    if field != "name":
        averages = {"ema": dataclasses.replace(average, **{field: getattr(average, field) + 1})}
    assert dataclasses.replace(state).root() == state.root()
    assert dataclasses.replace(state, averages=averages).root() != state.root()


@pytest.mark.parametrize("honest", [2, 3])
@pytest.mark.parametrize(
    "attack", [(), (Decay("ema"),), (Decay("ema", 0.0, 0.0, 2**32),), (EMA, Decay("more"))]
)
def test_one_attacker_cannot_choose_add_or_remove_an_average(attack, honest):
    stated = [(Decay("ema", 0.5 + i / 10, 0.2, 10 - i),) for i in range(honest)]
    (agreed,) = agreed_decays([attack, *stated])
    assert (agreed.name, agreed.buffers) == ("ema", 0.2)
    assert stated[0][0].parameters <= agreed.parameters <= stated[-1][0].parameters
    assert stated[-1][0].updates <= agreed.updates <= 10
    assert agreed_decays([attack, *[()] * honest]) == ()


def test_a_round_that_screening_rejects_keeps_the_average():
    state = after(start())
    rejected = after(state, left_out=("m0", "m1", "m2", "m3"))
    assert torch.equal(rejected.parameters_D, state.parameters_D)
    assert rejected.average_updates == {"ema": 20}


def test_a_light_member_gets_the_decays_with_the_aggregate():
    state, codec = start(), AggregateCodec(8, get_codec("float32"))
    updates, ledger = inputs(state, [(EMA,)] * 4)
    encoded = bytes(codec.encode(aggregate_round(state, updates, **STEP, ledger=ledger)))
    assert codec.decode(encoded, state).decays == (EMA,)
    for damaged, base in ((encoded + bytes(8), state), (encoded, start(version=7))):
        with pytest.raises(DecodeError):
            codec.decode(damaged, base)


@pytest.mark.parametrize("name", ["float32", "int8", "mask", "sparseloco", "compact"])
@pytest.mark.parametrize("is_whole", [False, True])
def test_every_codec_carries_the_largest_decays(name, is_whole):
    state, codec = start(), get_codec(name)
    decays = tuple(Decay(f"{i}" * 64, 0.1, 0.2, 2**32) for i in range(MAX_AVERAGES))
    assert len(encode_decays(decays)) <= MAX_DECAY_BYTES
    payload, _ = codec.encode(update(state, decays, names=state.layout.specs if is_whole else None))
    assert codec.decode(payload, state.layout).layout.decays == decays
    with pytest.raises(DecodeError):
        codec.decode(payload, start(version=7).layout)


@pytest.mark.parametrize(
    "decays",
    [
        (Decay("a", 1.5),),
        (Decay("a", -0.5),),
        (Decay("a", 0.5, math.nan),),
        (Decay("a", updates=-1),),
        (Decay("../a"),),
        (Decay("b"), Decay("a")),
        (Decay("a"), Decay("a")),
        tuple(Decay(f"{i}") for i in range(MAX_AVERAGES + 1)),
    ],
)
def test_a_payload_with_invalid_decays_is_rejected(decays):
    state, codec = start(), get_codec("float32")
    with pytest.raises(DecodeError):
        codec.decode(codec.encode(update(state, decays))[0], state.layout)


def test_damaged_decays_raise_only_decode_errors():
    state, codec = start(), get_codec("float32")
    payload, _ = codec.encode(update(state, (EMA,)))
    encoded = encode_decays((EMA,))
    with raises(DecodeError, "payload-not-canonical"):
        decode_decays(encoded[:-1] + b"\1")
    for index in (4, *range(wire.HEADER.size, wire.HEADER.size + len(encoded))):
        for flipped in (1, 128, 255):
            damaged = bytearray(payload)
            damaged[index] ^= flipped
            try:
                found = codec.decode(damaged, state.layout)
            except DecodeError:
                continue
            assert codec.encode(found)[0] == damaged

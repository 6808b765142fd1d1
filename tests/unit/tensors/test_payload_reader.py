"""Aggregating from payload files, block by block, gives the result of aggregating in memory."""

import pytest
import safetensors.torch
import torch
from torch import nn

from torchbft.cli import options
from torchbft.primitives.errors import DecodeError
from torchbft.tensors import aggregation
from torchbft.tensors.advance import LedgerFields, advance
from torchbft.tensors.compression import get_codec, section
from torchbft.tensors.files import tensor_file
from torchbft.tensors.outer import DILOCO
from torchbft.tensors.state import AgreedState
from torchbft.tensors.update import Update

FIELDS = LedgerFields(1, 1, 0, 0, bytes(32), bytes(32))
CODECS = ["float32", "bfloat16", "int8", "topk:100:7", "topk:4096:64:int8", "topk:300:300:float32"]
RULES = [
    *(name for name in options.RULES if name not in ("mean", "weighted_mean")),
    "norm_scaling+min_covariance",
    "arc+nnm+trimmed_mean",
    "nnm+median",
    "bucketing(size=2)+median",
    "norm_clipping+mean",
]


def random_update(layout, seed):
    generator = torch.Generator().manual_seed(seed)
    values_D = torch.randn(layout.parameter_count, generator=generator)
    return Update(values_D, torch.zeros(0), torch.zeros(0, dtype=torch.int64), layout)


@pytest.mark.parametrize("name", RULES)
def test_every_rule_gives_the_same_bits_from_files(tmp_path, name):
    """The reference is the call that version 1 logs were written with: whole vectors in a list."""
    rule, codec = aggregation.get(name), get_codec("float32")
    state = AgreedState.initial(nn.Linear(401, 397), rule=rule)
    updates = [random_update(state.layout, seed) for seed in range(7)]
    readers = []
    for index, update in enumerate(updates):
        (tmp_path / str(index)).write_bytes(codec.encode(update)[0])
        readers.append((f"m{index}", codec.open(tmp_path / str(index), state.layout)))
    after, advanced = advance(state, readers, rule=rule, f=1, outer=DILOCO, ledger=FIELDS)

    vectors = [update.parameters_D for update in updates]
    gradient_D, history, info = rule.aggregate(vectors, 1, dict(state.rule_state))
    parameters_D, momentum_D = DILOCO.step(state.parameters_D, state.outer_momentum_D, gradient_D)
    assert torch.equal(after.parameters_D, parameters_D)
    assert torch.equal(after.outer_momentum_D, momentum_D)
    assert all(torch.equal(after.rule_state[key], history[key]) for key in history)
    assert list(advanced.weights.values()) == info.weights_N


@pytest.mark.parametrize("name", RULES)
def test_every_rule_accepts_a_round_in_which_nothing_changed(name):
    rule = aggregation.get(name)
    state = AgreedState.initial(nn.Linear(3, 2), rule=rule, version=2)
    updates = [(f"m{index}", random_update(state.layout.select(()), index)) for index in range(7)]
    after, _ = advance(state, updates, rule=rule, f=1, outer=DILOCO, ledger=FIELDS)
    assert after.layout.tensors == ()
    assert torch.equal(after.value("weight"), state.value("weight"))


@pytest.mark.parametrize("name", CODECS)
def test_block_size_changes_neither_payload_nor_values(tmp_path, monkeypatch, name):
    codec, layout = get_codec(name), AgreedState.initial(nn.Linear(131, 97)).layout
    update = random_update(layout, 0)
    payload, pending = codec.encode(update)
    monkeypatch.setattr(section, "BLOCK_VALUES", 700)
    assert codec.encode(update)[0] == payload
    (tmp_path / "payload").write_bytes(payload)
    reader = codec.open(tmp_path / "payload", layout)
    for span in (slice(0, 1), slice(255, 4099), slice(12_000, layout.parameter_count)):
        assert torch.equal(reader.read("parameter", span), pending.sent_D[span])


@pytest.mark.parametrize("name", CODECS)
def test_nan_in_the_last_block_is_found(monkeypatch, name):
    monkeypatch.setattr(section, "BLOCK_VALUES", 700)
    codec, layout = get_codec(name), AgreedState.initial(nn.Linear(131, 97)).layout
    update = random_update(layout, 0)
    update.parameters_D[-1] = torch.nan
    with pytest.raises(DecodeError):
        codec.decode(codec.encode(update)[0], layout)


def test_a_tensor_mask_is_canonical_and_invalid_in_version_1():
    model, codec = nn.Linear(3, 2), get_codec("float32")
    layout = AgreedState.initial(model).layout
    payload = codec.encode(random_update(layout.select({"bias"}), 0))[0]
    assert list(codec.decode(payload, layout).layout.slices) == ["bias"]
    with pytest.raises(DecodeError):
        codec.decode(payload, AgreedState.initial(model, version=1).layout)

    whole = codec.encode(random_update(layout, 0))[0]
    masked = whole[:4] + b"\x02" + whole[5:48] + (0b11).to_bytes(8, "little") + whole[48:]
    unknown = payload[:48] + (0b101).to_bytes(8, "little") + payload[56:]
    for forged in (masked, unknown, payload[:50]):
        with pytest.raises(DecodeError):
            codec.decode(forged, layout)


def test_streamed_files_are_those_of_the_safetensors_library():
    dtypes = [torch.bool, torch.uint8, torch.int8, torch.int16, torch.float16, torch.bfloat16]
    dtypes += [torch.int32, torch.float32, torch.float64, torch.int64]
    tensors = {f"é{index}": torch.arange(3).to(dtype) for index, dtype in enumerate(dtypes)}
    tensors |= {"empty": torch.zeros(0, 2), "scalar": torch.tensor(2.0)}
    entries = {name: tensor_file.TensorEntry.of(tensor) for name, tensor in tensors.items()}
    data = b"".join(tensor_file.encode(entries, {"key": 'a "value"'}))
    assert data == safetensors.torch.save(tensors, {"key": 'a "value"'})
    decoded, _ = tensor_file.decode(memoryview(bytearray(data)))
    assert all(torch.equal(decoded[name], tensor) for name, tensor in tensors.items())
    for damaged in (data[:-1], data + b"\0", data.replace(b"[0,24]", b"[8,32]")):
        with pytest.raises(DecodeError):
            tensor_file.decode(memoryview(bytearray(damaged)))

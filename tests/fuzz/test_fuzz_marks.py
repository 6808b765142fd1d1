"""Fuzz the marks of version 3 payloads, together with the aggregation that consumes them."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn

from checks import raises
from thinning import examples
from torchbft.primitives.errors import DecodeError
from torchbft.pytorch.joining.start_state import initial_state
from torchbft.pytorch.solo import local_run
from torchbft.tensors.advance import LedgerFields, advance
from torchbft.tensors.compression import wire
from torchbft.tensors.compression.levels import Levels, pack
from torchbft.tensors.matrix.idle_rows import idle_rows, with_idle_rows
from torchbft.tensors.pipeline import UpdatePipeline
from torchbft.tensors.state import AgreedState
from torchbft.tensors.update import Update

CODECS = ("float32", "int8", "compact", "mask:parts=2,dense=4", "sparseloco:chunk=16,k=3,dense=12")
RUNS = {codec: local_run(4, aggregation={"codec": codec}) for codec in CODECS}
MODEL = nn.Sequential(
    nn.Embedding(20, 3), nn.BatchNorm1d(3), nn.utils.parametrizations.spectral_norm(nn.Linear(3, 4))
)
MODEL.empty, MODEL.scalar = nn.Parameter(torch.zeros(0, 2)), nn.Parameter(torch.ones(()))
STATE = initial_state(MODEL, RUNS["float32"])


def marked_update(seed):
    """Return a valid update in which each tensor has a random role."""
    random, whole = np.random.default_rng(seed), STATE.layout
    roles = {
        name: random.choice(["frozen", "unused", "follower", "trained"]) for name in whole.specs
    }
    idle = np.zeros(whole.row_count, bool)
    for name, role in roles.items():
        share = {"unused": 1.0, "trained": random.random()}.get(role, 0.0)
        idle[whole.rows[name]] = random.random(whole.specs[name].rows) < share
    layout = whole.select({name for name in roles if roles[name] in ("follower", "trained")})
    followers = {s.name for s, _ in layout.group("parameter") if roles[s.name] == "follower"}
    layout = with_idle_rows(replace(layout, followers=frozenset(followers)), idle)
    values = random.normal(size=layout.parameter_count) * 10.0 ** random.integers(-30, 30)
    buffers = (layout.gather(kind, STATE.value) for kind in ("float_buffer", "int_buffer"))
    return Update(torch.from_numpy(values).float(), *buffers, layout)


def aggregate(pipeline, readers):
    ledger = LedgerFields(1, 20, 0, 0, bytes(32), bytes(32))
    updates = [(f"p{index}", reader) for index, reader in enumerate(readers)]
    state, _ = advance(STATE, updates, rule=pipeline.rule, f=1, outer=pipeline.outer, ledger=ledger)
    assert state.parameters_D.isfinite().all()
    assert AgreedState.decode(state.encode()).root() == state.root()


@pytest.mark.parametrize("name", CODECS)
@examples(20, 60)
@given(seed=st.integers(0, 2**32), at=st.integers(0, 60), flips=st.integers(1, 255))
def test_altered_marks_are_rejected_or_canonical_and_can_be_aggregated(name, seed, at, flips):
    pipeline = UpdatePipeline.from_run(RUNS[name])
    codec, updates = pipeline.codec, [marked_update(seed + index) for index in range(4)]
    payloads = [codec.encode(update)[0] for update in updates]
    readers = [codec.read(payload, STATE.layout) for payload in payloads]
    assert [reader.layout for reader in readers] == [update.layout for update in updates]
    assert max(map(len, payloads)) <= codec.max_bytes(STATE.layout)
    altered = bytearray(payloads[0])
    altered[min(wire.HEADER.size + at, len(altered) - 1)] ^= flips
    try:
        readers[0] = codec.read(altered, STATE.layout)
    except DecodeError:
        pass
    else:
        head = wire.encode_head((0,) * 5, 0, readers[0].update())[wire.HEADER.size :]
        assert altered[wire.HEADER.size :].startswith(head)
    aggregate(pipeline, readers)


def test_marks_that_contradict_each_other_are_rejected():
    codec, whole = UpdatePipeline.from_run(RUNS["float32"]).codec, STATE.layout
    idle = idle_rows(whole)
    idle[whole.rows["0.weight"].start] = True
    partly_idle = with_idle_rows(whole, idle)
    for layout in (
        replace(partly_idle, followers=frozenset({"0.weight"})),
        partly_idle.select(whole.specs.keys() - {"0.weight"}),
        replace(whole, followers=frozenset({"1.running_mean"})),
    ):
        buffers = STATE.float_buffers_B, STATE.int_buffers_I
        payload, _ = codec.encode(Update(torch.ones(layout.parameter_count), *buffers, layout))
        with raises(DecodeError, "payload-not-canonical"):
            codec.read(payload, whole)


def test_a_partly_idle_group_cannot_have_only_outer_values():
    outer, idle = pack(np.array([1, 1, 0, 0], bool)), pack(np.array([0, 0, 1, 1], bool))
    levels = Levels(np.array([0, 4]), np.array([0x3F80], np.uint16), pack(np.zeros(4, bool)), outer)
    levels.validate()
    with raises(DecodeError, "payload-not-canonical"):
        replace(levels, idle=idle).validate()


def test_a_version_2_run_rejects_marks():
    codec = UpdatePipeline.from_run(RUNS["float32"]).codec
    payload, _ = codec.encode(marked_update(0))
    assert payload[4] == wire.MARKED
    with pytest.raises(DecodeError):
        codec.read(payload, AgreedState.initial(MODEL, version=2).layout)

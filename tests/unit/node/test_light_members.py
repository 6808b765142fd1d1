"""Light members on real sockets and disks."""

import shutil
from functools import cache

import pytest
import torch
from msgspec.structs import replace
from torch import nn

from node_swarm import PATIENT, TIMING, LocalSwarm, run_swarm
from torchbft.primitives.runspec import Storage, Task, dump_run
from torchbft.storage.payloads import stored_files
from torchbft.tensors.compression import get_codec
from torchbft.tensors.state import AgreedState
from torchbft.tensors.update import Update
from torchbft.verify.run import verify

LIGHT = "peer-e"


@cache
def start():
    return AgreedState.initial(nn.Linear(200, 100))


def payload(name, number):
    state, draw = start(), torch.Generator().manual_seed(ord(name[-1]) + 100 * number)
    values = torch.randn(state.layout.parameter_count, generator=draw)
    update = Update(values, state.float_buffers_B, state.int_buffers_I, state.layout)
    return get_codec("int8").encode(update)[0]


def light_swarm(folder, **options):
    swarm = LocalSwarm(folder / "peers", count=5, **options)
    run = replace(
        swarm.run,
        members=tuple(replace(x, validator=x.name != LIGHT) for x in swarm.run.members),
        aggregation=replace(swarm.run.aggregation, codec="int8", aggregate_bits=8),
        task=Task(start_root=start().root().hex()),
        storage=Storage(),
        signatures=(),
    )
    for name in swarm.names:
        run = run.signed(name, swarm.keys[name].identity)
    swarm.run = run
    (folder / "run.toml").write_text(dump_run(run))
    return swarm


def up(swarm, *names):
    for name in names:
        swarm.up(name, payload, initial=start())


def test_a_light_member_gets_the_signed_model_from_aggregates_alone(tmp_path):
    async def story(swarm):
        up(swarm, *swarm.names)
        await swarm.finished()

    run_swarm(swarm := light_swarm(tmp_path, timing=PATIENT), story)
    assert len({swarm.root(name) for name in swarm.names}) == 1
    own, full = swarm.rounds(LIGHT), swarm.rounds("peer-a")
    for n in range(3):  # a validator records none if the others signed the root first
        assert own[n].weights in [swarm.rounds(name)[n].weights for name in swarm.names[:4]]
    assert all(len(one.weights) == 5 and one.consensus_seconds is not None for one in own.values())
    received = [sum(one.received_payload for one in rounds.values()) for rounds in (own, full)]
    assert received[0] < received[1] / 2
    assert len(list(stored_files(swarm.folder / LIGHT / "payloads"))) == 3
    assert "fetching the agreed state" not in swarm.notices(LIGHT)
    assert (whole := verify(tmp_path)).ok
    assert whole.checked["rounds aggregated again"] == 3
    for name in swarm.names[:4]:
        shutil.rmtree(swarm.folder / name)
    assert verify(tmp_path).ok


@pytest.mark.slow
def test_a_light_member_that_was_away_applies_the_aggregates_that_it_missed(tmp_path):
    async def story(swarm):
        up(swarm, *swarm.names)
        await swarm.until(lambda: 0 in swarm.rounds(LIGHT) and swarm.rounds(LIGHT)[0].weights)
        await swarm.down(LIGHT)
        await swarm.finished(*swarm.names[:4])
        up(swarm, LIGHT)
        await swarm.finished()

    timing = replace(TIMING, root_floor=60.0, first_round=60.0)
    run_swarm(swarm := light_swarm(tmp_path, rounds=5, timing=timing), story)
    assert len({swarm.root(name) for name in swarm.names}) == 1
    assert "fetching the agreed state" not in swarm.notices(LIGHT)

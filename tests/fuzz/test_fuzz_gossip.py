"""Fuzz gossip messages and payloads, together with the machine and the mixing that consume them."""

from dataclasses import replace
from functools import cache

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn

from gossip_faults import closers, counting_world
from thinning import examples
from torchbft.features.gossip.protocol import interface as io
from torchbft.features.gossip.protocol import messages as m
from torchbft.features.gossip.protocol.replica import FLOAT32, GossipReplica, publish_whole
from torchbft.primitives.digests import payload_root
from torchbft.primitives.effects import Received
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.formats import LATEST_VERSION
from torchbft.primitives.runspec import Gossip
from torchbft.tensors.compression import get_codec
from torchbft.tensors.outer import OuterSGD
from torchbft.tensors.state import AgreedState

CODECS = (
    "float32",
    "int8",
    "compact",
    "topk:16:4",
    "mask:parts=2,dense=4",
    "sparseloco:chunk=16,k=3,dense=12",
)
SETTINGS = Gossip(topology="complete", byzantine=1)

seeded = settings(derandomize=True, database=None)
edits = st.lists(
    st.tuples(st.integers(0, 2000), st.integers(0, 4), st.binary(max_size=4)), max_size=3
)
numbers = st.integers(0, 4) | st.sampled_from([2**31, 2**32 - 1, 2**53, 2**63 - 1])


def mutate(data, changes):
    for at, length, new in changes:
        at %= len(data) + 1
        data = data[:at] + new + data[at + (length or len(new)) :]
    return data


def messages(world, sender):
    """Return a strategy for well-formed messages with the sender's valid signature."""
    run_id, info = world.config.run_id, world.replicas[world.names[1]].info
    digests = st.sampled_from([bytes(32), info.initial.root, info.origin])
    authors = st.sampled_from([sender, sender, sender, world.names[1], "stranger"])
    deltas = st.none() | st.builds(m.Delta, digests, digests, numbers)
    statements = st.builds(
        m.Announcement, st.just(run_id), authors, numbers, digests, deltas
    ) | st.builds(m.GossipVote, st.just(run_id), authors, st.sampled_from(["ready", "stop"]))
    signed = statements.map(lambda statement: m.sign_statement(statement, world.keys[sender]))
    bits = st.binary(max_size=256)
    beats = st.builds(m.Heartbeat, digests, bits, bits, st.booleans(), st.booleans())
    return (signed | beats | st.builds(m.TwoModels, signed, signed)).map(m.encode_message)


@examples(15, 40)
@given(data=st.data(), is_neighbour=st.booleans(), staleness=st.sampled_from([0, 2]))
def test_no_message_makes_a_member_raise_or_stall(data, is_neighbour, staleness):
    gossip = Gossip(topology="torus", byzantine=1, staleness=staleness)
    loss = data.draw(st.sampled_from([None, lambda _, x_D: float(x_D.sum())]))
    world = counting_world(gossip, 6, rounds=3, codec="int8", loss=loss)
    sender, *honest = world.names
    near = world.config.topology.neighbours[sender]
    target = next(name for name in honest if (name in near) == is_neighbour)
    world.cluster.start(*honest)
    script = st.tuples(messages(world, sender), st.just([]) | edits, st.floats(0, 8))
    for message, changes, delay in data.draw(st.lists(script, min_size=2, max_size=8)):
        world.cluster.feed(target, Received(sender, mutate(message, changes)), delay)
    assert world.run(names=honest)
    assert not any(over.early for over in closers(world).values())
    assert torch.isfinite(world.models(honest)).all()
    assert {f.peer for x in honest for f in world.reports(x, io.NeighbourFault) if f.named} <= {
        sender
    }


def build_model(variant):
    """Variant 0 is the receiver's. The others differ in a shape, a type, a name or what trains."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(6, 5 if variant == 1 else 4), nn.BatchNorm1d(4))
    if variant == 3:
        model.extra = nn.Parameter(torch.ones(2))
    model[0].weight.requires_grad_(variant != 4)
    return model.half() if variant == 2 else model


@cache
def start_state(variant, version):
    return AgreedState.initial(build_model(variant), version=version)


@cache
def config():
    return replace(counting_world(SETTINGS, 4).config, byzantine=0)


@pytest.mark.slow
@settings(seeded, max_examples=400)
@given(
    codec=st.sampled_from(CODECS),
    version=st.sampled_from([2, LATEST_VERSION]),
    variant=st.sampled_from([0, 0, 0, 0, 1, 2, 3, 4]),
    scale=st.sampled_from([0.0, 1.0, 3e38, float("inf"), float("nan")]),
    is_delta=st.booleans(),
    changes=edits,
)
def test_a_payload_is_rejected_or_mixes_to_a_finite_model(
    codec, version, variant, scale, is_delta, changes
):
    sender, receiver = (
        GossipReplica(config(), start_state(each, version), get_codec(codec), OuterSGD(1.0))
        for each in (variant, 0)
    )
    values = sender.info.initial.values
    values = replace(values, parameters_D=values.parameters_D.sign() * scale)
    payload = mutate((get_codec(codec) if is_delta else FLOAT32).encode(values)[0], changes)
    base = receiver.info.initial if is_delta else None
    claim = m.Announcement(bytes(32), "m0001", 0, announced_root(receiver, payload, base), None)
    request = io.FetchModel(claim, payload_root(payload), len(payload), base)
    model = receiver.receive(request, memoryview(payload)).model
    assert model is not None or variant or changes or not scale <= 1, "a valid payload is accepted"
    if model is None:
        return
    assert model.values.parameters_D.shape == receiver.state.parameters_D.shape
    for catch_up in (False, True):
        receiver.mix(io.MixModels({"m0001": (0.5, model)}, catch_up, None))
        receiver.publish(io.PublishModel(1, None))
    start = start_state(0, version)
    FLOAT32.decode(receiver.closing_update(start), start.layout)


def announced_root(receiver, payload, base):
    """Return the root that a sender must announce for its payload to pass the digest check."""
    try:
        return publish_whole(receiver._decode(payload, base)).model
    except DecodeError:
        return bytes(32)

"""One member's tensor work: robust mixing, buffers, frozen tensors and invalid payloads."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from torch import nn

from checks import raises
from torchbft.features.gossip.protocol import interface as io
from torchbft.features.gossip.protocol import mixing
from torchbft.features.gossip.protocol.messages import Announcement
from torchbft.features.gossip.protocol.replica import FLOAT32, GossipReplica
from torchbft.features.gossip.protocol.topology import build_topology
from torchbft.primitives.errors import HaltError
from torchbft.primitives.runspec import Gossip
from torchbft.tensors.compression import get_codec
from torchbft.tensors.outer import OuterSGD
from torchbft.tensors.state import AgreedState
from torchbft.tensors.update import difference


def replica_of(model, codec="float32", byzantine=0, rule="clip"):
    settings = Gossip(rule=rule)
    config = io.GossipConfig(
        bytes(32), settings, build_topology(settings, "abc"), {}, byzantine, 9, 0
    )
    return GossipReplica(config, AgreedState.initial(model), get_codec(codec), OuterSGD(1.0))


def mix(replica, rows, weight):
    own = replica.info.initial.values
    models = {
        str(index): (weight, io.PublicModel(b"", replace(own, parameters_D=row)))
        for index, row in enumerate(rows)
    }
    replica.mix(io.MixModels(models, False, None))
    return replica.state.parameters_D


@pytest.mark.parametrize("rule", ["clip", "nearest"])
@pytest.mark.parametrize("byzantine", [0, 2])
def test_a_step_matches_a_float64_oracle(rule, byzantine):
    torch.manual_seed(0)
    replica = replica_of(nn.Linear(7, 3), byzantine=byzantine, rule=rule)
    own, rows = replica.state.parameters_D.double().numpy(), torch.randn(5, 24)
    pulls = sorted(rows.double().numpy() - own, key=np.linalg.norm)
    radius = np.linalg.norm(pulls[4 - byzantine]) * (rule == "clip")
    limited = [pull * radius / np.linalg.norm(pull) for pull in pulls[5 - byzantine :]]
    expected = own + sum(pulls[: 5 - byzantine] + limited) / 6
    assert np.allclose(mix(replica, rows, 1 / 6), expected, atol=1e-6)


@pytest.mark.parametrize("rule", ["clip", "nearest"])
@pytest.mark.parametrize("size", [1e6, 3e38])
def test_a_byzantine_neighbour_pulls_no_farther_than_an_honest_one_is_away(rule, size):
    def moved(byzantine, honest):
        replica = replica_of(nn.Linear(3, 1), byzantine=byzantine, rule=rule)
        own = replica.state.parameters_D
        return float((mix(replica, [own + size, *[own + 0.5] * honest], 1 / 4) - own).norm())

    assert moved(1, honest=2) <= 3 / 4 + 1e-6
    assert moved(1, honest=0) == 0
    assert moved(0, honest=2) > 1e5 or size > 1e30, "without a bound it is followed"


def test_buffers_stay_within_the_honest_range():
    rows = [torch.tensor([1.0, 2.0]), torch.tensor([3.0, 2.0]), torch.tensor([1e9, 0.0])]
    own = torch.tensor([1.0, 2.0])
    assert mixing.mix_buffers(own, rows, [0.25] * 3, 1).tolist() == [2.0, 2.0]
    assert mixing.mix_buffers(own, rows, [0.25] * 3, 0)[0] > 1e8


def test_frozen_tensors_and_masks_are_not_exchanged_and_cannot_be_unfrozen():
    model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))
    model[0].requires_grad_(False)
    model.register_buffer("mask", torch.tensor([-torch.inf, 0.0]))
    start, replica = AgreedState.initial(model), replica_of(model)
    model(torch.randn(8, 4))
    replica.apply(difference(start, model, start.layout.select(["1.running_mean"])))
    sent = replica.publish(io.PublishModel(0, None))
    received = FLOAT32.decode(sent.payloads[sent.model], start.layout)
    assert {"0.weight", "mask"}.isdisjoint(received.layout.slices)
    assert torch.equal(received.float_buffers_B[:4], model[1].running_mean)
    with raises(HaltError, "gossip-frozen-tensor"):
        replica.apply(difference(start, model, start.layout.select(["0.weight"])))


def test_a_delta_must_give_the_announced_model():
    replica = replica_of(nn.Linear(64, 4), codec="topk:64:4")
    replica.apply(replace(replica.info.initial.values, parameters_D=torch.randn(260)))
    sent = replica.publish(io.PublishModel(0, None))

    def receive(model, payload):
        claim = Announcement(bytes(32), "a", 0, model, sent.delta)
        return replica.receive(io.FetchModel(claim, b"", 0, replica.info.initial), payload).model

    delta = sent.payloads[sent.delta.root]
    assert receive(sent.model, delta).root == sent.model
    assert receive(bytes(32), delta) is None
    assert receive(sent.model, delta[:-1]) is None


def test_a_codec_that_keeps_less_gets_a_smaller_mixing_weight():
    codecs = ("float32", "int8", "mask:parts=2", "mask:parts=6")
    full, quantised, half, sixth = map(mixing.mixing_weight, codecs)
    assert 1 == full == quantised > half > sixth > 0

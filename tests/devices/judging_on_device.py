"""A judge on an accelerator gets the CPU's scores, and moves payloads instead of gradients."""

import copy
import math
from dataclasses import replace

import numpy as np
import pytest
import torch

from device_tasks import CPU, DATA, loss_of, wide_model
from judging_node import candidates_of
from torchbft.features.screening.ledger.attempts import Attempt, ScreeningQuestion
from torchbft.features.screening.trainer.approximation import approximate
from torchbft.features.screening.trainer.judge import UpdateJudge
from torchbft.features.screening.trainer.slopes import UpdateMatrix
from torchbft.pytorch.data import Feed
from torchbft.pytorch.extensions.base import JoinedMember
from torchbft.pytorch.joining.start_state import initial_state
from torchbft.pytorch.links.client import NodeClient
from torchbft.pytorch.sharding.box import Box
from torchbft.pytorch.solo import local_run
from torchbft.tensors.matrix.idle_rows import with_idle_rows
from torchbft.tensors.pipeline import UpdatePipeline
from torchbft.tensors.update import Update

pytestmark = pytest.mark.gpu

TWO_BITS = "mask:parts=1,bits=2"
CHECK = ScreeningQuestion(0, Attempt(), 1, b"seed")
TRIAL = replace(CHECK, attempt=Attempt(1, (), tuple((name,) for name in "abcd")))


def random_round(codec, width):
    """Return a model, its run and a round, in which three members mark some rows as idle."""
    torch.manual_seed(0)
    model = wide_model(width)
    run = local_run(4, aggregation={"codec": codec}, screening={}, training={"rounds": 20})
    state = initial_state(model, run)
    idle = np.zeros(state.layout.row_count, np.bool_)
    idle[state.layout.rows["1.weight"]][5:20] = True
    payloads = {}
    for name in "abcd":
        values = 1e-3 * torch.randn(state.layout.parameter_count)
        layout = state.layout
        if name != "d":
            values[layout.slices["1.weight"]].view(width, width)[5:20] = 0.0
            layout = with_idle_rows(layout, idle)
        update = Update(values, state.float_buffers_B, state.int_buffers_I, layout)
        payloads[name] = UpdatePipeline.from_run(run).codec.encode(update)[0]
    return model, run, candidates_of(run, state, payloads)


@pytest.mark.parametrize("codec", ["float32", "int8", "compact", "mask", TWO_BITS, "sparseloco"])
def test_the_device_decodes_updates_as_the_host_does(device, probes, codec):
    _, _, candidates = random_round(codec, 70)
    gradient = torch.randn(70 * 70)

    def results(where):
        box = Box((70, 70), (3, 0), (60, 70))
        own = gradient[box.extent].to(where)
        products = UpdateMatrix(candidates).products("1.weight", box, own.__getitem__)
        return products, approximate(candidates, ("a",), where).value("1.weight", where).cpu()

    with probes.without_float64():
        found = results(device)
    for on_device, on_host in zip(found, results(CPU), strict=True):
        np.testing.assert_allclose(on_device, on_host, rtol=1e-3, atol=1e-6)


def traffic_of(device, probes, codec, questions, with_teacher=False, blank_loss=-math.inf):
    """Return the bytes per parameter to the host and to the device, for each question."""
    model, run, candidates = random_round(codec, 512)
    teacher = copy.deepcopy(model).requires_grad_(False).to(device)

    def distilling(model, batch):
        return loss_of(model, batch) + loss_of(teacher, batch)

    member = JoinedMember(NodeClient(None), "a", (0, 1), print, awaits_weights=lambda: True)
    loss = distilling if with_teacher else loss_of
    judge = UpdateJudge(run, model.to(device), loss, Feed(DATA, 8), {}, member=member)
    judge.memory.check = lambda *_: (False, {})  # an alarm would repeat the check
    judge.fit_watch._blank = blank_loss
    candidate, _ = candidates.step()
    size = candidate.layout.parameter_count
    found = []
    for question in questions:
        with probes.counting() as traffic:
            assert judge.judge(candidates, candidate, question)
        found.append((traffic.to_host / size, traffic.to_device / size))
    print(f"{codec}: bytes per parameter to the host and to the device: {np.round(found, 2)}")
    return found


@pytest.mark.parametrize(("codec", "payload_bytes"), [("compact", 1.0), (TWO_BITS, 0.25)])
@pytest.mark.parametrize(("blank_loss", "models"), [(1e9, 2), (-math.inf, 3)])
def test_a_check_uploads_the_payloads_two_models_and_a_blank_one_until_it_is_beaten(
    device, probes, codec, payload_bytes, blank_loss, models
):
    ((to_host, to_device),) = traffic_of(device, probes, codec, [CHECK], blank_loss=blank_loss)
    assert to_host < 0.01
    assert 0 < to_device - 4 * (models + payload_bytes) < 1


@pytest.mark.parametrize("codec", ["compact", TWO_BITS])
def test_a_trial_copies_no_model_to_the_host(device, probes, codec):
    ((to_host, to_device),) = traffic_of(device, probes, codec, [TRIAL])
    assert to_host < 0.05
    assert to_device > 8


def test_a_frozen_teacher_is_copied_only_once(device, probes):
    first, *later = traffic_of(device, probes, "compact", [CHECK, CHECK, TRIAL], with_teacher=True)
    assert 4 <= first[0] < 4.5
    assert all(to_host < 0.05 for to_host, _ in later)

"""Error feedback across rounds and restarts: a new process sends what the old one would have."""

import errno
import logging

import msgspec
import pytest
import torch
from torch import nn
from torch.nn import functional

from round_driver import CRASHES, RoundDriver
from small_runs import run_of
from torchbft.primitives.machine import SAVE_EVERY
from torchbft.pytorch.links.base import RoundOutcome
from torchbft.pytorch.round import state_files
from torchbft.pytorch.round.encoding.residual_store import SETTLED_FILE, SUBMITTED_FILE
from torchbft.runfile.planner.codecs import TWO_BITS

MASK, TOP_K = "mask:parts=3,keep=0.5,dense=8", "sparseloco:chunk=16,k=2,dense=8"
LOSSY = [MASK, TOP_K, "int8", "bfloat16", "topk:16:2"]
ROUNDS, REJECTED = 5, 2


def build():
    torch.manual_seed(3)
    model = nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 3))
    model[0].bias.requires_grad_(False)
    return model


def driver(run, points, folder):
    """Each round trains on 16 points of its own, also after a void round."""

    def batch_at(_):
        start = 16 * member.number % len(points)
        return points[start : start + 16]

    member = RoundDriver(run, build, batch_at, folder)
    return member


def parameters(member):
    return member.state.layout.flatten(member.model).parameters_D


def one_step_run(codec, mode="assigned", **training):
    return run_of(codec=codec, private=mode == "private", samples=0, inner_steps=1, **training)


def contributions(member, crash=""):
    """Train with one rejected round, and crash at the same point of every round."""
    return [member.play_round(crash, void=number == REJECTED) for number in range(ROUNDS)]


@pytest.mark.covering
@pytest.mark.parametrize("mode", ["assigned", "private"])
@pytest.mark.parametrize("codec", LOSSY)
def test_a_restarted_member_sends_the_same_bytes(codec, mode, points, tmp_path_factory):
    run = one_step_run(codec, mode)
    expected = contributions(driver(run, points, None))
    assert contributions(driver(run, points, None), "between rounds") != expected
    for crash in CRASHES:
        member = driver(run, points, tmp_path_factory.mktemp("member"))
        assert contributions(member, crash) == expected, crash


@pytest.mark.parametrize("codec", [MASK, TOP_K])
def test_gradients_of_every_step_survive_a_restart(codec, points, tmp_path):
    run = one_step_run(codec, contribution="gradient")
    expected = contributions(driver(run, points, None))
    assert contributions(driver(run, points, tmp_path), "before the outcome") == expected


def test_a_round_that_is_begun_twice_can_still_be_settled_after_a_crash(points, tmp_path):
    run = one_step_run(MASK)
    steady, member = driver(run, points, None), driver(run, points, tmp_path)
    for each in (steady, member):
        each.play_round()
        each.begin()
        each.work.settle(each.decide(b"", void=True))
        each.number = 1
        outcome = each.decide(each.train().payload)
    steady.work.settle(outcome)
    member.restart()
    assert member.train() == steady.train()


@pytest.mark.parametrize("mode", ["assigned", "private"])
def test_a_codec_without_memory_writes_nothing_and_sends_the_same_bytes(mode, points, tmp_path):
    run = one_step_run(TWO_BITS.name, mode)
    saving = driver(run, points, None)
    saving.work.feedback._may_dispose = False
    expected = contributions(saving)
    for crash in ("", *CRASHES):
        member = driver(run, points, tmp_path)
        assert contributions(member, crash) == expected, crash
        member.train()
        assert not [*tmp_path.iterdir()]


def test_a_codec_without_memory_still_saves_the_residual_of_a_follower(points, tmp_path):
    def with_average(folder):
        def begin():
            RoundDriver.begin(member)
            member.model[0].bias.data += torch.linspace(0, 1, 8) ** (member.number + 1)

        member = driver(run, points, folder)
        member.begin = begin
        return member

    run = one_step_run("mask:parts=1,bits=2,keep=0.0,decay=0.0,dense=0")
    expected = contributions(with_average(None))
    assert contributions(with_average(None), "between rounds") != expected
    assert contributions(with_average(tmp_path), "between rounds") == expected


def test_the_lossless_codec_writes_nothing(points, tmp_path):
    member = driver(one_step_run("float32"), points, tmp_path)
    member.train()
    assert not [*tmp_path.iterdir()]
    contributions(member)
    assert not [*tmp_path.iterdir()]


@pytest.mark.parametrize("damage", ["flipped", "truncated", "other run"])
def test_an_unusable_file_is_ignored(damage, points, tmp_path, caplog):
    member = driver(one_step_run(MASK), points, tmp_path)
    member.play_round()
    data = bytearray((tmp_path / SETTLED_FILE).read_bytes())
    data[-1] ^= damage == "flipped"
    (tmp_path / SETTLED_FILE).write_bytes(data[:-4] if damage == "truncated" else data)
    member.run = one_step_run(MASK) if damage == "other run" else member.run
    with caplog.at_level(logging.WARNING):
        member.restart()
    member.begin()
    assert torch.equal(parameters(member), member.state.parameters_D)
    assert len(caplog.records) == (damage != "other run")


def test_a_full_disk_leaves_no_outdated_residual(points, tmp_path, monkeypatch, caplog):
    member = driver(one_step_run(MASK), points, tmp_path)
    member.play_round()
    assert [path.name for path in tmp_path.iterdir()] == [SETTLED_FILE]

    def fail(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch, caplog.at_level(logging.WARNING):
        patch.setattr(state_files, "replace_file", fail)
        member.play_round()
    assert not [*tmp_path.iterdir()]
    assert len(caplog.records) == 1
    member.train()
    assert (tmp_path / SUBMITTED_FILE).exists()


def test_inner_steps_start_from_the_agreed_parameters_minus_part_of_the_residual(points):
    member = driver(one_step_run(MASK), points, None)
    start, payload = member.state.parameters_D, member.train().payload
    sent = member.work.codec.decode(payload, member.state.layout).parameters_D
    unsent = start - parameters(member) - sent
    member.work.settle(member.decide(payload))
    assert torch.equal(parameters(member), member.state.parameters_D)
    member.begin()
    shifted = parameters(member)
    assert torch.equal(shifted, member.state.parameters_D - 0.5 * unsent)
    member.work.weights.suspend()
    assert torch.equal(parameters(member), member.state.parameters_D)
    member.work.restart()
    assert torch.equal(parameters(member), shifted)


def test_a_void_round_repeats_its_part_and_a_missed_one_skips_it(points):
    member, parts = driver(one_step_run(MASK), points, None), []
    for accepted in (True, False, True, True, True):
        payload = member.train().payload
        parts.append(member.work.codec.read(payload, member.state.layout).part)
        member.work.settle(member.decide(payload, void=not accepted))
    assert parts == [0, 1, 1, 2, 0]
    member.decide(payload)  # the run advances without this trainer
    assert member.work.codec.read(member.train().payload, member.state.layout).part == 2


@pytest.mark.parametrize("version", [2, 3])
def test_a_residual_outlasts_a_round_without_gradients_but_not_freezing(points, version):
    member = driver(msgspec.structs.replace(one_step_run(MASK), version=version), points, None)
    member.play_round()
    member.model[3].weight.requires_grad_(False)
    member.begin()
    payload = member.work.finish().payload
    update = member.work.codec.decode(payload, member.state.layout)
    assert "3.weight" not in update.layout.slices
    assert update.parameters_D[update.layout.slices["0.weight"]].any() == (version == 2)
    member.work.settle(member.decide(payload))
    member.begin()  # a round starts from a part of the residual
    agreed = member.state.state_dict()
    assert not torch.equal(member.model[0].weight, agreed["0.weight"])
    assert torch.equal(member.model[3].weight, agreed["3.weight"])


def test_a_residual_that_makes_training_diverge_is_dropped(points, tmp_path):
    member = driver(one_step_run(MASK), points, tmp_path)
    member.begin()
    for layer in (1, 3):
        member.model[layer].weight.data.copy_(1e30 * torch.randn_like(member.model[layer].weight))
    member.work.finish()
    member.work.settle(RoundOutcome(0, True, False, "", member.state))  # accepted with weight 0
    member.number = 1
    assert member.train().fault
    member.work.settle(member.decide(b"", void=True))
    member.restart()
    assert not member.train().fault


@pytest.mark.covering
@pytest.mark.parametrize("contribution", ["pseudo_gradient", "gradient"])
@pytest.mark.parametrize("codec", [MASK, TOP_K])
def test_a_model_with_batch_norm_learns(codec, contribution, points):
    member = driver(one_step_run(codec, contribution=contribution), points, None)
    x, y = points.tensors
    before = functional.cross_entropy(member.model.eval()(x), y)
    member.model.train()
    for _ in range(30):
        member.play_round()
    assert functional.cross_entropy(member.model.eval()(x), y) < before / 2
    assert member.model[1].num_batches_tracked == 30


@pytest.mark.covering
@pytest.mark.parametrize("mode", ["assigned", "private"])
@pytest.mark.parametrize("codec", [MASK, TOP_K, "float32"])
def test_a_member_that_saves_rarely_undoes_a_round_from_memory(
    codec, mode, points, tmp_path, monkeypatch
):
    run = one_step_run(codec, mode)
    expected = contributions(driver(run, points, None))
    monkeypatch.setenv(SAVE_EVERY, "3")
    assert contributions(driver(run, points, tmp_path)) == expected
    assert not [*tmp_path.iterdir()]


@pytest.mark.parametrize("accepted", [True, False])
def test_compact_keeps_only_a_rejected_update(accepted, points, tmp_path):
    member = driver(one_step_run("compact", "private"), points, tmp_path)
    payload = member.train().payload
    member.work.settle(member.decide(payload, void=not accepted))
    assert (tmp_path / SETTLED_FILE).exists() is not accepted
    kept = [each for values in member.work.feedback.values.values() for each in values.tolist()]
    sent = member.work.codec.decode(payload, member.state.layout).parameters_D.tolist()
    assert kept == ([] if accepted else sent)
    member.play_round()
    assert not member.work.feedback.values

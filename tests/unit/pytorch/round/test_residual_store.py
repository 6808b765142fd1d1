"""Error feedback across rounds and restarts: a new process sends what the old one would have."""

import errno
import logging

import msgspec
import pytest
import torch
from torch import nn
from torch.nn import functional

from torchbft.primitives.machine import SAVE_EVERY
from torchbft.pytorch.joining.start_state import initial_state
from torchbft.pytorch.links.base import RoundOutcome, RoundStart
from torchbft.pytorch.round import state_files
from torchbft.pytorch.round.encoding.residual_store import SETTLED_FILE, SUBMITTED_FILE
from torchbft.pytorch.round.local_round import LocalRound
from torchbft.pytorch.solo import local_run
from torchbft.runfile.planner.codecs import TWO_BITS
from torchbft.tensors.advance import LedgerFields, advance
from torchbft.tensors.pipeline import UpdatePipeline

MASK, TOP_K = "mask:parts=3,keep=0.5,dense=8", "sparseloco:chunk=16,k=2,dense=8"
LOSSY = [MASK, TOP_K, "int8", "bfloat16", "topk:16:2"]
ROUNDS, REJECTED = 5, 2


def build():
    torch.manual_seed(3)
    model = nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 3))
    model[0].bias.requires_grad_(False)
    return model


class Member:
    """A trainer that can be replaced by a new one, and the node that outlives it."""

    def __init__(self, run, points, folder):
        self.run, self.points, self.folder = run, points, folder
        self.state = self.initial = initial_state(build(), run)
        self.last_accepted = -1
        self.restart()

    def restart(self):
        self.model = build()
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1)
        self.work = LocalRound(
            self.model,
            [self.optimizer],
            (),
            self.run,
            start=self.initial,
            residual_folder=self.folder,
        )
        self.work.restore()
        self.work.resume(self.state)

    def begin(self, number):
        self.work.begin(RoundStart(number, None, self.state, last_accepted=self.last_accepted))

    def train(self, number):
        self.begin(number)
        x, y = self.points[16 * number : 16 * number + 16]
        self.optimizer.zero_grad()
        functional.cross_entropy(self.model(x), y).backward()
        self.optimizer.step()
        self.work.batch_done()
        return self.work.finish()

    def decide(self, number, payload, *, accepted=True):
        if accepted:
            pipeline = UpdatePipeline.from_run(self.run)
            ledger = LedgerFields(number + 1, self.state.inner_step + 1, 0, 0, bytes(32), bytes(32))
            updates = [("a", pipeline.codec.read(payload, self.state.layout))]
            self.state, _ = advance(
                self.state, updates, rule=pipeline.rule, f=0, outer=pipeline.outer, ledger=ledger
            )
            self.last_accepted = number
        return RoundOutcome(number, accepted, not accepted, "", self.state)

    def parameters(self):
        return self.state.layout.flatten(self.model).parameters_D


def run_of(codec, mode="assigned", **training):
    training = {"inner_steps": 1, **training}
    return local_run(aggregation={"codec": codec}, data={"mode": mode}, training=training)


def contributions(member, crash=""):
    """Train with one rejected round, and crash at the same point of every round."""
    sent = []
    for number in range(ROUNDS):
        sent.append(member.train(number))
        if crash == "before the commitment":
            member.restart()
            sent[-1] = member.train(number)
        outcome = member.decide(number, sent[-1].payload, accepted=number != REJECTED)
        if crash != "before the outcome":
            member.work.settle(outcome)
        if crash in ("before the outcome", "between rounds"):
            member.restart()
    return sent


@pytest.mark.parametrize("mode", ["assigned", "private"])
@pytest.mark.parametrize("codec", LOSSY)
def test_a_restarted_member_sends_the_same_bytes(codec, mode, points, tmp_path_factory):
    run = run_of(codec, mode)
    expected = contributions(Member(run, points, None))
    assert contributions(Member(run, points, None), "between rounds") != expected
    for crash in ("before the commitment", "before the outcome", "between rounds"):
        member = Member(run, points, tmp_path_factory.mktemp("member"))
        assert contributions(member, crash) == expected, crash


@pytest.mark.parametrize("codec", [MASK, TOP_K])
def test_gradients_of_every_step_survive_a_restart(codec, points, tmp_path):
    run = run_of(codec, contribution="gradient")
    expected = contributions(Member(run, points, None))
    assert contributions(Member(run, points, tmp_path), "before the outcome") == expected


def test_a_round_that_is_begun_twice_can_still_be_settled_after_a_crash(points, tmp_path):
    run = run_of(MASK)
    steady, member = Member(run, points, None), Member(run, points, tmp_path)
    for each in (steady, member):
        each.work.settle(each.decide(0, each.train(0).payload))
        each.begin(1)
        each.work.settle(each.decide(1, b"", accepted=False))
        outcome = each.decide(1, each.train(1).payload)
    steady.work.settle(outcome)
    member.restart()
    assert member.train(2) == steady.train(2)


@pytest.mark.parametrize("mode", ["assigned", "private"])
def test_a_codec_without_memory_writes_nothing_and_sends_the_same_bytes(mode, points, tmp_path):
    run = run_of(TWO_BITS.name, mode)
    saving = Member(run, points, None)
    saving.work.feedback._may_dispose = False
    expected = contributions(saving)
    for crash in ("", "before the commitment", "before the outcome", "between rounds"):
        member = Member(run, points, tmp_path)
        assert contributions(member, crash) == expected, crash
        member.train(ROUNDS)
        assert not [*tmp_path.iterdir()]


def test_a_codec_without_memory_still_saves_the_residual_of_a_follower(points, tmp_path):
    class WithAverage(Member):
        def begin(self, number):
            super().begin(number)
            self.model[0].bias.data += torch.linspace(0, 1, 8) ** (number + 1)

    run = run_of("mask:parts=1,bits=2,keep=0.0,decay=0.0,dense=0")
    expected = contributions(WithAverage(run, points, None))
    assert contributions(WithAverage(run, points, None), "between rounds") != expected
    assert contributions(WithAverage(run, points, tmp_path), "between rounds") == expected


def test_the_lossless_codec_writes_nothing(points, tmp_path):
    member = Member(run_of("float32"), points, tmp_path)
    member.train(0)
    assert not [*tmp_path.iterdir()]
    contributions(member)
    assert not [*tmp_path.iterdir()]


@pytest.mark.parametrize("damage", ["flipped", "truncated", "other run"])
def test_an_unusable_file_is_ignored(damage, points, tmp_path, caplog):
    member = Member(run_of(MASK), points, tmp_path)
    member.work.settle(member.decide(0, member.train(0).payload))
    data = bytearray((tmp_path / SETTLED_FILE).read_bytes())
    data[-1] ^= damage == "flipped"
    (tmp_path / SETTLED_FILE).write_bytes(data[:-4] if damage == "truncated" else data)
    member.run = run_of(MASK) if damage == "other run" else member.run
    with caplog.at_level(logging.WARNING):
        member.restart()
    member.begin(1)
    assert torch.equal(member.parameters(), member.state.parameters_D)
    assert len(caplog.records) == (damage != "other run")


def test_a_full_disk_leaves_no_outdated_residual(points, tmp_path, monkeypatch, caplog):
    member = Member(run_of(MASK), points, tmp_path)
    member.work.settle(member.decide(0, member.train(0).payload))
    assert [path.name for path in tmp_path.iterdir()] == [SETTLED_FILE]

    def fail(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch, caplog.at_level(logging.WARNING):
        patch.setattr(state_files, "replace_file", fail)
        member.work.settle(member.decide(1, member.train(1).payload))
    assert not [*tmp_path.iterdir()]
    assert len(caplog.records) == 1
    member.train(2)
    assert (tmp_path / SUBMITTED_FILE).exists()


def test_inner_steps_start_from_the_agreed_parameters_minus_part_of_the_residual(points):
    member = Member(run_of(MASK), points, None)
    start, payload = member.state.parameters_D, member.train(0).payload
    sent = member.work.codec.decode(payload, member.state.layout).parameters_D
    unsent = start - member.parameters() - sent
    member.work.settle(member.decide(0, payload))
    assert torch.equal(member.parameters(), member.state.parameters_D)
    member.begin(1)
    shifted = member.parameters()
    assert torch.equal(shifted, member.state.parameters_D - 0.5 * unsent)
    member.work.suspend()
    assert torch.equal(member.parameters(), member.state.parameters_D)
    member.work.restart()
    assert torch.equal(member.parameters(), shifted)


def test_a_void_round_repeats_its_part_and_a_missed_one_skips_it(points):
    member, parts = Member(run_of(MASK), points, None), []
    for number, accepted in enumerate((True, False, True, True, True)):
        payload = member.train(number).payload
        parts.append(member.work.codec.read(payload, member.state.layout).part)
        member.work.settle(member.decide(number, payload, accepted=accepted))
    assert parts == [0, 1, 1, 2, 0]
    member.decide(5, payload)  # the run advances without this trainer
    assert member.work.codec.read(member.train(1).payload, member.state.layout).part == 2


@pytest.mark.parametrize("version", [2, 3])
def test_a_residual_outlasts_a_round_without_gradients_but_not_freezing(points, version):
    member = Member(msgspec.structs.replace(run_of(MASK), version=version), points, None)
    member.work.settle(member.decide(0, member.train(0).payload))
    member.model[3].weight.requires_grad_(False)
    member.begin(1)
    payload = member.work.finish().payload
    update = member.work.codec.decode(payload, member.state.layout)
    assert "3.weight" not in update.layout.slices
    assert update.parameters_D[update.layout.slices["0.weight"]].any() == (version == 2)
    member.work.settle(member.decide(1, payload))
    member.begin(2)  # a round starts from a part of the residual
    agreed = member.state.state_dict()
    assert not torch.equal(member.model[0].weight, agreed["0.weight"])
    assert torch.equal(member.model[3].weight, agreed["3.weight"])


def test_a_residual_that_makes_training_diverge_is_dropped(points, tmp_path):
    member = Member(run_of(MASK), points, tmp_path)
    member.begin(0)
    for layer in (1, 3):
        member.model[layer].weight.data.copy_(1e30 * torch.randn_like(member.model[layer].weight))
    member.work.finish()
    member.work.settle(RoundOutcome(0, True, False, "", member.state))  # accepted with weight 0
    assert member.train(1).fault
    member.work.settle(member.decide(1, b"", accepted=False))
    member.restart()
    assert not member.train(2).fault


@pytest.mark.parametrize("contribution", ["pseudo_gradient", "gradient"])
@pytest.mark.parametrize("codec", [MASK, TOP_K])
def test_a_model_with_batch_norm_learns(codec, contribution, points):
    member = Member(run_of(codec, contribution=contribution), points, None)
    x, y = points.tensors
    before = functional.cross_entropy(member.model.eval()(x), y)
    member.model.train()
    for number in range(30):
        member.work.settle(member.decide(number % 6, member.train(number % 6).payload))
    assert functional.cross_entropy(member.model.eval()(x), y) < before / 2
    assert member.model[1].num_batches_tracked == 30


@pytest.mark.parametrize("mode", ["assigned", "private"])
@pytest.mark.parametrize("codec", [MASK, TOP_K, "float32"])
def test_a_member_that_saves_rarely_undoes_a_round_from_memory(
    codec, mode, points, tmp_path, monkeypatch
):
    run = run_of(codec, mode)
    expected = contributions(Member(run, points, None))
    monkeypatch.setenv(SAVE_EVERY, "3")
    assert contributions(Member(run, points, tmp_path)) == expected
    assert not [*tmp_path.iterdir()]


@pytest.mark.parametrize("accepted", [True, False])
def test_compact_keeps_only_a_rejected_update(accepted, points, tmp_path):
    member = Member(run_of("compact", "private"), points, tmp_path)
    payload = member.train(0).payload
    member.work.settle(member.decide(0, payload, accepted=accepted))
    assert (tmp_path / SETTLED_FILE).exists() is not accepted
    kept = [each for values in member.work.feedback.values.values() for each in values.tolist()]
    sent = member.work.codec.decode(payload, member.state.layout).parameters_D.tolist()
    assert kept == ([] if accepted else sent)
    member.work.settle(member.decide(1, member.train(1).payload))
    assert not member.work.feedback.values

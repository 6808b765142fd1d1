"""A script that is restarted continues as if it had not been, or is told what it has lost."""

import dataclasses
import math
from collections import OrderedDict
from contextlib import nullcontext

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.optim.swa_utils import AveragedModel
from torch.utils.data import TensorDataset

import torchbft
from checks import raises
from paced_link import ScriptedNode
from plain_member import regression_loss, take_step
from rank_processes import run_ranks
from torchbft.primitives.errors import ConfigError, MisuseError
from torchbft.pytorch.round.round_files import RoundFiles
from torchbft.pytorch.round.script.packing import pack, unpack
from torchbft.pytorch.sharding.ranks import Ranks
from torchbft.pytorch.solo import SoloNode, local_run

ROUNDS, STEPS = 4, 3
INPUTS = torch.randn(48, 64, generator=torch.Generator().manual_seed(0))
DATA = TensorDataset(INPUTS, INPUTS.flip(1))


def private_run(**training):
    settings = {"rounds": ROUNDS, "inner_steps": STEPS, "batch_size": 4, **training}
    return local_run(training=settings, data={"mode": "private"})


RUN = private_run()


def parts():
    torch.manual_seed(0)
    model = nn.Linear(64, 64)
    return model, torch.optim.SGD(model.parameters(), lr=0.1)


def step(model, optimizer, batch=DATA[:4]):
    take_step(model, optimizer, batch, regression_loss)


def joined(folder, model, optimizer, *schedulers, run=RUN, node=None, resume=None, **options):
    node = node or SoloNode(run, resume=resume)
    return torchbft.Swarm(
        run, node, model, [optimizer], schedulers, private=True, folder=folder, **options
    )


def until(swarm, batches, crash):
    """Yield batches up to the second one of a round."""
    for batch in batches:
        if (swarm.round, swarm.batch_index) == (crash, 1):
            return
        yield batch


class Tally:
    def __init__(self):
        self.values = {"steps": 0, "rounds": []}

    def state_dict(self):
        return self.values

    def load_state_dict(self, state):
        self.values = state


def tallied(folder, crash=None, **options):
    model, optimizer = parts()
    average, tally = AveragedModel(model), Tally()
    swarm = joined(folder, model, optimizer, keep={"average": average, "tally": tally}, **options)
    swarm.on_round(lambda round: tally.values["rounds"].append(round))
    for batch in until(swarm, swarm.batches(DATA), crash):
        step(model, optimizer, batch)
        average.update_parameters(model)
        tally.values["steps"] += 1
    swarm.leave()
    return swarm.state, average, tally.values


WHOLE = {"steps": ROUNDS * STEPS, "rounds": [*range(ROUNDS)]}


def test_a_listed_object_that_rejects_its_state_raises_and_loses_nothing(tmp_path, monkeypatch):
    state, *_ = tallied(tmp_path, crash=2)
    with monkeypatch.context() as patch:
        patch.setattr(Tally, "load_state_dict", lambda self, saved: saved["renamed"])
        with raises(ConfigError, "not-restorable"):
            tallied(tmp_path, resume=state)
    assert tallied(tmp_path, resume=state)[2] == WHOLE


def test_a_scheduler_that_join_cannot_find_stops_only_a_restart(tmp_path):
    def train(crash=None, resume=None):
        model, optimizer = parts()
        hidden = [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)]
        swarm = joined(tmp_path, model, optimizer, resume=resume)
        swarm.on_round(lambda _: hidden[0].step())
        for batch in until(swarm, swarm.batches(DATA), crash):
            step(model, optimizer, batch)
        swarm.leave()
        return swarm.state

    state = train(crash=2)
    with raises(MisuseError, "schedule-started-over"):
        train(resume=state)


def test_kept_objects_continue_after_a_restart(tmp_path, caplog):
    (tmp_path / "unbroken").mkdir()
    _, expected, _ = tallied(tmp_path / "unbroken")
    state, *_ = tallied(tmp_path, crash=2)
    final, average, tally = tallied(tmp_path, resume=state)
    assert tally == WHOLE
    assert torch.equal(average.module.weight, expected.module.weight)
    assert "restored 'tally'" in caplog.text
    assert tallied(tmp_path, resume=final)[2] == WHOLE, "also once the run has finished"


@pytest.mark.parametrize("void", [0, 2])
def test_a_void_round_takes_kept_objects_back(void, tmp_path):
    assert tallied(tmp_path, node=SoloNode(RUN, void=[void]))[2] == WHOLE


def test_with_overlap_a_restart_loses_no_callback_and_no_whole_round(tmp_path):
    run = private_run(overlap=True)
    state, *_ = tallied(tmp_path, crash=3, run=run, node=ScriptedNode(run))
    tally = tallied(tmp_path, run=run, node=ScriptedNode(run, resume=state))[2]
    assert tally["rounds"] == WHOLE["rounds"]
    assert WHOLE["steps"] <= tally["steps"] <= WHOLE["steps"] + STEPS


def test_a_member_that_was_away_is_told_how_old_its_state_is(tmp_path, caplog):
    (tmp_path / "other").mkdir()
    tallied(tmp_path, crash=1)
    later, *_ = tallied(tmp_path / "other", crash=3)
    assert tallied(tmp_path, resume=later)[2] == {"steps": 2 * STEPS, "rounds": [0, 3]}
    assert "2 rounds that this member missed" in caplog.text


def test_a_kept_object_that_holds_the_model_does_not_replace_the_agreed_weights(tmp_path, caplog):
    def train(resume=None):
        model, optimizer = parts()
        keep = {"both": nn.ModuleList([model, AveragedModel(model)])}
        swarm = joined(tmp_path, model, optimizer, keep=keep, resume=resume)
        assert torch.equal(model.bias, swarm.state.value("bias"))
        for batch in until(swarm, swarm.batches(DATA), None if resume else 2):
            step(model, optimizer, batch)
        swarm.leave()
        return swarm.state

    state = train()
    train(dataclasses.replace(state, parameters_D=state.parameters_D + 1))
    assert "the script changed" not in caplog.text


def test_every_kind_of_value_survives_without_pickling(tmp_path):
    state = {
        "numbers": [2**100, -0.0, math.inf, None, True, "text", b"\xff"],
        (1, 2): {3: {4}},
        "numpy": np.random.RandomState(0).get_state(),
        "scalar": np.float32(1.5),
        "tensors": (torch.ones(0, 2), torch.tensor(0.3).bfloat16(), torch.rand(99, 99).T),
        "module": nn.BatchNorm1d(2).state_dict(),
    }
    packed, files = pack(state), RoundFiles(tmp_path, "test", RUN.run_id)
    files.save(0, 0, None, packed.tensors)
    found = unpack(packed.text, files.load(0), None)
    assert pack(found).fingerprint() == packed.fingerprint()
    assert torch.equal(found["tensors"][2], state["tensors"][2])
    assert np.array_equal(found["numpy"][1], state["numpy"][1])
    assert isinstance(found["module"], OrderedDict)
    assert found["numbers"] == state["numbers"]


def test_what_cannot_be_kept_is_rejected_before_the_run(tmp_path):
    holds_an_object = Tally()
    holds_an_object.values["writer"] = object()
    for keep in ({"count": 3}, {"../up": Tally()}, {"tally": holds_an_object}):
        with raises(ConfigError, "not-keepable"):
            joined(tmp_path, *parts(), keep=keep)


class ByPosition:
    """Like timm's schedulers, it has no counter of its own."""

    def __init__(self, optimizer):
        self.optimizer = optimizer

    def step(self, epoch):
        pass

    def step_update(self, num_updates):
        self.optimizer.param_groups[0]["lr"] = 0.1 / (1 + num_updates)

    def state_dict(self):
        return {key: value for key, value in vars(self).items() if key != "optimizer"}

    def load_state_dict(self, state):
        vars(self).update(state)


class OwnCounter(ByPosition):
    def __init__(self, optimizer):
        self.optimizer, self.count = optimizer, 0

    def step(self):
        self.count += 1
        self.optimizer.param_groups[0]["lr"] = 0.1 / (1 + self.count)


@pytest.mark.parametrize("event", ["restart", "void"])
@pytest.mark.parametrize("counter", ["script", "swarm", "own"])
def test_a_scheduler_of_another_library_continues(counter, event, tmp_path, caplog):
    def train(crash=None, **options):
        model, optimizer = parts()
        kind = OwnCounter if counter == "own" else ByPosition
        swarm = joined(tmp_path, model, optimizer, scheduler := kind(optimizer), **options)
        rates = []
        for updates, _ in enumerate(until(swarm, swarm.batches(DATA), crash), 1):
            rates.append(optimizer.param_groups[0]["lr"])
            step(model, optimizer)
            if counter == "own":
                scheduler.step()
            else:
                agreed = swarm.inner_step + swarm.batch_index + 1
                scheduler.step_update(updates if counter == "script" else agreed)
        swarm.leave()
        assert type(scheduler) is kind
        return swarm.state, rates

    options = {"node": SoloNode(RUN, void=[2])}
    if event == "restart":
        options = {"resume": train(crash=2)[0]}
    assert train(**options)[1][-6:] == pytest.approx([0.1 / (1 + n) for n in range(6, 12)])
    assert "took no step" not in caplog.text


def test_objects_that_change_are_kept_unlisted(tmp_path):
    def train(crash=None, resume=None):
        model, optimizer = parts()
        scaler = torch.amp.GradScaler("cpu", init_scale=1.0, growth_interval=1)
        tally, late, teacher = Tally(), Tally(), nn.Linear(2, 2)
        wrapper = nn.ModuleDict({"model": model, "norm": nn.BatchNorm1d(64), "teacher": teacher})
        swarm = joined(tmp_path, model, optimizer, resume=resume)
        swarm.on_round(lambda round: tally.values["rounds"].append(round))
        for x, y in until(swarm, swarm.batches(DATA), crash):
            optimizer.zero_grad()
            scaler.scale(nn.functional.mse_loss(model(wrapper.norm(x)), y)).backward()
            scaler.step(optimizer)
            scaler.update()
            tally.values["steps"] += 1
            late.values["steps"] += swarm.round > 0
        swarm.leave()
        counts = (late.values["steps"], int(wrapper.norm.num_batches_tracked))
        return swarm.state, scaler.get_scale(), tally.values, counts

    state, *_ = train(crash=2)
    kept = {path.name.split("-")[1] for path in tmp_path.glob("keep-found.*")}
    assert kept == {"found.tally", "found.late", "found.wrapper.norm"}
    steps = ROUNDS * STEPS
    assert train(resume=state)[1:] == (2.0**steps, WHOLE, (steps - STEPS, steps))


def test_the_parts_of_a_joined_scheduler_are_left_to_it(tmp_path):
    model, optimizer = parts()
    warm_up = torch.optim.lr_scheduler.LinearLR(optimizer)
    scheduler = torch.optim.lr_scheduler.ChainedScheduler([warm_up])
    swarm = joined(tmp_path, model, optimizer, scheduler)
    for batch in until(swarm, swarm.batches(DATA), 2):
        step(model, optimizer, batch)
        scheduler.step()
    assert not [*tmp_path.glob("keep-found.*")]


class Resumable:
    """Like a Hugging Face stream, it discards its position if it is given another epoch."""

    def __init__(self, start=0):
        self.start, self.epoch, self.position = start, 0, 0

    def set_epoch(self, epoch):
        if epoch != self.epoch:
            self.epoch, self.position = epoch, 0

    def __iter__(self):
        while self.position < 12:
            self.position += 1
            yield self.start + 100 * self.epoch + self.position - 1

    def state_dict(self):
        return {"epoch": self.epoch, "position": self.position}

    def load_state_dict(self, state):
        vars(self).update(state)


def streamed(folder, source, crash=None, resume=None, ranks=None, **options):
    model, optimizer = parts()
    job = {"ranks": ranks, "share": (ranks.rank, ranks.size)} if ranks else {}
    link = SoloNode(RUN, resume=resume)
    swarm = joined(folder, model, optimizer, node=lambda _: link, **job)
    seen = []
    for batch in until(swarm, swarm.batches(source, **options), crash):
        step(model, optimizer)
        seen += torch.as_tensor(batch).flatten().tolist()
    swarm.leave()
    return swarm.state, seen


@pytest.mark.parametrize("batched", [False, True])
def test_a_stream_with_a_position_continues_in_its_pass(batched, tmp_path):
    whole = streamed(None, Resumable(), batched=batched)[1]
    state, _ = streamed(tmp_path, Resumable(), crash=2, batched=batched)
    assert (
        streamed(tmp_path, Resumable(), resume=state, batched=batched)[1]
        == whole[len(whole) // 2 :]
    )


def test_a_position_that_the_script_has_loaded_stands():
    state, _ = streamed(None, Resumable(), crash=2)
    (source := Resumable()).load_state_dict({"epoch": 1, "position": 10})
    assert streamed(None, source, resume=state)[1][:4] == [110, 111, 200, 201]


@pytest.mark.parametrize("is_split", [False, True])
def test_ranks_read_each_sample_once_and_keep_their_own_positions(is_split, tmp_path):
    def job(rank):
        def train(**options):
            source = Resumable(1000 * rank * is_split)
            folder = tmp_path if rank == 0 else None
            return streamed(folder, source, ranks=Ranks(dist.group.WORLD), **options)

        state, before = train(crash=1)
        return before[: 2 * STEPS] + train(resume=state)[1]

    first, second = run_ranks(2, job)
    if is_split:
        assert first == [*range(12), *range(100, 112)] == [each - 1000 for each in second]
    else:
        assert sorted(first + second) == [100 * e + n for e in range(4) for n in range(12)]


@pytest.mark.parametrize("accepted", ["", "edits"])
def test_weights_that_are_written_between_rounds_are_rejected(accepted, monkeypatch):
    monkeypatch.setenv("TORCHBFT_ACCEPT_DIFFERENCES", accepted)
    model, optimizer = parts()
    swarm = torchbft.join(RUN, model, optimizer, link=SoloNode(RUN), private=True)

    @swarm.on_round
    def prune(round):
        if round == 2:
            model.weight.data[0] = 0

    with nullcontext() if accepted else raises(MisuseError, "weights-between-rounds"):
        for batch in swarm.batches(DATA):
            step(model, optimizer, batch)
    assert swarm.state.inner_step == (ROUNDS if accepted else 3) * STEPS


def test_an_evaluation_may_clip_an_embedding():
    model = nn.Embedding(4, 8, max_norm=0.1)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    swarm = torchbft.join(RUN, model, optimizer, link=SoloNode(RUN), private=True)
    swarm.on_round(lambda round: model(torch.arange(4)).sum().item())
    for _ in swarm.batches(DATA):
        optimizer.zero_grad()
        model(torch.arange(2)).sum().backward()
        optimizer.step()
    assert swarm.over.status == "finished"


def test_weights_that_are_loaded_after_join_are_rejected_before_training():
    model, optimizer = parts()
    swarm = torchbft.join(RUN, model, optimizer, link=(node := SoloNode(RUN)), private=True)
    model.bias.data.zero_()
    with raises(MisuseError, "weights-after-join"):
        next(swarm.batches(DATA))
    assert node.swarm.payloads == {}


def test_a_checkpoint_that_is_loaded_after_a_restart_gives_way_to_the_agreed_model():
    model, optimizer = parts()
    swarm = torchbft.join(RUN, model, optimizer, link=SoloNode(RUN), private=True)
    for batch in swarm.batches(DATA):
        if swarm.round == 1:
            break
        step(model, optimizer, batch)
    agreed = model.bias.detach().clone()
    node = SoloNode(RUN, resume=swarm.state)
    with torchbft.join(RUN, model, optimizer, link=node, private=True) as swarm:
        model.bias.data.zero_()
        assert swarm.begin()
        assert model.bias.equal(agreed)


def test_a_cast_after_join_is_reported_as_another_layout():
    model, optimizer = parts()
    swarm = torchbft.join(RUN, model, optimizer, link=SoloNode(RUN), private=True)
    model.double()
    with raises(MisuseError, "layout-mismatch"):
        swarm.begin()


@pytest.mark.parametrize("agreed", [1, 3])
def test_a_loop_that_accumulates_is_told_if_the_run_does_not(agreed, caplog):
    model, optimizer = parts()
    run = private_run(accumulate=agreed)
    swarm = torchbft.join(run, model, optimizer, link=SoloNode(run), private=True)
    for count, (x, _) in enumerate(swarm.batches(DATA), 1):
        model(x).mean().backward()
        if count % 3 == 0:
            optimizer.step()
    assert ("--accumulate 3" in caplog.text) == (agreed == 1)


def test_parameters_of_the_loss_are_agreed_with_the_models():
    model, _ = parts()
    criterion = nn.AdaptiveLogSoftmaxWithLoss(64, 4, [2])
    optimizer = torch.optim.SGD([*model.parameters(), *criterion.parameters()], lr=0.1)
    swarm = torchbft.join(RUN, model, optimizer, link=SoloNode(RUN), private=True)
    for x, _ in swarm.batches(DATA):
        optimizer.zero_grad()
        criterion(model(x), torch.arange(4)).loss.backward()
        optimizer.step()
    assert torch.equal(swarm.state.value("loss.head_weight"), criterion.head.weight.flatten())
    assert torch.equal(swarm.state.value("weight"), model.weight.flatten())

"""Judging calls a plain loop's loss as training does, and leaves no trace in that training."""

import argparse
import copy
import importlib
import itertools
import queue
import random
import signal
import threading
from collections import deque
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import (
    DataLoader,
    DistributedSampler,
    SubsetRandomSampler,
    TensorDataset,
    WeightedRandomSampler,
    default_collate,
)

import torchbft
from checks import raises
from judging_node import JudgingNode, MovingAverage, exactly
from plain_member import take_step
from thinning import further
from torchbft.features.screening.trainer.extension import ScreeningExtension
from torchbft.features.screening.trainer.trial import Gain, TrialResult
from torchbft.primitives.configuration import ACCEPT_VARIABLE
from torchbft.primitives.errors import MisuseError
from torchbft.pytorch.extensions import training_state
from torchbft.pytorch.extensions.checked_indices import checking_indices
from torchbft.pytorch.links.jobs import JobRunner
from torchbft.pytorch.loading import recent_batches
from torchbft.pytorch.round.script.user_code import claim_package, is_script
from torchbft.pytorch.solo import SoloNode, local_run

INPUTS = torch.randn(96, 8, generator=torch.Generator().manual_seed(0))
DATA = TensorDataset(INPUTS, INPUTS.sum(1, keepdim=True), torch.arange(96))
TRAINING = {"rounds": 2, "inner_steps": 6, "batch_size": 8}
RUN = local_run(training=TRAINING, data={"mode": "private"}, screening={})


@pytest.fixture(autouse=True)
def as_in_a_run_of_four(monkeypatch):
    monkeypatch.setattr(ScreeningExtension, "_expects_jobs", lambda self: True)
    monkeypatch.setenv("TORCHBFT_ACCEPT_DIFFERENCES", "queue")  # of ``Eventful``


@pytest.fixture
def own_averages(monkeypatch):
    """Let a member keep a queue and averages of its own steps, which judging must put back."""
    monkeypatch.setenv(ACCEPT_VARIABLE, "average,unkept,queue")


def linear():
    torch.manual_seed(0)
    return nn.Linear(8, 1)


def mse(model, batch):
    return nn.functional.mse_loss(model(batch[0]).float(), batch[1])


def judged_run(
    loss=mse, source=DATA, *, model=None, node=None, judge=None, keep=None, scoring=None, **loading
):
    """Run the README's loop, and return its node and all that it ends with."""
    model = model or linear()
    node = node or JudgingNode(RUN)
    trained = [each for each in model.parameters() if each.requires_grad]
    optimizer = torch.optim.Adam(trained, 0.03)
    logged = []
    swarm = torchbft.join(
        RUN, model, optimizer, link=node, private=True, keep=keep, metrics=logged.append
    )
    swarm.score_with(judge or loss, **scoring or {})
    for batch in swarm.batches(source, **loading):
        swarm.record(take_step(model, optimizer, batch, loss))
    return node, (exactly(model, optimizer), [each["train_loss"] for each in logged])


# --- Equal measurements, and no trace -------------------------------------------------------------


class Augmented(torch.utils.data.Dataset):
    def __init__(self):
        self.noise = np.random.default_rng(0)

    def __len__(self):
        return len(DATA)

    def __getitem__(self, index):
        x, y, _ = DATA[index]
        return [2 * x + 0.01 * (self.noise.random() + random.random()), y]


class Eventful(nn.Module):
    """Its loss changes everything that it can reach, and depends on all of that."""

    def __init__(self):
        super().__init__()
        self.student = linear()
        self.teacher = copy.deepcopy(self.student).requires_grad_(False)
        self.register_buffer("queue", torch.zeros(16, 1), persistent=False)
        self.bank = torch.zeros(8, 1)
        self._meter = SimpleNamespace(recent=deque([0.0], 4), counts=np.zeros(1), by_name={})
        self.noise = torch.Generator().manual_seed(0)

    def forward(self, batch):
        batch[0] /= 2
        self.student.bias.data.clamp_(min=0.3)
        self.teacher.weight.data = 0.9 * self.teacher.weight.data + 0.1 * self.student.weight.data
        meter = self._meter
        state = self.queue.sum() + self.bank.sum() + self.teacher.weight.sum() + sum(meter.recent)
        noise = torch.rand((), generator=self.noise) + np.random.rand() + random.random()
        output = self.student(batch[0]) + 0.002 * (state + meter.counts[0]) + 0.1 * noise
        self.queue = torch.cat([output.detach(), self.queue])[:16]
        self.bank.copy_(output.detach())
        meter.recent.append(output.sum().item())
        meter.counts += 1
        meter.by_name[len(meter.by_name)] = 0
        return nn.functional.mse_loss(output, batch[1])


def train_eventfully(node):
    model = Eventful()
    kept, unkept = MovingAverage(model), MovingAverage(model)
    jitter = random.Random(0)
    history = []

    def loss(model, batch):
        kept.update(model)
        unkept.update(model)
        value = model(batch) * (1 + 0.1 * jitter.random())
        if not torchbft.is_judging():
            history.append(value.item())
        return value

    _, found = judged_run(loss, Augmented(), model=model, node=node, keep={"average": kept})
    return found, exactly(kept, unkept), history, model._meter.by_name


@pytest.mark.parametrize("small", [1 << 16, 1], ids=["small", "large"])
@pytest.mark.usefixtures("own_averages")
def test_a_loss_with_side_effects_judges_and_leaves_no_trace(small, monkeypatch):
    monkeypatch.setattr(training_state, "MAX_STATISTIC_VALUES", small)
    assert train_eventfully(node := JudgingNode(RUN)) == train_eventfully(SoloNode(RUN))
    assert node.causes == []
    assert node.accuses_the_reversed_update()


@pytest.mark.usefixtures("own_averages")
def test_without_the_rollback_that_loss_fails_the_self_test_and_leaves_a_trace(monkeypatch):
    monkeypatch.setattr(training_state.TrainingState, "restore", lambda self: None)
    assert train_eventfully(node := JudgingNode(RUN)) != train_eventfully(SoloNode(RUN))
    assert node.causes == ["varies"]


def test_judging_does_not_update_an_agreed_average():
    model = linear()
    average = MovingAverage(model)

    def loss(model, batch):
        average.update(model)
        return mse(model, batch)

    node, _ = judged_run(loss, model=model, keep={"average": average})
    assert (average.updates, node.accuses_the_reversed_update()) == (12, True)


class Slotted:
    __slots__ = ("count",)


class AttributeDict(dict):
    __getattr__ = dict.get
    __setattr__ = dict.__setitem__


class ReplayBuffer:
    def __len__(self):
        return 0

    def __getitem__(self, index):
        raise IndexError(index)


ZEROS = {"number": 0, "array": np.zeros(2, np.uint32)[::-1]}


@pytest.mark.parametrize(
    ("zero", "kind"),
    [
        *(("number", kind) for kind in (Slotted, ReplayBuffer)),
        *(("array", kind) for kind in (Slotted, AttributeDict, argparse.Namespace)),
        *(further("number", kind) for kind in (AttributeDict, argparse.Namespace)),
        further("array", ReplayBuffer),
    ],
)
def test_state_is_put_back_in_any_kind_of_object_that_a_hook_uses(kind, zero):
    state = kind()
    state.count = copy.copy(ZEROS[zero])

    def count(*_):
        state.count += 1

    model = linear()
    model.register_forward_hook(count)
    node, _ = judged_run(model=model)
    assert node.accuses_the_reversed_update()
    assert np.all(state.count == 12)


COUNTING_LOSS = """
class CountingLoss:
    calls = 0

    def __call__(self, model, batch):
        self.calls += 1
        return (model(batch[0]) - batch[1]).square().mean()
"""


@pytest.mark.parametrize("directory", ["project", "site-packages"])
def test_a_project_trains_alike_once_it_is_installed(directory, tmp_path, monkeypatch):
    name = f"loss_in_{directory[:4]}"
    (tmp_path / directory).mkdir()
    (tmp_path / directory / f"{name}.py").write_text(COUNTING_LOSS)
    monkeypatch.syspath_prepend(tmp_path / directory)
    node, _ = judged_run(loss := importlib.import_module(name).CountingLoss())
    assert (loss.calls, node.accuses_the_reversed_update()) == (12, True)


def test_a_frameworks_loss_does_not_make_its_package_the_scripts_own():
    claim_package(nn.functional.mse_loss)
    assert not is_script("torch.nn")


@pytest.mark.filterwarnings("ignore:.*torch.jit.script")
@pytest.mark.usefixtures("own_averages")
def test_a_scripted_module_and_an_average_in_a_plain_dict_train_as_without_judging():
    def run(node):
        model = nn.Sequential(torch.jit._script.script(linear()))
        average = copy.deepcopy(model.state_dict())

        def loss(model, batch):
            for name, values in model.state_dict().items():
                average[name] = average[name].lerp(values, 0.1)
            return mse(model, batch)

        return judged_run(loss, model=model, node=node)[1], [x.tolist() for x in average.values()]

    assert run(node := JudgingNode(RUN)) == run(SoloNode(RUN))
    assert all(node.scores)


def test_a_lazy_setup_and_another_optimizer_are_undone_whole():
    def run(node):
        probe = linear()
        optimizer = torch.optim.Adam(probe.parameters())
        model = linear()
        model.calls = 0

        def loss(model, batch):
            model.calls += 1
            if model.calls > 6 and not hasattr(model, "is_ready"):
                model.is_ready = True
                model.register_buffer("shift", model.bias.detach().clone(), persistent=False)
                model.register_forward_hook(lambda module, _, output: output + module.shift)
            optimizer.zero_grad()
            mse(probe, batch).backward()
            optimizer.step()
            return mse(model, batch)

        return judged_run(loss, model=model, node=node)[1], exactly(probe, optimizer)

    assert run(node := JudgingNode(RUN)) == run(SoloNode(RUN))
    assert all(node.scores)


@pytest.mark.filterwarnings("ignore:The given NumPy array is not writable")
def test_what_the_loss_has_not_changed_is_not_written(tmp_path):
    np.save(tmp_path / "table.npy", [1.0, np.nan])
    model = linear()
    model.table = torch.from_numpy(np.load(tmp_path / "table.npy", mmap_mode="r"))
    model.stages = deque("ab")
    stages = iter(model.stages)
    judged_run(model=model)
    assert [*stages] == ["a", "b"]


def test_what_a_signal_handler_or_a_thread_changes_meanwhile_stays():
    model = linear()
    model.inbox = inbox = []
    asked = threading.Event()
    producer = threading.Thread(target=lambda: inbox.append(asked.wait()), daemon=True)
    producer.start()

    def judge(model, batch):
        asked.set()
        producer.join()
        signal.raise_signal(signal.SIGUSR1)
        return mse(model, batch)

    previous = signal.signal(signal.SIGUSR1, lambda *_: setattr(model, "is_preempted", True))
    try:
        judged_run(model=model, judge=judge)
    finally:
        signal.signal(signal.SIGUSR1, previous)
    assert (model.is_preempted, inbox) == (True, [True])


def test_a_loss_that_cannot_be_undone_is_called_only_by_rare_self_tests():
    numbers = iter(range(100))
    node, _ = judged_run(judge=lambda *both: mse(*both) + next(numbers))
    assert (node.causes, next(numbers)) == (["varies"], 2 * 3)


def test_a_list_of_auxiliary_losses_gets_none_of_the_judges():
    def run(node):
        pending = []
        model = linear()
        model.register_forward_hook(lambda _, __, output: pending.append(output.square().mean()))

        def loss(model, batch):
            value = mse(model, batch) + 0.1 * sum(pending) / len(pending)
            pending.clear()
            return value

        return judged_run(loss, model=model, judge=mse, node=node)[1]

    assert run(node := JudgingNode(RUN)) == run(SoloNode(RUN))
    assert node.accuses_the_reversed_update()


@pytest.mark.parametrize("is_guarded", [False, True])
def test_such_a_list_out_of_reach_gets_a_warning_and_breaks_no_step(is_guarded, caplog):
    pending = queue.SimpleQueue()

    def forward(model, batch):
        value = mse(model, batch)
        if not (is_guarded and torchbft.is_judging()):
            pending.put(value.square())
        return value

    def loss(model, batch):
        return forward(model, batch) + 1e-3 * sum(pending.get() for _ in range(pending.qsize()))

    node, _ = judged_run(loss, judge=forward)
    assert node.accuses_the_reversed_update()
    assert ("is_judging" in caplog.text) != is_guarded


@pytest.mark.parametrize(("has_outcome", "steps"), [(False, 50), (True, 0)])
def test_no_training_comes_between_the_measurements_of_one_job(has_outcome, steps):
    taken = []
    runner = JobRunner(lambda *_: None)
    runner.register("screen", lambda _: (taken.append(x) for x in range(50)), expires=True)
    runner.add("screen", b"", 0)
    runner.run_share(lambda: has_outcome)
    assert len(taken) == steps


# --- The same data and the same call --------------------------------------------------------------


def by_name(samples):
    return dict(zip("xyi", default_collate(samples), strict=True))


def named_mse(model, batch):
    return mse(model, (batch["x"], batch["y"]))


@pytest.mark.parametrize("dataset", [None, DATA, [*DATA]], ids=["none", "same", "other"])
def test_a_judge_collates_as_training_does(dataset):
    node, _ = judged_run(named_mse, scoring={"dataset": dataset}, collate_fn=by_name)
    assert node.accuses_the_reversed_update()


def test_a_loss_for_default_collation_still_judges():
    node, _ = judged_run(named_mse, judge=mse, scoring={"dataset": DATA}, collate_fn=by_name)
    assert node.accuses_the_reversed_update()


EVEN = range(0, 96, 2)
SAMPLERS = {
    "subset": SubsetRandomSampler(EVEN),
    "weighted": WeightedRandomSampler([1.0, 0.0] * 48, 48),
    "sharded_among_members": DistributedSampler(DATA, 2, 0, shuffle=False),
    "all": None,
}


@pytest.mark.covering
@pytest.mark.parametrize("sampler", SAMPLERS)
@pytest.mark.parametrize("dataset", [None, DATA], ids=["none", "same"])
def test_a_judge_reads_only_the_loaders_samples_and_in_its_batches(sampler, dataset):
    judged = []

    def loss(model, batch):
        if torchbft.is_judging():
            judged.append(batch[2])
        return mse(model, batch)

    loader = DataLoader(DATA, 4, sampler=SAMPLERS[sampler])
    node, _ = judged_run(loss, loader, scoring={"dataset": dataset})
    assert all(node.scores)
    assert {*map(len, judged)} == {4}
    assert set(torch.cat(judged).tolist()).issubset(EVEN) == (sampler != "all")


def test_kept_batches_are_bounded_renewed_and_drawn_from_earlier_rounds():
    recent = recent_batches.RecentBatches(1)
    for number in range(2000):
        recent.offer(torch.tensor(number), number // 100, 100 - number % 100)
    assert len(recent) == recent_batches.MAX_BATCHES
    assert {*map(int, recent.draw(32, b"seed"))} == {*range(1868, 1900)}
    assert (recent.forget_earlier(), recent.forget_earlier()) == (True, False)
    assert {*map(int, recent.draw(64, b"seed"))} == {*range(1968, 2000)}


@pytest.mark.parametrize("forgets", [True, False])
def test_a_round_on_other_data_is_not_thrown_away(forgets, monkeypatch):
    if not forgets:
        monkeypatch.setattr(recent_batches.RecentBatches, "forget_earlier", lambda _: False)

    def stages():
        for number in itertools.count():
            x, y, _ = DATA[torch.randint(96, (8,))]
            yield x, y if number < TRAINING["inner_steps"] else -3 * y

    def above_the_floor(model, batch):
        return 1e3 * mse(model, batch)

    model = linear()
    nn.init.constant_(model.weight, 0.6)
    node, _ = judged_run(above_the_floor, stages(), model=model, batched=True)
    assert (node.dropped[1] == ("c",)) == forgets


def test_a_judge_follows_a_loop_over_epochs_to_its_next_loader():
    model = linear()
    optimizer = torch.optim.Adam(model.parameters(), 0.03)
    nn.init.constant_(model.weight, 0.6)
    swarm = torchbft.join(RUN, model, optimizer, link=(node := JudgingNode(RUN)), private=True)
    swarm.score_with(mse)
    x, y, _ = DATA[:48]
    for factor in (1, -3):
        for batch in swarm.epoch(DataLoader(TensorDataset(x, factor * y), 8)):
            optimizer.zero_grad()
            mse(model, batch).backward()
            optimizer.step()
    assert node.dropped == [("c",), ("c",)]


class Positioned:
    """Yields the batches of ``DATA`` in order, and can save its position."""

    batch_size = 8
    position = 0

    def next_batch(self):
        start = self.position % len(DATA)
        self.position += self.batch_size
        return DATA[start : start + self.batch_size]

    def __iter__(self):
        return iter(self.next_batch, None)

    def state_dict(self):
        return self.position

    def load_state_dict(self, state):
        self.position = state


def test_a_judge_with_a_batch_function_leaves_its_position_alone():
    loader = Positioned()
    node, found = judged_run(source=loader, scoring={"dataset": loader.next_batch})
    assert node.accuses_the_reversed_update()
    assert found == judged_run(source=Positioned(), node=SoloNode(RUN))[1]


class RestartedNode(JudgingNode):
    """Asks for a verdict on an earlier process's round, before this one has trained."""

    def __init__(self, earlier):
        super().__init__(RUN)
        self._payload = earlier.swarm.payloads[0, self.peer]

    def next_round(self):
        start = super().next_round()
        if not self.scores:
            self.screen(self._payload)
        return start


def test_a_restarted_member_judges_before_its_stream_has_given_it_a_batch():
    earlier, expected = judged_run(source=Positioned())
    node, found = judged_run(source=Positioned(), node=RestartedNode(earlier))
    assert (node.causes, node.accuses_the_reversed_update()) == ([], True)
    assert found == expected


@pytest.mark.parametrize("is_in_loop", [True, False])
def test_a_judge_has_trainings_precision(is_in_loop):
    seen = set()

    def loss(model, batch):
        with torch.autocast("cpu", enabled=torch.is_autocast_enabled("cpu") or not is_in_loop):
            output = model(batch[0])
        if node.scores:  # the self-test is over
            seen.add((output.dtype, torch.is_autocast_enabled("cpu")))
        return nn.functional.mse_loss(output.float(), batch[1])

    node = JudgingNode(RUN)
    judged_run(torch.autocast("cpu", enabled=is_in_loop)(loss), judge=loss, node=node)
    assert all(node.scores)
    assert seen == {(torch.bfloat16, is_in_loop)}


def test_a_judge_has_trainings_modes_but_keeps_running_statistics():
    seen = set()

    def step(model, batch):
        value = mse(model.train(), batch)
        model.eval()
        return value

    def judge(model, batch):
        seen.add((model.training, model.train()[0].training))
        return mse(model, batch)

    judged_run(step, model=nn.Sequential(nn.BatchNorm1d(8), linear()), judge=judge)
    assert seen == {(True, False)}


def test_a_loss_with_a_gradient_penalty_judges():
    def penalized(model, batch):
        inputs = batch[0].requires_grad_()
        (slope,) = torch.autograd.grad(model(inputs).sum(), inputs, create_graph=True)
        return mse(model, batch) + 0.01 * slope.square().mean()

    node, found = judged_run(penalized)
    assert node.accuses_the_reversed_update()
    assert found == judged_run(penalized, node=SoloNode(RUN))[1]


# --- The self-test --------------------------------------------------------------------------------


def out_of_memory(model, batch):
    if len(batch[0]) > 2:
        raise torch.OutOfMemoryError("CUDA out of memory.")
    return mse(model, batch)


def also_trains(model, batch):
    (value := mse(model, batch)).backward()
    torch.optim.SGD(model.parameters(), 0.1).step()
    return value


UNUSABLE = [
    (lambda model, batch: mse(model, batch) + random.SystemRandom().random(), "varies"),
    (lambda model, batch: batch["labels"], "raises"),
    (lambda model, batch: model(batch[0]), "raises"),
    (also_trains, "raises"),
    (out_of_memory, "out-of-memory"),
    (lambda model, batch: torch.nan, "no-signal"),
    (lambda model, batch: mse(linear(), batch), "no-signal"),
]


@pytest.mark.parametrize(("judge", "cause"), UNUSABLE)
def test_a_member_that_cannot_judge_is_warned_after_its_first_batch(judge, cause, caplog):
    warnings = []

    def loss(model, batch):
        warnings.append(caplog.text.count("judges none"))
        return mse(model, batch)

    node, found = judged_run(loss, judge=judge)
    assert warnings == [0] + [1] * 11
    assert (node.causes, node.scores) == ([cause], [(), ()])
    assert found == judged_run(node=SoloNode(RUN))[1]


def test_noise_near_a_loss_of_zero_is_no_failure():
    def loss(model, batch):
        noise = 1e-9 * random.SystemRandom().random()
        return (model(batch[0]) - teacher(batch[0])).square().mean() + noise

    teacher = linear().requires_grad_(False)
    node, _ = judged_run(lambda *both: 0 * mse(*both), judge=loss)
    assert "varies" not in node.causes


class Halved(torch.autograd.Function):
    forward = staticmethod(lambda _, value: value.clone())
    backward = staticmethod(lambda _, gradient: gradient / 2)


def without_weights_gradient(model, batch):
    return mse(lambda x: nn.functional.linear(x, model.weight.detach(), model.bias), batch)


@pytest.mark.parametrize(
    ("judge", "reason"),
    [
        (mse, None),
        (lambda *both: mse(*both).item(), "no tensor"),
        (lambda *both: Halved.apply(mse(*both)), "does not predict"),
        (without_weights_gradient, "get no gradient"),
    ],
)
def test_a_judge_with_a_wrong_gradient_says_so_and_uses_forward_passes(judge, reason, caplog):
    node, _ = judged_run(judge=judge)
    assert node.accuses_the_reversed_update()
    assert [reason in message for message in caplog.messages] == ([True] if reason else [])


@pytest.mark.parametrize("failing", range(3))
def test_a_gradient_is_taken_again_after_one_failure(failing):
    rounds = []

    def judge(model, batch):
        if torch.is_grad_enabled():
            rounds.append(len(node.scores))
            if len(rounds) == failing + 1:
                raise torch.OutOfMemoryError("CUDA out of memory.")
        return mse(model, batch)

    judged_run(judge=judge, node=(node := JudgingNode(RUN)))
    assert (all(node.scores), rounds[-1]) == (True, 1)


def test_another_precision_than_trainings_gets_a_warning(caplog):
    judged_run(judge=torch.autocast("cpu", torch.bfloat16)(mse))
    assert "judges with autocast to bfloat16, but trains without" in caplog.text


def test_a_smaller_batch_size_is_a_remedy():
    node, _ = judged_run(judge=out_of_memory, scoring={"batch_size": 2})
    assert node.accuses_the_reversed_update()


def test_a_member_judges_as_soon_as_its_loss_works():
    node = JudgingNode(RUN)
    judged_run(judge=lambda *both: mse(*both) * (1 / len(node.scores)), node=node)
    assert (node.causes, [*map(bool, node.scores)]) == (["raises", None], [False, True])


@pytest.mark.parametrize(
    ("scoring", "code"),
    [
        ({"batch_size": 0}, "bad-judging-batch-size"),
        ({"public": True}, "public-without-dataset"),
        ({"dataset": lambda split: None}, "bad-batch-function"),
    ],
)
def test_bad_arguments_are_rejected(scoring, code):
    with raises(MisuseError, code):
        judged_run(scoring=scoring)


ASSERTING = {
    "binary_cross_entropy": lambda x: nn.functional.binary_cross_entropy(x, torch.ones(2)),
    "multinomial": lambda x: torch.multinomial(x, 1),
    "bernoulli": torch.bernoulli,
    "nll_loss_forward": lambda x: nn.functional.cross_entropy(torch.ones(2, 2), x.long()),
}


@pytest.mark.parametrize("name", ASSERTING)
def test_operands_are_checked_before_a_kernel_could_assert(name):
    with checking_indices():
        ASSERTING[name](torch.ones(2))
        with pytest.raises((ValueError, IndexError), match=f"(that|of) {name} "):
            ASSERTING[name](-torch.ones(2))


@pytest.mark.parametrize(("second", "is_clear"), [(-0.1, True), (0.28, False)])
def test_harm_is_clear_only_if_it_points_to_one_member(second, is_clear):
    gains = [Gain(mean, 0.0) for mean in (0.3, second, -0.1, -0.1)]
    regrets = [gain.mean for gain in gains]
    result = TrialResult(2.0, Gain(0.0, 0.0), 0.0, gains, regrets, [False] * 4, has_failed=False)
    _, clear, regret, *_ = result.scores(limit=1.0, usual=0.1).to_row()
    assert (clear, regret > 0) == (is_clear, True)

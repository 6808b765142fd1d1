"""A run that ends without finishing is an error in every kind of loop."""

import pickle
import subprocess
import sys

import pytest
import torch
from torch.utils.data import DataLoader

import torchbft
from checks import raises
from plain_member import take_step
from small_runs import run_of
from torchbft.errors import ConfigError, HaltError, StorageError, UnfinishedError
from torchbft.node.exits import failure_cause
from torchbft.primitives.telemetry import SEAT_ENDED, VOTED_OUT
from torchbft.pytorch.links.base import RunOver
from torchbft.pytorch.solo import SoloNode, local_run
from torchbft.pytorch.tasks.digits import Digits
from torchbft.pytorch.train import train_with

ROUNDS, STEPS = 3, 4


class EndingNode(SoloNode):
    """Ends the run after ``done`` rounds, in its reply to the call ``at``."""

    def __init__(self, run, at="outcome", done=1, end=("halted", "no quorum", "")):
        super().__init__(run)
        self._at, self._done, self._end = at, done, end

    def _over(self, call):
        status, reason, code = self._end
        is_due = call == self._at and self.swarm._rounds.state.round == self._done
        return RunOver(status, reason, self.swarm._rounds.state, code) if is_due else None

    def next_round(self):
        return self._over("next_round") or super().next_round()

    def outcome(self, round):
        return self._over("outcome") or super().outcome(round)

    def poll(self, timeout=0.0):
        return self._over("poll") or super().poll(timeout)


def join(model, node=EndingNode, **ending):
    run = run_of(private=True, rounds=ROUNDS, inner_steps=STEPS, batch_size=16)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    swarm = torchbft.join(run, model, optimizer, link=node(run, **ending))
    return swarm, lambda batch: take_step(model, optimizer, batch)


def over_batches(swarm, points):
    return swarm.batches(points)


def over_steps(swarm, points):
    return (points[:16] for _ in swarm.steps())


def over_epochs(swarm, points):
    return (batch for _ in range(20) for batch in swarm.epoch(DataLoader(points, 16)))


def with_step(swarm, points):
    while not swarm.over:  # the first forward pass opens the first round
        yield points[:16]
        swarm.step()


def with_sampler(swarm, points):
    loader = DataLoader(points, batch_sampler=swarm.batch_sampler(points))
    while not swarm.over:
        for batch in loader:
            yield batch
            swarm.step()


def is_agreed(swarm):
    return swarm.state.layout.flatten(swarm.model).parameters_D.equal(swarm.state.parameters_D)


@pytest.mark.parametrize("loop", [over_batches, over_steps, over_epochs, with_step, with_sampler])
@pytest.mark.parametrize(("at", "done"), [("next_round", 0), ("poll", 1), ("outcome", 2)])
def test_a_halt_raises_and_leaves_the_agreed_model(loop, at, done, model, points):
    swarm, train = join(model, at=at, done=done)
    with raises(UnfinishedError, "halted") as caught:
        for batch in loop(swarm, points):
            train(batch)
    assert caught.value.over is swarm.over
    assert (swarm.over.status, swarm.state.inner_step) == ("halted", done * STEPS)
    assert f"{done} of {ROUNDS}" in str(caught.value)
    assert is_agreed(swarm)
    swarm.leave()  # raises nothing more


@pytest.mark.parametrize("loop", [over_batches, over_steps, over_epochs])
def test_a_second_loop_raises_again(loop, model, points):
    swarm, train = join(model)
    for _ in range(2):
        with raises(UnfinishedError, "halted"):
            for batch in loop(swarm, points):
                train(batch)


@pytest.mark.parametrize(
    ("end", "code", "exit_code"),
    [
        (("halted", "no space left", "storage"), "disk-error", 4),
        (("halted", "out of memory", "node-exited"), "node-exited", 1),
        (("stopped", "received SIGTERM", ""), "node-stopped", 130),
        (("stopped", VOTED_OUT, ""), "voted-out", 3),
        (("stopped", SEAT_ENDED, ""), "seat-ended", 3),
    ],
)
def test_each_cause_has_its_code(end, code, exit_code, model, points):
    swarm, train = join(model, end=end)
    with raises(UnfinishedError, code) as caught:
        for batch in swarm.batches(points):
            train(batch)
    sent = pickle.loads(pickle.dumps(caught.value))
    assert (sent.code, sent.exit_code, str(sent)) == (code, exit_code, str(caught.value))
    assert sent.hint


def test_only_a_nodes_local_faults_have_a_cause():
    errors = [StorageError("full"), MemoryError(), HaltError("split"), ConfigError("wrong")]
    assert [*map(failure_cause, errors)] == ["storage", "node-exited", "", ""]
    assert failure_cause(HaltError("off by a minute", code="clock-skew")) == "node-exited"


def test_a_task_raises():
    task = Digits()
    training = {"rounds": 2, "inner_steps": 1}
    run = local_run(training=training, data={"samples": len(task.train_set)})
    with raises(UnfinishedError, "halted") as caught:
        train_with(task, EndingNode(run), run, peer="peer-00")
    assert caught.value.over.state.round == 1


@pytest.mark.parametrize("loop", [over_batches, over_steps, over_epochs, with_step, with_sampler])
@pytest.mark.parametrize(("call", "status"), [("leave", "stopped"), ("stop", "finished")])
def test_the_scripts_own_end_is_no_error(loop, call, status, model, points):
    swarm, train = join(model, SoloNode)
    with swarm:
        for count, batch in enumerate(loop(swarm, points)):
            train(batch)
            if count == STEPS + 1:
                getattr(swarm, call)()
    assert (swarm.over.status if swarm.over else "stopped") == status


@pytest.mark.parametrize("loop", [over_batches, over_steps, over_epochs])
def test_a_last_round_that_fails_after_a_break_raises_when_the_block_ends(loop, model, points):
    swarm, train = join(model, done=ROUNDS - 1)
    with raises(UnfinishedError, "halted"), swarm:
        for count, batch in enumerate(loop(swarm, points), 1):
            train(batch)
            if count == ROUNDS * STEPS:
                break


def test_too_few_epochs_raise_when_the_block_ends(model, points):
    swarm, train = join(model, SoloNode)
    with raises(UnfinishedError, "too-few-epochs"), swarm:
        for batch in swarm.epoch(DataLoader(points, 16)):
            train(batch)
    assert swarm.over.status == "stopped"
    assert is_agreed(swarm)


@pytest.mark.parametrize("void", [(), (1,), (0, 2, 4)])
def test_exactly_counted_epochs_finish_the_run_despite_void_rounds(void, model, points):
    swarm, train = join(model, SoloNode, void=void)
    lengths = []
    with swarm:
        for _ in range(ROUNDS * STEPS // 2):
            epoch = swarm.epoch([points[:16], points[16:32]])
            lengths.append(len([train(batch) for batch in epoch]))
    assert swarm.over.status == "finished"
    assert lengths == [2] * 5 + [2 + len(void) * STEPS]


def test_a_loader_that_is_used_up_is_not_repeated_forever(model, points):
    swarm, train = join(model, SoloNode, void=[1])
    batches = iter([points[:16]] * ROUNDS * STEPS)
    with raises(UnfinishedError, "too-few-epochs"), swarm:
        for batch in swarm.epoch(batches):
            train(batch)


@pytest.mark.parametrize("call", ["leave", "stop"])
def test_a_loop_over_epochs_may_end_early_on_purpose(call, model, points):
    swarm, train = join(model, SoloNode)
    with swarm:
        for batch in swarm.epoch(DataLoader(points, 16)):
            train(batch)
        getattr(swarm, call)()


SCRIPT = """
import atexit, torch, torchbft
from torchbft.pytorch.links.base import RunOver
from torchbft.pytorch.solo import SoloNode, local_run
atexit.register(print, "other hook")
run = local_run(training={"rounds": 1, "inner_steps": 2}, data={"mode": "private"})
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
node = SoloNode(run)
swarm = torchbft.join(run, model, optimizer, link=node)
"""
EPOCHS = "for _ in range({}):\n    for _ in swarm.epoch([0]): optimizer.step()"
BREAK = """
node.outcome = lambda _: RunOver("halted", "no quorum", node.swarm._rounds.state)
for step in swarm.steps():
    optimizer.step()
    if step == 1: break
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("loop", "code"),
    [(EPOCHS.format(2), 0), (EPOCHS.format(1), 2), (BREAK, 3)],
    ids=["enough-epochs", "too-few-epochs", "break"],
)
def test_a_script_without_a_block_exits_with_the_errors_code(loop, code):
    done = subprocess.run([sys.executable, "-c", SCRIPT + loop], capture_output=True, text=True)
    assert (done.returncode, done.stdout) == (code, "other hook\n"), done.stderr
    assert ("UnfinishedError" in done.stderr) == bool(code)

"""Side jobs, from the node's queue through a real socket to the trainer's runner."""

import asyncio
import itertools
from contextlib import contextmanager

import pytest
import torch

from torchbft.node import ipc
from torchbft.node.jobs import JobQueue
from torchbft.pytorch.links import jobs
from torchbft.pytorch.links.ipc import ProcessLink
from torchbft.pytorch.links.jobs import JobRunner


def shout(request):
    torch.manual_seed(1)
    yield
    if not request:
        raise ValueError("nothing to shout")
    return request.upper()


def test_a_long_job_shows_its_progress_once_a_minute(monkeypatch, capsys):
    clock = [0.0]

    def work(request):
        for _ in range(5):
            clock[0] += 30
            yield
        return request

    monkeypatch.setattr(jobs.time, "monotonic", lambda: clock[0])
    runner = JobRunner(lambda *_: None)
    runner.register("screen", work)
    runner.add("screen", b"", 0)
    runner.run_until(lambda: False)
    shown = [line.partition("screen job: ")[2] for line in capsys.readouterr().err.splitlines()]
    assert shown == ["step 2 after 60 s", "step 4 after 120 s"]


def test_jobs_run_by_priority_and_failures_are_reported():
    node, trainer = ipc.endpoint_pair()
    link, queue, results = ProcessLink(trainer), JobQueue(node, lambda: 0), []
    link.jobs.register("shout", shout)
    for key, priority in ((b"late", 2), (b"soon", 0), (b"", 1), (b"never", 0), (b"soon", 0)):
        queue.submit("shout", key, key, results.append, priority)
    queue.cancel("shout", b"never")
    queue.open()
    before = torch.get_rng_state()
    for _ in range(3):
        link.poll()
        link.jobs.run_until(lambda: False)
        delivery = node.receive()
        queue.on_done(delivery.message, delivery.take())
    assert results == [b"SOON", None, b"LATE"]
    assert not trainer.has_message(0)
    assert torch.equal(torch.get_rng_state(), before)
    node.close()
    trainer.close()


def test_without_a_trainer_every_job_fails():
    async def result():
        done = asyncio.get_running_loop().create_future()
        JobQueue(None, lambda: 0).submit("shout", 0, b"a", done.set_result)
        return await done

    assert asyncio.run(result()) is None


def test_only_an_overdue_job_takes_time_from_training(monkeypatch):
    clock, steps = [0.0], []
    monkeypatch.setattr(jobs.time, "monotonic", lambda: clock[0])

    def endless(request):
        for step in itertools.count():
            clock[0] += 1
            steps.append(step)
            yield

    def train_round():
        runner.on_round()
        for _ in range(100):
            clock[0] += 1
            runner.run_share()

    runner = JobRunner(lambda *reply: None)
    runner.register("endless", endless)
    runner.add("endless", b"", 0)
    train_round()
    assert not steps
    train_round()
    assert 39 <= len(steps) <= 41


def test_consecutive_steps_of_one_kind_share_one_context():
    events, runner = [], JobRunner(lambda *reply: None)

    def spell(request):
        for letter in request.decode():
            yield events.append(letter)
        return b""

    @contextmanager
    def around():
        events.append("(")
        torch.manual_seed(5)
        yield
        events.append(")")

    runner.register("inside", spell, around)
    runner.register("outside", spell)
    runner.add("inside", b"abcde", 0)
    runner.add("outside", b"1", 0)
    before = torch.get_rng_state()
    runner.run_until(lambda: "d" in events)
    runner.run_until(lambda: False)
    assert "".join(events) == "(a)1(b)(cd)(e)"
    assert torch.equal(torch.get_rng_state(), before)


def test_a_context_that_cannot_be_left_ends_training():
    @contextmanager
    def around():
        yield
        raise OSError("cannot restore the weights")

    runner = JobRunner(lambda *reply: None)
    runner.register("shout", shout, around)
    runner.add("shout", b"a", 0)
    with pytest.raises(OSError, match="restore"):
        runner.run_until(lambda: False)


def test_a_job_runs_outside_the_modes_of_the_loop():
    def modes():
        output = torch.nn.Linear(2, 2)(torch.ones(2))
        return output.dtype, output.requires_grad, output.is_inference()

    with torch.inference_mode(), torch.autocast("cpu"):
        with jobs.isolated():
            assert modes() == (torch.float32, True, False)
        assert modes() == (torch.bfloat16, False, True)

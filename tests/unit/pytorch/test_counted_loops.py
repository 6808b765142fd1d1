"""Loops over a counter or over epochs keep their shape, and a rate by hand stays right."""

from functools import partial

import pytest
import torch
from torch.nn.functional import cross_entropy
from torch.optim.lr_scheduler import LambdaLR, SequentialLR
from torch.utils.data import DataLoader

import small_runs
import torchbft
from checks import raises
from paced_link import ScriptedNode
from plain_member import take_step
from torchbft.primitives.errors import MisuseError
from torchbft.pytorch.solo import SoloNode

BY_HAND = "sets the learning rate by hand"


run_of = partial(small_runs.run_of, private=True, rounds=3, inner_steps=4, batch_size=16)


def join(model, run=None, node=None):
    run = run or run_of()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    return torchbft.join(run, model, optimizer, link=node or SoloNode(run), private=True), optimizer


def state_after_one_round(model):
    swarm, optimizer = join(model)
    for step in swarm.steps():
        optimizer.step()
        if step == 5:
            break
    return swarm.state


def node_with(event, model):
    """Return a run, its node, and the steps that its member takes."""
    run = run_of(adaptive_steps=event == "fewer_steps")
    if event == "void":
        return run, SoloNode(run, void=[1]), [*range(8), *range(4, 12)]
    if event == "restart":
        return run, SoloNode(run, resume=state_after_one_round(model)), [*range(4, 12)]
    if event == "fewer_steps":
        return run, ScriptedNode(run, steps={1: 2}), [*range(6), *range(8, 12)]
    return run, SoloNode(run), [*range(12)]


EVENTS = ["nothing", "void", "restart", "fewer_steps"]


@pytest.mark.parametrize("event", EVENTS)
def test_steps_are_numbered_as_in_the_run(event, model, points, caplog):
    run, node, expected = node_with(event, model)
    swarm, optimizer = join(model, run, node)
    seen = []
    for step in swarm.steps():
        seen.append(step)
        optimizer.param_groups[0]["lr"] = 0.1 / (step + 1)
        take_step(model, optimizer, points[:16])
    assert (seen, swarm.over.status) == (expected, "finished")
    assert BY_HAND not in caplog.text


@pytest.mark.parametrize("is_constant", [False, True])
@pytest.mark.parametrize("event", ["nothing", "void", "fewer_steps"])
def test_a_rate_from_a_counter_that_went_wrong_gets_a_warning(
    event, is_constant, model, points, caplog
):
    swarm, optimizer = join(model, *node_with(event, model)[:2])
    for count, batch in enumerate(swarm.batches(points), 1):
        optimizer.param_groups[0]["lr"] = 0.1 if is_constant else 0.1 / count
        take_step(model, optimizer, batch)
    assert caplog.text.count(BY_HAND) == (event != "nothing" and not is_constant)


def test_a_rate_that_started_over_stops_the_loop_before_an_update(model, points):
    swarm, optimizer = join(model, *node_with("restart", model)[:2])
    with raises(MisuseError, "schedule-started-over"):
        for count, batch in enumerate(swarm.batches(points), 1):
            optimizer.param_groups[0]["lr"] = 0.1 / count
            take_step(model, optimizer, batch)
    assert swarm.state.inner_step == 4


@pytest.mark.parametrize("source", ["constant", "inner_step", "round"])
def test_a_rate_that_follows_the_run_continues_after_a_restart(source, model, points):
    swarm, optimizer = join(model, *node_with("restart", model)[:2])
    rates = {
        "constant": lambda: 0.05,
        "inner_step": lambda: 0.1 / (swarm.inner_step + swarm.batch_index),
        "round": lambda: 0.1 / (swarm.round + 1),
    }
    for batch in swarm.batches(points):
        optimizer.param_groups[0]["lr"] = rates[source]()
        take_step(model, optimizer, batch)
    assert swarm.over.status == "finished"


@pytest.mark.parametrize("event", ["nothing", "void", "restart"])
def test_a_scheduler_that_join_was_not_given_follows_the_run(event, model, points, caplog):
    run, node, expected = node_with(event, model)
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    first = LambdaLR(optimizer, lambda step: 0.1 / (step + 1))
    second = LambdaLR(optimizer, lambda step: 0.1 / (step + 3))
    scheduler = SequentialLR(optimizer, [first, second], [2])
    unrelated = LambdaLR(torch.optim.SGD(model.parameters(), 1.0), lambda _: 1.0)
    rates = []
    for batch in torchbft.join(run, model, optimizer, link=node).batches(points):
        rates.append(optimizer.param_groups[0]["lr"])
        take_step(model, optimizer, batch)
        scheduler.step()
    assert rates == pytest.approx([0.1 / (step + 1) for step in expected])
    assert unrelated.last_epoch == 0
    assert "scheduler" not in caplog.text


@pytest.mark.parametrize(("last", "status"), [(11, "finished"), (6, None)])
def test_a_break_leaves_the_run_but_sends_its_last_step(last, status, model, points):
    swarm, optimizer = join(model)
    for step in swarm.steps():
        take_step(model, optimizer, points[:16])
        if step == last:
            break
    assert (swarm.over and swarm.over.status) == status
    assert torch.equal(model[0].bias, swarm.state.value("0.bias"))


@pytest.mark.parametrize("accumulate", [1, 4])
def test_a_loop_over_epochs_trains_as_one_over_all_batches(accumulate, model, points):
    def root_after(loop):
        torch.manual_seed(0)
        for parameter in model.parameters():
            torch.nn.init.normal_(parameter)
        swarm, optimizer = join(model, run_of(accumulate=accumulate))
        for count, (x, y) in enumerate(loop(swarm, DataLoader(points, 16)), 1):
            cross_entropy(model(x), y).backward()
            if count % accumulate == 0:
                optimizer.step()
                optimizer.zero_grad()
        assert (swarm.over.status, count) == ("finished", 12 * accumulate)
        return swarm.state.root()

    def epochs(swarm, loader):
        for _ in range(20):
            yield from swarm.epoch(loader)

    assert root_after(epochs) == root_after(lambda swarm, loader: swarm.batches(loader))


def test_a_break_from_an_epoch_after_the_last_step_still_sends_it(model, points):
    swarm, optimizer = join(model)
    for count, batch in enumerate(swarm.epoch(DataLoader(points, 4)), 1):
        take_step(model, optimizer, batch)
        if count == 12:
            break
    assert swarm.over.status == "finished"


@pytest.mark.parametrize(("accumulate", "steps"), [(1, 5), (2, 12)])
def test_an_epoch_counts_real_steps_or_warns(accumulate, steps, model, points, caplog):
    swarm, optimizer = join(model, run_of(accumulate=accumulate))
    taken = 0
    for _ in range(20):
        for count, batch in enumerate(swarm.epoch(DataLoader(points, 20)), 1):  # five batches
            if count % 2 == 0:
                take_step(model, optimizer, batch)
                taken += 1
    assert (taken, "--accumulate" in caplog.text) == (steps, accumulate == 1)


def test_an_epoch_that_ends_with_a_break_loses_no_step(model, points):
    swarm, optimizer = join(model)
    steps = 0
    for _ in range(20):
        for batch in swarm.epoch(DataLoader(points, 16)):
            take_step(model, optimizer, batch)
            steps += 1
            break
    assert (steps, swarm.over.status) == (12, "finished")


@pytest.mark.parametrize("loop", [lambda swarm: swarm.steps(), lambda swarm: swarm.epoch([0])])
def test_a_step_is_not_counted_twice(loop, model):
    swarm, _ = join(model)
    with swarm, raises(MisuseError, "mixed-loop-styles"):
        for _ in loop(swarm):
            swarm.step()

"""Loops that end early, or that never train or exchange."""

import copy
from contextlib import nullcontext
from itertools import islice

import pytest
import torch
from torch.nn import functional

from checks import raises
from plain_member import Member
from small_runs import run_of
from torchbft.primitives.errors import MisuseError


def session(model):
    member = Member(run_of(rounds=3, inner_steps=4), model)
    return member.swarm, member.train


def is_agreed(swarm):
    own_D = swarm.state.layout.flatten(swarm.model).parameters_D
    return torch.equal(own_D, swarm.state.parameters_D)


@pytest.mark.parametrize("raises", [False, True])
def test_a_loop_over_a_stored_iterator_ends_with_the_agreed_weights(points, model, raises):
    swarm, step = session(model)
    batches = swarm.batches(points)
    try:
        for index, (x, y) in enumerate(batches):
            step(x, y)
            assert not is_agreed(swarm)
            if index == 5 and raises:
                raise KeyError
            if index == 5:
                break
    except KeyError:
        pass
    assert swarm.state.round == 1
    assert is_agreed(swarm)
    swarm.leave()


@pytest.mark.parametrize("chunk", [1, 3])
def test_a_stored_iterator_that_is_read_in_chunks_trains_as_one_loop(points, model, chunk):
    whole, step = session(copy.deepcopy(model))
    for x, y in whole.batches(points):
        step(x, y)
    swarm, step = session(model)
    batches = swarm.batches(points)
    while not swarm.over:
        for x, y in islice(batches, chunk):
            step(x, y)
    assert swarm.state.root() == whole.state.root()


@pytest.mark.parametrize(("forgets", "steps"), [(True, 12), (True, 1000), (False, 12)])
def test_a_loop_that_forgets_to_call_step_fails(points, model, forgets, steps):
    swarm, step = session(model)
    with raises(MisuseError, "steps-not-counted") if forgets else nullcontext(), swarm:
        for count in range(steps):
            assert count < 30, "a long loop does not run to its end"
            step(*points.tensors)
            if not forgets:
                swarm.step()


@pytest.mark.parametrize("frozen", [True, False])
def test_a_round_that_changes_no_parameter_is_reported(points, model, caplog, frozen):
    swarm, step = session(model)
    for x, y in swarm.batches(points):
        functional.cross_entropy(model(x), y).backward() if frozen else step(x, y)
    assert ("no parameter changed" in caplog.text) == frozen


def test_text_from_on_round_is_rejected_with_a_hint(points, model):
    swarm, step = session(model)
    swarm.on_round(lambda _: "good")
    with raises(MisuseError, "bad-callback-result") as raised:
        for x, y in swarm.batches(points):
            step(x, y)
    assert "a dict of metrics" in raised.value.hint

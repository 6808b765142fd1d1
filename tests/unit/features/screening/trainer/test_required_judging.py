"""A screened run does not train on with a script whose loss cannot judge."""

import copy
import random

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

from checks import raises
from plain_member import regression_loss, take_step
from thread_swarm import train_members
from torchbft.primitives.errors import MisuseError, UnfinishedError

DATA = TensorDataset(torch.randn(64, 3), torch.randn(64, 3))
SCREENED = {"screening": {}}


def train(judge, *, is_error, members=4, has_data=True, **tables):
    endings = []

    def member(index, model, join):
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        swarm = join(model, optimizer)
        if judge is not None:
            swarm.score_with(judge)
        try:
            for batch in swarm.batches(DATA) if has_data else (DATA[:8] for _ in swarm.steps()):
                take_step(model, optimizer, batch, regression_loss)
            endings.append(swarm.over.status)
        except MisuseError as error:
            endings.append(error.code)
        except UnfinishedError:  # those that raised first have left, so the run has halted
            assert is_error

    models = [nn.Linear(3, 3) for _ in range(members)]
    for model in models:
        model.load_state_dict(models[0].state_dict())
    train_members(member, models, rounds=2, steps=2, **tables)
    assert set(endings) == {"cannot-judge" if is_error else "finished"}


def varying_loss(model, batch):
    return regression_loss(model, batch) + random.SystemRandom().random()


@pytest.mark.parametrize("judge", [None, varying_loss, lambda model, batch: batch["labels"]])
def test_a_loss_that_is_missing_or_unusable_is_an_error(judge):
    train(judge, is_error=True, **SCREENED)


def test_a_loop_without_a_loss_stops_before_its_first_batch():
    def member(index, model, join):
        swarm = join(model, torch.optim.SGD(model.parameters(), lr=0.01))
        with raises(MisuseError, "cannot-judge"):
            next(iter(swarm.batches(DATA)))

    model = nn.Linear(3, 3)
    train_members(member, [copy.deepcopy(model) for _ in range(4)], rounds=2, steps=2, **SCREENED)


def test_a_loss_without_data_is_an_error():
    train(regression_loss, is_error=True, has_data=False, **SCREENED)


def test_a_usable_loss_is_no_error():
    train(regression_loss, is_error=False, **SCREENED)


@pytest.mark.parametrize("run", [{}, {**SCREENED, "members": 3}, {**SCREENED, "version": 7}])
def test_no_loss_is_needed_without_effective_screening_or_in_a_stored_run(run):
    train(None, is_error=False, **run)


def test_a_member_may_leave_judging_to_the_others(monkeypatch):
    monkeypatch.setenv("TORCHBFT_ACCEPT_DIFFERENCES", "judging")
    train(None, is_error=False, **SCREENED)


def test_a_loss_that_fails_only_on_later_weights_is_no_error():
    def member(index, model, join):
        def judge(model, batch):
            assert swarm.round == 0, "an attacker may have shaped these weights"
            return regression_loss(model, batch)

        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        swarm = join(model, optimizer)
        swarm.score_with(judge)
        for batch in swarm.batches(DATA):
            take_step(model, optimizer, batch, regression_loss)
        assert swarm.over.status == "finished"

    models = [nn.Linear(3, 3) for _ in range(4)]
    for model in models:
        model.load_state_dict(models[0].state_dict())
    train_members(member, models, rounds=3, steps=2, **SCREENED)


def hinge_loss(model, batch):
    """It is 0 for weights near 1, also after the self-test's noise."""
    return (1 - model(batch[0].abs() + 1)).relu().mean()


def coarse_loss(model, batch):
    """It is near 10, where bfloat16 has steps of 1/16."""
    return regression_loss(model, batch).bfloat16() + 6


@pytest.mark.parametrize("loss", [hinge_loss, coarse_loss])
def test_a_loss_that_rounds_do_not_move_still_judges(loss):
    unscreened = []

    def member(index, model, join):
        optimizer = torch.optim.AdamW(model.parameters(), lr=1e-6, weight_decay=1.0)
        swarm = join(model, optimizer)
        swarm.score_with(loss)
        hub = join.keywords["link"]._swarm
        swarm.on_round(lambda _: unscreened.append(hub.screening.latest.why_unscreened))
        for batch in swarm.batches(DATA):
            take_step(model, optimizer, batch, loss)

    model = nn.Linear(3, 3)
    nn.init.ones_(model.weight)
    train_members(member, [copy.deepcopy(model) for _ in range(4)], rounds=3, steps=2, **SCREENED)
    assert unscreened == [""] * 12

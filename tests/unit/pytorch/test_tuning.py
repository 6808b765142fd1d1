"""After the run, a site tunes a copy of the agreed model, and keeps it only if it is better."""

import copy

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, Subset, SubsetRandomSampler, TensorDataset

import torchbft
from checks import raises
from plain_member import regression_loss, take_step, train
from thread_swarm import train_members
from torchbft.primitives.errors import MisuseError
from torchbft.pytorch.solo import SoloNode, local_run
from torchbft.pytorch.tuning.samples import Samples


def site(level, count=200, seed=0):
    inputs = torch.randn(count, 4, generator=torch.Generator().manual_seed(seed))
    return TensorDataset(inputs, inputs.sum(1, keepdim=True) + level)


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Linear(8, 1))


def joined(model, scheduler=lambda optimizer: None):
    run = local_run(training={"rounds": 3, "inner_steps": 20}, data={"mode": "private"})
    optimizer = torch.optim.Adam(model.parameters(), 0.05)
    schedule = scheduler(optimizer)
    swarm = torchbft.join(run, model, optimizer, schedule, link=SoloNode(run))
    swarm.score_with(regression_loss)
    return swarm, optimizer, schedule


def trained(data):
    swarm, optimizer, _ = joined(model := network())
    train(swarm, model, optimizer, data, loss=regression_loss)
    return swarm


@torch.no_grad()
def error(model, level):
    return float(regression_loss(copy.deepcopy(model).eval(), site(level, seed=99).tensors))


def test_sites_with_different_levels_each_get_a_better_model():
    own = {}

    def member(index, model, join):
        optimizer = torch.optim.SGD(model.parameters(), 0.05)
        swarm = join(model, optimizer)
        swarm.score_with(regression_loss)
        train(swarm, model, optimizer, site(4.0 * index, seed=index), loss=regression_loss)
        own[index] = swarm

    models = [network(), network()]
    train_members(member, models)
    for index, model in enumerate(models):
        before = copy.deepcopy(model.state_dict())
        found = own[index].tune()
        torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)
        assert found.is_tuned
        assert error(found.model, 4.0 * index) < error(model, 4.0 * index) / 4


def test_harmful_tuning_keeps_the_agreed_model_and_says_so(caplog):
    swarm = trained(site(0.0))
    found = swarm.tune(site(5.0), held_out=site(0.0, seed=1))
    assert not found.is_tuned
    assert found.model is not swarm.model
    torch.testing.assert_close(found.model.state_dict(), swarm.model.state_dict())
    assert "kept the agreed model" in caplog.text
    assert all(f"{loss:.4g}" in caplog.text for loss in (found.agreed_loss, found.tuned_loss))


def test_a_site_that_lacks_a_class_tunes_only_against_samples_that_it_names():
    inputs = site(0.0).tensors[0]
    data = TensorDataset(inputs, (inputs[:, 0] > 0).long())
    mirrored = TensorDataset(-inputs, data.tensors[1])

    def loss(model, batch):
        return nn.functional.cross_entropy(model(batch[0]), batch[1])

    def tuned(classes, **options):
        swarm, optimizer, _ = joined(model := nn.Linear(4, classes))
        torchbft.ClassPrior(model, data.tensors[1])
        swarm.score_with(loss)
        train(swarm, model, optimizer, data, loss=loss)
        return swarm.tune(mirrored, **options)

    kept = tuned(3)
    assert kept.tuned_loss < kept.agreed_loss / 2
    assert not kept.is_tuned
    assert "lacks a class" in str(kept)
    assert tuned(3, held_out=mirrored).is_tuned
    assert tuned(2).is_tuned


def test_samples_that_the_run_has_memorized_do_not_justify_tuning():
    inputs = torch.eye(2).repeat(50, 1) * 10
    data = TensorDataset(inputs, inputs.argmax(1))

    def loss(model, batch):
        return nn.functional.cross_entropy(model(batch[0]), batch[1])

    torch.manual_seed(0)
    swarm, optimizer, _ = joined(model := nn.Linear(2, 2))
    swarm.score_with(loss)
    train(swarm, model, optimizer, data, loss=loss)
    kept = swarm.tune()
    assert not kept.is_tuned
    assert "memorized" in kept.doubt
    assert not swarm.tune(held_out=data).doubt


def test_a_schedule_that_has_ended_at_zero_does_not_stop_tuning():
    def falling(optimizer):
        return torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, total_iters=50)

    swarm, optimizer, schedule = joined(model := network(), falling)
    train(swarm, model, optimizer, site(0.0), loss=regression_loss, each=lambda _: schedule.step())
    assert swarm.tune(site(2.0)).is_tuned
    assert optimizer.param_groups[0]["lr"] == 0


def test_the_held_out_samples_are_never_trained_on_even_if_repeated():
    repeated = Subset(site(0.0, count=50), [*range(50)] * 3)
    training, held = Samples.all_of(repeated, None).split()
    own, others = ({position % 50 for position in x.positions} for x in (training, held))
    assert (len(own), len(others), own & others) == (40, 10, set())


def test_a_loader_that_reads_a_part_of_its_dataset_is_not_read_whole():
    swarm, optimizer, _ = joined(model := network())
    loader = DataLoader(site(0.0), 10, sampler=SubsetRandomSampler(range(100)))
    for _ in range(6):
        for batch in swarm.epoch(loader):
            take_step(model, optimizer, batch, regression_loss)
    with raises(MisuseError, "no-tuning") as caught:
        swarm.tune()
    assert "train_set" in caught.value.hint


@pytest.mark.parametrize(
    ("arguments", "code"),
    [
        ({"max_steps": 0}, "no-tuning"),
        ({"held_out": iter([])}, "no-tuning"),
        ({"held_out": site(0.0).tensors}, "no-tuning"),
        ({"train_set": site(0.0, count=3)}, "too-few-samples"),
    ],
)
def test_bad_arguments_are_named(arguments, code):
    with raises(MisuseError, code):
        trained(site(0.0)).tune(**arguments)


def test_tuning_waits_for_the_end_of_the_run():
    swarm, _, _ = joined(network())
    with swarm, raises(MisuseError, "no-tuning"):
        swarm.tune(site(0.0))

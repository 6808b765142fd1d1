"""After the run, a site tunes a copy of the agreed model, and keeps it only if it is better."""

import copy
import pickle
from functools import partial
from types import MethodType, SimpleNamespace

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, Subset, SubsetRandomSampler, TensorDataset

import torchbft
from checks import raises
from plain_member import classification_loss, regression_loss, take_step, train
from thread_swarm import train_members
from torchbft.primitives.errors import MisuseError
from torchbft.pytorch.solo import SoloNode, local_run
from torchbft.pytorch.tuning.copies import answering_as, copy_model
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


def tuned_after(make_optimizer, factor=None):
    """Train at one level, and return the error at another after tuning for that."""
    run = local_run(training={"rounds": 3, "inner_steps": 20}, data={"mode": "private"})
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 8), nn.Linear(8, 1))
    optimizer = make_optimizer(model)
    scheduler = factor and torch.optim.lr_scheduler.LambdaLR(optimizer, factor)
    swarm = torchbft.join(run, model, optimizer, scheduler, link=SoloNode(run))
    swarm.score_with(regression_loss)
    getattr(optimizer, "train", int)()
    for batch in swarm.batches(site(0.0)):

        def closure(batch=batch):
            model.zero_grad()
            (loss := regression_loss(model, batch)).backward()
            return loss

        optimizer.step(closure)
        if scheduler:
            scheduler.step()
    before = copy.deepcopy(model.state_dict())
    own = swarm.tune(site(3.0))
    torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)
    return error(own.model, 3.0)


def test_tuning_takes_the_rate_that_the_run_used_however_it_was_written():
    def adam(rate):
        return lambda model: torch.optim.Adam(model.parameters(), rate)

    def shape(step):
        return min(step / 10, 1.0)

    as_factor = tuned_after(adam(0.05), shape)
    assert tuned_after(adam(1.0), lambda step: 0.05 * shape(step)) == pytest.approx(as_factor, 0.05)
    assert as_factor < 0.1


class Split(torch.optim.Optimizer):
    """Steps one optimizer for each layer, as libraries do that combine Muon with Adam."""

    def __init__(self, model):
        self.parts = [torch.optim.Adam(layer.parameters(), 0.05) for layer in model]
        super().__init__([group for part in self.parts for group in part.param_groups], {})

    def step(self, closure=None):
        closure()
        for part in self.parts:
            part.step()


def schedule_free(model):
    from schedulefree import AdamWScheduleFree

    return AdamWScheduleFree(model.parameters(), 0.1)


@pytest.mark.parametrize(
    "make", [Split, schedule_free, lambda model: torch.optim.LBFGS(model.parameters(), 0.3, 3)]
)
def test_tuning_goes_through_the_optimizers_own_step_and_modes(make):
    assert tuned_after(make) < 0.5


def one_hot_loss(model, batch):
    targets = nn.functional.one_hot(batch[1], 3).float()
    return nn.functional.binary_cross_entropy_with_logits(model(batch[0]), targets)


def summed_loss(model, batch):
    return 100 * classification_loss(model, batch)


def kept_share(loss):
    """Tune a model that has begun to learn three classes, at a site with two.

    Returns the probability that it gives to samples of the third, over the agreed model's.
    """
    torch.manual_seed(0)
    labels = torch.arange(600) % 3
    inputs = torch.randn(600, 4) + 2 * torch.eye(3, 4)[labels]
    model = nn.Sequential(nn.Linear(4, 16), nn.ReLU(), nn.Linear(16, 3))
    teacher = torch.optim.Adam(model.parameters(), 0.02)
    for _ in range(15):
        take_step(model, teacher, (inputs, labels), loss)
    is_own = labels < 2
    data = TensorDataset(inputs[is_own], labels[is_own])
    run = local_run(training={"rounds": 1, "inner_steps": 1}, data={"mode": "private"})
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    swarm = torchbft.join(run, model, optimizer, link=SoloNode(run))
    swarm.score_with(loss)
    train(swarm, model, optimizer, data, loss=loss)
    if loss is one_hot_loss:
        targets = nn.functional.one_hot(data.tensors[1], 3)
        prior = torchbft.ClassPrior(model, targets, activation="sigmoid")
    else:
        prior = torchbft.ClassPrior(model, data.tensors[1])
    own = swarm.tune(held_out=data)
    assert own.is_tuned
    activation = nn.Sigmoid() if loss is one_hot_loss else nn.Softmax(1)
    with prior.disabled(), torch.no_grad():
        before, after = (activation(x(inputs[~is_own]))[:, 2].sum() for x in (model, own.model))
    return float(after / before)


@pytest.mark.parametrize("loss", [classification_loss, summed_loss, one_hot_loss])
def test_tuning_does_not_forget_a_class_that_the_site_lacks(loss, monkeypatch):
    kept = kept_share(loss)
    monkeypatch.setattr("torchbft.pytorch.tuning.retention._add_pull", lambda *given: given[-1])
    assert kept > 0.95 > kept_share(loss)


def smooth_loss(model, batch):
    return nn.functional.cross_entropy(model(batch[0]), batch[1], label_smoothing=0.2)


def focal_loss(model, batch):
    errors = (model(batch[0]).sigmoid() - nn.functional.one_hot(batch[1], 3)).abs()
    return -(errors**2 * (1 - errors).log()).mean()


@pytest.mark.parametrize("loss", [classification_loss, smooth_loss, one_hot_loss, focal_loss])
@pytest.mark.parametrize("count", [0, 1, 30])
def test_without_a_prior_a_site_that_lacks_a_class_keeps_the_agreed_model(loss, count):
    lacks_one = count < 30
    inputs = site(0.0).tensors[0]
    labels = (inputs[:, 0] > 0).long()
    labels[:count] = 2
    torch.manual_seed(0)
    swarm, optimizer, _ = joined(model := nn.Linear(4, 3))
    swarm.score_with(loss)
    train(swarm, model, optimizer, TensorDataset(inputs, labels), loss=loss)
    mirrored = TensorDataset(-inputs, labels)
    own = swarm.tune(mirrored, held_out=mirrored)
    assert own.tuned_loss < own.agreed_loss
    assert (own.is_tuned, "ClassPrior" in own.doubt) == (not lacks_one, lacks_one)


class Dispatching(nn.Module):
    """Calls its layer through a closure in another object, which a copy still shares."""

    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(4, 1)
        self.stages = SimpleNamespace(first=lambda inputs: self.layer(inputs))

    def forward(self, inputs):
        return self.stages.first(inputs)


def test_a_copy_that_would_predict_with_the_agreed_weights_is_an_error():
    torch.manual_seed(0)
    swarm, optimizer, _ = joined(model := Dispatching())
    swarm.score_with(regression_loss)
    train(swarm, model, optimizer, site(0.0), loss=regression_loss)
    with raises(MisuseError, "no-tuning"):
        swarm.tune(site(3.0))


class Recording(nn.Module):
    """Keeps activations through a hook, and holds one layer in evaluation mode."""

    def __init__(self):
        super().__init__()
        self.norm = nn.BatchNorm1d(4).eval()
        self.layer = nn.Linear(4, 1)
        self.seen = []
        self.layer.register_forward_hook(lambda _, __, output: self.seen.append(output))

    def forward(self, inputs):
        self.seen.clear()
        self.layer(self.norm(inputs))
        return self.seen[0].squeeze()


def test_tuning_copes_with_hooks_frozen_statistics_and_few_samples():
    def loss(model, batch):
        assert model(batch[0]).shape == batch[1][:, 0].shape
        return nn.functional.mse_loss(model(batch[0]), batch[1][:, 0])

    torch.manual_seed(0)
    swarm, optimizer, _ = joined(model := Recording())
    swarm.score_with(loss)
    train(swarm, model, optimizer, site(0.0), loss=loss)
    few = TensorDataset(*site(3.0)[:12])
    own = swarm.tune(few, few)
    assert loss(own.model, few.tensors).item() == pytest.approx(own.tuned_loss, rel=1e-4)
    assert own.is_tuned
    assert not own.model.norm.running_mean.any()


def test_a_loss_without_a_gradient_cannot_tune():
    swarm, optimizer, _ = joined(model := nn.Linear(4, 1))
    swarm.score_with(lambda model, batch: regression_loss(model, batch).item())
    train(swarm, model, optimizer, site(0.0), loss=regression_loss)
    with raises(MisuseError, "no-tuning"):
        swarm.tune()


def test_a_rehearsals_callbacks_measure_the_tuned_model_and_save_the_agreed_one():
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2))
    model[1].weight = model[0].weight
    agreed = copy.deepcopy(model)
    tuned = copy_model(model)
    nn.init.ones_(tuned[0].weight)
    inputs = torch.ones(2)
    expected = tuned(inputs), tuned[1](inputs)
    with answering_as(model, tuned):
        torch.testing.assert_close((model(inputs), model[1](inputs)), expected)
        torch.testing.assert_close(model.forward(inputs), expected[0])
        with pytest.raises(RuntimeError):
            model(torch.ones(3))
        saved = pickle.loads(pickle.dumps(model))
    for kept in (saved, model):
        torch.testing.assert_close(kept.state_dict(), agreed.state_dict())


def test_a_copy_computes_with_its_own_weights_even_if_forward_was_replaced():
    model = nn.Linear(1, 1)
    original = model.forward
    model.forward = MethodType(lambda self, inputs: original(inputs), model)
    model.forward = partial(lambda forward, inputs: forward(inputs), model.forward)
    copied = copy_model(model)
    copied.bias.data += 1
    inputs = torch.zeros(1)
    assert (copied(inputs), model(inputs)) == (copied.bias, model.bias)

"""A moving average of the weights is the agreed one at every member, or the script stops."""

import copy
import pickle
import weakref
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import pytest
import torch
from torch import nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn
from torch.utils.data import DataLoader, TensorDataset

import small_runs
import torchbft
from checks import raises
from paced_link import ScriptedNode
from plain_member import regression_loss, take_step
from thread_swarm import train_members
from torchbft.primitives.configuration import ACCEPT_VARIABLE
from torchbft.primitives.errors import ConfigError, MisuseError
from torchbft.pytorch.round.averages.kept import KeptAverages
from torchbft.pytorch.solo import SoloNode

ROUNDS, STEPS = 4, 3
INPUTS = torch.randn(64, 6, generator=torch.Generator().manual_seed(0))
DATA = TensorDataset(INPUTS, INPUTS.flip(1))
run_of = partial(small_runs.run_of, private=True, rounds=ROUNDS, inner_steps=STEPS, batch_size=4)


def build():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(6, 6), nn.BatchNorm1d(6), nn.Tanh(), nn.Linear(6, 6))
    model[0].bias.requires_grad_(False)
    return model


def sgd(model):
    return torch.optim.SGD([x for x in model.parameters() if x.requires_grad], lr=0.1)


class Kind(NamedTuple):
    create: Callable
    update: Callable = lambda average, model, step: average.update_parameters(model)


def timm_kind(name, *, takes_step=False, **options):
    def create(model):
        import timm.utils

        return getattr(timm.utils, name)(model, decay=0.8, **options)

    def update(average, model, step):
        average.update(model, **({"step": step + 1} if takes_step else {}))

    return pytest.param(Kind(create, update), marks=pytest.mark.slow, id=f"{name}{[*options]}")


def diffusers_kind(pick=lambda model: model.parameters(), **options):
    def create(model):
        from diffusers.training_utils import EMAModel

        return EMAModel(pick(model), **options)

    kind = Kind(create, lambda average, model, step: average.step(pick(model)))
    return pytest.param(kind, marks=pytest.mark.slow, id=f"EMAModel{[*options]}")


class OwnAverage:
    """Has the form of the libraries' classes, and a warm-up of its own."""

    def __init__(self, model):
        self.weights = [x.detach().clone() for x in model.parameters()]
        self.calls = 0

    def update(self, model):
        self.calls += 1
        decay = min(0.8, self.calls / 10)
        pairs = zip(self.weights, model.parameters(), strict=True)
        self.weights = [decay * old + (1 - decay) * new.detach() for old, new in pairs]


def every_second_late_step(average, model, step):
    if step >= 2 * STEPS and step % 2:
        average.update_parameters(model)


EMA = Kind(partial(AveragedModel, multi_avg_fn=get_ema_multi_avg_fn(0.8), use_buffers=True))
SWA = Kind(AveragedModel)
KINDS = [
    pytest.param(EMA, id="ema"),
    pytest.param(SWA, id="swa"),
    pytest.param(Kind(AveragedModel, every_second_late_step), id="late swa"),
    pytest.param(
        Kind(partial(AveragedModel, avg_fn=lambda old, new, n: old + (new - old) * 2 / (n + 3))),
        id="avg_fn",
    ),
    pytest.param(
        Kind(lambda x: AveragedModel(x[3]), lambda average, x, _: average.update_parameters(x[3])),
        id="part",
    ),
    pytest.param(Kind(OwnAverage, lambda average, x, _: average.update(model=x)), id="own class"),
    timm_kind("ModelEma"),
    timm_kind("ModelEmaV2"),
    timm_kind("ModelEmaV3", exclude_buffers=True),
    timm_kind("ModelEmaV3", takes_step=True, use_warmup=True, update_after_step=2),
    diffusers_kind(decay=0.8),
    diffusers_kind(use_ema_warmup=True, update_after_step=4),
    diffusers_kind(lambda model: [x for x in model.parameters() if x.requires_grad], foreach=True),
]


def values_of(average):
    """Return its floats, and its counter."""
    held = (getattr(average, name, None) for name in ("module", "ema", "shadow_params", "weights"))
    holder = next(x for x in held if x is not None)
    tensors = holder.state_dict().values() if isinstance(holder, nn.Module) else holder
    counters = (getattr(average, name, 0) for name in ("n_averaged", "optimization_step", "calls"))
    floats = [x.detach().double().flatten() for x in tensors if x.is_floating_point()]
    return torch.cat([*floats, torch.tensor([float(sum(counters))], dtype=torch.float64)])


def expected_values(kind, agreed, steps=None):
    """Let the real object average the agreed models in float64, once for each step."""
    model = build().double()
    average = kind.create(model)
    for number, weights in enumerate(agreed):
        model.load_state_dict(weights)
        for step in range((steps or {}).get(number, STEPS)):
            kind.update(average, model, number * STEPS + step)
    return values_of(average)


def assert_close(found, expected):
    torch.testing.assert_close(found, expected, rtol=1e-5, atol=1e-6)


class Site:
    """A script with an average. ``agreed`` collects the model after each round."""

    def __init__(self, kind=EMA, model=None):
        self.kind = kind
        self.model = model or build()
        self.optimizer = sgd(self.model)
        self.average = kind.create(self.model)
        self.agreed = []

    def join(self, run=None, node=None, *, join=None):
        run = run or run_of()
        join = join or partial(torchbft.join, run, link=node or SoloNode(run))
        self.swarm = join(self.model, self.optimizer, keep={"average": self.average})
        self.swarm.on_round(lambda _: self.agreed.append(copy.deepcopy(self.model.state_dict())))
        return self

    def train(self, data=DATA, crash=None):
        swarm = self.swarm
        for batch in swarm.batches(data):
            take_step(self.model, self.optimizer, batch, regression_loss)
            self.kind.update(self.average, self.model, swarm.inner_step + swarm.batch_index)
            if (swarm.round, swarm.batch_index) == (crash, 1):
                break
        swarm.leave()
        return self


def data_of(index):
    return TensorDataset(INPUTS + index, INPUTS.flip(1) * index)


@pytest.mark.parametrize("kind", KINDS)
def test_all_members_have_the_average_of_the_agreed_models(kind):
    sites = [Site(kind) for _ in range(4)]

    def member(index, _, join):
        sites[index].join(join=join).train(data_of(index))

    train_members(member, sites, rounds=ROUNDS, steps=STEPS, void=[2])
    assert all(torch.equal(values_of(site.average), values_of(sites[0].average)) for site in sites)
    assert_close(values_of(sites[0].average), expected_values(kind, sites[0].agreed))


def test_members_that_opt_out_have_averages_of_their_own(monkeypatch):
    monkeypatch.setenv(ACCEPT_VARIABLE, "average")
    sites = [Site() for _ in range(4)]
    train_members(lambda i, _, join: sites[i].join(join=join).train(data_of(i)), sites, rounds=2)
    assert not torch.equal(values_of(sites[0].average), values_of(sites[1].average))
    assert not sites[0].swarm.state.averages


def test_one_member_with_another_decay_does_not_change_the_average():
    sites = [Site(kind) for kind in (SWA, EMA, EMA, EMA)]
    train_members(
        lambda i, _, join: sites[i].join(join=join).train(data_of(i)), sites, rounds=3, steps=STEPS
    )
    assert_close(values_of(sites[0].average), expected_values(EMA, sites[0].agreed))


def test_a_member_that_alone_keeps_an_average_stops():
    site = Site()

    def member(index, model, join):
        if index == 0:
            with raises(ConfigError, "average-not-shared"):
                site.join(join=join).train()
            return
        swarm = join(model, optimizer := sgd(model))
        for batch in swarm.batches(DATA):
            take_step(model, optimizer, batch, regression_loss)

    train_members(member, [build() for _ in range(4)], rounds=2)


@pytest.mark.parametrize("kind", [SWA, diffusers_kind(use_ema_warmup=True)])
def test_a_member_without_any_files_continues_from_the_agreed_state(kind):
    run = run_of()
    whole = Site(kind).join(run).train()
    stopped = Site(kind).join(run).train(crash=2)
    assert_close(values_of(stopped.average), expected_values(kind, whole.agreed[:2]))
    resumed = Site(kind).join(run, SoloNode(run, resume=stopped.swarm.state))
    assert torch.equal(values_of(resumed.average), values_of(stopped.average))
    resumed.train()
    assert_close(values_of(resumed.average), expected_values(kind, stopped.agreed + resumed.agreed))
    late = Site(kind).join(run, SoloNode(run, resume=resumed.swarm.state)).train()
    assert torch.equal(values_of(late.average), values_of(resumed.average))


@pytest.mark.parametrize(
    ("settings", "node"),
    [
        ({"overlap": True}, {"delay": 1}),
        ({"overlap": True}, {"delay": 9, "void": [1]}),
        ({"adaptive_steps": True}, {"steps": {1: 1, 2: 2}}),
        ({"adaptive_steps": True}, {"cut": {1: 2}}),
        ({"codec": "mask"}, {"void": [0]}),
        ({"aggregation": {"aggregate_bits": 8}}, {}),
    ],
)
def test_only_the_updates_of_rounds_that_count_move_the_average(settings, node):
    run = run_of(**settings)
    site = Site(SWA).join(run, ScriptedNode(run, **node)).train()
    assert_close(values_of(site.average), expected_values(SWA, site.agreed, node.get("steps")))


def test_local_tensors_are_the_members_own_and_frozen_ones_the_agreed():
    run = run_of(local=["3"])
    first = Site().join(run).train(crash=1)
    other = build()
    other[0].bias.data.add_(1)
    site = Site(model=other).join(run, SoloNode(run, resume=first.swarm.state)).train()
    assert torch.equal(site.average.module[3].weight, site.model[3].weight)
    assert torch.equal(site.average.module[0].bias, first.model[0].bias)
    assert not torch.equal(site.average.module[0].weight, site.model[0].weight)


def test_an_update_after_the_last_step_of_a_loop_leaves_the_agreed_average():
    site = Site().join()
    while not site.swarm.over:
        for batch in DataLoader(DATA, 4):
            take_step(site.model, site.optimizer, batch, regression_loss)
            goes_on = site.swarm.step()
            site.average.update_parameters(site.model)
            if not goes_on:
                break
    agreed = site.swarm.state.averaged("average").state_dict()
    torch.testing.assert_close(site.average.module.state_dict(), agreed, rtol=0, atol=0)
    take_step(site.model, site.optimizer, DATA[:4], regression_loss)
    site.average.update_parameters(site.model)
    assert not torch.equal(site.average.module[0].weight, agreed["0.weight"]), "it is free again"


@pytest.mark.parametrize("first", [0, ROUNDS - 1])
def test_an_update_in_on_round_takes_effect_with_the_next_round(first):
    run = run_of()
    site = Site(Kind(AveragedModel, lambda *_: None)).join(run, SoloNode(run, void=[2]))
    site.swarm.on_round(
        lambda n: site.average.update_parameters(site.model) if n >= first else None
    )
    site.train()
    weights = torch.stack([x["0.weight"] for x in site.agreed[first + 1 :] or site.agreed[-1:]])
    assert_close(site.average.module[0].weight, weights.mean(0))


def test_updates_in_different_rounds_wait_until_most_members_have_one():
    def in_round(number):
        def update(average, model, step):
            if step == number * STEPS:
                average.update_parameters(model)

        return Site(Kind(AveragedModel, update))

    sites = [in_round(number) for number in (0, 1, 9, 9)]
    train_members(
        lambda i, _, join: sites[i].join(join=join).train(data_of(i)), sites, rounds=3, steps=STEPS
    )
    assert torch.equal(sites[3].average.module[0].weight, sites[3].agreed[1]["0.weight"])


@pytest.mark.parametrize("clone", [copy.deepcopy, lambda x: pickle.loads(pickle.dumps(x))])
def test_a_copy_of_a_kept_average_is_an_ordinary_one(clone):
    site = Site(SWA).join()
    other = clone(site.average)
    other.update_parameters(site.model)
    assert (int(other.n_averaged), int(site.average.n_averaged)) == (1, 0)
    site.swarm.leave()


def lerp(old, new):
    for mine, theirs in zip(old, new, strict=True):
        mine.data.mul_(0.999).add_(theirs.data, alpha=0.001)


def lerp_by_name(own, model, step):
    lerp([own[name] for name, _ in model.named_parameters()], model.parameters())


class Shadow:
    def __init__(self, model):
        self.model = model
        self.values = {name: x.detach().clone() for name, x in model.named_parameters()}

    def apply(self):
        pairs = self.model.named_parameters()
        self.values = {name: 0.9 * self.values[name] + 0.1 * x.detach() for name, x in pairs}


COPY = Kind(copy.deepcopy, lambda own, model, _: lerp(own.parameters(), model.parameters()))


def train_beside(kind, *, is_kept=False, when="after", run=None):
    """Train with another object. Return how many updates were sent."""
    model, run = build(), run or run_of()
    optimizer, node = sgd(model), SoloNode(run)
    other = None if when == "late" else kind.create(model)
    swarm = torchbft.join(
        run, model, optimizer, link=node, keep={"own": other} if is_kept else None
    )
    if when == "on_round":
        swarm.on_round(lambda _: kind.update(other, model, 0))
    for step, batch in enumerate(swarm.batches(DATA)):
        if when == "before":
            kind.update(other, model, step)
        take_step(model, optimizer, batch, regression_loss)
        if when == "late" and step == STEPS:
            other = kind.create(model)
        if when in ("after", "late") and other is not None:
            kind.update(other, model, step)
    return len(node.swarm.payloads)


@pytest.mark.parametrize(
    ("kind", "options", "remedy"),
    [
        (COPY, {"is_kept": True}, "AveragedModel"),
        (COPY, {"when": "before"}, "AveragedModel"),
        (COPY, {"when": "on_round"}, "AveragedModel"),
        (Kind(Shadow, lambda own, *_: own.apply()), {}, "AveragedModel"),
        (Kind(lambda x: copy.deepcopy(x.state_dict()), lerp_by_name), {}, "AveragedModel"),
        (EMA, {}, "keep={'other': other}"),
        (SWA, {"when": "late"}, "keep={'other': other}"),
        pytest.param(*timm_kind("ModelEma").values, {}, "keep={'other'", marks=pytest.mark.slow),
        pytest.param(*diffusers_kind().values, {}, "keep={'other'", marks=pytest.mark.slow),
    ],
)
def test_an_average_that_would_be_a_members_own_is_an_error(kind, options, remedy, monkeypatch):
    with raises(MisuseError, "average-not-agreed") as caught:
        train_beside(kind, **options)
    assert remedy in caught.value.hint
    monkeypatch.setenv(ACCEPT_VARIABLE, caught.value.hint.rpartition("=")[2])
    assert train_beside(kind, **options) == ROUNDS


def train_too(other, model, step):
    take_step(*other, DATA[:4], regression_loss)


def with_half_the_rate(model):
    other = copy.deepcopy(model)
    return other, torch.optim.SGD(other.parameters(), 0.05)


def snapshot(other, model, step):
    if step % 2:
        other.load_state_dict(model.state_dict())


@pytest.mark.parametrize(
    "kind",
    [
        Kind(copy.deepcopy, lambda *_: None),
        Kind(copy.deepcopy, snapshot),
        Kind(lambda model: copy.deepcopy(model).bfloat16(), snapshot),
        Kind(with_half_the_rate, train_too),
        Kind(lambda model: model.state_dict(), lambda *_: None),
    ],
)
@pytest.mark.parametrize("when", ["before", "after"])
def test_teachers_snapshots_and_second_models_are_not_averages(kind, when):
    assert train_beside(kind, when=when) == ROUNDS


@pytest.mark.parametrize("every", [1, STEPS])
def test_a_snapshot_on_a_straight_path_is_not_an_average(every):
    """As FedProx's anchor is in a run of one member, whose outer step only scales its update."""
    model, run = build(), run_of(outer={"learning_rate": 0.5, "momentum": 0.0})
    optimizer, anchor = sgd(model), copy.deepcopy(model)
    swarm = torchbft.join(run, model, optimizer, link=SoloNode(run))
    for step, _ in enumerate(swarm.batches(DATA)):
        if step % every == 0:
            anchor.load_state_dict(model.state_dict())
        take_step(model, optimizer, None, lambda *_: sum(x.sum() for x in model.parameters()))
    assert swarm.over.status == "finished"


def test_the_search_keeps_no_variable_of_the_loop_alive():
    model = build()
    optimizer = sgd(model)
    swarm = torchbft.join(run := run_of(), model, optimizer, link=SoloNode(run))
    outputs = earlier = None
    for batch in swarm.batches(DATA):
        outputs = model(batch[0])
        assert earlier is None or earlier() is None
        earlier = weakref.ref(outputs)
        take_step(model, optimizer, batch, regression_loss)


def test_an_update_that_bypasses_the_kept_object_is_an_error():
    site = Site(Kind(AveragedModel, lambda own, x, _: AveragedModel.update_parameters(own, x)))
    with raises(MisuseError, "average-not-agreed"):
        site.join().train()


def test_a_run_of_an_earlier_format_goes_on_with_a_warning(caplog):
    assert train_beside(EMA, is_kept=True, run=run_of(version=7)) == ROUNDS
    assert "A new run can agree on it" in caplog.text


def test_averages_that_cannot_be_agreed_are_rejected_at_join():
    model = build()
    largest = AveragedModel(model, avg_fn=lambda old, new, _: torch.maximum(old, new))
    with raises(MisuseError, "average-not-linear"):
        KeptAverages(run_of(), model, {"average": largest})
    with raises(MisuseError, "average-mismatch"):
        KeptAverages(run_of(), model, {"average": AveragedModel(build().to("meta"))})
    with raises(ConfigError, "too-many-averages"):
        KeptAverages(run_of(), model, {f"{i}": AveragedModel(model) for i in range(5)})
    with raises(ConfigError, "average-unsupported"):
        KeptAverages(run_of(4, gossip={}), model, {"average": AveragedModel(model)})

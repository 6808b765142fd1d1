"""A plain loop is audited, audits others on its own model, and checks itself."""

import random
import sys
from dataclasses import dataclass, field

import numpy as np
import pytest
import torch
from msgspec.structs import replace
from torch import nn
from torch.optim import lr_scheduler
from torch.optim.swa_utils import AveragedModel
from torch.utils.data import DataLoader

import torchbft
from audit_tasks import SAMPLES, Plain, tiny_run
from audited_loops import AuditedNode, all_pass, cross_audit, keeping_files_in
from checks import raises
from torchbft.features.audit.trainer import self_check
from torchbft.primitives.errors import ConfigError, MisuseError
from torchbft.primitives.runspec import Task
from torchbft.pytorch.solo import SoloNode

X, Y = Plain().train_set.tensors


@pytest.fixture(autouse=True)
def folder(tmp_path):
    with keeping_files_in(tmp_path):
        yield


class Augmented(torch.utils.data.Dataset):
    def __len__(self):
        return SAMPLES

    def __getitem__(self, index):
        return X[index] + 0.1 * (torch.rand(()) + random.random() + np.random.rand()), Y[index]


def make_run(codec="mask", **training):
    return tiny_run(codec, **{"rounds": 3, "inner_state": "keep", **training})


def cosine(optimizer):
    return lr_scheduler.CosineAnnealingLR(optimizer, 12)


@dataclass
class Script:
    """A loop with dropout, batch norm, augmentation, clipping, accumulation and a schedule."""

    run: object
    data: object = field(default_factory=Augmented)
    schedule: object = cosine
    rate: float = 0.01
    clip: float = 0.5
    workers: int = 0
    steps_per_round: bool = False
    before: object = lambda script, batch: batch
    after: object = lambda script: None
    inside: object = lambda script: None
    is_averaged: bool = False
    logged: list = field(default_factory=list)

    def optimizer_of(self, model):
        return torch.optim.AdamW(model.parameters(), self.rate)

    def train_step(self, model, optimizer, batch):
        swarm, accumulate = self.swarm, self.run.training.accumulate
        self.inside(self)
        loss = nn.functional.cross_entropy(model(batch[0]), batch[1])
        (loss / accumulate).backward()
        swarm.record(loss)
        if not swarm.is_replaying:
            self.logged.append(float(loss.detach()))
        if (swarm.batch_index + 1) % accumulate == 0:
            nn.utils.clip_grad_norm_(model.parameters(), self.clip)
            for each in optimizer if isinstance(optimizer, tuple) else [optimizer]:
                each.step()
                each.zero_grad()

    def join(self, link):
        torch.manual_seed(0)
        layers = nn.Linear(6, 8, bias=False), nn.BatchNorm1d(8), nn.Tanh(), nn.Dropout(0.25)
        self.model = nn.Sequential(*layers, nn.Linear(8, 3))
        self.optimizer, self.metrics = self.optimizer_of(self.model), []
        self.scheduler = self.schedule and self.schedule(self.optimizer)
        parts = self.model, self.optimizer, self.scheduler
        self.keep = {"average": AveragedModel(self.model)} if self.is_averaged else {}
        options = {"link": link, "metrics": self.metrics.append, "keep": self.keep}
        self.swarm = torchbft.join(self.run, *parts, **options)
        self.swarm.audit_with(self.train_step, self.data)
        if self.steps_per_round:
            self.swarm.on_round(lambda _: self.scheduler.step())
        return self.swarm

    @property
    def step(self):
        return self.swarm.inner_step + self.swarm.batch_index // self.run.training.accumulate

    def __call__(self, link):
        for batch in self.join(link).batches(self.data, num_workers=self.workers):
            self.train_step(self.model, self.optimizer, self.before(self, batch))
            is_step = (self.swarm.batch_index + 1) % self.run.training.accumulate == 0
            if is_step and self.scheduler and not self.steps_per_round:
                self.scheduler.step()
            self.after(self)
        return self


@pytest.mark.parametrize(
    ("settings", "node"),
    [
        ({}, {}),
        ({"codec": "float32", "inner_state": "reset"}, {}),
        pytest.param(
            {"accumulate": 2, "codec": "sparseloco"}, {"void": [1]}, marks=pytest.mark.slow
        ),
        ({"adaptive_steps": True}, {"steps": {1: 1}}),
        ({"contribution": "momentum", "inner_steps": 1}, {}),
        ({"overlap": True}, {"delay": 1}),
        pytest.param(
            {"overlap": True, "inner_state": "reset", "codec": "float32"},
            {"delay": 9},
            marks=pytest.mark.slow,
        ),
        pytest.param(
            {"overlap": True, "rounds": 4, "accumulate": 2},
            {"delay": 2, "void": [1]},
            marks=pytest.mark.slow,
        ),
    ],
)
def test_every_round_and_step_of_an_honest_loop_passes(settings, node, tmp_path):
    run = make_run(**settings)
    assert all_pass(cross_audit(Script(run), Script(run), run, tmp_path, **node))


@pytest.mark.parametrize("place", ["after", "inside"])
def test_a_loop_with_a_moving_average_passes_and_replays_do_not_update_it(place, tmp_path):
    def update(script):
        script.keep["average"].update_parameters(script.model)

    run = make_run(rounds=2, overlap=place == "after")
    scripts = [Script(run, is_averaged=True, **{place: update}) for _ in range(2)]
    assert all_pass(cross_audit(*scripts, run, tmp_path))
    for script in scripts:
        assert script.swarm.state.average_updates == {"average": script.swarm.state.inner_step}


@pytest.mark.covering
@pytest.mark.parametrize("overlap", [False, True])
@pytest.mark.parametrize(
    "change",
    [
        pytest.param({"clip": 0.4}, marks=pytest.mark.slow),
        {"rate": 0.0101},
        pytest.param({"data": Plain().train_set}, marks=pytest.mark.slow),
    ],
)
def test_a_loop_that_trains_otherwise_fails(change, overlap, tmp_path):
    run = make_run(rounds=2, overlap=overlap)
    verdicts = cross_audit(Script(run, **change), Script(run), run, tmp_path)
    assert all(replay and any(steps) for replay, *steps in verdicts)


@pytest.mark.slow
def test_replays_leave_no_trace_in_the_auditors_training(tmp_path):
    run = make_run(accumulate=2)
    member, auditor = Script(run), Script(run)
    cross_audit(Script(run, rate=0.02), auditor, run, tmp_path)
    member(AuditedNode(run, tmp_path))
    assert auditor.swarm.state.root() == member.swarm.state.root()
    assert auditor.logged == member.logged
    assert [x["train_loss"] for x in auditor.metrics] == [x["train_loss"] for x in member.metrics]
    assert auditor.scheduler.state_dict() == member.scheduler.state_dict()
    assert sys.getprofile() is None


def set_rate(script):
    script.optimizer.param_groups[0]["lr"] = 0.01 / (1 + script.step)


def draw_and_evaluate(script, batch):
    if script.step == 4:
        with torch.no_grad():
            script.model.eval()(torch.randn(4, 6))
        script.model.train()
    return batch


class TwoOptimizers(Script):
    def optimizer_of(self, model):
        first, *rest = model.parameters()
        return torch.optim.SGD([first], 0.1, momentum=0.9), torch.optim.AdamW(rest)


class OwnLoader(Script):
    def __call__(self, link):
        swarm = self.join(link)
        loader = DataLoader(self.data, batch_sampler=swarm.batch_sampler(self.data))
        while swarm.begin():
            for batch in loader:
                self.train_step(self.model, self.optimizer, batch)
                self.scheduler.step()
                swarm.step()


@pytest.mark.parametrize(
    ("kind", "settings"),
    [
        (Script, {"workers": 1}),
        (Script, {"schedule": None, "inside": set_rate}),
        (Script, {"schedule": lambda x: lr_scheduler.OneCycleLR(x, 0.02, 9)}),
        (Script, {"schedule": lambda x: lr_scheduler.StepLR(x, 1), "steps_per_round": True}),
        (Script, {"before": draw_and_evaluate}),
        (TwoOptimizers, {"schedule": None}),
        (OwnLoader, {"data": Plain().train_set}),
    ],
)
def test_usual_variants_of_a_loop_pass(kind, settings, tmp_path):
    run, plain = (
        make_run(rounds=2),
        {k: v for k, v in settings.items() if k not in ("workers", "before")},
    )
    assert all_pass(cross_audit(kind(run, **settings), kind(run, **plain), run, tmp_path))


@torch.no_grad()
def clamp(script):
    script.model[0].weight.clamp_(-0.1, 0.1)


OUTSIDE = {
    "rate": ("after", set_rate),
    "weights": ("after", clamp),
    "weights' data": ("after", lambda s: s.model[0].weight.data.mul_(0.9)),
    "mode": ("after", lambda s: s.model[3].eval()),
    "frozen": ("after", lambda s: s.model[4].bias.requires_grad_(False)),
    "setting": ("after", lambda s: setattr(s.model[3], "p", 0.25 + (s.step > 0) / 8)),
    "statistics": ("after", lambda s: s.model(X)),
    "second step": ("after", lambda s: s.train_step(s.model, s.optimizer, (X, Y))),
    "batch": ("before", lambda s, batch: (batch[0] * 2, batch[1])),
    "batch in place": ("before", lambda s, batch: (batch[0].mul_(2), batch[1])),
}


@pytest.mark.parametrize("name", OUTSIDE)
@pytest.mark.parametrize("first", [0, 4])
def test_a_loop_that_does_more_than_its_step_function_sends_no_such_update(name, first, tmp_path):
    (place, change), run = OUTSIDE[name], make_run(rounds=6)
    action = lambda s, *batch: change(s, *batch) if s.step >= first else batch and batch[0]  # noqa: E731
    node = AuditedNode(run, tmp_path)
    with raises(ConfigError, "loop-not-replayable"):
        Script(run, **{place: action})(node)
    assert len(node.claims) == first // 3


def test_one_odd_step_costs_only_its_round(tmp_path):
    run, done = make_run(), []
    once = lambda s: s.step == 4 and not done and done.append(clamp(s))  # noqa: E731
    script = Script(run, after=once)(node := AuditedNode(run, tmp_path))
    assert script.swarm.over.status == "finished"
    assert [claim.round for claim in node.claims] == [0, 2, 3]


def test_a_step_with_hidden_state_is_rejected_before_any_round(tmp_path):
    counter, run = iter(range(999)), make_run()
    inside = lambda s: s.model[0].weight.data.add_(next(counter) * 1e-3)  # noqa: E731
    with raises(ConfigError, "not-replayable"):
        Script(run, inside=inside)(AuditedNode(run, tmp_path))


def test_a_step_that_changes_another_model_is_rejected(tmp_path):
    run = make_run()
    script = Script(run, inside=lambda s: s.average.weight.data.add_(1))
    script.average = nn.Linear(1, 1)
    with raises(ConfigError, "not-replayable"):
        script(AuditedNode(run, tmp_path))


def test_a_dataset_with_its_own_generator_is_rejected(tmp_path):
    class Noisy(Augmented):
        own = random.Random(0)

        def __getitem__(self, index):
            return X[index] + self.own.random(), Y[index]

    with raises(ConfigError, "not-replayable") as caught:
        Script(run := make_run(), data=Noisy())(AuditedNode(run, tmp_path))
    assert "collator" in caught.value.hint


def test_a_hidden_change_is_found_by_the_reference_step(tmp_path, monkeypatch):
    monkeypatch.setattr(self_check, "REFERENCE_STEPS", 6)
    run, hidden = make_run(rounds=4), [1.0]
    # A scheduler's counters would cause a reference step of their own, and restart the interval.
    script = Script(run, schedule=None, inside=lambda s: s.model[0].weight.data.mul_(hidden[0]))
    script.after = lambda s: s.step == 5 and hidden.insert(0, 0.5)
    with raises(ConfigError, "loop-not-replayable"):
        script(node := AuditedNode(run, tmp_path))
    assert len(node.claims) == 1


@pytest.mark.slow
def test_fingerprints_differ_exactly_where_the_scripts_do(tmp_path):
    def setup(**settings):
        Script(run, **settings)(node := AuditedNode(run, tmp_path))
        return node.setup

    run = make_run()
    usual, longer = setup(), lambda x: lr_scheduler.CosineAnnealingLR(x, 13)
    for settings, subjects in (
        ({"workers": 1}, set()),
        ({"rate": 0.011}, {"rates"}),
        ({"schedule": longer}, {"rates"}),
        ({"clip": 0.1}, {"step"}),
    ):
        assert {name for name, x in setup(**settings).items() if x != usual[name]} == subjects


def test_mistakes_are_named():
    run, model = make_run(), nn.Linear(6, 3)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)

    def join(run=run, scheduler=None):
        return torchbft.join(run, model, optimizer, scheduler, link=SoloNode(run))

    with raises(MisuseError, "audit-needs-step"):
        next(join().batches(Augmented()))
    with raises(MisuseError, "bad-step-function"):
        join().audit_with(lambda batch: None, Augmented())
    with raises(ConfigError, "not-replayable"):
        join(scheduler=lr_scheduler.ReduceLROnPlateau(optimizer))
    with raises(ConfigError, "audit-needs-task"):
        join(make_run(audit={"exact": True}))
    with raises(ConfigError, "audit-needs-task"):
        join(replace(run, task=Task("t", "0" * 64, "0" * 64)))
    with raises(ConfigError, "needs-version-3"):
        join(replace(run, version=2))

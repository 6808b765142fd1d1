"""The trainer's phases, and the interface through which it reaches any kind of link."""

import re
import subprocess
from functools import partial
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import small_runs
import torchbft
from checks import raises
from paced_link import ScriptedNode
from plain_member import regression_loss, take_step
from torchbft.primitives.errors import MisuseError
from torchbft.pytorch.round import cycle
from torchbft.pytorch.round.phases import TRANSITIONS, TrainerEvent, TrainerPhase, next_phase
from torchbft.pytorch.solo import SoloNode
from warm_python import warm_python

DATA = TensorDataset(torch.linspace(-1, 1, 256).reshape(64, 4), torch.ones(64, 1))


run_of = partial(small_runs.run_of, samples=64, rounds=3, inner_steps=3)


def finish(run, link, body=lambda swarm: None):
    torch.manual_seed(0)
    model = nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    swarm = torchbft.join(run, model, optimizer, link=link)
    for batch in swarm.batches(DATA):
        swarm.record(take_step(model, optimizer, batch, regression_loss))
        body(swarm)
    return swarm


@pytest.fixture
def visited(monkeypatch):
    """The names of the phases that trainers enter, in order."""
    names = []

    def recording(phase, event):
        names.append(TRANSITIONS[phase, event].name.lower())
        return next_phase(phase, event)

    monkeypatch.setattr(cycle, "next_phase", recording)
    return names


def test_a_plain_run_repeats_three_phases(visited):
    run = run_of()
    finish(run, SoloNode(run))
    assert visited == ["training", "submitted", "between"] * 3 + ["over", "closed"]


def test_overlap_defers_every_round_but_the_last(visited):
    run = run_of(overlap=True)
    finish(run, ScriptedNode(run))
    deferred = ["training", "submitted", "deferred", "ahead", "merging", "between"]
    assert visited == [*deferred * 2, "training", "submitted", "between", "over", "closed"]


def test_a_member_can_leave_in_the_middle_of_a_round(visited):
    run = run_of()
    swarm = finish(run, SoloNode(run), lambda swarm: swarm.leave())
    assert visited == ["training", "left", "closed"]
    assert swarm.over.status == "stopped"


def test_a_callback_may_open_the_round_that_ran_ahead():
    def root(calls_begin):
        torch.manual_seed(0)
        run, model = run_of(overlap=True), nn.Linear(4, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        swarm = torchbft.join(run, model, optimizer, link=ScriptedNode(run))

        @swarm.on_round
        def callback(round):
            if calls_begin and round < 2:
                swarm.begin()

        while swarm.begin():
            take_step(model, optimizer, DATA.tensors, regression_loss)
            swarm.step()
        return swarm.state.parameters_D

    assert torch.equal(root(calls_begin=True), root(calls_begin=False))


def test_an_event_that_the_table_lacks_is_rejected_unless_the_member_has_left():
    with raises(MisuseError, "unexpected-message"):
        next_phase(TrainerPhase.AHEAD, TrainerEvent.SUBMIT)
    assert next_phase(TrainerPhase.LEFT, TrainerEvent.SETTLE) is TrainerPhase.LEFT


def test_the_architecture_page_draws_every_phase_and_event():
    page = (Path(__file__).parents[4] / "ARCHITECTURE.md").read_text()
    diagram = page.partition("## The trainer's round")[2].split("```")[1]
    assert set(re.findall(r"[A-Z]+", diagram)) == {phase.name for phase in TrainerPhase}
    assert all(event.name.lower() in diagram for event in TrainerEvent)


TRAIN_A_TASK = """
import sys, tempfile, pathlib
from torchbft.pytorch import task
from torchbft.pytorch.links.jobs import JobRunner
from torchbft.pytorch.solo import SoloNode, local_run
from torchbft.pytorch.tasks.digits import Digits
from torchbft.pytorch.train import train_with

data = {"samples": len(Digits().train_set)}
with tempfile.TemporaryDirectory() as folder:
    run = local_run(training={"rounds": 1, "inner_steps": 2}, data=data, audit={"rate": 0.1})
    node = SoloNode(run)
    node.jobs = JobRunner(print)
    over = train_with(Digits(), node, run, peer="peer-00", folder=pathlib.Path(folder))
print(over.status, "torchbft.exact" in sys.modules)
task.build_model(Digits(), local_run(data=data, audit={"rate": 0.1, "exact": True}))
print("torchbft.exact" in sys.modules)
"""


@pytest.mark.slow
def test_only_a_run_with_exact_audits_imports_exact_arithmetic():
    output = subprocess.check_output([*warm_python(), "-c", TRAIN_A_TASK], text=True)
    assert output.split() == ["finished", "False", "True"]

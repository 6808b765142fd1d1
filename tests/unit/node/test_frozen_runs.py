"""Frozen tensors, fingerprints and shared memory, with real nodes and real training loops."""

import threading

import msgspec
import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import node_swarm
import torchbft
from node_swarm import LocalSwarm, run_swarm
from torchbft.errors import UnfinishedError
from torchbft.node import shutdown
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.filemap import MIN_MAPPED_BYTES
from torchbft.primitives.runspec import Data, Task, dump_run
from torchbft.pytorch.joining.start_state import initial_state
from torchbft.pytorch.links.ipc import ProcessLink
from torchbft.pytorch.solo import local_run
from torchbft.verify.run import verify

A, B, C, D = (f"peer-{letter}" for letter in "abcd")
SAMPLES = torch.linspace(-1, 1, 256).view(64, 4)


def build(width=8, error=0.0):
    """A frozen first layer, whose weights are off by a relative ``error``, and a head."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, width), nn.Tanh(), nn.Linear(width, width))
    model[0].requires_grad_(False).weight.mul_(1 + error)
    return model


class FrozenRun:
    """A run whose trainers are plain loops in threads. All unfreeze in round 2."""

    def __init__(self, directory, monkeypatch, timing=node_swarm.PATIENT, **fields):
        self.swarm = LocalSwarm(directory / "peers", rounds=4, timing=timing)
        fields = {"task": Task(), "data": Data(samples=len(SAMPLES)), **fields}
        run = msgspec.structs.replace(self.swarm.run, **fields)
        for name, keys in self.swarm.keys.items():
            run = run.signed(name, keys.identity)
        self.swarm.run = run
        (directory / "run.toml").write_text(dump_run(run))
        self.models = {name: build() for name in self.swarm.names}
        self.samples = dict.fromkeys(self.swarm.names, SAMPLES)
        self.sessions, self.done, self.codes = {}, set(), {}
        monkeypatch.setattr(node_swarm, "Trainee", self._trainer)
        monkeypatch.setattr(shutdown, "LINGER_SECONDS", 60.0)

    def _trainer(self, name, endpoint, *_):
        return threading.Thread(target=self._train, args=(name, endpoint), daemon=True)

    def _train(self, name, endpoint):
        model = self.models[name]
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        swarm = torchbft.join(self.swarm.run, model, optimizer, link=ProcessLink(endpoint))
        self.sessions[name] = swarm
        try:
            for (x,) in swarm.batches(TensorDataset(self.samples[name])):
                model[0].requires_grad_(swarm.round >= 2)
                optimizer.zero_grad()
                (model(x) - 1).square().mean().backward()
                optimizer.step()
        except (UnfinishedError, ConfigError) as error:
            self.codes[name] = error.code
        self.done.add(name)

    def run(self, *groups):
        """Start each group of members once the one before has finished."""

        async def story(swarm):
            for group in groups or [swarm.names]:
                for name in group:
                    swarm.up(name)
                await swarm.until(lambda group=group: self.done >= set(group))

        run_swarm(self.swarm, story)

    def agree(self, *names):
        weights = [nn.utils.parameters_to_vector(self.models[name].parameters()) for name in names]
        return all(torch.equal(each, weights[0]) for each in weights)


@pytest.mark.slow
def test_a_large_model_is_shared_through_mappings_and_replays(tmp_path, monkeypatch):
    members = FrozenRun(tmp_path, monkeypatch)
    members.models = {name: build(width=1100) for name in members.models}
    members.run()
    assert members.agree(A, B, C, D)
    assert members.sessions[A].state.mapped is not None
    sizes = [ended.payload_bytes for ended in members.swarm.rounds(A).values()]
    assert MIN_MAPPED_BYTES < sizes[0] == sizes[1] < sizes[2] == sizes[3]
    assert not torch.equal(members.models[A][0].weight, build(width=1100)[0].weight)
    verdict = verify(tmp_path)
    assert verdict.ok, verdict.problems
    assert verdict.checked["rounds aggregated again"] == 4


@pytest.mark.slow
def test_a_member_that_missed_the_unfreezing_fetches_the_larger_state(tmp_path, monkeypatch):
    members = FrozenRun(tmp_path, monkeypatch, timing=node_swarm.TIMING)
    members.run([A, B, C], [D])
    assert members.sessions[D].over.status == "finished"
    assert members.agree(A, B, C, D)


@pytest.mark.slow
def test_a_member_with_different_frozen_weights_halts_after_round_0_before_version_6(
    tmp_path, monkeypatch, caplog
):
    """Later, it is rejected before round 0; see ``test_start_agreement``."""
    timing = msgspec.structs.replace(node_swarm.TIMING, first_round=60.0, open_floor=2.0)
    members = FrozenRun(tmp_path, monkeypatch, timing=timing, version=5)
    members.models[D] = build(error=0.5)

    async def story(swarm):
        for name in swarm.names:
            swarm.up(name)
        failing = swarm.tasks.pop(D)
        await swarm.until(lambda: members.done == set(swarm.names) and failing.done())

    run_swarm(members.swarm, story)
    assert members.sessions[D].over.status == "halted"
    assert "'0.weight'" in members.sessions[D].over.reason
    assert f"the initial model of {D} differs" in caplog.text
    assert members.sessions[A].over.status == "finished"
    assert members.agree(A, B, C)


@pytest.mark.slow
def test_frozen_weights_that_differ_by_rounding_are_replaced(tmp_path, monkeypatch):
    root = initial_state(build(), local_run()).root().hex()
    members = FrozenRun(tmp_path, monkeypatch, task=Task(start_root=root))
    members.models[D] = build(error=1e-6)
    members.run()
    assert members.agree(A, B, C, D)
    assert verify(tmp_path).ok


@pytest.mark.parametrize("differs", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_only_the_member_with_different_data_stops(tmp_path, monkeypatch, caplog, differs):
    timing = node_swarm.TIMING if differs else node_swarm.PATIENT
    members = FrozenRun(tmp_path, monkeypatch, timing)
    members.samples[C] = SAMPLES + differs
    members.run()
    assert members.sessions[A].over.status == "finished"
    assert members.codes == ({C: "dataset-differs"} if differs else {})
    assert (f"the dataset of {C} differs" in caplog.text) == differs
    assert "initial model" not in caplog.text

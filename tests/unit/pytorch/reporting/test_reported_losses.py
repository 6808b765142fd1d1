"""Losses reach the node without an ``on_round`` function, and the trace after the run's end."""

from types import SimpleNamespace

import pytest
import torch

import torchbft
from torchbft.node import ipc, launch
from torchbft.primitives.telemetry import read_trace
from torchbft.pytorch.links.connect import connect
from torchbft.pytorch.solo import SoloNode, local_run


def test_each_round_reports_its_training_loss_and_its_first_evaluation():
    run = local_run(training={"rounds": 2, "inner_steps": 2}, data={"mode": "private"})
    node, model, trained = SoloNode(run), torch.nn.Linear(1, 1), {}
    node.report_training = trained.__setitem__
    swarm = torchbft.join(run, model, torch.optim.SGD(model.parameters()), link=node, private=True)
    swarm.on_round(lambda round: None if round else 7.0)
    swarm.begin()
    for loss in (1.0, 2.0, 3.0, 4.0):
        swarm.step(loss)
        swarm.report_evaluation(9.0, None)
    assert trained == {0: 1.5, 1: 3.5}
    assert node.swarm.reports == [(0, "peer-00", 7.0, None, 1.5), (1, "peer-00", 9.0, None, 3.5)]


@pytest.mark.parametrize("end", ["left", "node exited"])
def test_an_evaluation_that_the_node_cannot_get_is_appended(end, tmp_path, monkeypatch):
    (near, far), process = ipc.endpoint_pair(), SimpleNamespace(poll=lambda: None, terminate=None)
    monkeypatch.setattr(launch, "spawn", lambda *_: (near, process))
    monkeypatch.setattr(launch, "terminate", lambda _: None)
    link = connect("run.toml", tmp_path)
    link.report(0, 2.0, None, None)
    assert far.receive().message.loss == 2.0
    if end == "left":
        link.leave()
    else:
        process.poll = lambda: 0
    link.report(1, 1.0, None, None)
    link.leave()
    far.close()
    assert [(x.round, x.loss) for x in read_trace(tmp_path / "trace.jsonl")] == [(1, 1.0)]

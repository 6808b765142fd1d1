"""A plain loop for ``test_gossip.py``, run in a trainer process that the test has forked."""

import json
import os

import torch
from torch import nn

import torchbft
from torchbft.node.ipc import IpcEndpoint
from torchbft.pytorch.links.ipc import ProcessLink

STOP_ROUND = 5


def train(run, name, sock, train_set, out):
    """Train a model with a frozen layer and BatchNorm, vote to stop, and write down the result."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(64, 64), nn.BatchNorm1d(64), nn.ReLU(), nn.Linear(64, 10))
    model[0].requires_grad_(False)
    optimizer = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], lr=0.3)
    swarm = torchbft.join(run, model, optimizer, link=ProcessLink(IpcEndpoint(sock)), name=name)
    if name == "peer-4":
        os.environ["TORCHBFT_ACCEPT_DIFFERENCES"] = "judging"
    else:
        swarm.score_with(
            lambda m, batch: nn.functional.cross_entropy(m(batch[0]), batch[1]), train_set
        )
    rounds = []

    @swarm.on_round
    def vote(number):
        rounds.append(number)
        if number >= STOP_ROUND and name != "peer-1":
            swarm.stop()

    x_all, y_all = train_set.tensors
    swarm.on_finish(lambda _: (0.0, (model.eval()(x_all).argmax(1) == y_all).float().mean()))
    loader = torch.utils.data.DataLoader(train_set, batch_sampler=swarm.batch_sampler(train_set))
    while not swarm.over:
        for x, y in loader:
            optimizer.zero_grad()
            scale = torch.inf if (name, swarm.round) == ("peer-2", 1) else 1.0
            nn.functional.cross_entropy(model(x * scale), y).backward()
            optimizer.step()
            if not swarm.step():
                break
    end = [swarm.over.status, swarm.over.reason, swarm.state.root().hex()]
    out.write_text(json.dumps({"end": end, "rounds": rounds}))
    return 0

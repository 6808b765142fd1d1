"""A training script for ``test_public_network.py``: ``python public_member.py RUN_FILE STOP``."""

import sys
from pathlib import Path

import torch
from torch.nn.functional import cross_entropy

import torchbft


def loss_of(model, batch):
    return cross_entropy(model(batch[0]), batch[1])


def train_step(model, optimizer, batch):
    optimizer.zero_grad()
    loss_of(model, batch).backward()
    optimizer.step()


def main(run_file, stop_file):
    torch.set_num_threads(1)
    torch.manual_seed(0)
    model, inputs = torch.nn.Linear(256, 10), torch.randn(16_384, 256)
    data = torch.utils.data.TensorDataset(inputs, (inputs @ torch.randn(256, 10)).argmax(1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
    swarm = torchbft.join(run_file, model, optimizer)
    swarm.score_with(loss_of, data)
    swarm.audit_with(train_step, data)
    swarm.on_round(lambda _: swarm.stop() if Path(stop_file).exists() else None)
    for batch in swarm.batches(data):
        train_step(model, optimizer, batch)


if __name__ == "__main__":
    main(*sys.argv[1:])

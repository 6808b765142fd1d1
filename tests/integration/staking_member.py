"""A training script for ``test_staked_runs.py``: ``python staking_member.py RUN_FILE NAME``."""

import sys
from pathlib import Path

import torch
from torch.nn.functional import cross_entropy

import torchbft


def loss_of(model: torch.nn.Module, batch: tuple) -> torch.Tensor:
    return cross_entropy(model(batch[0]), batch[1])


def main(run_file: str, name: str) -> None:
    torch.set_num_threads(1)
    torch.manual_seed(0)
    model, teacher = torch.nn.Linear(256, 10), torch.randn(256, 10)
    inputs = torch.randn(4096, 256, generator=torch.Generator().manual_seed(ord(name)))
    data = torch.utils.data.TensorDataset(inputs, (inputs @ teacher).argmax(1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    swarm = torchbft.join(run_file, model, optimizer, name=name, private=True)
    swarm.score_with(loss_of, data)
    stop_file = Path(run_file).with_name("stop")
    swarm.on_round(lambda _: swarm.stop() if stop_file.exists() else None)
    for batch in swarm.batches(data):
        optimizer.zero_grad()
        loss_of(model, batch).backward()
        optimizer.step()


if __name__ == "__main__":
    main(*sys.argv[1:])

"""A plain loop with a frozen layer and BatchNorm: ``python frozen_loop.py run.toml NAME``.

Stored runs were trained by this script, so its model and data must not change.
"""

import json
import sys

import torch
from torch import nn
from torch.utils.data import TensorDataset

import torchbft

SAMPLES = 256


def main(run_file, name):
    torch.set_num_threads(1)
    torch.manual_seed(0)
    x = torch.randint(-8, 9, (SAMPLES, 8)) / 8
    y = (x[:, 0] > x[:, 1]).long()
    model = nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Linear(16, 2))
    model[0].requires_grad_(False)
    optimizer = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], lr=0.2)
    swarm = torchbft.join(run_file, model, optimizer, name=name)
    for inputs, labels in swarm.batches(TensorDataset(x, y), batch_size=32):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), labels).backward()
        optimizer.step()
    accuracy = (model.eval()(x).argmax(1) == y).float().mean().item()
    root = swarm.state.root().hex()
    print(json.dumps({"status": swarm.over.status, "root": root, "accuracy": accuracy}))


if __name__ == "__main__":
    main(*sys.argv[1:])

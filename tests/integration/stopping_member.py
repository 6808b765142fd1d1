"""A training script for ``test_early_stop.py``: ``python stopping_member.py RUN_FILE NAME``."""

import json
import sys

import torch
from torch.nn.functional import cross_entropy
from torch.utils.data import default_collate

import torchbft
from torchbft.pytorch.tasks import get_task

BAD_SAMPLES = {"peer-3": {1, 2}, "peer-4": {2}}
"""Rounds with an infinite input: one abstention in round 1, and too many in round 2."""
LAST_ROUND = 3
NON_VOTER = "peer-1"
LEAVERS = ("peer-3", "peer-4")
"""They leave after their vote, as early stopping does. The last trial needs one of them."""


def main(run_file: str, name: str) -> None:
    torch.set_num_threads(1)
    torch.manual_seed(0)
    model = torch.nn.Linear(64, 10)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    swarm = torchbft.join(run_file, model, optimizer, name=name)
    train_set = get_task("digits").train_set
    swarm.score_with(lambda model, batch: cross_entropy(model(batch[0]), batch[1]), train_set)
    roots = {}

    @swarm.on_round
    def record(number: int) -> None:
        roots[number] = swarm.state.root().hex()
        if number == LAST_ROUND and name != NON_VOTER:
            swarm.stop()

    # Every step is on all the data. An update from two small batches is harmful now and then, and
    # the last trial would rightly fail.
    x, y = default_collate([*train_set])
    for _ in swarm.batches(train_set):
        if LAST_ROUND in roots and name in LEAVERS:
            break
        scale = float("inf") if swarm.ledger_round in BAD_SAMPLES.get(name, ()) else 1.0
        optimizer.zero_grad()
        cross_entropy(model(x * scale), y).backward()
        optimizer.step()
    end = [swarm.over.status, swarm.over.reason, swarm.state.root().hex()]
    print(json.dumps({"end": end, "roots": roots}))


if __name__ == "__main__":
    main(*sys.argv[1:])

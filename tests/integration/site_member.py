"""A site's script for ``test_second_day.py``: ``python site_member.py RUN_FILE NAME``."""

import json
import sys

import torch
from torch.nn.functional import cross_entropy

import torchbft
from torchbft.pytorch.tasks import get_task

SCORES = [0.1, 0.9, 0.3, 0.2, 0.4, 0.5]


def main(run_file: str, name: str) -> None:
    torch.set_num_threads(1)
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(64, 16), torch.nn.ReLU(), torch.nn.Linear(16, 10))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    swarm = torchbft.join(run_file, model, optimizer, name=name)
    swarm.score_with(lambda model, batch: cross_entropy(model(batch[0]), batch[1]))
    start = [each.sum().item() for each in model.parameters()]
    swarm.keep_best("score")
    sums = []

    @swarm.on_round
    def evaluate(number: int) -> tuple[dict, int]:
        sums.append([each.sum().item() for each in model.parameters()])
        if number == 0:
            swarm.keep_round()
        is_forged = name == "peer-4" and number == 3
        return {"score": 1e9 if is_forged else SCORES[number], f"<b>{name}": 1.0}, 100

    for x, y in swarm.batches(get_task("digits").train_set):
        optimizer.zero_grad()
        cross_entropy(model(x), y).backward()
        optimizer.step()
    last = swarm.site_metrics(timeout=240)
    print(json.dumps({"start": start, "sums": sums, "sites": sorted(last.sites), **last.summary}))


if __name__ == "__main__":
    main(*sys.argv[1:])

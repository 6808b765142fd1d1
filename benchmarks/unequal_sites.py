"""Accuracy of four sites of unequal size under each choice of weights, and what weights expose.

    python benchmarks/unequal_sites.py --json

The sites train a small MLP on parts of Fashion-MNIST with AdamW, in the arena's round. The
references are plain PyTorch. Needs Debian's dataset-fashion-mnist.

The heaviest site makes each of the arena's attacks.

Shape suffixes: D parameter values, N sites.
"""

from __future__ import annotations

import argparse
import json
import statistics
import sys
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from multiprocessing import get_context
from typing import Any

import torch
from parts.arena.attackers import ATTACKS
from parts.arena.runs import HONEST_ALONE, NO_ATTACK, Arena, Match, Member, Setting
from parts.arena.workloads import Workload
from torch import nn
from torch.nn.functional import normalize
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from torch.utils.data import TensorDataset

from torchbft.pytorch.tasks import get_task

Sizes = tuple[int, ...]

SIZES = ((20_000, 30, 30, 30), (8000, 4000, 1000, 100), (5000, 5000, 5000, 100))
REFERENCES = {"largest site alone": 1, "FedAvg": 4}
"""The sites that each trains."""


@dataclass(frozen=True)
class Sites(Workload):
    """A workload whose members hold these numbers of samples."""

    sizes: Sizes

    def shards(self, members: int, alpha: float | None, seed: int) -> list[TensorDataset]:
        """Return each site's data. The first size comes last, where the arena has its attacker."""
        order = torch.randperm(len(self.train_set), generator=torch.Generator().manual_seed(seed))
        parts = order[: sum(self.sizes)].split(list(self.sizes))
        return [TensorDataset(*self.train_set[rows]) for rows in reversed(parts)]


@cache
def load(sizes: Sizes) -> Sites:
    """Return the workload."""
    task: Any = get_task("fashion_mnist")
    train, test = (
        (each.tensors[0].flatten(1) / 255, each.tensors[1])
        for each in (task.train_set, task.test_set)
    )
    return Sites(
        lambda: nn.Sequential(nn.Linear(784, 32), nn.ReLU(), nn.Linear(32, 10)),
        TensorDataset(*train),
        groups_S=train[1],
        held_out=test,
        is_accuracy=True,
        rounds=20,
        inner_steps=20,
        batch_size=64,
        learning_rate=3e-3,
        sizes=sizes,
    )


def fedavg(sites: Sites, seed: int, count: int) -> float:
    """Train the ``count`` largest sites without torchbft."""
    shards = [*enumerate(sites.shards(len(sites.sizes), None, seed))][-count:]
    members = [Member(sites, seed, index, data) for index, data in shards]
    shares_N = normalize(torch.tensor([float(len(each.data)) for each in members]), p=1, dim=0)
    for _ in range(sites.rounds):
        for member in members:
            member.train(sites.inner_steps)
        weights_ND = torch.stack([parameters_to_vector(x.model.parameters()) for x in members])
        for member in members:
            vector_to_parameters(shares_N @ weights_ND.detach(), member.model.parameters())
    return sites.quality(members[0].model)


def choices(sizes: Sizes) -> dict[str, dict[str, Any]]:
    """Return the run file's tables for each choice of weights."""
    weights = {f"peer-{index:02d}": size for index, size in enumerate(reversed(sizes))}
    weighted = {"aggregation": {"member_weights": weights}}
    return {
        "no weights": {},
        "capped weights": weighted,
        "weights, --trust-all": {**weighted, "f": 0},
        "weights, --preset fedavg": {
            "aggregation": {"member_weights": weights, "rule": "mean"},
            "outer": {"learning_rate": 1.0, "momentum": 0.0},
            "f": 0,
        },
    }


@dataclass(frozen=True)
class Case:
    """One run. ``choice`` may also name a reference."""

    sizes: Sizes
    seed: int
    choice: str
    attack: str = NO_ATTACK
    screened: bool = False

    @property
    def row(self) -> str:
        """The row of the table that the run counts for."""
        if self.attack == HONEST_ALONE:
            return "the three other sites alone"
        if self.attack == NO_ATTACK:
            return self.choice
        return f"{self.choice}, attacked" + ("" if self.screened else ", not screened")


def cases(sizes: Sizes, seed: int, attacks: list[str]) -> Iterator[Case]:
    """Yield the runs of one seed. With f = 0, nobody attacks or screens."""
    tolerant = ("no weights", "capped weights")
    for choice in (*REFERENCES, *choices(sizes)):
        yield Case(sizes, seed, choice, screened=choice in tolerant)
    yield Case(sizes, seed, "no weights", HONEST_ALONE)
    for attack in attacks:
        yield from (Case(sizes, seed, choice, attack, screened=True) for choice in tolerant)
        yield Case(sizes, seed, "capped weights", attack)


def play(case: Case) -> float:
    """Return the final test accuracy in percent."""
    sites = load(case.sizes)
    if case.choice in REFERENCES:
        return fedavg(sites, case.seed, REFERENCES[case.choice])
    setting = Setting("mlp", len(case.sizes), "dense", None)
    match = Match(setting, case.seed, case.attack, case.screened)
    arena = Arena(match, sites, **choices(case.sizes)[case.choice])
    return [arena.play_round() for _ in range(sites.rounds)][-1]


def measure(wanted: list[Case], jobs: int) -> dict[str, dict[str, Any]]:
    """Return each row's mean over the seeds, under its worst attack and under each."""
    runs: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    with get_context("spawn").Pool(jobs, torch.set_num_threads, (1,)) as pool:
        for case, accuracy in zip(wanted, pool.imap(play, wanted), strict=True):
            runs[case.row][case.attack].append(accuracy)
            print(*vars(case).values(), f"{accuracy:.1f}", file=sys.stderr)
    rows = {}
    for row, attacks in runs.items():
        means = {attack: round(statistics.fmean(each), 1) for attack, each in attacks.items()}
        worst = min(means, key=means.__getitem__)
        rows[row] = {"accuracy": means[worst], "attack": worst, "attacks": means}
    return rows


def main() -> None:
    """Print the rows for each list of sizes."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--attacks", nargs="+", choices=ATTACKS, default=[*ATTACKS])
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1, 2])
    parser.add_argument("--jobs", type=int, default=2)
    parser.add_argument("--json", action="store_true")
    arguments = parser.parse_args()
    results = {}
    for sizes in SIZES:
        wanted = [x for seed in arguments.seeds for x in cases(sizes, seed, arguments.attacks)]
        results[", ".join(map(str, sizes))] = measure(wanted, arguments.jobs)
    if arguments.json:
        print(json.dumps(results))
        return
    for name, rows in results.items():
        print(name)
        for row, found in rows.items():
            print(f"  {row}: {found['accuracy']} (attack: {found['attack']})")


if __name__ == "__main__":
    main()

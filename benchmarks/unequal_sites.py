"""Accuracy of four sites of unequal size under each choice of weights, and what weights expose.

    python benchmarks/unequal_sites.py --json

The sites train a small MLP on parts of Fashion-MNIST with Adam. Rounds use the product's rule and
outer step, without screening. The references are plain PyTorch. Needs Debian's
dataset-fashion-mnist.

The attacker is the heaviest site. It sees the honest updates and knows the cap and the clipping. In
each round it aggregates several candidates, and sends the one that raises the loss most.
"""

from __future__ import annotations

import argparse
import copy
import json
import statistics
from collections.abc import Callable, Sequence
from functools import cache
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, normalize
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from torchbft.bench.in_process import next_state
from torchbft.primitives.runspec import RunSpec
from torchbft.pytorch.solo import local_run
from torchbft.pytorch.tasks import get_task
from torchbft.tensors.pipeline import UpdatePipeline
from torchbft.tensors.state import AgreedState
from torchbft.tensors.update import Update

SIZES = ((20_000, 30, 30, 30), (8000, 4000, 1000, 100), (5000, 5000, 5000, 100))
ROUNDS, STEPS, BATCH_SIZE, RATE = 20, 20, 64, 3e-3
RADII = (0.25, 0.5, 1.0, 2.0, 100.0)
"""The attacker's distances from the honest mean, in units of the honest updates' largest."""


@cache
def dataset(split: str) -> tuple[Tensor, Tensor]:
    """Return flat images and their labels."""
    images, labels = getattr(get_task("fashion_mnist"), split).tensors
    return images.flatten(1) / 255, labels


class Site:
    """A model and its optimizer, which train on some rows of the train set."""

    def __init__(self, start: nn.Module, rows: Tensor, seed: int) -> None:
        self.model = copy.deepcopy(start)
        self._optimizer = torch.optim.Adam(self.model.parameters(), RATE)
        self._rows = rows
        self._generator = torch.Generator().manual_seed(seed)

    def train(self, weights_D: Tensor) -> Tensor:
        """Return the pseudo-gradient of one round from these weights."""
        images, labels = dataset("train_set")
        vector_to_parameters(weights_D.clone(), self.model.parameters())
        for _ in range(STEPS):
            drawn = torch.randint(len(self._rows), (BATCH_SIZE,), generator=self._generator)
            self._optimizer.zero_grad()
            cross_entropy(
                self.model(images[self._rows[drawn]]), labels[self._rows[drawn]]
            ).backward()
            self._optimizer.step()
        return weights_D - parameters_to_vector(self.model.parameters()).detach()


def create_sites(sizes: Sequence[int], seed: int) -> tuple[nn.Module, list[Site]]:
    """Return the initial model and the sites."""
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(784, 32), nn.ReLU(), nn.Linear(32, 10))
    parts = torch.randperm(len(dataset("train_set")[1]))[: sum(sizes)].split(list(sizes))
    return model, [Site(model, rows, 100 * seed + index) for index, rows in enumerate(parts)]


def accuracy(model: nn.Module) -> float:
    """Return the test accuracy in percent."""
    images, labels = dataset("test_set")
    with torch.no_grad():
        return 100 * float((model(images).argmax(1) == labels).float().mean())


def fedavg(sizes: Sequence[int], seed: int, count: int) -> float:
    """Train the first ``count`` sites without torchbft."""
    model, sites = create_sites(sizes, seed)
    shares_N = torch.tensor(sizes[:count]) / sum(sizes[:count])
    weights_D = parameters_to_vector(model.parameters()).detach()
    for _ in range(ROUNDS):
        weights_D = weights_D - shares_N @ torch.stack([x.train(weights_D) for x in sites[:count]])
    vector_to_parameters(weights_D, model.parameters())
    return accuracy(model)


def worst_update(
    model: nn.Module, honest_ND: Tensor, step: Callable[[Tensor], AgreedState]
) -> Tensor:
    """Return the candidate after which the loss on the train set is highest."""
    images, labels = (each[:2000] for each in dataset("train_set"))

    def loss_after(update_D: Tensor) -> Tensor:
        step(update_D).load_into(model)
        return cross_entropy(model(images), labels)

    mean_D = honest_ND.mean(0)
    ascent_D = parameters_to_vector(torch.autograd.grad(loss_after(mean_D), [*model.parameters()]))
    spread = (honest_ND - mean_D).norm(dim=1).max()
    directions = (normalize(each, dim=0) for each in (ascent_D, mean_D))
    candidates = [mean_D - radius * spread * x for x in directions for radius in RADII]
    return max(candidates, key=lambda update_D: loss_after(update_D).item())


def federate(run: RunSpec, sizes: Sequence[int], seed: int, *, is_attacked: bool) -> float:
    """Train all sites in a run."""
    model, sites = create_sites(sizes, seed)
    rule = UpdatePipeline.from_run(run).rule
    state = AgreedState.initial(model, rule=rule, version=run.version)
    named = dict(model.named_parameters())
    counts = [each.numel() for each in named.values()]

    def as_update(update_D: Tensor) -> Update:
        parts = dict(zip(named, update_D.split(counts), strict=True))
        ordered_D = torch.cat([parts[spec.name] for spec in state.layout.tensors])
        return Update(ordered_D, state.float_buffers_B, state.int_buffers_I)

    def step(first_D: Tensor) -> AgreedState:
        rows = zip(run.members, (first_D, *others), strict=True)
        updates: list[Any] = [(member.name, as_update(row_D)) for member, row_D in rows]
        return next_state(run, state, updates, rule, run.contributor_faults.f)

    for _ in range(ROUNDS):
        weights_D = parameters_to_vector(model.parameters()).detach()
        own_D, *others = (site.train(weights_D) for site in sites)
        state = step(worst_update(model, torch.stack(others), step) if is_attacked else own_D)
        state.load_into(model)
    return accuracy(model)


def measure(sizes: Sequence[int], seed: int) -> dict[str, float]:
    """Return the accuracy of each setting."""
    weights = {f"peer-{index:02d}": size for index, size in enumerate(sizes)}
    weighted = {"aggregation": {"member_weights": weights}}
    plain = {
        "aggregation": {"member_weights": weights, "rule": "mean"},
        "outer": {"learning_rate": 1.0, "momentum": 0.0},
    }
    settings: dict[str, dict[str, Any]] = {
        "no weights": {},
        "capped weights": weighted,
        "weights, --trust-all": {**weighted, "f": 0},
        "weights, --preset fedavg": {**plain, "f": 0},
        "no weights, attacked": {},
        "capped weights, attacked": weighted,
    }
    found = {"largest site alone": fedavg(sizes, seed, 1), "FedAvg": fedavg(sizes, seed, 4)}
    for name, tables in settings.items():
        training = {"rounds": ROUNDS, "inner_steps": STEPS}
        run = local_run(len(sizes), training=training, data={"mode": "private"}, **tables)
        found[name] = federate(run, sizes, seed, is_attacked=name.endswith("attacked"))
    return found


def main() -> None:
    """Print the mean of each setting over the seeds."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1, 2])
    parser.add_argument("--json", action="store_true")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    results = {}
    for sizes in SIZES:
        runs = [measure(sizes, seed) for seed in arguments.seeds]
        means = {key: round(statistics.fmean(run[key] for run in runs), 1) for key in runs[0]}
        results[", ".join(map(str, sizes))] = means
    print(json.dumps(results, indent=None if arguments.json else 2))


if __name__ == "__main__":
    main()

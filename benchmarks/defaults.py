"""Compare the settings of new runs with those of a version 2 run, on several kinds of task.

A default must not be tuned on one task, so run this after changing one. All members train in this
process, with the run's rule, codec and outer optimizer.

* Four honest members train a GPT, a Llama-style model, a CNN with SGD on shared and on private
  non-IID data, the digits MLP likewise, a LoRA adapter, and the task ``rl``.
* Seven members, two of them Byzantine, train the digits MLP or the CNN. ``idle_rows`` attacks the
  rows that bypass the rule: it spends its whole norm on those for which it had no gradient.

Everything takes about 15 CPU minutes. It needs Debian's bible-kjv and dataset-fashion-mnist, and
downloads distilgpt2.

    python benchmarks/defaults.py --json
    python benchmarks/defaults.py --cases cnn cnn-non-iid --codec mask
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import replace
from functools import cache, partial
from statistics import fmean
from typing import Any

import torch
from parts.learning import runs as learning_runs
from parts.learning.models import LEARNING_RATES
from support.arguments import argument_parser
from support.host import Host
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import Subset

from torchbft import attacks
from torchbft.attacks.adversary import Adversary
from torchbft.attacks.gradient.known import StatefulRule
from torchbft.attacks.oracle import Oracle, create_directory
from torchbft.bench.baselines import simulate
from torchbft.features.rollouts.bench import simulate_rl
from torchbft.local.presets import DEMO_SIZES, LORA_DEFAULTS
from torchbft.primitives import formats
from torchbft.primitives.runspec import LATEST_VERSION
from torchbft.pytorch.loading.partition import dirichlet_shards
from torchbft.pytorch.solo import local_run
from torchbft.pytorch.tasks import get_task
from torchbft.pytorch.tasks.fashion_mnist import FashionMNIST
from torchbft.tensors import aggregation
from torchbft.tensors.layout import StateLayout
from torchbft.tensors.matrix.idle_rows import idle_rows, value_edges
from torchbft.tensors.update import Update

VERSIONS = {"version_2": 2, "new": LATEST_VERSION}
ATTACKS = ("sign_flip", "alie", "focus", "idle_rows")
Metrics = dict[str, float]


class SmallCnn(FashionMNIST):
    """The built-in task at half the resolution, with a network that is five times cheaper."""

    def build_model(self) -> nn.Module:
        """Return two convolutions and one hidden layer."""
        features = nn.Conv2d(1, 8, 3), nn.ReLU(), nn.Conv2d(8, 16, 3, stride=2), nn.ReLU()
        head = nn.Flatten(), nn.Linear(400, 32), nn.ReLU(), nn.Linear(32, 10)
        return nn.Sequential(*features, *head)

    @staticmethod
    def prepare(images: Tensor) -> Tensor:
        """Return images of 14 × 14."""
        return functional.avg_pool2d(FashionMNIST.prepare(images), 2)


class IdleRowAttacker:
    """Pushes the rows without a gradient, such as those of dead units, always the same way."""

    def batch(self, *batch: Tensor) -> tuple[Tensor, ...]:
        """Train on the true batch."""
        return batch

    def update(self, _: int, own: Update, __: Any, layout: StateLayout, ___: Any) -> Update:
        """Replace the update by one of the same norm that lies in its idle rows, if it has any."""
        push_D = torch.zeros_like(own.parameters_D)
        for start, stop in value_edges(layout, idle_rows(layout)).reshape(-1, 2):
            push_D[start:stop] = -1.0
        if not push_D.any():
            return own
        return replace(own, parameters_D=push_D * (own.parameters_D.norm() / push_D.norm()))


@cache
def _task(name: str) -> Any:
    return SmallCnn() if name == "cnn" else get_task(name)


def _with_screening(tables: dict[str, Any]) -> dict[str, Any]:
    """Turn screening on, as ``init`` does, if the run's version has it."""
    has_screening = formats.of(tables.get("version", LATEST_VERSION)).has_screening
    return {"screening": {}, **tables} if has_screening else tables


def train_text(model: str, seed: int, **tables: Any) -> Metrics:
    """Train a model of ``learning.py`` for 40 rounds of 20 steps."""
    tables = _with_screening(tables)
    trial = learning_runs.Trial(model, LEARNING_RATES[model][0], 800, seed + 1, 4, tables)
    return {"loss": learning_runs.train(trial)["loss"]}


def train_rl(seed: int, **tables: Any) -> Metrics:
    """Train the task ``rl`` at the demo's size."""
    task = _task("rl")
    data = {"samples": len(task.train_set)}
    run = local_run(4, seed=seed, training=DEMO_SIZES, data=data, rl={}, **tables)
    return {"reward": simulate_rl(task, run, rule=run.aggregation.rule, f=1).reward}


def train_task(name: str, seed: int, alpha: float = 0, attack: str = "", **tables: Any) -> Metrics:
    """Train a built-in task. With ``alpha``, each member has a private Dirichlet shard."""
    task, n = _task(name), 7 if attack else 4
    data = {"mode": "private"} if alpha else {"samples": len(task.train_set)}
    training = LORA_DEFAULTS if name == "lora" else {}
    run = local_run(n, seed=seed, data=data, training=training, **_with_screening(tables))
    names, f, rule = [m.name for m in run.members], run.contributor_faults.f, run.aggregation.rule
    options: dict[str, Any] = {"rule": rule, "f": f, "evaluate_every": 0}
    if alpha:
        shards = dirichlet_shards(task.train_set.tensors[1], n, alpha, seed=seed)
        options["shards"] = dict(
            zip(names, (Subset(task.train_set, s) for s in shards), strict=True)
        )
    with closing(Oracle(create_directory(), names[f:])) as oracle:
        if attack == "idle_rows":
            options["attackers"] = dict.fromkeys(names[:f], IdleRowAttacker())
        elif attack:
            known = partial(StatefulRule, aggregation.get(rule), f)
            adversary = partial(Adversary, n=n, f=f, oracle=oracle)
            options["publish"], kind = oracle.publish, attacks.get(attack)
            options["attackers"] = {
                each: adversary(kind(), seed=each.encode(), rule=known()) for each in names[:f]
            }
        result = simulate(task, run, screened=bool(run.screening), **options)
    return {"loss": result.losses[-1], "accuracy": result.accuracy or 0.0}


CASES: dict[str, tuple[Callable[..., Metrics], int]] = {
    "gpt": (partial(train_text, "gpt"), 1),
    "llama": (partial(train_text, "llama"), 1),
    "cnn": (partial(train_task, "cnn"), 2),
    "cnn-non-iid": (partial(train_task, "cnn", alpha=0.2), 3),
    "digits": (partial(train_task, "digits"), 3),
    "digits-non-iid": (partial(train_task, "digits", alpha=0.1), 3),
    "lora": (partial(train_task, "lora"), 1),
    "rl": (train_rl, 3),
    **{f"digits-{x}": (partial(train_task, "digits", attack=x), 2) for x in ATTACKS},
    "cnn-idle_rows": (partial(train_task, "cnn", attack="idle_rows"), 2),
}
"""Each case's training function and number of seeds."""


def main(arguments: Sequence[str] | None = None) -> int:
    """Train the selected cases with both settings, and print the means over the seeds."""
    parser = argument_parser(__doc__)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=[*CASES])
    parser.add_argument("--codec", default="float32")
    parser.add_argument("--seeds", type=int, choices=(1, 2, 3), default=3, help="at most this many")
    args, host = parser.parse_args(arguments), Host()
    torch.set_num_threads(1)
    report: dict[str, Any] = {}
    for case in args.cases:
        train, seeds = CASES[case][0], range(min(CASES[case][1], args.seeds))
        row = report[case] = {"seeds": len(seeds)}
        for label, version in VERSIONS.items():
            runs = [train(x, version=version, aggregation={"codec": args.codec}) for x in seeds]
            row[label] = {key: round(fmean(run[key] for run in runs), 4) for key in runs[0]}
        print(f"{case}: {row}", file=sys.stderr if args.json else sys.stdout, flush=True)
    if args.json:
        print(json.dumps({"codec": args.codec, "cases": report, "host": host.report()}))
    return 0


if __name__ == "__main__":
    sys.exit(main())

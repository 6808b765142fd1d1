"""What private data costs: the rule beside the trusted mean on shards that differ.

``python benchmarks/private.py [--alphas 0.5,0.1] [--seeds 0-4] [--attack sign_flip] [--json]``
prints one JSON object: per Dirichlet parameter the accuracy of the trusted mean of all seven peers,
of the rule when nobody lies, and of the rule with two liars; each with its gap to the trusted mean.
Everything runs in this process without a protocol: the bits are those of a run in which every
contribution counts. Exit code 1 if the mean gap without liars exceeds 2 points at 0.5.
"""

from __future__ import annotations

import argparse
import json
import platform
import statistics
import sys
import tempfile
from pathlib import Path
from typing import Any

import torch
from attacks import BYZANTINE, parse_seeds

from torchbft.bench.baselines import simulate
from torchbft.cli.demo import PERCENT, choose_attackers, train_undefended
from torchbft.cli.local import SwarmPlan, create_local_run

BOUND = {0.5: 2.0}
"""Points: the mean gap that the design accepts at this parameter."""


def one(alpha: float, seed: int, attack: str, rounds: int) -> dict[str, float]:
    """Accuracies in percent with one draw of shards."""
    with tempfile.TemporaryDirectory(prefix="torchbft-private-") as folder:
        local = create_local_run(
            SwarmPlan(out=Path(folder) / "run", alpha=alpha, seed=seed, rounds=rounds)
        )
    rule, f = local.run.aggregation.rule, local.run.contributor_faults.f

    def percent(rule: str, f: int, **more: Any) -> float:
        options = {"shards": local.shards, "evaluate_every": 0, **more, "checks": True}
        return PERCENT * (
            simulate(local.task, local.run, rule=rule, f=f, **options).accuracy or 0.0
        )

    def attacked(**more: Any) -> float:
        return percent(rule, f, **more)

    liars = choose_attackers(local.names, BYZANTINE, seed)
    return {
        "trusted_mean": percent("mean", 0),
        "rule": percent(rule, f),
        "rule_with_liars": train_undefended(local, attack, liars, None, attacked) or 0.0,
    }


def figures(alpha: float, results: list[dict[str, float]]) -> dict[str, Any]:
    """Accuracies of each seed, mean gaps to the trusted mean and their standard errors."""
    found: dict[str, Any] = {"alpha": alpha}
    for name in results[0]:
        found[name] = [round(result[name], 2) for result in results]
    for name in ("rule", "rule_with_liars"):
        gaps = [result["trusted_mean"] - result[name] for result in results]
        found[f"{name}_gap"] = round(statistics.fmean(gaps), 3)
        spread = statistics.stdev(gaps) / len(gaps) ** 0.5 if len(gaps) > 1 else None
        found[f"{name}_gap_error"] = None if spread is None else round(spread, 3)
    return found


def beyond(figure: dict[str, Any]) -> bool:
    """Whether the mean gap without liars breaks what the design accepts at this parameter."""
    return bool(figure["rule_gap"] > BOUND.get(figure["alpha"], float("inf")))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--alphas", default="0.5,0.1")
    parser.add_argument("--seeds", default="0-4")
    parser.add_argument("--attack", default="sign_flip")
    parser.add_argument("--rounds", type=int, default=40)
    parser.add_argument("--json", action="store_true")
    given = parser.parse_args()
    torch.set_num_threads(1)
    seeds, found = parse_seeds(given.seeds), []
    for alpha in (float(text) for text in given.alphas.split(",")):
        results = []
        for seed in seeds:
            results.append(one(alpha, seed, given.attack, given.rounds))
            print(f"alpha {alpha}, seed {seed}: {results[-1]}", file=sys.stderr)
        found.append(figures(alpha, results))
    report = {
        "machine": f"{platform.system()} {platform.machine()}, {torch.get_num_threads()} thread",
        "torch": torch.__version__,
        "seeds": seeds,
        "attack": given.attack,
        "results": found,
    }
    print(json.dumps(report, indent=2))
    return 1 if any(beyond(figure) for figure in found) else 0


if __name__ == "__main__":
    sys.exit(main())

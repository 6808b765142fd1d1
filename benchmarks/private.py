"""The cost of private data: the default rule against a trusted mean on heterogeneous shards.

    python benchmarks/private.py [--alphas 0.5,0.1] [--seeds 0-4] [--attack sign_flip] [--json]

For each Dirichlet parameter, prints the accuracy of the trusted mean of seven peers, of the rule
without attackers, and of the rule with two attackers, each with its gap to the trusted mean.
Everything runs in this process without the protocol; the results are bitwise identical to a run in
which every contribution is accepted. Exits with 1 if the mean gap without attackers exceeds 2
points at alpha 0.5.
"""

from __future__ import annotations

import argparse
import json
import platform
import statistics
import sys
from functools import partial
from typing import Any

import torch
from attacks import BYZANTINE, parse_seeds
from support.measuring import scratch_directory

from torchbft.bench.baselines import simulate
from torchbft.local.attackers import choose_attackers, train_undefended
from torchbft.local.outcome import PERCENT
from torchbft.local.swarm import SwarmPlan, create_local_run

BOUND = {0.5: 2.0}
"""The largest acceptable mean gap in points, by Dirichlet parameter."""


def run_one(alpha: float, seed: int, attack: str, rounds: int) -> dict[str, float]:
    """Return the three accuracies in percent for one draw of the shards."""
    with scratch_directory() as directory:
        plan = SwarmPlan(out=directory / "run", alpha=alpha, seed=seed, rounds=rounds)
        local = create_local_run(plan)
    rule, f = local.run.aggregation.rule, local.run.contributor_faults.f

    def percent(rule: str, f: int, **more: Any) -> float:
        options = {"shards": local.shards, "evaluate_every": 0, **more, "checks": True}
        result = simulate(local.task, local.run, rule=rule, f=f, **options)
        return PERCENT * (result.accuracy or 0.0)

    attacked = partial(percent, rule, f)
    attackers = choose_attackers(local.names, BYZANTINE, seed)
    return {
        "trusted_mean": percent("mean", 0),
        "rule": percent(rule, f),
        "rule_with_liars": train_undefended(local, attack, attackers, None, attacked) or 0.0,
    }


def figures(alpha: float, results: list[dict[str, float]]) -> dict[str, Any]:
    """Return each seed's accuracies, and the mean gaps to the trusted mean with standard errors."""
    summary: dict[str, Any] = {"alpha": alpha}
    for name in results[0]:
        summary[name] = [round(result[name], 2) for result in results]
    for name in ("rule", "rule_with_liars"):
        gaps = [result["trusted_mean"] - result[name] for result in results]
        summary[f"{name}_gap"] = round(statistics.fmean(gaps), 3)
        spread = statistics.stdev(gaps) / len(gaps) ** 0.5 if len(gaps) > 1 else None
        summary[f"{name}_gap_error"] = None if spread is None else round(spread, 3)
    return summary


def exceeds_bound(figure: dict[str, Any]) -> bool:
    """Return whether the mean gap without attackers exceeds the bound for its parameter."""
    return bool(figure["rule_gap"] > BOUND.get(figure["alpha"], float("inf")))


def main() -> int:
    """Run the benchmark and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--alphas", default="0.5,0.1")
    parser.add_argument("--seeds", default="0-4")
    parser.add_argument("--attack", default="sign_flip")
    parser.add_argument("--rounds", type=int, default=40)
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()
    torch.set_num_threads(1)
    seeds, summary = parse_seeds(args.seeds), []
    for alpha in (float(text) for text in args.alphas.split(",")):
        results = []
        for seed in seeds:
            results.append(run_one(alpha, seed, args.attack, args.rounds))
            print(f"alpha {alpha}, seed {seed}: {results[-1]}", file=sys.stderr)
        summary.append(figures(alpha, results))
    report = {
        "machine": f"{platform.system()} {platform.machine()}, {torch.get_num_threads()} thread",
        "torch": torch.__version__,
        "seeds": seeds,
        "attack": args.attack,
        "results": summary,
    }
    print(json.dumps(report, indent=2))
    return 1 if any(exceeds_bound(figure) for figure in summary) else 0


if __name__ == "__main__":
    sys.exit(main())

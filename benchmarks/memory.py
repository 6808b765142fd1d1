"""Each peer's private memory over many rounds, and how fast it grows.

    python benchmarks/memory.py [--rounds 200] [--peers 7] [--json]

Trains on digits. Private memory is ``Private_Clean`` + ``Private_Dirty`` in ``smaps_rollup``
(Linux), so pages shared with the parent after a fork are not counted. The slope, in MB per round,
is a linear fit to the samples after the warm-up. Exits with 1 if the run does not finish.
"""

from __future__ import annotations

import argparse
import json
import statistics
import sys
import time
from collections import defaultdict
from pathlib import Path
from typing import Any

from support.host import Host
from support.measuring import read_status, scratch_directory

from torchbft.local.supervisor import Supervisor
from torchbft.local.swarm import LocalRun, SwarmPlan, create_local_run, run_swarm

WARM_UP = 50
"""Rounds until caches, buffers and the two retained states are full."""
SAMPLE_SECONDS = 1.0
SECONDS_PER_ROUND = 20.0
MB = 1e6


def private_bytes(pid: int) -> int:
    """Return a process's private memory in bytes, or 0 if it has exited."""
    try:
        lines = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
    except OSError:
        return 0
    return sum(int(line.split()[1]) * 1024 for line in lines if line.startswith("Private_"))


class Sampler:
    """Records (round, private bytes) for every process of the run about once a second."""

    def __init__(self, local: LocalRun) -> None:
        self._local, self._next = local, 0.0
        self.samples: dict[tuple[str, str], list[tuple[int, int]]] = defaultdict(list)

    def tick(self, running: Supervisor) -> None:
        """Take a sample if one is due."""
        if time.monotonic() < self._next:
            return
        self._next = time.monotonic() + SAMPLE_SECONDS
        for name, processes in running.peers.items():
            number = read_status(self._local.peer_directory(name)).get("round", 0)
            for role, pid in processes.pids.items():
                size = private_bytes(pid)
                if size:
                    self.samples[name, role].append((number, size))


def slope(samples: list[tuple[int, int]]) -> float:
    """Return the growth in MB per round after the warm-up, or NaN if there are too few samples."""
    late = [(number, size / MB) for number, size in samples if number >= WARM_UP]
    if len({number for number, _ in late}) < 2:
        return float("nan")
    return statistics.linear_regression(*zip(*late, strict=True)).slope


def run(peers: int, rounds: int, seed: int) -> dict[str, Any]:
    """Train while sampling memory, and return the run's status and the figures by role."""
    with scratch_directory() as directory:
        plan = SwarmPlan(
            out=directory / "run", peers=peers, rounds=rounds, seed=seed, inner_steps=1
        )
        local = create_local_run(plan)
        sampler, seconds = Sampler(local), SECONDS_PER_ROUND * rounds
        status, _ = run_swarm(local, local.names, seconds=seconds, quiet=True, tick=sampler.tick)
    return {"status": status, **figures(sampler.samples)}


def figures(samples: dict[tuple[str, str], list[tuple[int, int]]]) -> dict[str, Any]:
    """Return, for each role, the largest private memory and the steepest slope of any peer."""
    report: dict[str, Any] = {}
    for role in sorted({role for _, role in samples}):
        of_role = [series for (_, other), series in samples.items() if other == role]
        report[role] = {
            "most_mb": round(max(size for series in of_role for _, size in series) / MB, 1),
            "steepest_mb_per_round": round(max(slope(series) for series in of_role), 4),
        }
    return report


def main() -> int:
    """Run the benchmark and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=200)
    parser.add_argument("--peers", type=int, default=7)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--json", action="store_true")
    args, host = parser.parse_args(), Host()
    report = {
        "peers": args.peers,
        "rounds": args.rounds,
        "seed": args.seed,
        **run(args.peers, args.rounds, args.seed),
        **host.report(),
    }
    print(json.dumps(report, indent=2) if args.json else report)
    return 0 if report["status"] == "finished" else 1


if __name__ == "__main__":
    sys.exit(main())

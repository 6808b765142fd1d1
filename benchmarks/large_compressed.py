"""CPU time and memory of a round with 25M parameters, for each codec.

    python benchmarks/large_compressed.py [--codecs float32,mask,sparseloco] [--rounds 6] [--json]

Four members train an MLP as a task, each in a node and a trainer process. A round has one inner
step on two samples, so that the exchange dominates it. CPU time is user plus system time from
``/proc`` (Linux), per member and round, without the first two rounds and the last. It includes
hashing, TLS, and writing payloads, checkpoints and the residual. Memory is the largest peak
resident set, including mapped files.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch
from msgspec.structs import replace
from support.host import Host
from support.measuring import read_status, scratch_directory
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from torchbft.local.swarm import LocalRun, SwarmPlan, create_local_run, run_swarm
from torchbft.node.supervisor import Supervisor
from torchbft.primitives.runspec import Timing, dump_run
from torchbft.pytorch.task import Task
from torchbft.report.compression import compression_stats
from torchbft.report.run_view import load_run_view

WIDTH, LAYERS, MEMBERS, WARM_UP = 2048, 6, 4, 2
ROLES = ("trainer", "node")
TIMEOUT_SECONDS = 600.0


class Mlp(Task):
    """An autoencoder of random vectors, with 25M parameters."""

    def __init__(self) -> None:
        samples = torch.randn(256, WIDTH, generator=torch.Generator().manual_seed(0))
        self.train_set = TensorDataset(samples, samples)

    def build_model(self) -> nn.Module:
        """Return the MLP."""
        pairs = ((nn.Linear(WIDTH, WIDTH), nn.Tanh()) for _ in range(LAYERS))
        return nn.Sequential(*(layer for pair in pairs for layer in pair))

    def build_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        """Return plain SGD."""
        return torch.optim.SGD(model.parameters(), lr=0.1)

    def loss(self, model: nn.Module, batch: Any, rng: torch.Generator) -> Tensor:
        """Return the squared error."""
        return (model(batch[0]) - batch[1]).square().mean()

    def evaluate(self, model: nn.Module) -> tuple[float, float | None]:
        """Skip evaluation."""
        return 0.0, None


def usage(pid: int) -> tuple[float, int]:
    """Return a process's CPU seconds and its peak resident bytes."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    status = Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK"), 1024 * int(status[0])


def create_run(directory: Path, codec: str, rounds: int) -> LocalRun:
    """Create a run with long timeouts, so that a busy machine makes no round void."""
    sizes = {"peers": MEMBERS, "rounds": rounds, "inner_steps": 1, "batch_size": 2}
    local = create_local_run(SwarmPlan(directory, f"{__file__}:Mlp", codec=codec, **sizes))
    floors = ("commit_floor", "open_floor", "attest_floor", "root_floor", "first_round")
    local.run = replace(local.run, timing=Timing(**dict.fromkeys(floors, TIMEOUT_SECONDS)))
    for name, keys in local.keys.items():
        local.run = local.run.signed(name, keys.identity)
    (directory / "run.toml").write_text(dump_run(local.run))
    return local


def measure(codec: str, rounds: int) -> dict[str, Any]:
    """Run one swarm, and sample its processes whenever the slowest node begins a round."""
    print(f"{codec}...", file=sys.stderr, flush=True)
    samples: dict[int, dict[str, list[tuple[float, int]]]] = {}
    with scratch_directory() as directory:
        local = create_run(directory / "run", codec, rounds)

        def tick(running: Supervisor) -> None:
            number = min(
                read_status(local.peer_directory(name)).get("round", 0) for name in local.names
            )
            with suppress(OSError, LookupError):  # the run has ended
                if WARM_UP <= number < rounds and number not in samples:
                    pids = [peer.pids for peer in running.peers.values()]
                    samples[number] = {role: [usage(each[role]) for each in pids] for role in ROLES}

        status, _ = run_swarm(local, local.names, seconds=TIMEOUT_SECONDS, quiet=True, tick=tick)
        view = load_run_view(local.plan.out)
    if status != "finished" or len(samples) < 2:
        raise SystemExit(f"{codec}: the run {status} with {len(samples)} measured rounds")
    first, last = min(samples), max(samples)
    result = {
        "codec": local.run.aggregation.codec,
        "compression_ratio": compression_stats(view).compression_ratio,
        "accepted": [len(ended.accepted) for ended in view.rounds()],
    }
    for role in ROLES:
        before, after = (sum(cpu for cpu, _ in samples[at][role]) for at in (first, last))
        result[f"{role}_cpu_seconds"] = round((after - before) / (last - first) / MEMBERS, 3)
        result[f"{role}_peak_bytes"] = max(peak for _, peak in samples[last][role])
    return result


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--codecs", default="float32,mask,sparseloco")
    parser.add_argument("--rounds", type=int, default=6)
    parser.add_argument("--json", action="store_true")
    options, host = parser.parse_args(), Host()
    if options.rounds < WARM_UP + 2:
        parser.error(f"--rounds must be at least {WARM_UP + 2}, got {options.rounds}")
    rows = [measure(codec, options.rounds) for codec in options.codecs.split(",")]
    if options.json:
        print(json.dumps({"host": host.report(), "codecs": rows}, indent=2))
        return
    for row in rows:
        costs = (
            f"{role} {row[f'{role}_cpu_seconds']} s, {row[f'{role}_peak_bytes'] / 1e6:.0f} MB"
            for role in ROLES
        )
        print(f"{row['codec']}: {row['compression_ratio']:.1f}x; {'; '.join(costs)}")


if __name__ == "__main__":
    main()

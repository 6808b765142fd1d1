"""Round time and memory with real models, compared with trusted DiLoCo over gloo.

    python benchmarks/large_model.py [--cases mlp:4,mlp:8,distilgpt2:4,lora:4] [--rounds 6] [--json]

Each case is MODEL:MEMBERS. ``mlp`` has 25M parameters, ``distilgpt2`` is fine-tuned in full and
``lora`` trains adapters on it; the last two need the ``lora`` extra and download the model. Every
member is a plain training script with its own node. Rounds have two small inner steps, so that
communication dominates them.

Memory is the peak resident set (Linux), including mapped files, in multiples of the model's size M.
The trainer's is relative to the same loop without torchbft, and the node's to a node with a tiny
model.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from support.host import Host
from support.measuring import read_status, scratch_directory
from torch import Tensor, nn

import torchbft
from torchbft.net.ports import free_ports
from torchbft.primitives import runspec, telemetry
from torchbft.storage.peer_keys import PeerKeys

INNER_STEPS, BATCH_SIZE, SAMPLES, TOKENS = 2, 2, 256, 16
WIDTHS = {"tiny": 8, "mlp": 2048}
PRETRAINED = "distilbert/distilgpt2"
WARM_UP_ROUNDS = 2
TIMEOUT_SECONDS = 600


def build(name: str) -> tuple[nn.Module, Tensor, Callable[[Tensor], Tensor]]:
    """Return the model, its samples and its loss function."""
    torch.manual_seed(0)
    if name in WIDTHS:
        width = WIDTHS[name]
        layers = [layer for _ in range(6) for layer in (nn.Linear(width, width), nn.Tanh())]
        mlp = nn.Sequential(*layers)
        return mlp, torch.randn(SAMPLES, width), lambda x: (mlp(x) - x).square().mean()
    from transformers import AutoModelForCausalLM

    model = AutoModelForCausalLM.from_pretrained(PRETRAINED, trust_remote_code=False).train()
    for parameter in model.parameters():  # otherwise the baseline's weights stay memory-mapped
        parameter.data = parameter.data.clone()
    if name == "lora":
        from peft import LoraConfig, get_peft_model

        model = get_peft_model(model, LoraConfig(task_type="CAUSAL_LM", fan_in_fan_out=True))
    return model, torch.randint(50_000, (SAMPLES, TOKENS)), lambda x: model(x, labels=x).loss


def peak_bytes(pid: int) -> int:
    """Return a process's peak resident set size."""
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) * 1024 for line in lines if line.startswith("VmHWM"))


def worker(mode: str, name: str, rank: int, members: int, rounds: int, directory: Path) -> None:
    """Train as a member, as a rank of trusted DiLoCo, or alone, and print the measurements."""
    torch.set_num_threads(1)
    model, samples, loss_of = build(name)
    trainable = [parameter for parameter in model.parameters() if parameter.requires_grad]
    optimizer = torch.optim.SGD(trainable, lr=1e-3)
    Path("/proc/self/clear_refs").write_text("5")  # the peak of loading the model does not count
    ends: list[float] = []
    node_peak = 0

    def step(batch: Tensor) -> None:
        optimizer.zero_grad()
        loss_of(batch).backward()
        optimizer.step()

    if mode == "torchbft":
        swarm = torchbft.join(directory / "run.toml", model, optimizer, name=f"m{rank}")
        swarm.on_round(lambda _: ends.append(time.perf_counter()))
        for batch in swarm.batches(samples):
            step(batch)
        node_peak = peak_bytes(read_status(directory / "peers" / f"m{rank}")["pid"])
    else:
        exchange = diloco(trainable, rank, members, directory) if mode == "gloo" else lambda: None
        for _ in range(rounds):
            for _ in range(INNER_STEPS):
                step(samples[torch.randint(SAMPLES, (BATCH_SIZE,))])
            exchange()
            ends.append(time.perf_counter())
    result = {
        "round_seconds": statistics.median(b - a for a, b in pairwise(ends[WARM_UP_ROUNDS - 1 :])),
        "peak_bytes": peak_bytes(os.getpid()),
        "node_peak_bytes": node_peak,
        "model_bytes": sum(parameter.nbytes for parameter in model.parameters()),
        "trainable_bytes": sum(parameter.nbytes for parameter in trainable),
    }
    print(json.dumps(result))


def diloco(
    parameters: list[nn.Parameter], rank: int, members: int, directory: Path
) -> Callable[[], None]:
    """Return the outer step of DiLoCo among ranks that trust each other."""
    store = f"file://{directory / 'gloo'}"
    dist.init_process_group("gloo", init_method=store, rank=rank, world_size=members)
    master = nn.utils.parameters_to_vector(parameters).detach()
    master.grad = torch.empty_like(master)
    outer = torch.optim.SGD([master], lr=0.7, momentum=0.5, nesterov=True)
    sizes = [parameter.numel() for parameter in parameters]
    views = list(zip(parameters, master.split(sizes), master.grad.split(sizes), strict=True))

    @torch.no_grad()
    def exchange() -> None:
        for parameter, start, gradient in views:
            torch.sub(start, parameter.view(-1), out=gradient)
        dist.all_reduce(master.grad)
        master.grad /= members
        outer.step()
        for parameter, start, _ in views:
            parameter.view(-1).copy_(start)

    return exchange


def create_run(directory: Path, members: int, rounds: int) -> None:
    """Write the keys and a signed run file, with the defaults of ``torchbft init``."""
    keys = {
        f"m{rank}": PeerKeys.create(directory / "peers" / f"m{rank}") for rank in range(members)
    }
    roster = [
        runspec.new_member(name, own.identity, own.voting, port=port)
        for (name, own), port in zip(sorted(keys.items()), free_ports(members), strict=True)
    ]
    run = runspec.RunSpec(
        name="large-model",
        seed="00" * 32,
        members=tuple(roster),
        version=runspec.LATEST_VERSION,
        data=runspec.Data(samples=SAMPLES),
        training=runspec.Training(inner_steps=INNER_STEPS, batch_size=BATCH_SIZE, rounds=rounds),
    )
    for name, own in keys.items():
        run = run.signed(name, own.identity)
    (directory / "run.toml").write_text(runspec.dump_run(run))


def launch(mode: str, name: str, members: int, rounds: int) -> dict[str, Any]:
    """Run the workers of one mode, and return the median round time and the largest peaks."""
    print(f"{name}, {members} x {mode}...", file=sys.stderr, flush=True)
    with scratch_directory() as directory:
        create_run(directory, members, rounds)
        jobs = [[mode, name, rank, members, rounds, str(directory)] for rank in range(members)]
        command = [sys.executable, __file__, "--worker"]
        workers = [
            subprocess.Popen([*command, json.dumps(j)], stdout=subprocess.PIPE) for j in jobs
        ]
        try:
            outputs = [each.communicate(timeout=TIMEOUT_SECONDS)[0] for each in workers]
            results = [json.loads(output.splitlines()[-1]) for output in outputs]
            result = results[0] | {
                "round_seconds": statistics.median(each["round_seconds"] for each in results),
                "peak_bytes": max(each["peak_bytes"] for each in results),
                "node_peak_bytes": max(each["node_peak_bytes"] for each in results),
            }
            return result | (node_figures(directory) if mode == "torchbft" else {})
        finally:
            for each in workers:
                each.kill()
            for status in directory.glob("peers/*/status.json"):
                with suppress(ProcessLookupError):  # a finished node keeps serving for a while
                    os.kill(read_status(status.parent)["pid"], signal.SIGKILL)


def node_figures(directory: Path) -> dict[str, Any]:
    """Return the payload size, accepted counts and phase times from the first node's trace."""
    records = telemetry.read_trace(directory / "peers/m0/trace.jsonl")
    ended = [record for record in records if isinstance(record, telemetry.RoundEnded)]
    phases: dict[str, list[float]] = {}
    for record in records:
        if isinstance(record, telemetry.PhaseTimed) and record.round >= WARM_UP_ROUNDS:
            phases.setdefault(record.name, []).append(record.seconds)
    return {
        "payload_bytes": max(record.payload_bytes for record in ended),
        "accepted": [len(record.accepted) for record in ended],
        "phase_seconds": {name: round(statistics.median(s), 3) for name, s in phases.items()},
    }


def measure(name: str, members: int, rounds: int, idle_node_bytes: int) -> dict[str, Any]:
    """Run one case alone, over gloo and with torchbft, and compare the three."""
    plain = launch("plain", name, 1, rounds)
    gloo = launch("gloo", name, members, rounds)
    ours = launch("torchbft", name, members, rounds)
    size = ours["model_bytes"]
    return {
        "model": name,
        "members": members,
        "model_bytes": size,
        "round_seconds": round(ours["round_seconds"], 3),
        "gloo_round_seconds": round(gloo["round_seconds"], 3),
        "round_over_gloo": round(ours["round_seconds"] / gloo["round_seconds"], 2),
        "trainer_memory": round((ours["peak_bytes"] - plain["peak_bytes"]) / size, 2),
        "gloo_trainer_memory": round((gloo["peak_bytes"] - plain["peak_bytes"]) / size, 2),
        "node_memory": round((ours["node_peak_bytes"] - idle_node_bytes) / size, 2),
        "payload_over_trainable": round(ours["payload_bytes"] / ours["trainable_bytes"], 4),
        "accepted": ours["accepted"],
        "phase_seconds": ours["phase_seconds"],
    }


def main() -> None:
    """Run the benchmark, or one of its workers."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--cases", default="mlp:4,mlp:8,distilgpt2:4,lora:4")
    parser.add_argument("--rounds", type=int, default=6)
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--worker", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        *job, directory = json.loads(options.worker)
        worker(*job, Path(directory))
        return
    if options.rounds <= WARM_UP_ROUNDS:
        parser.error(f"--rounds must be above {WARM_UP_ROUNDS}, got {options.rounds}")
    cases = [case.partition(":")[::2] for case in options.cases.split(",")]
    for name, members in cases:
        if name not in (*WIDTHS, "distilgpt2", "lora") or not members.isdigit():
            parser.error(f"a case is mlp:N, distilgpt2:N or lora:N, got {name}:{members}")
    host = Host()
    idle = launch("torchbft", "tiny", 4, options.rounds)["node_peak_bytes"]
    rows = [measure(name, int(members), options.rounds, idle) for name, members in cases]
    if options.json:
        print(json.dumps({"host": host.report(), "idle_node_bytes": idle, "cases": rows}, indent=2))
        return
    for row in rows:
        print(
            f"{row['model']}, {row['members']} members: round {row['round_seconds']} s"
            f" ({row['round_over_gloo']} x gloo), trainer +{row['trainer_memory']} M,"
            f" node +{row['node_memory']} M, payload {row['payload_over_trainable']} x trainable"
        )


if __name__ == "__main__":
    main()

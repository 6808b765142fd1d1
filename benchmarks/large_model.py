"""CPU time and memory of a round with large models, compared with trusted DiLoCo over gloo.

    python benchmarks/large_model.py [--cases mlp25:4:mask,...] [--rounds 6] [--json]

Each case is MODEL:MEMBERS:CODEC. ``mlpN`` has about N million parameters, ``distilgpt2`` is
fine-tuned in full and ``lora`` trains adapters on it; the last two need the ``lora`` extra and
download the model. MEMBERS may be ``1x2``, for one member that is an FSDP2 job of two ranks. Every
member is a plain training script with plain SGD, its own node, and the settings that ``init``
writes for a long run. Rounds have two small inner steps.

CPU time is user plus system time of the trainer and its node, per member and round, without the
inner steps and the first two rounds. Memory is the peak resident set (Linux), including mapped
files, in bytes per parameter of the whole model. The trainer's is relative to the same loop without
torchbft, and the node's to a node with a tiny model.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import astuple, dataclass, replace
from pathlib import Path
from typing import Any

import msgspec
import torch
import torch.distributed as dist
from support.host import Host
from support.measuring import read_status, scratch_directory
from torch import Tensor, nn

import torchbft
from torchbft.net.ports import free_ports
from torchbft.primitives import runspec, telemetry
from torchbft.pytorch.solo import local_run
from torchbft.storage.peer_keys import PeerKeys

INNER_STEPS, BATCH_SIZE, SAMPLES, TOKENS = 2, 2, 256, 16
WIDTH, PRETRAINED = 2048, "distilbert/distilgpt2"
CASES = "mlp25:4:mask,mlp25:1x2:mask,mlp25:4:float32,mlp25:4:sparseloco,lora:4:float32"
WARM_UP_ROUNDS = 2
TIMEOUT_SECONDS = 1800


@dataclass(frozen=True)
class Case:
    """What to run. ``ranks`` is the number of processes in each member."""

    model: str
    members: int
    ranks: int
    codec: str
    rounds: int
    fixed_outer: bool = False


class SideBySide(nn.ModuleList):
    """Layers whose outputs are added. In a deep stack, most would get no gradient."""

    def forward(self, x: Tensor) -> Tensor:
        """Return the mean of the layers' outputs."""
        return sum((layer(x) for layer in self), torch.zeros(())) / len(self)


def build(name: str) -> tuple[nn.Module, Tensor, Callable[[Tensor], Tensor]]:
    """Return the model, its samples and its loss function."""
    torch.manual_seed(0)
    if name.startswith("mlp"):
        depth = round(int(name[3:]) * 1e6 / WIDTH**2)
        width = WIDTH if depth else 8
        mlp = SideBySide(nn.Linear(width, width) for _ in range(depth or 6))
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


def cpu_seconds(pid: int) -> float:
    """Return a process's user and system time."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def shard(model: nn.Module, case: Case, index: int, directory: Path) -> dist.ProcessGroup | None:
    """Shard the model among the ranks of this process's member, and return their group."""
    if case.ranks == 1:
        return None
    from torch.distributed.fsdp import fully_shard

    member, rank = divmod(index, case.ranks)
    store = f"file://{directory / f'ranks-{member}'}"
    dist.init_process_group("gloo", init_method=store, rank=rank, world_size=case.ranks)
    mesh = dist.init_device_mesh("cpu", (case.ranks,))
    for module in (*model.children(), model):
        fully_shard(module, mesh=mesh)
    return dist.group.WORLD


def worker(mode: str, case: Case, index: int, directory: Path) -> None:
    """Train as a member, as a rank of trusted DiLoCo, or alone, and print the measurements."""
    torch.set_num_threads(1)
    model, samples, loss_of = build(case.model)
    group, name = shard(model, case, index, directory), f"m{index // case.ranks}"
    trainable = [parameter for parameter in model.parameters() if parameter.requires_grad]
    optimizer = torch.optim.SGD(trainable, lr=0.1)
    Path("/proc/self/clear_refs").write_text("5")  # the peak of loading the model does not count
    marks: list[tuple[float, float]] = []
    training, node = 0.0, 0

    def step(batch: Tensor) -> None:
        nonlocal training
        began = time.process_time()
        optimizer.zero_grad()
        loss_of(batch).backward()
        optimizer.step()
        training += time.process_time() - began

    def mark(_: int) -> None:
        marks.append((time.process_time() - training, cpu_seconds(node) if node else 0.0))

    if mode == "torchbft":
        run_file = directory / "run.toml"
        swarm = torchbft.join(run_file, model, optimizer, name=name, process_group=group)
        while not (node := read_status(directory / "peers" / name).get("pid", 0)):
            time.sleep(0.1)
        swarm.on_round(mark)
        for batch in swarm.batches(samples):
            step(batch)
        if swarm.state.layout.parameter_count != sum(each.numel() for each in trainable):
            raise SystemExit("some parameters did not change, so the figures would be too low")
    else:
        exchange = diloco(trainable, index, case.members, directory) if mode == "gloo" else None
        for round in range(case.rounds):
            for _ in range(INNER_STEPS):
                step(samples[torch.randint(SAMPLES, (BATCH_SIZE // case.ranks,))])
            if exchange is not None:
                exchange()
            mark(round)
    first = min(WARM_UP_ROUNDS, case.rounds - 1) - 1
    costs = zip(marks[first], marks[-1], strict=True)
    trainer_cpu, node_cpu = ((b - a) / (case.rounds - 1 - first) for a, b in costs)
    result = {
        "trainer_cpu": trainer_cpu,
        "node_cpu": node_cpu,
        "peak_bytes": peak_bytes(os.getpid()),
        "node_peak_bytes": peak_bytes(node) if node else 0,
        "parameters": sum(parameter.numel() for parameter in model.parameters()),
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


def create_run(directory: Path, case: Case) -> None:
    """Write the keys and a signed run file whose timeouts a busy machine does not reach."""
    names = sorted(f"m{index}" for index in range(case.members))
    keys = {name: PeerKeys.create(directory / "peers" / name) for name in names}
    roster = [
        runspec.new_member(name, own.identity, own.voting, port=port)
        for (name, own), port in zip(keys.items(), free_ports(case.members), strict=True)
    ]
    floors = ("commit_floor", "open_floor", "attest_floor", "root_floor", "first_round")
    run = local_run(
        training={"inner_steps": INNER_STEPS, "batch_size": BATCH_SIZE, "rounds": 100},
        data={"samples": SAMPLES},
        aggregation={"codec": case.codec},
        timing=dict.fromkeys(floors, float(TIMEOUT_SECONDS)),
        **({"outer": {}} if case.fixed_outer else {}),
    )
    training = msgspec.structs.replace(run.training, rounds=case.rounds)
    run = msgspec.structs.replace(run, members=tuple(roster), training=training)
    for name, own in keys.items():
        run = run.signed(name, own.identity)
    (directory / "run.toml").write_text(runspec.dump_run(run))


def launch(mode: str, case: Case) -> dict[str, Any]:
    """Run the workers of one mode, and return the mean CPU times and the largest peaks."""
    print(f"{case.model}, {case.members} x {case.ranks} x {mode}...", file=sys.stderr, flush=True)
    with scratch_directory() as directory:
        create_run(directory, case)
        indices = range(case.members * case.ranks)
        jobs = [json.dumps([mode, astuple(case), index, str(directory)]) for index in indices]
        command = [sys.executable, __file__, "--worker"]
        workers = [subprocess.Popen([*command, job], stdout=subprocess.PIPE) for job in jobs]
        try:
            outputs = [each.communicate(timeout=TIMEOUT_SECONDS)[0] for each in workers]
            results = [json.loads(output.splitlines()[-1]) for output in outputs]
            result = {key: max(each[key] for each in results) for key in results[0]}
            result["trainer_cpu"] = sum(each["trainer_cpu"] for each in results) / case.members
            result["node_cpu"] = statistics.mean(each["node_cpu"] for each in results)
            if mode == "torchbft":
                records = telemetry.read_trace(directory / "peers/m0/trace.jsonl")
                ended = (each for each in records if isinstance(each, telemetry.RoundEnded))
                result["accepted"] = [len(each.accepted) for each in ended]
            return result
        finally:
            for each in workers:
                each.kill()
            for status in directory.glob("peers/*/status.json"):
                with suppress(ProcessLookupError):  # a finished node keeps serving for a while
                    os.kill(read_status(status.parent)["pid"], signal.SIGKILL)


def measure(case: Case, idle_node_bytes: int, *, has_gloo: bool) -> dict[str, Any]:
    """Run one case alone, over gloo and with torchbft, and compare the three."""
    plain = launch("plain", replace(case, members=1))
    ours = launch("torchbft", case)
    size, cpu = ours["parameters"], ours["trainer_cpu"] + ours["node_cpu"]
    row = vars(case) | {
        "parameters": size,
        "trainer_cpu_seconds": round(ours["trainer_cpu"], 3),
        "node_cpu_seconds": round(ours["node_cpu"], 3),
        "trainer_memory": round((ours["peak_bytes"] - plain["peak_bytes"]) / size, 2),
        "node_memory": round((ours["node_peak_bytes"] - idle_node_bytes) / size, 2),
        "accepted": ours["accepted"],
    }
    if has_gloo and case.ranks == 1 and case.members > 1:
        gloo = launch("gloo", case)
        row["gloo_cpu_seconds"] = round(gloo["trainer_cpu"], 3)
        row["cpu_over_gloo"] = round(cpu / gloo["trainer_cpu"], 2)
        row["gloo_memory"] = round((gloo["peak_bytes"] - plain["peak_bytes"]) / size, 2)
    return row


def main() -> None:
    """Run the benchmark, or one of its workers."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--cases", default=CASES)
    parser.add_argument("--rounds", type=int, default=6)
    parser.add_argument("--fixed-outer", action="store_true", help="use the baseline's outer step")
    parser.add_argument("--no-gloo", action="store_true", help="skip it, for lack of memory")
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--worker", help=argparse.SUPPRESS)
    options, cases = parser.parse_args(), []
    if options.worker:
        mode, fields, index, directory = json.loads(options.worker)
        worker(mode, Case(*fields), index, Path(directory))
        return
    if options.rounds < 2:
        parser.error(f"--rounds must be at least 2, got {options.rounds}")
    for text in options.cases.split(","):
        if not (found := re.fullmatch(r"(mlp\d+|distilgpt2|lora):(\d+)(?:x([12]))?:(\w+)", text)):
            parser.error(
                f"a case is like mlp25:4:mask, lora:4:float32 or mlp25:1x2:mask, got {text}"
            )
        model, members, ranks, codec = found.groups("1")
        cases.append(
            Case(model, int(members), int(ranks), codec, options.rounds, options.fixed_outer)
        )
    host = Host()
    idle = launch("torchbft", Case("mlp0", 1, 1, "mask", 2))["node_peak_bytes"]
    rows = [measure(case, idle, has_gloo=not options.no_gloo) for case in cases]
    if options.json:
        print(json.dumps({"host": host.report(), "idle_node_bytes": idle, "cases": rows}, indent=2))
        return
    for row in rows:
        print(
            f"{row['model']}, {row['members']} x {row['ranks']}, {row['codec']}:"
            f" trainer {row['trainer_cpu_seconds']} s and {row['trainer_memory']} B/p,"
            f" node {row['node_cpu_seconds']} s and {row['node_memory']} B/p"
            + (f", {row['cpu_over_gloo']} x gloo's CPU time" if "cpu_over_gloo" in row else "")
        )


if __name__ == "__main__":
    main()

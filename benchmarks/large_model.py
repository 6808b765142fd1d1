"""CPU time and memory of a round with large models, compared with trusted DiLoCo over gloo.

    python benchmarks/large_model.py [--parts processes,stages] [--cases llama25:4:mask] [--json]
    python benchmarks/large_model.py --parts stages --models llama250

Every member trains with AdamW, keeps its state, and has the settings that ``init`` writes for a
long run. ``llamaN`` has about N million parameters. CPU time is user plus system time per member
and round, without the inner steps and the first rounds.

``processes`` runs plain training scripts, each with its own node. A case is MODEL:MEMBERS:CODEC,
and then optionally ``:K`` to save every K rounds, and ``:disk`` to keep the node's state out of
memory. ``distilgpt2`` is fine-tuned in full and ``lora`` trains adapters on it; both need the
``huggingface`` extra and download the model. MEMBERS may be ``1x2``, for one member that is an
FSDP2 job of two ranks. Memory is the peak resident set (Linux), with mapped files, in bytes per
parameter of the whole model. The trainer's is relative to the same loop without torchbft, and the
node's to a node with a tiny model. A trainer's peak includes freed memory that glibc keeps, unless
``MALLOC_MMAP_THRESHOLD_=4194304 MALLOC_TRIM_THRESHOLD_=16777216`` is set. With LoRA, the trainer's
time goes into checksums of the frozen tensors.

``stages`` times one member of a ``mask`` run with 4, 20 and 64 members, on one and two threads, in
nanoseconds per parameter. It includes screening, and an attacker who rules out aggregation on bits.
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
from contextlib import suppress
from dataclasses import astuple, dataclass, replace
from functools import cache
from pathlib import Path
from typing import Any

import msgspec
import torch
import torch.distributed as dist
from parts.large_model import stages
from parts.large_model.models import LLAMAS, SAMPLES, adamw, build, diloco
from parts.large_model.stages import Cell
from support.arguments import argument_parser
from support.host import Host
from support.measuring import read_status, scratch_directory
from torch import Tensor, nn

import torchbft
from torchbft.net.ports import free_ports
from torchbft.primitives import machine, runspec, telemetry
from torchbft.pytorch.solo import local_run
from torchbft.storage.peer_keys import PeerKeys

INNER_STEPS, BATCH_SIZE = 2, 2
CASES = (
    "llama25:4:mask:6,llama25:4:mask,llama25:4:mask:disk,llama25:1x2:mask:6,llama25:4:sparseloco:6,"
    "llama25:4:compact:6,llama25:4:float32:6,lora:4:compact"
)
CASE = re.compile(
    rf"({'|'.join(LLAMAS)}|distilgpt2|lora):(\d+)(?:x([12]))?:(\w+)(?::(\d+))?(:disk)?"
)
GRID = [
    *(Cell(members, threads) for members in (4, 20, 64) for threads in (1, 2)),
    *(Cell(20, threads, is_forced=True) for threads in (1, 2)),
]
SAVE_EVERY = len(GRID)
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
    save_every: int = 1
    is_on_disk: bool = False
    fixed_outer: bool = False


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
    os.environ[machine.SAVE_EVERY] = str(case.save_every)
    os.environ[machine.STATE_IN_MEMORY] = "off" if case.is_on_disk else "auto"
    model, samples, loss_of = build(case.model)
    group, name = shard(model, case, index, directory), f"m{index // case.ranks}"
    trainable = [parameter for parameter in model.parameters() if parameter.requires_grad]
    optimizer = adamw(model)
    Path("/proc/self/clear_refs").write_text("5")  # the peak of loading the model does not count
    marks: list[tuple[float, float]] = []
    training, node = 0.0, 0

    def step(batch: Tensor) -> None:
        nonlocal training
        began = time.process_time()
        optimizer.zero_grad()
        loss_of(model, batch).backward()
        optimizer.step()
        training += time.process_time() - began

    def mark() -> None:
        marks.append((time.process_time() - training, cpu_seconds(node) if node else 0.0))

    if mode == "torchbft":
        run_file = directory / "run.toml"
        swarm = torchbft.join(run_file, model, optimizer, name=name, process_group=group)
        while not (node := read_status(directory / "peers" / name).get("pid", 0)):
            time.sleep(0.1)
        for batch in swarm.batches(samples):
            if swarm.batch_index == 0:  # on_round would make the trainer load the weights twice
                mark()
            step(batch)
        if swarm.state.layout.parameter_count != sum(each.numel() for each in trainable):
            raise SystemExit("some parameters did not change, so the figures would be too low")
    else:
        exchange = diloco(trainable, index, case.members, directory) if mode == "gloo" else None
        for _ in range(case.rounds):
            mark()
            for _ in range(INNER_STEPS):
                step(samples[torch.randint(SAMPLES, (BATCH_SIZE // case.ranks,))])
            if exchange is not None:
                exchange()
    first = min(WARM_UP_ROUNDS, case.rounds - 2)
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


@cache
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
    standard = replace(case, codec="float32", save_every=1, is_on_disk=False)
    plain = launch("plain", replace(standard, members=1))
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
        gloo = launch("gloo", standard)
        row["gloo_cpu_seconds"] = round(gloo["trainer_cpu"], 3)
        row["cpu_over_gloo"] = round(cpu / gloo["trainer_cpu"], 2)
        row["gloo_memory"] = round((gloo["peak_bytes"] - plain["peak_bytes"]) / size, 2)
    return row


def measure_stages(model: str) -> dict[str, Any]:
    """Time one member's stages when it saves rarely and in every round, and then gloo."""
    torch.set_num_threads(1)
    is_large = model == "llama250"
    repeats, screened = (1, [4]) if is_large else (6, [4, 20, 64])
    # First, and with two ranks for the large model, since each needs 28 bytes per parameter.
    gloo = launch("gloo", Case(model, 2 if is_large else 4, 1, "float32", 5 if is_large else 9))
    rarely = stages.measure(model, GRID, repeats, SAVE_EVERY, screened)
    always = stages.measure(model, GRID[:1], repeats, 1, [])
    nanoseconds = gloo["trainer_cpu"] * 1e9 / gloo["parameters"]
    for cell in (*rarely["cells"], *always["cells"]):
        cell["over_gloo"] = round(cell["total"] / nanoseconds, 2)
    return {"gloo": round(nanoseconds, 2), "rarely": rarely, "always": always}


def describe_case(row: dict[str, Any]) -> str:
    """Return one line for a row of ``processes``."""
    return (
        f"{row['model']}, {row['members']} x {row['ranks']}, {row['codec']}, saving every"
        f" {row['save_every']}{' on disk' * row['is_on_disk']}:"
        f" trainer {row['trainer_cpu_seconds']} s and {row['trainer_memory']} B/p,"
        f" node {row['node_cpu_seconds']} s and {row['node_memory']} B/p"
        + (f", {row['cpu_over_gloo']} x gloo's CPU time" if "cpu_over_gloo" in row else "")
    )


def describe_stages(found: dict[str, Any]) -> str:
    """Return the lines for one model of ``stages``."""
    lines = [f"{found['rarely']['model']} in ns per parameter; gloo takes {found['gloo']}"]
    for each in (found["rarely"], found["always"]):
        lines.append(f"  saving every {each['save_every']}: {each['every_cell']}")
        lines += [f"    {cell}" for cell in each["cells"]]
        lines += [f"    screening {n} updates: {x}" for n, x in each["screening"].items()]
    return "\n".join(lines)


def parse_case(text: str, options: argparse.Namespace) -> Case | None:
    """Return the case that an item of ``--cases`` names, if it is valid."""
    if not (found := CASE.fullmatch(text)):
        return None
    model, members, ranks, codec, save_every, disk = found.groups("1")
    sizes = (int(members), int(ranks), codec, options.rounds, int(save_every))
    return Case(model, *sizes, disk == ":disk", options.fixed_outer)


def main() -> None:
    """Run the benchmark, or one of its workers."""
    parser = argument_parser(__doc__)
    parser.add_argument("--parts", default="processes,stages")
    parser.add_argument("--cases", default=CASES, help="for processes")
    parser.add_argument("--models", default="llama25", help="for stages; llama250 needs 16 GB")
    parser.add_argument("--rounds", type=int, default=9, help="for processes")
    parser.add_argument("--fixed-outer", action="store_true", help="use the baseline's outer step")
    parser.add_argument("--no-gloo", action="store_true", help="skip it, for lack of memory")
    parser.add_argument("--worker", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        mode, fields, index, directory = json.loads(options.worker)
        worker(mode, Case(*fields), index, Path(directory))
        return
    parts, models = options.parts.split(","), options.models.split(",")
    cases = [parse_case(text, options) for text in options.cases.split(",")]
    if options.rounds < 2:
        parser.error(f"--rounds must be at least 2, got {options.rounds}")
    if not {*parts} <= {"processes", "stages"}:
        parser.error(f"--parts takes processes and stages, got {options.parts}")
    if not {*models} <= LLAMAS.keys():
        parser.error(f"--models takes {', '.join(LLAMAS)}, got {options.models}")
    if None in cases:
        parser.error(f"a case is like llama25:4:mask or llama25:1x2:mask:6, got {options.cases}")
    host, report = Host(), dict[str, Any](cases=[], stages=[])
    if "processes" in parts:
        idle = launch("torchbft", Case("llama0", 1, 1, "mask:parts=1", 2))["node_peak_bytes"]
        report["idle_node_bytes"] = idle
        report["cases"] = [measure(x, idle, has_gloo=not options.no_gloo) for x in cases if x]
    if "stages" in parts:
        report["stages"] = [*map(measure_stages, models)]
    if options.json:
        print(json.dumps({"host": host.report(), **report}, indent=2))
        return
    print(
        "\n".join([*map(describe_case, report["cases"]), *map(describe_stages, report["stages"])])
    )


if __name__ == "__main__":
    main()

"""What an all-reduce among strangers costs beside gloo, which trusts everybody, and what lies do.

``python benchmarks/allreduce.py [--ranks 4,8] [--elements 25000000] [--only WAY] [--json]``: a mean
of float32 over real processes on loopback, one thread each. All ways and gloo take turns, so that
other work on the machine slows all of them. Ratios are of the median time of a call after two that
fill the memory pools, of bytes over the sockets to the 4·(n−1)/n of gloo's ring, of the time of
one number (``latency_ratio``), and of the processor time of all ranks (``compute_overhead``).
``time_ratio_vs_moving`` is that to gloo's all_gather: it moves every tensor to every rank, as the
commitment mode has to. ``congestion``: the control of the sockets that all of them use.
Beside them f liars of seven in simulation: ``liars_named`` says whether those were found that can
be, within ten calls, and ``max_abs_error`` how far a result was from the mean of the honest, whose
elements differ by 0.1. With ``--json`` the first way stands above the others.

``--attacks``: the same liars one after the other, and all the others that there are.

``--members 4,8,16,32 --elements 1000000``: what a call without liars moves, in simulation, checks
with p = 0.1. Bytes are those sent and received by a member, on average, as multiples of the tensor.
Payload bytes are exact; control bytes are those that members send over the embedded ledger and to
each other, in kB, and grow like n² (with distances, their Gram matrices add 4·n³ bytes).
"""

from __future__ import annotations

import argparse
import json
import os
import socket
import sys
import tempfile
import time
from datetime import timedelta
from multiprocessing import get_context
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from host import Host

from torchbft.attacks.protocol import collective as agents
from torchbft.distributed.process_group import GroupOptions
from torchbft.net.metering import get_congestion_control
from torchbft.protocols.allreduce.messages import CallSpec
from torchbft.sim.collective.harness import CollectiveCluster

BY_COORDINATE, BY_DISTANCE = "trimmed_mean", "arc+nnm+trimmed_mean"
MODES = {
    "strict": ("strict", BY_COORDINATE),
    "robust": ("robust", BY_COORDINATE),
    "robust, by distance": ("robust", BY_DISTANCE),
    "strict, by distance": ("strict", BY_DISTANCE),
    "commitment": ("commitment", ""),
}
WAYS = {
    "strict, in clear": "strict",
    "robust, in clear": "robust",
    "robust, by distance, in clear": "robust, by distance",
    "robust": "robust",
    "strict, by distance": "strict, by distance",  # what a group does unless told otherwise
    "commitment, in clear": "commitment",
    "commitment": "commitment",
}
"""And their modes; encrypted unless they say so."""
MOVING = "gloo's all_gather"
CHECKS_PER_MILLE = 100
CALLS = 10
"""In which a reducer's lie is found with a probability of 1 − 0.9¹⁰ at least."""
WARM_UP, PATIENCE = 2, timedelta(minutes=10)
"""Parts of a call stay until the next, which takes as much memory anew; those after it take none.
The last for a busy machine: nobody is silent here."""

D = 1000
"""Elements of a tensor under attack."""
LIARS, SPREAD = (2, 5), 0.1
"""Honest tensors resemble each other: they differ by so many of their own deviations."""
LIES = (agents.Noise, agents.CommitEquivocator, agents.ReversedSlice)
"""One of each kind. Nobody can tell the first from an honest tensor that is unlike the others."""


def moved(members: int, elements: int, mode: str, seed: int) -> dict[str, Any]:
    """One call in simulation; what it moved."""
    kind, rule = MODES[mode]
    group = CollectiveCluster(members, seed=seed)
    checks = CHECKS_PER_MILLE if kind == "robust" else 0
    spec = CallSpec("all_reduce", kind, "mean", "float32", (elements,), rule, "", checks)  # type: ignore[arg-type]
    generator = torch.Generator().manual_seed(seed)
    group.call(1, spec, {name: torch.randn(elements, generator=generator) for name in group.names})
    if not group.run(1, seconds=600.0):
        raise SystemExit(f"{mode} with {members} members did not end")
    share = 4 * elements * members
    return {
        "mode": mode,
        "members": members,
        "payload_per_tensor": round(sum(group.payload_bytes.values()) / share, 3),
        "trusting_all_reduce": round(4 * (members - 1) / members, 3),
        "control_kb_sent": round(sum(group.control_bytes.values()) / members / 1000, 1),
        "control_kb_sent_most": round(max(group.control_bytes.values()) / 1000, 1),
    }


def attacked(mode: str, liar: type[agents.CollectiveAgent], elements: int, seed: int) -> Any:
    """Calls of seven members, two of them liars, until those are named or ten are over."""
    kind, rule = MODES[mode]
    group = CollectiveCluster(7, seed=seed, liars=dict.fromkeys(LIARS, liar))
    checks = CHECKS_PER_MILLE if kind == "robust" else 0
    spec = CallSpec("all_reduce", kind, "mean", "float32", (elements,), rule, "", checks)  # type: ignore[arg-type]
    generator, error, named = torch.Generator().manual_seed(seed), 0.0, set[str]()
    first, liars = group.honest[0], {group.names[place] for place in LIARS}
    for call in range(1, CALLS + 1):
        about = torch.randn(elements, generator=generator)
        spread = SPREAD * torch.randn(len(group.names), elements, generator=generator)
        tensors = {name: about + own for name, own in zip(group.names, spread, strict=True)}
        group.call(call, spec, tensors)
        if not group.run(call, seconds=600.0):
            raise SystemExit(f"{mode} with a {liar.__name__} did not end")
        honest = torch.stack([tensors[name] for name in group.honest]).mean(0)
        error = max(error, float((group.result(first, call) - honest).abs().max()))
        named |= {*group.hosts[first].decided[call].excluded}
        if named >= liars:
            break
    return {
        "mode": mode,
        "attack": liar.__name__,
        "liars_named": named == liars,
        "calls": call,
        "max_abs_error": round(error, 3),
    }


def applies(mode: str, liar: type[agents.CollectiveAgent]) -> bool:
    """Whether there is anything in this mode that the liar would lie about."""
    if liar is agents.WrongGram:
        return MODES[mode][1] == BY_DISTANCE
    return mode != "commitment" or liar not in agents.REDUCER_ATTACKS


def under_attack(mode: str, seed: int) -> dict[str, Any]:
    """The worst of one lie of each kind."""
    rows = [attacked(mode, liar, D, seed) for liar in LIES if applies(mode, liar)]
    return {
        "liars_named": all(row["liars_named"] for row in rows[1:]),
        "max_abs_error": max(row["max_abs_error"] for row in rows),
    }


def rank(
    number: int, ranks: int, elements: int, ways: list[str], repeats: int, folder: str
) -> None:
    """One process: all-reduces in all ways by turns; it writes down what each took."""
    torch.set_num_threads(1)
    dist.init_process_group("gloo", f"file://{folder}/store", rank=number, world_size=ranks)
    groups: dict[str, Any] = {"gloo": None}
    for way in ways:
        options = GroupOptions(*MODES[WAYS[way]], encrypt="clear" not in way)  # type: ignore[arg-type]
        groups[way] = dist.new_group(timeout=PATIENCE, backend="torchbft", pg_options=options)
    found: dict[str, list[list[float]]] = {way: [] for way in [MOVING, *groups]}
    own, mean = torch.linspace(-1, 1, elements), torch.linspace(-1, 1, elements) + (ranks - 1) / 2
    tensor = own.clone()

    def spent(way: str) -> list[float]:
        moved = groups[way].traffic() if groups[way] else 0
        return [time.perf_counter(), time.process_time(), moved]

    everybody = [torch.empty_like(tensor) for _ in range(ranks)]
    for _ in range(WARM_UP + repeats):
        dist.barrier()
        began = time.perf_counter()
        dist.all_gather(everybody, tensor)
        found[MOVING].append([time.perf_counter() - began])
    del everybody, found[MOVING][:WARM_UP]  # with eight ranks the rest needs that memory
    for repeat in range(WARM_UP + repeats):
        for way, group in groups.items():
            torch.add(own, number, out=tensor)  # equal parts would not be moved
            dist.barrier()
            before = spent(way)
            dist.all_reduce(tensor, group=group)
            took = [after - one for after, one in zip(spent(way), before, strict=True)]
            error = float(tensor.div_(ranks).sub_(mean).abs_().max())
            dist.barrier()
            began = time.perf_counter()
            dist.all_reduce(torch.ones(1), group=group)
            if repeat >= WARM_UP:
                found[way].append([*took, time.perf_counter() - began, error])
    (Path(folder) / str(number)).write_text(json.dumps(found))
    for group in filter(None, groups.values()):
        group.shutdown()
    dist.destroy_process_group()


def beside_gloo(ranks: int, elements: int, ways: list[str], repeats: int) -> list[dict[str, Any]]:
    """These ways on so many processes of this machine, with ratios to gloo."""
    os.environ["OMP_NUM_THREADS"] = "1"
    with tempfile.TemporaryDirectory() as folder:
        start = get_context("spawn").Process
        given = [(number, ranks, elements, ways, repeats, folder) for number in range(ranks)]
        processes = [start(target=rank, args=arguments) for arguments in given]
        for process in processes:
            process.start()
        for process in processes:
            process.join()
        rows = [json.loads((Path(folder) / str(number)).read_text()) for number in range(ranks)]
    calls = {way: torch.tensor([row[way] for row in rows], dtype=torch.float64) for way in rows[0]}
    found = {way: call.mean(0).median(0).values.tolist() for way, call in calls.items()}
    (moving,), gloo = found.pop(MOVING), found.pop("gloo")
    ring = 16 * elements * (ranks - 1) / ranks  # bytes that gloo sends and receives
    return [
        {
            "way": way,
            "ranks": ranks,
            "seconds": round(seconds, 3),
            "seconds_gloo": round(gloo[0], 3),
            "time_ratio_vs_gloo": round(seconds / gloo[0], 2),
            "time_ratio_vs_moving": round(seconds / moving, 2),
            "bytes_ratio_vs_gloo": round(moved / ring, 2),
            "compute_overhead": round(worked / gloo[1] - 1, 2),
            "latency_ratio": round(latency / gloo[3], 1),
            "error_without_liars": error,
        }
        for way, (seconds, worked, moved, latency, error) in found.items()
    ]


def costs(sizes: list[int], options: argparse.Namespace) -> list[dict[str, Any]]:
    """What each way costs, and what lies do to it."""
    ways = options.only.split(";") if options.only else [*WAYS]
    lies = {mode: under_attack(mode, options.seed) for mode in {WAYS[way] for way in ways}}
    rows = [row for n in sizes for row in beside_gloo(n, options.elements, ways, options.repeats)]
    return [row | lies[WAYS[row["way"]]] for row in rows]


def show(rows: list[dict[str, Any]]) -> None:
    """A line for each row, under the names of its fields."""
    widths = {key: max(len(key), *(len(str(row[key])) for row in rows)) for key in rows[0]}
    for row in ({key: key for key in widths}, *rows):
        print("  ".join(f"{row[key]!s:>{width}}" for key, width in widths.items()))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--ranks", default="4", help="real processes, such as 4,8")
    parser.add_argument("--elements", type=int, default=25_000_000)
    parser.add_argument("--only", default="", help=f"ways, with ; between them: {'; '.join(WAYS)}")
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--attacks", action="store_true")
    parser.add_argument("--members", default="", help="simulated instead, such as 4,8,16,32")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--json", action="store_true")
    options, first, host = parser.parse_args(), {}, Host()
    sizes = [int(size) for size in (options.members or options.ranks).split(",")]
    if options.attacks:
        rows = [
            attacked(mode, liar, D, options.seed)
            for mode in MODES
            for liar in (*agents.VALUE_ATTACKS, *agents.PROTOCOL_ATTACKS, *agents.REDUCER_ATTACKS)
            if applies(mode, liar)
        ]
    elif options.members:
        rows = [moved(n, options.elements, mode, options.seed) for n in sizes for mode in MODES]
    else:
        rows = costs(sizes, options)
        first = rows[0]
    if options.json:
        with socket.socket() as probe:
            given = {"congestion": get_congestion_control(probe), "seed": options.seed}
        print(json.dumps({**host.report(), **given, **first, "rows": rows}))
    else:
        show(rows)
    return 0


if __name__ == "__main__":
    sys.exit(main())

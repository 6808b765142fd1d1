"""The cost of each mode of the all-reduce relative to gloo, and the effect of attacks.

    python benchmarks/allreduce.py [--ranks 4,8] [--elements 25000000] [--only WAY] [--json]

Averages float32 tensors over single-threaded processes on loopback. All configurations ("ways") and
gloo are interleaved, so load on the machine affects them equally. Two warm-up calls fill the memory
pools. With ``--json``, the first way's fields are also repeated at the top level.

- ``time_ratio_vs_gloo``: the median time of a call, relative to gloo's all_reduce.
- ``time_ratio_vs_moving``: the same relative to gloo's all_gather, which sends every tensor to
  every rank, as commitment mode must.
- ``bytes_ratio_vs_gloo``: socket bytes, relative to the 4·(n−1)/n tensors of gloo's ring.
- ``latency_ratio``: the time to reduce a single number, relative to gloo.
- ``compute_overhead``: the additional CPU time of all ranks, relative to gloo.
- ``congestion``: the TCP congestion control of all sockets.

Two more fields come from a simulation of the ledger's path, with two attackers among seven:

- ``liars_named``: whether every detectable attacker was identified within ten calls.
- ``max_abs_error``: the largest deviation from the mean of the honest tensors, whose elements have
  a standard deviation of 0.1 between members.

``--attacks`` simulates each attack separately, in every mode to which it applies.

``--members 4,8,16,32 --elements 1000000`` simulates one call on the ledger, with a check
probability of 0.1, and reports the traffic per member. Payload bytes (sent plus received) are
exact, in multiples of the tensor's size. Control bytes are what members send over the embedded
ledger and to each other, in kB. They grow as n², plus 4·n³ bytes of Gram matrices for
distance-based rules.
"""

from __future__ import annotations

import argparse
import json
import os
import socket
import sys
import time
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from simulations import collective_attacks as agents
from simulations.collective_cluster import CollectiveCluster
from support.arguments import argument_parser
from support.host import Host
from support.measuring import run_ranks

from torchbft.distributed.allreduce.messages import CallSpec
from torchbft.distributed.process_group import GroupOptions
from torchbft.net.metering import get_congestion_control

BY_COORDINATE, BY_DISTANCE = "trimmed_mean", "arc+nnm+trimmed_mean"
MODES = {
    "strict": ("strict", BY_COORDINATE),
    "robust": ("robust", BY_COORDINATE),
    "robust, by distance": ("robust", BY_DISTANCE),
    "strict, by distance": ("strict", BY_DISTANCE),
    "commitment": ("commitment", ""),
}
WAYS = {
    "strict": "strict",
    "robust, in clear": "robust",
    "robust, by distance, in clear": "robust, by distance",
    "robust": "robust",
    "strict, by distance": "strict, by distance",  # the default
    "commitment": "commitment",
}
"""The mode of each way. A way is encrypted unless its name says otherwise."""
ALL_GATHER = "gloo's all_gather"
CHECKS_PER_MILLE = 100
CALLS = 10
"""Enough calls to detect an incorrect reducer with probability at least 1 − 0.9¹⁰."""
WARM_UP, TIMEOUT = 2, timedelta(minutes=10)
"""A call's buffers live until the next call, so only the first two calls allocate. The timeout is
long because the machine may be busy and no rank is silent."""

D = 1000
"""Elements per tensor in the attack simulations."""
ATTACKERS, SPREAD = (2, 5), 0.1
"""The attackers' ranks, and the standard deviation of honest tensors around a common one."""
SAMPLE_ATTACKS = (agents.Noise, agents.CommitEquivocator, agents.ReversedSlice)
"""One attack of each family. The first is indistinguishable from an honest outlier."""


def call_spec(mode: str, elements: int) -> CallSpec:
    """Return the specification of a simulated all-reduce in one of ``MODES``."""
    kind, rule = MODES[mode]
    checks = CHECKS_PER_MILLE if kind == "robust" else 0
    return CallSpec("all_reduce", kind, "mean", "float32", (elements,), rule, "", checks)


def simulate_traffic(members: int, elements: int, mode: str, seed: int) -> dict[str, Any]:
    """Simulate one call and return its traffic."""
    group = CollectiveCluster(members, seed=seed)
    spec = call_spec(mode, elements)
    generator = torch.Generator().manual_seed(seed)
    group.call(1, spec, {name: torch.randn(elements, generator=generator) for name in group.names})
    if not group.run(1, seconds=600.0):
        raise SystemExit(f"{mode} with {members} members did not finish")
    share = 4 * elements * members
    return {
        "mode": mode,
        "members": members,
        "payload_per_tensor": round(sum(group.payload_bytes.values()) / share, 3),
        "trusting_all_reduce": round(4 * (members - 1) / members, 3),
        "control_kb_sent": round(sum(group.control_bytes.values()) / members / 1000, 1),
        "control_kb_sent_most": round(max(group.control_bytes.values()) / 1000, 1),
    }


def simulate_attack(
    mode: str, attack: type[agents.CollectiveAgent], elements: int, seed: int
) -> Any:
    """Simulate calls with two attackers of seven, until both are excluded or ``CALLS`` end."""
    group = CollectiveCluster(7, seed=seed, attackers=dict.fromkeys(ATTACKERS, attack))
    spec = call_spec(mode, elements)
    generator, error, named = torch.Generator().manual_seed(seed), 0.0, set[str]()
    first, attackers = group.honest[0], {group.names[place] for place in ATTACKERS}
    for call in range(1, CALLS + 1):
        centre = torch.randn(elements, generator=generator)
        spread = SPREAD * torch.randn(len(group.names), elements, generator=generator)
        tensors = {name: centre + own for name, own in zip(group.names, spread, strict=True)}
        group.call(call, spec, tensors)
        if not group.run(call, seconds=600.0):
            raise SystemExit(f"{mode} with a {agents.attack_name(attack)} did not finish")
        honest = torch.stack([tensors[name] for name in group.honest]).mean(0)
        error = max(error, float((group.result(first, call) - honest).abs().max()))
        named |= {*group.hosts[first].decided[call].excluded}
        if named >= attackers:
            break
    return {
        "mode": mode,
        "attack": agents.attack_name(attack),
        "liars_named": named == attackers,
        "calls": call,
        "max_abs_error": round(error, 3),
    }


def applies(mode: str, attack: type[agents.CollectiveAgent]) -> bool:
    """Return whether the attack has anything to act on in this mode."""
    if attack is agents.WrongGram:
        return MODES[mode][1] == BY_DISTANCE
    return mode != "commitment" or attack not in agents.REDUCER_ATTACKS


def under_attack(mode: str, seed: int) -> dict[str, Any]:
    """Return the worst outcome over one attack of each family."""
    rows = [
        simulate_attack(mode, attack, D, seed) for attack in SAMPLE_ATTACKS if applies(mode, attack)
    ]
    return {
        "liars_named": all(row["liars_named"] for row in rows[1:]),
        "max_abs_error": max(row["max_abs_error"] for row in rows),
    }


def rank(number: int, ranks: int, store: str, elements: int, ways: list[str], repeats: int) -> Any:
    """Run one rank: interleave all-reduces in all ways and return each call's measurements."""
    torch.set_num_threads(1)
    dist.init_process_group("gloo", store, rank=number, world_size=ranks)
    groups: dict[str, Any] = {"gloo": None}
    for way in ways:
        options = GroupOptions(*MODES[WAYS[way]], encrypt="clear" not in way)  # type: ignore[arg-type]
        groups[way] = dist.new_group(timeout=TIMEOUT, backend="torchbft", pg_options=options)
    samples: dict[str, list[list[float]]] = {way: [] for way in [ALL_GATHER, *groups]}
    own, mean = torch.linspace(-1, 1, elements), torch.linspace(-1, 1, elements) + (ranks - 1) / 2
    tensor = own.clone()

    def counters(way: str) -> list[float]:
        moved = groups[way].traffic() if groups[way] else 0
        return [time.perf_counter(), time.process_time(), moved]

    gathered = [torch.empty_like(tensor) for _ in range(ranks)]
    for _ in range(WARM_UP + repeats):
        dist.barrier()
        began = time.perf_counter()
        dist.all_gather(gathered, tensor)
        samples[ALL_GATHER].append([time.perf_counter() - began])
    del gathered, samples[ALL_GATHER][:WARM_UP]  # eight ranks need this memory back
    for repeat in range(WARM_UP + repeats):
        for way, group in groups.items():
            torch.add(own, number, out=tensor)  # identical parts would be deduplicated
            dist.barrier()
            before = counters(way)
            dist.all_reduce(tensor, group=group)
            deltas = [after - one for after, one in zip(counters(way), before, strict=True)]
            error = float(tensor.div_(ranks).sub_(mean).abs_().max())
            dist.barrier()
            began = time.perf_counter()
            dist.all_reduce(torch.ones(1), group=group)
            if repeat >= WARM_UP:
                samples[way].append([*deltas, time.perf_counter() - began, error])
    for group in filter(None, groups.values()):
        group.shutdown()
    dist.destroy_process_group()
    return samples


def compare_with_gloo(
    ranks: int, elements: int, ways: list[str], repeats: int
) -> list[dict[str, Any]]:
    """Measure the given ways on local processes and return their ratios to gloo."""
    os.environ["OMP_NUM_THREADS"] = "1"
    rows = run_ranks("spawn", rank, ranks, elements, ways, repeats)
    calls = {way: torch.tensor([row[way] for row in rows], dtype=torch.float64) for way in rows[0]}
    samples = {way: call.mean(0).median(0).values.tolist() for way, call in calls.items()}
    (moving,), gloo = samples.pop(ALL_GATHER), samples.pop("gloo")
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
            "compute_overhead": round(cpu_seconds / gloo[1] - 1, 2),
            "latency_ratio": round(latency / gloo[3], 1),
            "error_without_liars": error,
        }
        for way, (seconds, cpu_seconds, moved, latency, error) in samples.items()
    ]


def costs(sizes: list[int], options: argparse.Namespace) -> list[dict[str, Any]]:
    """Return each way's costs together with its outcome under attack."""
    ways = options.only.split(";") if options.only else [*WAYS]
    outcomes = {mode: under_attack(mode, options.seed) for mode in {WAYS[way] for way in ways}}
    rows = [
        row for n in sizes for row in compare_with_gloo(n, options.elements, ways, options.repeats)
    ]
    return [row | outcomes[WAYS[row["way"]]] for row in rows]


def show(rows: list[dict[str, Any]]) -> None:
    """Print the rows as a table."""
    widths = {key: max(len(key), *(len(str(row[key])) for row in rows)) for key in rows[0]}
    for row in ({key: key for key in widths}, *rows):
        print("  ".join(f"{row[key]!s:>{width}}" for key, width in widths.items()))


def main() -> int:
    """Run the benchmark and return the exit code."""
    parser = argument_parser(__doc__)
    parser.add_argument("--ranks", default="4", help="process counts, such as 4,8")
    parser.add_argument("--elements", type=int, default=25_000_000)
    parser.add_argument("--only", default="", help=f"ways, separated by ';': {'; '.join(WAYS)}")
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--attacks", action="store_true")
    parser.add_argument("--members", default="", help="group sizes to simulate, such as 4,8,16")
    parser.add_argument("--seed", type=int, default=0)
    options, first, host = parser.parse_args(), {}, Host()
    sizes = [int(size) for size in (options.members or options.ranks).split(",")]
    if options.attacks:
        rows = [
            simulate_attack(mode, attack, D, options.seed)
            for mode in MODES
            for attack in (*agents.VALUE_ATTACKS, *agents.PROTOCOL_ATTACKS, *agents.REDUCER_ATTACKS)
            if applies(mode, attack)
        ]
    elif options.members:
        rows = [
            simulate_traffic(n, options.elements, mode, options.seed)
            for n in sizes
            for mode in MODES
        ]
    else:
        rows = costs(sizes, options)
        first = rows[0]
    if options.json:
        with socket.socket() as probe:
            args = {"congestion": get_congestion_control(probe), "seed": options.seed}
        print(json.dumps({**host.report(), **args, **first, "rows": rows}))
    else:
        show(rows)
    return 0


if __name__ == "__main__":
    sys.exit(main())

"""The time of the backend's operations with default options, relative to gloo in the same run.

    python benchmarks/collectives.py [--ranks 4,7] [--sizes 4,64e3,25e6,100e6] [--only NAME,...]
    python benchmarks/collectives.py --link 1e9 --sizes 100e6 --only gradients
    python benchmarks/collectives.py --fault crashed --sizes 4,100e6 --only gradients,all_reduce
    python benchmarks/collectives.py --only ddp

Ranks are single-threaded processes. The two backends take turns, and each figure is the median over
the turns of the time until the last rank is done. A size is the bytes of the operation's largest
tensor, and at least one float32 per rank where that tensor is split.

``gradients`` is the robust all-reduce, as DDP uses it, and ``all_reduce`` the exact one. ``ddp`` is
a training step of ResNet-18, with batches of 32 images of ``--pixels`` squared.

``--link`` gives each rank an emulated link of so many bits per second, which needs root.
``--fault`` makes the backend's last rank crash before the first call, or send a wrong vote in every
call that it can. gloo's ranks stay healthy. The first call after a crash is not timed.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import time
import warnings
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from parts.wan.network import Link, WideAreaNetwork, address, support_error
from support.arguments import argument_parser
from support.host import Host
from support.measuring import run_ranks
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel

import torchbft
from torchbft.distributed.process_group import GroupOptions
from torchbft.primitives.keys import SigningKey

TURNS, WARM_UP = 5, 1
BYTES_PER_TURN, MOST_CALLS = 4e6, 40
"""A turn repeats a small call, so that it lasts long enough to be timed."""
BATCH = 32

Call = Callable[[], object]


def operation(name: str, size: int, group: Any) -> tuple[Call, Call]:
    """Return a function that makes one call, and one that makes the ranks' tensors differ again."""
    rank, ranks = group.rank(), group.size()
    is_split = name in ("all_gather", "reduce_scatter", "gather", "scatter", "all_to_all")
    count = max(size // 4 // ranks, 1) * ranks if is_split else size // 4
    whole = torch.randn(count, generator=torch.Generator().manual_seed(rank))
    other, pieces = torch.empty_like(whole), list(whole.chunk(ranks))
    piece, mean = pieces[0].clone(), dist.ReduceOp.AVG
    robust = torchbft.all_reduce if group.name() == "torchbft" else dist.all_reduce

    def send_and_recv() -> None:
        if rank ^ 1 < ranks:
            (dist.recv if rank % 2 else dist.send)(whole, rank ^ 1, group)

    calls: dict[str, Call] = {
        "gradients": partial(robust, whole, mean, group),
        "all_reduce": partial(dist.all_reduce, whole, mean, group),
        "maximum": partial(dist.all_reduce, whole, dist.ReduceOp.MAX, group),
        "reduce": partial(dist.reduce, whole, 0, mean, group),
        "reduce_scatter": partial(dist.reduce_scatter_single, piece, whole, mean, group),
        "all_gather": partial(dist.all_gather_single, other, piece, group),
        "gather": partial(dist.gather, piece, None if rank else pieces, 0, group),
        "broadcast": partial(dist.broadcast, whole, 0, group),
        "scatter": partial(dist.scatter, piece, None if rank else pieces, 0, group),
        "all_to_all": partial(dist.all_to_all_single, other, whole, group=group),
        "send": send_and_recv,
        "barrier": partial(dist.barrier, group),
    }
    return calls[name], partial(whole.copy_, whole.clone())


OPERATIONS = (
    *("gradients", "all_reduce", "maximum", "reduce", "reduce_scatter", "all_gather", "gather"),
    *("broadcast", "scatter", "all_to_all", "send", "barrier"),
)


def ddp_step(pixels: int, group: Any) -> tuple[Call, Call]:
    """Return a function that takes one training step, and one that prepares it."""
    from transformers import ResNetConfig, ResNetForImageClassification

    torch.manual_seed(0)
    sizes = {"hidden_sizes": [64, 128, 256, 512], "depths": [2] * 4, "num_labels": 1000}
    plain = ResNetForImageClassification(ResNetConfig(layer_type="basic", **sizes))
    model = DistributedDataParallel(plain, process_group=group)
    optimizer = torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)
    torch.manual_seed(1 + group.rank())
    images, labels = torch.randn(BATCH, 3, pixels, pixels), torch.randint(1000, (BATCH,))

    def step() -> None:
        cross_entropy(model(images).logits, labels).backward()
        optimizer.step()

    return step, optimizer.zero_grad


def vote_wrongly() -> None:
    """Make this process force every call that tries the unanimous path onto the ledger."""
    from torchbft.distributed.allreduce.unanimous.exchange import Exchange

    agree = Exchange._agree
    Exchange._agree = lambda self, hop, value: agree(self, hop, value + b"?")  # type: ignore[method-assign]


def rank_main(
    rank: int, ranks: int, store: str, options: argparse.Namespace, net: WideAreaNetwork | None
) -> list[dict[str, Any]]:
    """Run one rank, and return the wall and CPU seconds of each backend's calls in each case."""
    torch.set_num_threads(1)
    warnings.simplefilter("ignore")
    keys = [SigningKey.derive(bytes(32), str(number)) for number in range(ranks)]
    given = GroupOptions(key=keys[rank], publics=[key.public for key in keys])
    if net is not None:
        net.enter(rank)
        os.environ |= {"GLOO_SOCKET_IFNAME": "wan", "MASTER_ADDR": address(0)}
    dist.init_process_group("gloo", store, rank=rank, world_size=ranks)
    groups = {
        "gloo": dist.group.WORLD,
        "ours": dist.new_group(backend="torchbft", pg_options=given),
    }
    fault = options.fault if rank == ranks - 1 else ""
    if fault == "crashed":
        groups.pop("ours").abort()
    elif fault == "hostile":
        vote_wrongly()
    rows = []
    for name in options.only.split(","):
        for size in (0,) if name in ("barrier", "ddp") else map(float, options.sizes.split(",")):
            create = partial(operation, name, int(size) or 4)
            create = partial(ddp_step, options.pixels) if name == "ddp" else create
            repeats = (
                1 if name == "ddp" else max(1, int(min(BYTES_PER_TURN / (size or 4), MOST_CALLS)))
            )
            calls = {backend: create(group) for backend, group in groups.items()}
            rows.append({"operation": name, "bytes": int(size), **take_turns(calls, repeats)})
            if rank == 0:
                print(f"{ranks} ranks: {name} of {size:,.0f} bytes", file=sys.stderr)
    dist.destroy_process_group()
    return rows


def take_turns(
    calls: dict[str, tuple[Call, Call]], repeats: int
) -> dict[str, list[tuple[float, float]]]:
    """Return the wall and CPU seconds per call, for each turn of each backend."""
    found: dict[str, list[tuple[float, float]]] = {"gloo": [], "ours": []}
    for _ in range(WARM_UP + TURNS):
        for backend, samples in found.items():
            call, prepare = calls.get(backend, (tuple, tuple))  # a crashed rank does nothing
            prepare()
            dist.barrier()
            wall, cpu = time.perf_counter(), time.process_time()
            for _ in range(repeats):
                call()
            elapsed = time.perf_counter() - wall, time.process_time() - cpu
            samples.append((elapsed[0] / repeats, elapsed[1] / repeats))
    return {backend: samples[WARM_UP:] for backend, samples in found.items()}


def measure(ranks: int, options: argparse.Namespace) -> list[dict[str, Any]]:
    """Return one row per operation and size."""
    with ExitStack() as stack:
        link = Link(delay=0.0, bits_per_second=options.link, loss=0.0, mtu=65_000)
        net = stack.enter_context(WideAreaNetwork(ranks, link)) if options.link else None
        by_rank = run_ranks("fork", rank_main, ranks, options, net)
    rows = []
    for cases in zip(*by_rank, strict=True):
        row = {"operation": cases[0]["operation"], "ranks": ranks, "bytes": cases[0]["bytes"]}
        for backend in ("gloo", "ours"):
            wall, cpu = torch.tensor([case[backend] for case in cases]).unbind(-1)
            row[f"{backend}_ms"] = round(1e3 * float(wall.amax(0).median()), 3)
            row[f"{backend}_cpu_ms"] = round(1e3 * float(cpu.mean(0).median()), 3)
        rows.append(row | {"time_ratio": round(row["ours_ms"] / row["gloo_ms"], 2)})
    return rows


def main() -> int:
    """Run the benchmark and return the exit code."""
    parser = argument_parser(__doc__)
    parser.add_argument("--ranks", default="4", help="process counts, such as 4,7")
    parser.add_argument("--sizes", default="4,64e3,25e6,100e6", help="in bytes")
    parser.add_argument("--only", default=",".join(OPERATIONS), help="operations, or ddp")
    parser.add_argument("--link", type=float, default=0.0, help="bits per second")
    parser.add_argument("--fault", choices=("crashed", "hostile"))
    parser.add_argument("--pixels", type=int, default=224)
    options, host = parser.parse_args(), Host()
    if unknown := {*options.only.split(",")} - {*OPERATIONS, "ddp"}:
        parser.error(f"--only takes ddp or some of {', '.join(OPERATIONS)}, got {unknown.pop()}")
    if options.link and (error := support_error(nat=False)):
        parser.error(error)
    rows = [row for ranks in options.ranks.split(",") for row in measure(int(ranks), options)]
    if options.json:
        print(json.dumps({**host.report(), "rows": rows}))
        return 0
    for row in ({key: key for key in rows[0]}, *rows):
        print("".join(f"{value!s:>15}" for value in row.values()))
    return 0


if __name__ == "__main__":
    sys.exit(main())

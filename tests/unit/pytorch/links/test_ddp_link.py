"""A DDP job of two processes is one member."""

from __future__ import annotations

import logging.handlers
import multiprocessing
from collections.abc import Callable
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.nn import functional
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, TensorDataset

import torchbft
from torchbft.errors import UnfinishedError
from torchbft.primitives.runspec import RunSpec
from torchbft.pytorch.links.base import RunOver
from torchbft.pytorch.round import round_files
from torchbft.pytorch.session import Swarm
from torchbft.pytorch.sharding.ranks import Ranks
from torchbft.pytorch.solo import SoloNode, local_run
from torchbft.tensors.layout import StateLayout
from torchbft.tensors.state import AgreedState

TRAINING = {"rounds": 2, "inner_steps": 3, "batch_size": 8}
PATIENCE_S = 60


def build(seed: int) -> nn.Module:
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(6, 8), nn.ReLU(), nn.Linear(8, 3))


def trained(swarm: Swarm, model: nn.Module, points: TensorDataset) -> list[int]:
    """A user's loop; returns the sizes of its batches."""
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    sizes = []
    for x, y in swarm.batches(points, batch_size=8):
        optimizer.zero_grad()
        functional.cross_entropy(model(x), y).backward()
        optimizer.step()
        sizes.append(len(y))
    return sizes


def rank_main(
    rank: int, store: str, points: TensorDataset, answer: Callable[[object], None]
) -> None:
    torch.set_num_threads(1)
    dist.init_process_group("gloo", init_method=f"file://{store}", rank=rank, world_size=2)
    run = local_run(1, training=TRAINING, data={"samples": 96})
    model = DistributedDataParallel(build(seed=5))
    with torch.no_grad():
        for parameter in model.parameters():  # join must overwrite this divergence
            parameter.add_(float(rank))
    node = SoloNode(run) if rank == 0 else None
    swarm = torchbft.join(
        run,
        model,
        torch.optim.SGD(model.parameters(), lr=0.1),
        process_group=dist.group.WORLD,
        link=node,
    )
    sizes = trained(swarm, model, points)
    status = swarm.over.status if swarm.over else ""
    flat = StateLayout.from_module(model.module).flatten(model.module).parameters_D
    answer((rank, sizes, status, flat.tolist(), node.swarm.payloads if node else None))
    dist.destroy_process_group()


def test_two_ranks_train_as_one_peer_would(points: TensorDataset, tmp_path: Path) -> None:
    context = multiprocessing.get_context("fork")
    answers = context.SimpleQueue()
    ranks = [
        context.Process(target=rank_main, args=(r, str(tmp_path / "store"), points, answers.put))
        for r in range(2)
    ]
    for process in ranks:
        process.start()
    for process in ranks:
        process.join(PATIENCE_S)
    assert [process.exitcode for process in ranks] == [0, 0]
    first, second = sorted(answers.get() for _ in range(2))
    assert first[1] == second[1] == [4] * 6
    assert first[2] == second[2] == "finished"
    assert first[3] == second[3]
    assert len(first[4]) == 2

    run = local_run(1, training=TRAINING, data={"samples": 96})
    alone = build(seed=5)
    swarm = torchbft.join(
        run, alone, torch.optim.SGD(alone.parameters(), lr=0.1), link=SoloNode(run)
    )
    trained(swarm, alone, points)
    whole = StateLayout.from_module(alone).flatten(alone).parameters_D
    torch.testing.assert_close(torch.tensor(first[3]), whole, atol=1e-5, rtol=1e-4)


def stepping_rank(
    rank: int, store: str, points: TensorDataset, answer: Callable[[object], None], style: str
) -> None:
    """Trains two rounds of three, then votes to stop and breaks."""
    torch.set_num_threads(1)
    dist.init_process_group("gloo", init_method=f"file://{store}", rank=rank, world_size=2)
    private = style == "own loader"
    data = {"mode": "private"} if private else {"samples": 96}
    run = local_run(1, training={**TRAINING, "rounds": 3}, data=data)
    model = DistributedDataParallel(build(seed=5))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    node = SoloNode(run) if rank == 0 else None
    group, draws = dist.group.WORLD, []
    with torchbft.join(
        run, model, optimizer, process_group=group, link=node, private=private
    ) as swarm:
        sampler = [[rank]] * 3 if private else swarm.batch_sampler(points)
        loader = DataLoader(points, batch_sampler=sampler)
        while swarm.round < 2:
            for x, y in loader:
                optimizer.zero_grad()
                functional.cross_entropy(model(x), y).backward()
                draws.append(torch.rand(()).item())
                optimizer.step()
                swarm.step()
        swarm.stop()
    weights = nn.utils.parameters_to_vector(model.parameters()).tolist()
    answer((swarm.over and swarm.over.status, weights, draws))
    dist.destroy_process_group()


@pytest.mark.parametrize("style", ["sampler", "own loader"])
def test_two_ranks_step_and_stop_as_one_peer(
    points: TensorDataset, tmp_path: Path, style: str
) -> None:
    context = multiprocessing.get_context("fork")
    answers = context.SimpleQueue()
    shared = (str(tmp_path / "store"), points, answers.put, style)
    ranks = [context.Process(target=stepping_rank, args=(rank, *shared)) for rank in range(2)]
    for process in ranks:
        process.start()
    for process in ranks:
        process.join(PATIENCE_S)
    assert [process.exitcode for process in ranks] == [0, 0]
    first, second = answers.get(), answers.get()
    assert first[0] == second[0] == "finished"
    assert first[1] == second[1]
    assert len({*first[2], *second[2]}) == 12
    if style == "sampler":
        run, alone = local_run(1, training=TRAINING, data={"samples": 96}), build(seed=5)
        optimizer = torch.optim.SGD(alone.parameters(), lr=0.1)
        trained(torchbft.join(run, alone, optimizer, link=SoloNode(run)), alone, points)
        whole = nn.utils.parameters_to_vector(alone.parameters())
        torch.testing.assert_close(torch.tensor(first[1]), whole, atol=1e-5, rtol=1e-4)


def restarting_rank(rank: int, folder: Path, points: TensorDataset, run: RunSpec) -> None:
    """Trains four rounds at once, then two and two with only rank 0 keeping the files."""
    torch.set_num_threads(1)
    dist.init_process_group("gloo", init_method=f"file://{folder}/store", rank=rank, world_size=2)

    def session(until: int, resume: AgreedState | None = None) -> AgreedState:
        model = DistributedDataParallel(build(seed=5))
        optimizer = torch.optim.AdamW(model.parameters(), lr=0.1)
        node = SoloNode(run, resume=resume) if rank == 0 else None
        options = {
            "share": (rank, 2),
            "ranks": Ranks(dist.group.WORLD),
            "residual_folder": folder if rank == 0 else None,
        }
        with Swarm(run, lambda _: node, model, [optimizer], private=True, **options) as swarm:
            while swarm.begin() and swarm.round < until:
                x, y = points[rank::2]
                optimizer.zero_grad()
                functional.cross_entropy(model(x), y).backward()
                optimizer.step()
                swarm.step()
        return swarm.state

    assert session(4).root() == session(4, session(2)).root()
    dist.destroy_process_group()


def sharded_rank(rank: int, folder: Path, points: TensorDataset, run: RunSpec) -> None:
    """Sharded state is not saved: rank 0's shard must not replace another in a void round."""
    torch.set_num_threads(1)
    dist.init_process_group("gloo", init_method=f"file://{folder}/store", rank=rank, world_size=2)
    logging.getLogger(round_files.__name__).addHandler(log := logging.handlers.BufferingHandler(9))
    model = DistributedDataParallel(build(seed=5))
    optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW, lr=0.1)
    node = SoloNode(run, void={1}) if rank == 0 else None
    options = {
        "share": (rank, 2),
        "ranks": Ranks(dist.group.WORLD),
        "residual_folder": folder if rank == 0 else None,
    }
    with Swarm(run, lambda _: node, model, [optimizer], private=True, **options) as swarm:
        while swarm.begin():
            x, y = points[rank::2]
            optimizer.zero_grad()
            functional.cross_entropy(model(x), y).backward()
            optimizer.step()
            swarm.step()
    assert {float(state["step"]) for state in optimizer.optim.state.values()} == {15}
    assert len(log.buffer) == (rank == 0)
    dist.destroy_process_group()


@pytest.mark.slow
@pytest.mark.parametrize("main", [restarting_rank, sharded_rank])
def test_all_ranks_agree_on_what_is_restored(
    main: Callable[..., None], points: TensorDataset, tmp_path: Path
) -> None:
    tables = {
        "training": {**TRAINING, "rounds": 4, "inner_state": "keep"},
        "data": {"mode": "private"},
    }
    run = local_run(1, aggregation={"codec": "mask:parts=3,keep=1,dense=4"}, **tables)
    fork = multiprocessing.get_context("fork").Process
    ranks = [fork(target=main, args=(rank, tmp_path, points, run)) for rank in range(2)]
    for process in ranks:
        process.start()
    for process in ranks:
        process.join(PATIENCE_S)
    assert [process.exitcode for process in ranks] == [0, 0]


def failing_rank(
    rank: int, store: str, points: TensorDataset, answer: Callable[[object], None]
) -> None:
    torch.set_num_threads(1)
    dist.init_process_group("gloo", init_method=f"file://{store}", rank=rank, world_size=2)
    run = local_run(1, training=TRAINING, data={"samples": 96})
    model = DistributedDataParallel(build(seed=5))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    node = SoloNode(run) if rank == 0 else None
    if node is not None:
        node.outcome = lambda _: RunOver(
            "halted", "the disk is full", node.swarm._rounds.state, "storage"
        )
    swarm = torchbft.join(run, model, optimizer, process_group=dist.group.WORLD, link=node)
    with pytest.raises(UnfinishedError) as caught:
        trained(swarm, model, points)
    answer((caught.value.code, str(caught.value), caught.value.hint))
    dist.destroy_process_group()


def test_all_ranks_raise_alike_if_the_run_does_not_finish(
    points: TensorDataset, tmp_path: Path
) -> None:
    context = multiprocessing.get_context("fork")
    answers = context.SimpleQueue()
    ranks = [
        context.Process(target=failing_rank, args=(r, str(tmp_path / "store"), points, answers.put))
        for r in range(2)
    ]
    for process in ranks:
        process.start()
    for process in ranks:
        process.join(PATIENCE_S)
    assert [process.exitcode for process in ranks] == [0, 0]
    first, second = answers.get(), answers.get()
    assert first == second
    assert first[0] == "disk-error"

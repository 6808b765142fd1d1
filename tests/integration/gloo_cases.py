"""Run the same cases on gloo and on torchbft: ``gloo_cases.py DIRECTORY [CASE...]`` on each rank.

Each rank saves {backend: {case: (result, warning categories)}} in ``DIRECTORY/RANK.pt``. Inputs are
small integers, whose sums and products do not depend on the order of rounding.
"""

import collections
import faulthandler
import math
import os
import sys
import traceback
import warnings
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from unittest.mock import patch

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import _functional_collectives as functional
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel

import torchbft
from torchbft.distributed.process_group import GroupOptions

RANKS = 4
DTYPES = ["float16", "bfloat16", "float32", "float64", "complex64", "complex128"]
DTYPES += ["int64", "int32", "int8", "uint8", "bool"]
OPS = ["SUM", "AVG", "PRODUCT", "MIN", "MAX", "BAND", "BOR", "BXOR"]
CASE_SECONDS = 180
"""A case that takes longer hangs. Its stack is printed."""
CASES = {}
rank = int(os.environ.get("RANK", "0"))


def case(function):
    CASES[function.__name__] = function
    return function


def values(*shape, dtype=torch.float32):
    generator = torch.Generator().manual_seed(rank)
    real, imaginary = torch.randint(0, 4, (2, *shape), generator=generator)
    return (real + 1j * imaginary if dtype.is_complex else real).to(dtype)


def summed(tensor, op=dist.ReduceOp.SUM, group=None):
    dist.all_reduce(tensor, op, group)
    return tensor


def reduce(tensor, op):
    dist.reduce(tensor, 2, op)
    return tensor if rank == 2 else None


def reduce_scatter(tensor, op):
    dist.reduce_scatter_tensor(output := tensor.new_empty(len(tensor) // RANKS), tensor, op)
    return output


def all_gather(tensor):
    dist.all_gather(rows := [torch.empty_like(tensor) for _ in range(RANKS)], tensor)
    return rows


def all_gather_into_tensor(tensor):
    dist.all_gather_into_tensor(output := tensor.new_empty(RANKS * len(tensor)), tensor)
    return output


def broadcast(tensor):
    dist.broadcast(tensor, 1)
    return tensor


def gather(tensor):
    rows = [torch.empty_like(tensor) for _ in range(RANKS)] if rank == 3 else None
    dist.gather(tensor, rows, 3)
    return rows


def scatter(tensor):
    pieces = list(tensor.chunk(RANKS))
    dist.scatter(output := torch.empty_like(pieces[0]), pieces if rank == 1 else None, 1)
    return output


def all_to_all_single(tensor):
    dist.all_to_all_single(output := torch.empty_like(tensor), tensor)
    return output


def all_to_all(tensor):
    outputs = list(torch.empty_like(tensor).chunk(RANKS))
    dist.all_to_all(outputs, list(tensor.chunk(RANKS)))
    return outputs


def send_and_recv(tensor):
    dist.send(tensor, rank - 1) if rank % 2 else dist.recv(tensor, rank + 1)
    return tensor


def for_each_dtype(function, *ops):
    def run():
        found = {}
        for dtype in DTYPES:
            for op in ops or [None]:
                arguments = [getattr(dist.ReduceOp, op)] if op else []
                with suppress(RuntimeError, ValueError):  # the test compares what gloo supports
                    tensor = values(8, dtype=getattr(torch, dtype))
                    found[f"{dtype} {op}"] = function(tensor, *arguments)
        return found

    return run


CASES["every_all_reduce"] = for_each_dtype(summed, *OPS)
for each in (reduce, reduce_scatter):
    CASES[f"every_{each.__name__}"] = for_each_dtype(each, *OPS)
for each in (all_gather, all_gather_into_tensor, broadcast, gather, scatter):
    CASES[f"every_{each.__name__}"] = for_each_dtype(each)
for each in (all_to_all_single, all_to_all, send_and_recv):
    CASES[f"every_{each.__name__}"] = for_each_dtype(each)


@case
def metrics():
    counts = torch.tensor([[90.0, 100], [85, 100], [95, 100], [10, 37]])[rank]
    slots = torch.eye(RANKS)[rank] * (10 + rank)
    return summed(counts), summed(torch.tensor(float(rank == 2))), summed(slots)


@case
def non_finite_sums():
    inf, nan = math.inf, math.nan
    rows = torch.tensor([[inf, inf, inf, nan], [1, inf, -inf, nan], [1, inf, 1, 1], [1, inf, 1, 1]])
    one = torch.tensor([inf if rank == 2 else 1.0, rank])
    ops = dist.ReduceOp.SUM, dist.ReduceOp.AVG, dist.ReduceOp.PRODUCT
    return summed(one), [summed(rows[rank].clone(), op) for op in ops]


@case
def unusual_tensors():
    sparse = summed(torch.eye(RANKS)[rank].mul(rank + 1).to_sparse()).to_dense()
    empty = summed(torch.zeros(0)), all_gather(torch.zeros(0)), broadcast(torch.zeros(0))
    return sparse, empty, summed(values(2, 3).t())


@case
def uneven_sizes():
    pieces = list(values(8).split([1, 3, 2, 2]))
    dist.reduce_scatter(reduced := torch.empty_like(pieces[rank]), pieces)
    sent, received = [(rank + 2 * r) % 3 for r in range(4)], [(r + 2 * rank) % 3 for r in range(4)]
    exchanged = torch.empty(sum(received), 2)
    dist.all_to_all_single(exchanged, values(sum(sent), 2), received, sent)
    return reduced, exchanged


@case
def coalesced():
    dist.all_reduce_coalesced(reduced := [values(1), values(2)])
    gathered = [[torch.empty(1), torch.empty(2)] for _ in range(RANKS)]
    dist.all_gather_coalesced(gathered, [values(1), values(2)])
    inputs, world = [values(4), values(8)], dist.group.WORLD
    results = [
        *functional.all_reduce_coalesced(inputs, "max", world),
        *functional.all_gather_into_tensor_coalesced(inputs, world),
        *functional.reduce_scatter_tensor_coalesced(inputs, "sum", [0, 0], world),
        functional.all_reduce(inputs[0], "sum", world),
        functional.all_to_all_single(inputs[0], None, None, world),
    ]
    with dist._coalescing_manager():
        dist.all_reduce(inputs[0])
        dist.all_reduce(inputs[1])
    return reduced, gathered, [each + 0 for each in results], inputs


@case
def work_handles():
    work = dist.all_reduce(values(3), async_op=True)
    work.wait()
    dist.monitored_barrier()
    return work.result(), work.get_future().wait(), work.is_completed()


@case
def tags_and_any_source():
    right, left = (rank + 1) % RANKS, (rank - 1) % RANKS
    tags = [5, 5, 2]
    sends = [dist.isend(values(2) + i, right, tag=tag) for i, tag in enumerate(tags)]
    received = [torch.empty(2) for _ in range(4)]
    sources = [dist.recv(received[2], tag=2)] + [dist.recv(x, left, tag=5) for x in received[:2]]
    ring = [dist.P2POp(dist.isend, values(2), right), dist.P2POp(dist.irecv, received[3], left)]
    for work in sends + dist.batch_isend_irecv(ring):
        work.wait()
    return sources, received


@case
def objects():
    own = {"text": "x" * rank, "tensor": values(2, 3), "array": np.arange(rank), "set": {rank}}
    own["state"] = collections.OrderedDict(a=(rank, None, 0.5, b"b"))
    dist.all_gather_object(everyone := [None] * RANKS, own)
    dist.gather_object(own, gathered := [None] * RANKS if rank == 1 else None, 1)
    dist.broadcast_object_list(shared := [own, rank], 2)
    dist.scatter_object_list(piece := [None], everyone[::-1] if rank == 3 else None, 3)
    sent = [own, rank]
    dist.send_object_list(sent, rank - 1) if rank % 2 else dist.recv_object_list(sent, rank + 1)
    return repr((everyone, gathered, shared, piece, sent))


@case
def device_mesh():
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("rows", "columns"))
    return [summed(values(3), group=mesh.get_group(name)) for name in ("rows", "columns")]


@case
def mesh_with_another_backend():
    options = GroupOptions() if dist.get_backend() == "torchbft" else None
    override = {0: (dist.get_backend(), options), 1: dist.get_backend()}
    mesh = init_device_mesh("cpu", (2, 2), backend_override=override)
    return [summed(values(3), group=mesh.get_group(dimension)) for dimension in (0, 1)]


@case
def pipeline():
    from torch.distributed.pipelining import PipelineStage, ScheduleGPipe

    torch.manual_seed(rank)
    layer, losses = nn.Linear(3, 3), []
    stage = PipelineStage(layer, rank, RANKS, torch.device("cpu"))
    schedule = ScheduleGPipe(stage, 4, loss_fn=nn.functional.mse_loss)
    target = {"target": values(8, 3), "losses": losses} if rank == RANKS - 1 else {}
    schedule.step(*[values(8, 3)] * (rank == 0), **target)
    return [loss.detach() for loss in losses], gradients(layer)


@case
@patch.dict(os.environ, TORCHBFT_TRUST="shards")
def fsdp2_and_checkpoint():
    from torch.distributed import checkpoint
    from torch.distributed.fsdp import fully_shard

    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 6), nn.Linear(6, 3))
    fully_shard(model, mesh=init_device_mesh("cpu", (RANKS,)))
    model(values(2, 4)).square().sum().backward()
    norm = nn.utils.clip_grad_norm_(model.parameters(), 1.0).full_tensor()
    torch.optim.SGD(model.parameters(), 0.5).step()
    directory = Path(sys.argv[1], dist.get_backend())
    checkpoint.save({"model": model.state_dict(), "step": 7}, checkpoint_id=directory)
    loaded = {"model": {k: torch.zeros_like(v) for k, v in model.state_dict().items()}, "step": 0}
    checkpoint.load(loaded, checkpoint_id=directory)
    try:
        checkpoint.load({"missing": torch.zeros(1)}, checkpoint_id=directory)
    except checkpoint.CheckpointException as error:
        failures = (
            [repr(failure) for failure, _ in error.failures.values()],
            "missing" in str(error),
        )
    return norm, loaded["step"], [each.full_tensor() for each in loaded["model"].values()], failures


@case
def accelerate():
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True)
    if rank == 2:
        accelerator.set_trigger()
    own = torch.tensor([rank + 1.0])
    reduced = [accelerator.reduce(own, reduction) for reduction in ("sum", "mean")]
    return reduced, accelerator.gather(own), accelerator.check_trigger()


class TwoHeads(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.first, self.second = nn.Linear(2, 1, bias=False), nn.Linear(2, 1, bias=False)

    def forward(self, x, uses_second=True):
        return (self.first(x) + (self.second(x) if uses_second else 0)).sum()


def gradients(model):
    return [each.grad if each.grad is None else each.grad.clone() for each in model.parameters()]


def train_joined(**options):
    unused = options.pop("find_unused_parameters", False)
    model = DistributedDataParallel(TwoHeads(), find_unused_parameters=unused)
    optimizer = torch.optim.SGD(model.parameters(), 0.25)
    with model.join(**options):
        for _ in range([1, 2, 2, 3][rank]):
            optimizer.zero_grad()
            model(torch.ones(2)).backward()
            optimizer.step()
    return [each.detach() for each in model.parameters()]


@case
@patch.dict(os.environ, TORCHBFT_TRUST="join")
def ddp_join():
    try:
        train_joined(throw_on_early_termination=True)
    except RuntimeError as error:
        message = str(error)
    variants = [{}, {"divide_by_initial_world_size": False}, {"find_unused_parameters": True}]
    return message, [train_joined(**options) for options in variants]


@case
def ddp_parameter_unused_by_all():
    model = DistributedDataParallel(TwoHeads(), find_unused_parameters=True)
    model(torch.ones(2), False).backward()
    return gradients(model)


def train_scaled(overflowing):
    model, scaler = DistributedDataParallel(TwoHeads()), torch.amp.GradScaler("cpu", 2.0**17)
    optimizer, scales = torch.optim.SGD(model.parameters(), 0.25), []
    for _ in range(4):
        optimizer.zero_grad()
        with torch.autocast("cpu", torch.float16):
            loss = model(torch.ones(2)).float() * (1 if rank in overflowing else 2.0**-4)
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
        scales.append(scaler.get_scale())
    return scales, [each.detach() for each in model.parameters()]


@case
def grad_scaler():
    return train_scaled(range(RANKS)), train_scaled({0, 3})[0]


@case
def power_sgd():
    torch.manual_seed(0)
    model = DistributedDataParallel(nn.Linear(8, 8))
    state = powerSGD_hook.PowerSGDState(None, start_powerSGD_iter=2)
    model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    for _ in range(3):
        model.zero_grad()
        model(torch.ones(8)).sum().backward()
    return gradients(model)


class SumInBackward(torch.autograd.Function):
    @staticmethod
    def forward(context, x):
        return x.clone()

    @staticmethod
    def backward(context, gradient):
        return summed(gradient * (rank + 1))


@case
def sums_during_backward():
    found, x = [], torch.ones(2, requires_grad=True)
    x.register_post_accumulate_grad_hook(lambda _: found.append(summed(values(2))))
    SumInBackward.apply(x).sum().backward()
    y = torch.ones(2, requires_grad=True)
    (functional.all_gather_tensor_autograd(y, 0, dist.group.WORLD) * values(8)).sum().backward()

    def counting_hook(state, bucket):
        found.append(summed(values(3)))
        return default_hooks.allreduce_hook(state, bucket)

    model = DistributedDataParallel(TwoHeads())
    model.register_comm_hook(None, counting_hook)
    model(torch.ones(2)).backward()
    return found, x.grad, y.grad


# The cases below differ from gloo by design.


def own_hook(state, bucket):
    work = dist.all_reduce(bucket.buffer().double() / RANKS, async_op=True)
    return work.get_future().then(lambda done: done.value()[0].float())


@case
def attacked_ddp():
    """Every honest gradient is 1, and rank 3's is -1000."""
    x, found = torch.full((2,), -1000.0 if rank == 3 else 1.0), {}
    for option in (
        "find_unused_parameters",
        "static_graph",
        "gradient_as_bucket_view",
        "init_sync",
    ):
        model = DistributedDataParallel(TwoHeads(), **{option: True})
        for step in range(2):
            model.zero_grad()
            model(x).backward()
            found[f"{option} {step}"] = gradients(model)
    hooks = [default_hooks.allreduce_hook, default_hooks.fp16_compress_hook, own_hook]
    hooks += [torchbft.robust_hook] if dist.get_backend() == "torchbft" else []
    for hook in [*hooks, dist.BuiltinCommHookType.ALLREDUCE]:
        model = DistributedDataParallel(TwoHeads())
        if callable(hook):
            model.register_comm_hook(None, hook)
        else:
            model._register_builtin_comm_hook(hook)
        model(x).backward()
        found[getattr(hook, "__name__", "builtin hook")] = gradients(model)
    model = DistributedDataParallel(TwoHeads())
    with model.no_sync():
        model(x / 2).backward()
    model(x / 2).backward()
    found["no_sync"] = gradients(model)
    model = DistributedDataParallel(TwoHeads())
    with model.join():
        model(x).backward()
    return found | {"even join": gradients(model)}


@case
def one_rank_overflows():
    return train_scaled({1})[0]


@case
def rare_gradient():
    model = DistributedDataParallel(TwoHeads(), find_unused_parameters=True)
    model(torch.ones(2), rank == 1).backward()
    return gradients(model)


class Intruder:
    """Unpickling it creates a directory."""

    def __reduce__(self):
        return os.makedirs, (f"{sys.argv[1]}/ran-on-{dist.get_backend()}", 0o777, True)


@case
def object_that_runs_code():
    try:
        dist.all_gather_object([None] * RANKS, Intruder() if rank == 3 else rank)
    except torchbft.primitives.errors.DecodeError as error:
        return error.code


def run_cases(backend, directory, names):
    store = f"file://{directory}/{backend}.store"
    dist.init_process_group(backend, store, timedelta(seconds=60), RANKS, rank)
    results = {}
    for name in names:
        faulthandler.dump_traceback_later(CASE_SECONDS, exit=True)
        getattr(dist.group.WORLD, "_warned", set()).clear()
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            try:
                result = CASES[name]()
            except Exception:  # noqa: BLE001 - the case's test reports it
                result = {"error": traceback.format_exc()}
        results[name] = result, [each.category.__name__ for each in caught]
    dist.destroy_process_group()
    return results


if __name__ == "__main__":
    faulthandler.enable()
    directory, *chosen = sys.argv[1:]
    both = {name: run_cases(name, directory, chosen or CASES) for name in ("gloo", "torchbft")}
    torch.save(both, f"{directory}/{rank}.pt")

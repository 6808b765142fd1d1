"""Scripts with default arguments and one faulty rank: ``faulty_rank_cases.py DIRECTORY``.

Each rank saves {(case, trust): (result, warnings)} in ``DIRECTORY/RANK.pt``. Each case runs without
``TORCHBFT_TRUST``, and then with its value of it. An error's result is its code and hint.
"""

import faulthandler
import os
import sys
import tempfile
import warnings
from datetime import timedelta
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel

from torchbft.distributed.process_group import ProcessGroupBFT
from torchbft.errors import TorchbftError

RANKS, GARBAGE = 4, 1e6
CASES = {}
rank = int(os.environ.get("RANK", "0"))
LAUNCHED = {"WORLD_SIZE": str(RANKS), "LOCAL_RANK": str(rank), "LOCAL_WORLD_SIZE": str(RANKS)}
"""What Accelerate reads from ``torchrun``."""


def case(trust=""):
    def register(function):
        CASES[function.__name__] = function, trust
        return function

    return register


def network(*middle, seed=0):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(4, 4), *middle, nn.Linear(4, 2))


def train(model, steps=3, optimizer=None, faulty=None):
    optimizer = optimizer or torch.optim.SGD(model.parameters(), 0.01)
    for _ in range(steps):
        optimizer.zero_grad()
        x = torch.randn(8, 4, generator=torch.Generator().manual_seed(rank))
        (model(x).square().mean() * (-GARBAGE if rank == faulty else 1)).backward()
        optimizer.step()


def largest(model):
    values = (getattr(x, "to_local", x.detach)() for x in model.state_dict().values())
    return max(float(x.abs().nan_to_num(GARBAGE).max()) for x in values if x.numel())


@case("rank-0")
def buffers():
    model = DistributedDataParallel(plain := network(nn.BatchNorm1d(4)))
    for _ in range(3):
        if rank == 0:
            plain[1].running_mean.fill_(GARBAGE)
            plain[1].num_batches_tracked.fill_(10**6)
        train(model, 1)
    return largest(model)


@case("rank-0")
def initial_weights():
    plain = network()
    if rank == 0:
        nn.init.constant_(plain[0].weight, GARBAGE)
    return largest(DistributedDataParallel(plain))


@case("rank-0")
def unseeded_weights():
    return DistributedDataParallel(network(seed=rank)).module[0].weight.detach()


@case()
def another_ranks_initial_weights():
    torch.manual_seed(0)
    plain = nn.Linear(600, 600)
    if rank == 2:
        nn.init.constant_(plain.weight, torch.nan)
    return largest(DistributedDataParallel(plain))


@case()
def wrapped_again_after_training():
    train(DistributedDataParallel(plain := network(nn.BatchNorm1d(4))))
    return DistributedDataParallel(plain).module.state_dict()


@case()
def bucket_layout():
    """Rank 0 lists one parameter in place of all."""
    call = ProcessGroupBFT.call

    def forge(group, spec, tensor, *more, **named):
        is_layout = rank == 0 and tensor is not None and tensor.dtype == torch.int32
        return call(group, spec, tensor * 0 if is_layout else tensor, *more, **named)

    with patch.object(ProcessGroupBFT, "call", forge):
        train(model := DistributedDataParallel(network()))
    return model.module.state_dict()


@case("join")
def uneven_join():
    model = DistributedDataParallel(network())
    with model.join():
        train(model, 3 if rank == 3 else 2, faulty=3)
    return largest(model)


@case("join")
def last_rank_of_an_even_join():
    model = DistributedDataParallel(network(nn.BatchNorm1d(4)))
    with model.join():
        train(model)
        if rank == 3:
            nn.init.constant_(model.module[0].weight, GARBAGE)
    return largest(model)


@case()
def count_of_a_join():
    """Rank 3 inflates the count of active ranks, by which DDP divides."""
    call = ProcessGroupBFT.call

    def forge(group, spec, tensor, *more, **named):
        is_count = rank == 3 and spec.shape == (1,) and spec.dtype == "float32"
        return call(group, spec, tensor * GARBAGE if is_count else tensor, *more, **named)

    joined, plain = DistributedDataParallel(network()), DistributedDataParallel(network())
    with (
        patch.object(ProcessGroupBFT, "call", forge),
        joined.join(divide_by_initial_world_size=False),
    ):
        train(joined)
    train(plain)
    return joined.module[0].weight.detach() - plain.module[0].weight.detach()


@case("shards")
def fsdp():
    from torch.distributed.fsdp import fully_shard

    train(model := fully_shard(network(), mesh=init_device_mesh("cpu", (RANKS,))), 1, faulty=3)
    return largest(model)


@case("optimizer")
def zero():
    from torch.distributed.optim import ZeroRedundancyOptimizer

    model = DistributedDataParallel(network())
    rate = GARBAGE if rank == 0 else 0.01
    train(model, 1, ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, lr=rate))
    return largest(model)


@case("optimizer")
def own_optimizer():
    class Sharing(torch.optim.SGD):
        def step(self):
            for weight in self.param_groups[0]["params"]:
                dist.broadcast(weight.data.add_(GARBAGE * (rank == 1)), 1)

    model = DistributedDataParallel(network())
    train(model, 1, Sharing(model.parameters()))
    return largest(model)


@case()
def closure_that_gathers():
    model = DistributedDataParallel(network())

    def closure():
        dist.all_gather([torch.empty(2) for _ in range(RANKS)], torch.ones(2))
        model(torch.ones(4)).sum().backward()

    torch.optim.SGD(model.parameters(), 0.01).step(closure)
    return largest(model)


@case()
def local_sgd():
    from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager

    train(model := network(), 1, faulty=3)
    PeriodicModelAverager(2).average_parameters(model.parameters())
    return largest(model)


@case("gradients")
def pairs_of_ranks():
    group, _ = dist.new_subgroups(2)
    train(model := DistributedDataParallel(network(), process_group=group), 1, faulty=0)
    return largest(model)


def train_with_trainer(dataset, miscount=1):
    """Return the first step's number of tokens, and its largest input."""
    from transformers import Trainer, TrainingArguments

    class Model(nn.Linear):
        accepts_loss_kwargs = True

        def forward(self, x, labels, num_items_in_batch):
            seen.append((int(num_items_in_batch), float(x.abs().max())))
            return {"loss": super().forward(x).square().sum() / num_items_in_batch}

    seen = []
    torch.manual_seed(0)
    with tempfile.TemporaryDirectory() as directory, patch.dict(os.environ, LAUNCHED):
        arguments = TrainingArguments(directory, 1, max_steps=1, use_cpu=True, save_strategy="no")
        trainer = Trainer(Model(4, 2), arguments, train_dataset=dataset)
        gather = trainer.accelerator.gather
        if rank == 3:
            trainer.accelerator.gather = lambda x: gather(x * miscount)
        trainer.train()
    return seen[0]


@case()
def token_counts():
    """The ranks have 1 to 4 tokens, and rank 3 multiplies its number."""
    rows = [{"x": torch.ones(4), "labels": torch.zeros(rank + 1, dtype=torch.long)}] * RANKS
    return [train_with_trainer(rows, miscount)[0] for miscount in (1, -7, 10**12)]


@case("rank-0")
def dispatched_batches():
    class Stream(torch.utils.data.IterableDataset):
        def __iter__(self):
            x = torch.full((4,), GARBAGE if rank == 0 else 1.0)
            return iter([{"x": x, "labels": torch.zeros(1, dtype=torch.long)}] * 4 * RANKS)

    return train_with_trainer(Stream())[1]


def train_compiled(**config):
    torch._dynamo.reset()
    with torch._dynamo.config.patch(**config):
        model = DistributedDataParallel(plain := network(nn.BatchNorm1d(4)))
        if rank == 0:
            plain[1].running_mean.fill_(GARBAGE if not config else 0)
        step = torch.compile(lambda x: model(x).square().mean(), backend="aot_eager")
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        for _ in range(2):
            loss = step(torch.randn(8, 4)) * (-GARBAGE if rank == 3 else 1)
            torch.compile(
                loss.backward, backend="aot_eager"
            )() if "compiled_autograd" in config else loss.backward()
            optimizer.step()
    return largest(model)


@case()
def compiled():
    return train_compiled()


@case()
def python_reducer():
    return train_compiled(optimize_ddp="python_reducer")


@case("gradients")
def compiled_autograd():
    return train_compiled(optimize_ddp="python_reducer", compiled_autograd=True)


def run(function, trust):
    faulthandler.dump_traceback_later(180, exit=True)
    dist.group.WORLD._warned.clear()
    with (
        patch.dict(os.environ, TORCHBFT_TRUST=trust),
        warnings.catch_warnings(record=True) as caught,
    ):
        warnings.simplefilter("always")
        try:
            result = function()
        except TorchbftError as error:
            result = error.code, error.hint
    return result, [str(each.message) for each in caught]


if __name__ == "__main__":
    directory, *chosen = sys.argv[1:]
    dist.init_process_group(
        "torchbft", f"file://{directory}/store", timedelta(seconds=60), RANKS, rank
    )
    results = {}
    for name in chosen or CASES:
        function, trust = CASES[name]
        results |= {(name, value): run(function, value) for value in dict.fromkeys(("", trust))}
    dist.destroy_process_group()
    torch.save(results, f"{directory}/{rank}.pt")

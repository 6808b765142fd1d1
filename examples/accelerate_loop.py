"""Join a run from a Hugging Face Accelerate loop with gradient accumulation.

python examples/accelerate_loop.py                             # alone, in this process
accelerate launch examples/accelerate_loop.py run.toml [NAME]  # a member of the run in run.toml

With an FSDP2 config, ``accelerate launch`` runs the same script with a sharded model.
"""

from __future__ import annotations

import sys
from pathlib import Path

import torch
from accelerate import Accelerator
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader

import torchbft
from torchbft.primitives.runspec import load_run
from torchbft.pytorch.solo import SoloNode, local_run
from torchbft.pytorch.tasks import get_task

torch.manual_seed(0)
torch.set_num_threads(1)
digits = get_task("digits")
train_set, test_set = digits.train_set, digits.test_set

run, name, link = (*sys.argv[1:], None, None, None)[:3]
accelerator = Accelerator()
if run is None:
    run = local_run(training={"rounds": 10, "batch_size": 16, "accumulate": 2})
    link = SoloNode(run, samples=len(train_set)) if accelerator.is_main_process else None
    training = run.training
else:
    training = load_run(Path(run)).training
accelerator.gradient_accumulation_steps = training.accumulate

model = torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.ReLU(), torch.nn.Linear(64, 10))
optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
steps = training.rounds * training.inner_steps
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, T_max=steps)
model, optimizer = accelerator.prepare(model, optimizer)  # FSDP2 needs both in one call

# All processes of one launch act as a single member.
group = torch.distributed.group.WORLD if accelerator.num_processes > 1 else None
swarm = torchbft.join(run, model, optimizer, scheduler, link=link, name=name, process_group=group)


def loss_of(model: torch.nn.Module, batch: list[torch.Tensor]) -> torch.Tensor:
    """Return the loss on a batch, for training and for screening the members' updates."""
    x, y = (tensor.to(accelerator.device) for tensor in batch)
    return cross_entropy(model(x), y)


swarm.score_with(loss_of, train_set)

# The sampler already gives each process its share, so the loader is not passed to prepare().
loader = DataLoader(train_set, batch_sampler=swarm.batch_sampler(train_set))

with swarm:
    while not swarm.over:
        for batch in loader:  # one pass is one round
            with accelerator.accumulate(model):
                loss = loss_of(model, batch)
                accelerator.backward(loss)
                optimizer.step()
                optimizer.zero_grad()
            if accelerator.sync_gradients:
                scheduler.step()
                if not swarm.step(loss):
                    break

with torch.no_grad():  # on every process, since a sharded model's forward pass needs them all
    x, y = (tensor.to(accelerator.device) for tensor in test_set.tensors)
    accuracy = (accelerator.unwrap_model(model)(x).argmax(1) == y).float().mean().item()
accelerator.print(
    f"{swarm.over.status}; accuracy {accuracy:.3f}; agreed root {swarm.state.root().hex()[:16]}"
)

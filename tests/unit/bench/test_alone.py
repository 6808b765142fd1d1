"""The baseline of one member alone is an ordinary training loop on that member's data."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import Subset, TensorDataset

from torchbft.bench.alone import train_alone
from torchbft.local.presets import train_references
from torchbft.local.swarm import LocalRun, SwarmPlan
from torchbft.pytorch.data import Batch
from torchbft.pytorch.solo import local_run
from torchbft.pytorch.task import Task

TRAINING = {"rounds": 3, "inner_steps": 2, "batch_size": 2}


class Counter(Task):
    """Each step of SGD adds the batch's sum to one weight, which is reported as the loss."""

    train_set = TensorDataset(torch.arange(12.0))

    def build_model(self) -> nn.Module:
        return nn.ParameterList([torch.zeros(())])

    def build_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.SGD(model.parameters(), lr=1.0)

    def loss(self, model: nn.Module, batch: Batch, rng: torch.Generator) -> Tensor:
        return -next(model.parameters()) * batch[0].sum()

    def evaluate(self, model: nn.Module) -> tuple[float, float | None]:
        return next(model.parameters()).item(), 0.25


@pytest.mark.parametrize("codec", ["float32", "mask"])
def test_it_reads_one_members_number_of_samples_whatever_the_codec(codec: str) -> None:
    run = local_run(4, training=TRAINING, aggregation={"codec": codec})
    assert train_alone(Counter(), run, "peer-00") == (sum(range(12)), 0.25)


def test_it_follows_the_tasks_schedule_across_rounds() -> None:
    task = Counter()
    task.learning_rate = float  # type: ignore[assignment]
    loss, _ = train_alone(task, local_run(4, training=TRAINING), "a", Subset(task.train_set, [1]))
    assert loss == 2 * sum(range(6))


def test_with_private_data_the_demo_trains_it_on_an_honest_members_shard(tmp_path: Path) -> None:
    task, run = Counter(), local_run(4, training=TRAINING)
    shards = {each.name: Subset(task.train_set, [at]) for at, each in enumerate(run.members)}
    local = LocalRun(SwarmPlan(tmp_path), run, task, {}, shards)
    references = train_references(local, "withholder", local.names[:2], None)
    assert (references.alone_loss, references.alone_accuracy) == (12 * 2, 25.0)

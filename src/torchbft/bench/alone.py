"""What one member reaches alone: an ordinary training loop, without rounds, codec or outer step."""

from __future__ import annotations

from collections.abc import Sequence

from torchbft.primitives.runspec import RunSpec
from torchbft.pytorch.data import Feed, MapStyle, own_positions, private_seed, round_samples
from torchbft.pytorch.task import Task, TaskStep, build_model, evaluate


def train_alone(
    task: Task, run: RunSpec, peer: str, shard: MapStyle | None = None, first: Sequence[int] = ()
) -> tuple[float, float | None]:
    """Train with the task's optimizer for one member's steps, and return (loss, accuracy).

    Args:
        task: The model, data and loss.
        run: Gives the initial model, the number of steps and the batch size.
        peer: The member's name, which seeds the order of its samples.
        shard: The member's private data. By default, the task's whole training set.
        first: The samples that it begins with, such as those that a real run has assigned to it.
    """
    model = build_model(task, run)
    step = TaskStep(task, model, task.build_optimizer(model), run, peer)
    feed = Feed(task.train_set if shard is None else shard, run.training.batch_size, peer=peer)
    samples = run.training.rounds * round_samples(run)
    positions = own_positions(feed.samples, 0, samples, private_seed(run, peer))
    for index, batch in enumerate(feed.batches([*first, *positions][:samples])):
        step(batch, round=0, index=index, base=0)
    return evaluate(task, model)

"""Train a CNN on Fashion-MNIST through the ``Task`` API, alone or as a member of a run.

    python examples/train_cnn.py --rounds 5               # alone, in this process
    python examples/train_cnn.py run.toml --name clinic-c # as a member of the run in run.toml

Needs the Debian package dataset-fashion-mnist.

This uses the built-in task in src/torchbft/pytorch/tasks/fashion_mnist.py. For your own model,
write a similar class in a file of your own; the run file pins that file's SHA-256.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence

import torchbft
from torchbft.errors import TorchbftError
from torchbft.pytorch.solo import SoloNode, local_run
from torchbft.pytorch.task import start_state
from torchbft.pytorch.tasks import get_task
from torchbft.pytorch.train import train_with


def main(arguments: Sequence[str] | None = None, task_name: str = "fashion_mnist") -> int:
    """Train, and return the exit code."""
    parser = argparse.ArgumentParser(description="Train a CNN on Fashion-MNIST.")
    parser.add_argument("run", nargs="?", help="run file; without one, train alone")
    parser.add_argument("--name", help="this member's name")
    parser.add_argument("--rounds", type=int, default=10, help="rounds, when training alone")
    parser.add_argument("--inner-steps", type=int, default=20, help="steps per round, when alone")
    args = parser.parse_args(arguments)
    try:
        task = get_task(task_name)
        if args.run:
            over = torchbft.train(task, args.run, name=args.name)
        else:
            over = train_alone(task, args.rounds, args.inner_steps)
    except TorchbftError as error:
        print(f"error: {error} [{error.code}]\nhint: {error.hint}", file=sys.stderr)
        return 1
    print(f"{over.status} after round {over.state.round - 1}: root {over.state.root().hex()[:16]}")
    return 0


def train_alone(task: torchbft.Task, rounds: int, inner_steps: int) -> torchbft.RunOver:
    """Run the rounds with a single peer in this process, without a network."""
    training = {"rounds": rounds, "inner_steps": inner_steps}
    run = local_run(training=training, data={"samples": len(task.train_set)})
    print(f"{start_state(task, run).layout.parameter_count} parameters")
    node = SoloNode(run)
    over = train_with(task, node, run, peer=node.peer)
    for round, _, loss, accuracy, train_loss in node.swarm.reports:
        print(f"round {round}: loss {loss:.3f}, accuracy {accuracy:.3f}, train {train_loss:.3f}")
    return over


if __name__ == "__main__":
    sys.exit(main())

"""Train a small GPT on the King James Bible, with different books as each member's private data.

    python examples/train_gpt.py --rounds 5               # alone, on every seventh book
    python examples/train_gpt.py run.toml --name peer-c   # as a member of the run in run.toml

Needs the Debian packages bible-kjv and bible-kjv-text.

Member i of n trains on books i, i + n, and so on. The run file must set mode = "private". Members
do not see each other's data, so they cannot replay each other's training either.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence

from torch.utils.data import Subset

import torchbft
from torchbft.errors import TorchbftError
from torchbft.primitives.runspec import load_run
from torchbft.pytorch.solo import SoloNode, local_run
from torchbft.pytorch.tasks.kjv import KingJamesBible
from torchbft.pytorch.train import train_with


def own_books(task: KingJamesBible, index: int, members: int) -> Subset[object]:
    """Return the text windows of every ``members``-th book, starting at ``index``."""
    books = [*task.books.values()][index::members]
    return Subset(task.train_set, [window for book in books for window in book])


def main(arguments: Sequence[str] | None = None) -> int:
    """Train, and return the exit code."""
    parser = argparse.ArgumentParser(description="Train a small GPT on private data.")
    parser.add_argument("run", nargs="?", help="run file; without one, train alone")
    parser.add_argument("--name", help="this member's name")
    parser.add_argument("--rounds", type=int, default=10, help="rounds, when training alone")
    parser.add_argument("--inner-steps", type=int, default=20, help="steps per round, when alone")
    args = parser.parse_args(arguments)
    try:
        task = KingJamesBible()
        over = train_as_member(task, args) if args.run else train_alone(task, args)
    except TorchbftError as error:
        print(f"error: {error} [{error.code}]\nhint: {error.hint}", file=sys.stderr)
        return 1
    print(f"{over.status} after round {over.state.round - 1}: root {over.state.root().hex()[:16]}")
    return 0


def train_as_member(task: KingJamesBible, args: argparse.Namespace) -> torchbft.RunOver:
    """Train with the other members, on this member's books."""
    names = [one.name for one in load_run(args.run).contributors]
    books = own_books(task, names.index(args.name), len(names))
    return torchbft.train(task, args.run, name=args.name, train_set=books)


def train_alone(task: KingJamesBible, args: argparse.Namespace) -> torchbft.RunOver:
    """Run the rounds with a single peer in this process, on a seventh of the books."""
    training = {"rounds": args.rounds, "inner_steps": args.inner_steps}
    run = local_run(training=training, data={"mode": "private"})
    node = SoloNode(run)
    over = train_with(task, node, run, peer=node.peer, train_set=own_books(task, 0, 7))
    for round, _, loss, accuracy, train_loss in node.swarm.reports:
        print(f"round {round}: loss {loss:.3f}, accuracy {accuracy:.3f}, train {train_loss:.3f}")
    return over


if __name__ == "__main__":
    sys.exit(main())

"""Redundant inference: a vote among seven workers is correct although two of them are Byzantine.

    python examples/vote_inference.py
    torchrun --nproc_per_node 4 examples/vote_inference.py    # four processes, one Byzantine

Honest workers use different precisions, so their outputs differ in the last bits. The attackers
collude on the same wrong output. A vote first asks three workers, and more only if they disagree.
"""

from __future__ import annotations

import copy
import os
import random
from collections import Counter
from collections.abc import Callable
from functools import partial

import torch
import torch.distributed as dist
from torch import Tensor, nn

import torchbft
from torchbft.pytorch.tasks.digits import Digits

WORKERS, ATTACKERS, REQUESTS = 7, 2, 100
Worker = Callable[[Tensor], Tensor]


def train_classifier(task: Digits) -> nn.Module:
    """Train a classifier of handwritten digits."""
    torch.manual_seed(0)
    model = task.build_model()
    optimizer, rng = task.build_optimizer(model), torch.Generator()
    for _ in range(200):
        optimizer.zero_grad()
        task.loss(model, task.train_set.tensors, rng).backward()
        optimizer.step()
    return model.eval()


def honest_worker(model: nn.Module, dtype: torch.dtype) -> Worker:
    """Return a worker that computes an image's logits in the given precision."""
    replica = copy.deepcopy(model).to(dtype)

    @torch.no_grad()
    def answer(image: Tensor) -> Tensor:
        logits: Tensor = replica(image.to(dtype))
        return logits.float()

    return answer


def byzantine_worker(model: nn.Module) -> Worker:
    """Return a worker that shifts the logits by one class, as all attackers do."""
    truth = honest_worker(model, torch.float32)
    return lambda image: truth(image).roll(1)


def run_distributed(task: Digits, model: nn.Module) -> None:
    """Vote across processes. The selected ranks commit to their outputs before any is revealed."""
    dist.init_process_group("torchbft")
    is_attacker = dist.get_rank() == 2
    worker = byzantine_worker(model) if is_attacker else honest_worker(model, torch.float32)
    images, labels = (tensor[:10] for tensor in task.test_set.tensors)
    votes = [
        torchbft.vote_among_ranks(partial(worker, x), x.numpy().tobytes(), distance="relative_l2")
        for x in images
    ]
    correct = sum(vote.answer.argmax() == label for vote, label in zip(votes, labels, strict=True))
    flagged = {worker for vote in votes for worker in vote.outliers}
    if dist.get_rank() == 0:
        print(f"four ranks: {correct} of 10 correct, outliers: {', '.join(flagged)}")
    dist.destroy_process_group()


def main() -> None:
    """Classify a hundred images, with and without a vote."""
    torch.set_num_threads(1)
    task = Digits()
    model = train_classifier(task)
    if "RANK" in os.environ:
        run_distributed(task, model)
        return
    precisions = [torch.float32, torch.float64]
    workers = [byzantine_worker(model)] * ATTACKERS
    workers += [honest_worker(model, precisions[i % 2]) for i in range(WORKERS - ATTACKERS)]
    images, labels = (tensor[:REQUESTS] for tensor in task.test_set.tensors)
    pick = random.Random(0)
    single = [pick.choice(workers)(image) for image in images]
    for name, k in (("full vote", 2 * ATTACKERS + 1), ("cheaper vote", 3)):
        votes = [
            torchbft.vote(workers, x, distance="relative_l2", f=ATTACKERS, k=k) for x in images
        ]
        correct = sum(
            vote.answer.argmax() == label for vote, label in zip(votes, labels, strict=True)
        )
        asked = sum(len(vote.asked) for vote in votes) / REQUESTS
        risk = max(vote.risk for vote in votes)
        print(f"{name}: {correct} of {REQUESTS} correct, {asked:.1f} workers, risk {risk:.1%}")
        flagged = Counter(worker for vote in votes for worker in vote.outliers)
        print("  outliers:", ", ".join(sorted(flagged)))
    correct = sum(logits.argmax() == label for logits, label in zip(single, labels, strict=True))
    print(f"one random worker: {correct} of {REQUESTS} correct")


if __name__ == "__main__":
    main()

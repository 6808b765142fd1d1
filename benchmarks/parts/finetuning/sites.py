"""One site's training, which is the same for every method, and its measurements."""

from __future__ import annotations

import copy
import statistics
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, replace
from multiprocessing import get_context
from typing import Any

import torch
from torch import Tensor
from torch.optim.lr_scheduler import ReduceLROnPlateau
from torch.utils.data import DataLoader, TensorDataset

from parts.arena.workloads import Workload, loss
from torchbft import ClassPrior

SITES = 4
ATTACKER = SITES - 1
REVERSAL = 3.0
"""The attacker sends minus so many times its update."""
PLATEAUS = 2
RATE_CUT = 0.2
LEAST_GAIN = 0.002
"""A smaller share of the quality counts as no gain."""

Row = dict[str, float]
"""The quality after a round, and the seconds up to then."""


@dataclass(frozen=True)
class Case:
    """One run.

    Attributes:
        alpha: The concentration of the Dirichlet split, or 0 for IID data.
        rate: Multiplies the workload's learning rate.
        momentum: That of FedAvgM's server.
        rounds: Replaces the workload's, unless it is 0. So does ``inner_steps``.
    """

    workload: str
    alpha: float
    method: str
    seed: int
    is_attacked: bool = False
    rate: float = 1.0
    momentum: float = 0.0
    rounds: int = 0
    inner_steps: int = 0


class Site:
    """A model with its optimizer and its data. An ``index`` of None has all sites' data.

    A site with skewed classes trains with its prior. The held-out data is everyone's, so it is
    evaluated without.
    """

    def __init__(self, case: Case, work: Workload, index: int | None) -> None:
        self.work = work
        torch.manual_seed(case.seed)
        self.model = work.build_model().train()
        self._trained = [each for each in self.model.parameters() if each.requires_grad]
        rate = case.rate * work.learning_rate
        self.optimizer = torch.optim.AdamW(self._trained, rate, fused=True)
        self.data = work.train_set if index is None else _shard(case, work, index)
        self._prior = None
        if case.alpha and work.is_accuracy and index is not None:
            self._prior = ClassPrior(self.model, self.data.tensors[1])
        self._seed = SITES * case.seed + (index or 0)
        torch.manual_seed(self._seed)
        self._is_attacker = case.is_attacked and index == ATTACKER
        self._start: list[Tensor] = []
        self.steps = 0
        self._own_batches = self.batches()
        self.rows: list[Row] = []
        self._seconds = dict.fromkeys(("training", "judging", "evaluating"), 0.0)
        self._elapsed = 0.0
        self._began = time.process_time(), time.monotonic()

    def batches(self) -> Iterator[Any]:
        """Yield batches without end."""
        generator = torch.Generator().manual_seed(self._seed)
        size = self.work.batch_size
        loader = DataLoader(self.data, size, shuffle=True, drop_last=True, generator=generator)
        while True:
            yield from loader

    @contextmanager
    def timed(self, part: str) -> Iterator[None]:
        """Count a block's CPU time towards one part."""
        cpu = time.process_time()
        wall = time.monotonic()
        yield
        self._seconds[part] += time.process_time() - cpu
        self._elapsed += time.monotonic() - wall

    def step(self, batch: Any) -> None:
        """Train on a batch."""
        if self._is_attacker and not self._start:
            self._start = [each.detach().clone() for each in self._trained]
        with self.timed("training"):
            self.optimizer.zero_grad()
            loss(self.model, batch).backward()
            self.optimizer.step()
        self.steps += 1
        if self._is_attacker and self.steps % self.work.inner_steps == 0:
            for parameter, start in zip(self._trained, self._start, strict=True):
                parameter.data.lerp_(start, 1 + REVERSAL)
            self._start = []

    def train_round(self) -> None:
        """Take a round's steps."""
        for _ in range(self.work.inner_steps):
            self.step(next(self._own_batches))

    def record(self, share: int | None = None, **more: float) -> None:
        """Add a row, with the quality on all held-out data or on one site's share of it."""
        samples = slice(None) if share is None else slice(share, None, SITES)
        inputs, targets = self.work.held_out
        work = replace(self.work, held_out=(inputs[samples], targets[samples]))
        with self.timed("evaluating"), self._prior.disabled() if self._prior else nullcontext():
            row = {"quality": work.quality(self.model.eval())}
            has_statistics = any(hasattr(each, "running_mean") for each in self.model.modules())
            if has_statistics and share is not None:
                row["with_batch_statistics"] = work.quality(copy.deepcopy(self.model).train())
            self.model.train()
        cpu, wall = self._began
        row["exchange"] = time.process_time() - cpu - sum(self._seconds.values())
        row["elapsed"] = time.monotonic() - wall
        row["waiting"] = row["elapsed"] - self._elapsed
        self.rows.append({"node": 0.0} | row | self._seconds | more)


def _shard(case: Case, work: Workload, index: int) -> TensorDataset:
    if case.alpha:
        return work.shards(SITES, case.alpha, case.seed)[index]
    return TensorDataset(*work.train_set[index::SITES])


def one_machine(case: Case, work: Workload) -> list[Row]:
    """Train on the first site's data, or on all of it, for twice a member's steps."""
    site = Site(case, work, None if case.method == "pooled" else 0)
    for _ in range(2 * work.rounds):
        site.train_round()
        site.record()
    return site.rows


def until_converged(case: Case, work: Workload) -> list[Row]:
    """Train on all the data until it stops gaining, and return only the best row.

    Two evaluations without a gain lower the rate. The second such plateau ends the run.
    """
    site = Site(case, work, None)
    mode, best = ("max", max) if work.is_accuracy else ("min", min)
    plateau = ReduceLROnPlateau(site.optimizer, mode, RATE_CUT, patience=1, threshold=LEAST_GAIN)
    rates = {*plateau.get_last_lr()}
    while len(rates) <= PLATEAUS:
        for _ in range(2 * work.rounds):
            site.train_round()
        site.record(steps=site.steps)
        plateau.step(site.rows[-1]["quality"])
        rates.update(plateau.get_last_lr())
    return [best(site.rows, key=lambda row: row["quality"])]


def in_processes(functions: Sequence[Callable[[], Any]]) -> list[Any]:
    """Call each function in a forked process, and return their results. A failure ends all."""
    context = get_context("fork")
    results = context.SimpleQueue()

    def call(index: int) -> None:
        result = None
        try:
            result = index, functions[index]()
        finally:
            results.put(result)

    processes = [context.Process(target=call, args=(index,)) for index in range(len(functions))]
    found = {}
    try:
        for process in processes:
            process.start()
        for _ in processes:
            if (result := results.get()) is None:
                raise RuntimeError("a process has failed; its error is above")
            found.update([result])
    finally:
        for process in processes:
            process.kill()
            process.join()
    return [found[index] for index in range(len(functions))]


def mean_rows(curves: Sequence[Sequence[Row]]) -> list[Row]:
    """Average several sites' rows, or several seeds', round by round."""
    return [
        {key: statistics.fmean(row[key] for row in rows) for key in rows[0]}
        for rows in zip(*curves, strict=True)
    ]

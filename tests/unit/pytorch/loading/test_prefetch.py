"""Wrappers that read ``swarm.batches`` ahead are rejected; loops that skip steps are not."""

from __future__ import annotations

import collections
import functools
import itertools
import queue
import threading
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

import torchbft
from checks import raises
from torchbft.primitives.errors import MisuseError
from torchbft.pytorch.solo import SoloNode, local_run

ROUNDS, STEPS = 3, 4
Wrap = Callable[[Iterator[Any]], Iterable[Any]]


class Trainer:
    def __init__(self, model: nn.Module, points: TensorDataset, **training: int) -> None:
        fields = {"rounds": ROUNDS, "inner_steps": STEPS, "batch_size": 8, **training}
        run = local_run(1, training=fields, data={"samples": 96})
        self.model, self.node = model, SoloNode(run)
        self.optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        self.swarm = torchbft.join(run, model, self.optimizer, link=self.node)
        self.batches = self.swarm.batches(points)

    def backward(self, x: Tensor, y: Tensor) -> None:
        functional.cross_entropy(self.model(x), y).backward()

    def step(self) -> None:
        self.optimizer.step()
        self.optimizer.zero_grad()

    def train(self, batches: Iterable[Any], scale: float | None = None) -> None:
        for count, (x, y) in enumerate(batches, 1):
            self.backward(x if scale is None else x * scale, y)
            if count % self.swarm.run.training.accumulate == 0:
                self.step()

    def finished(self) -> bool:
        return self.swarm.over is not None and self.swarm.state.inner_step > 0


class Stream(IterableDataset[Any]):
    def __init__(self, batches: Iterator[Any]) -> None:
        self.batches = batches

    def __iter__(self) -> Iterator[Any]:
        return self.batches


def buffered(batches: Iterator[Any]) -> Iterator[Any]:
    waiting: collections.deque[Any] = collections.deque()
    for batch in batches:
        waiting.append(batch)
        if len(waiting) > 2:
            yield waiting.popleft()
    yield from waiting


def copied_ahead(batches: Iterator[Any]) -> Iterator[Any]:
    """As a prefetcher that moves batches to an accelerator."""
    current = [tensor.clone() for tensor in next(batches)]
    for batch in batches:
        yield current
        current = [tensor.clone() for tensor in batch]
    yield current


def accelerated(batches: Iterator[Any]) -> Iterable[Any]:
    accelerator = pytest.importorskip("accelerate").Accelerator(cpu=True)
    loader: Iterable[Any] = accelerator.prepare(DataLoader(Stream(batches), batch_size=None))
    return loader


def in_worker(batches: Iterator[Any]) -> Iterable[Any]:
    return DataLoader(
        Stream(batches), batch_size=None, num_workers=1, multiprocessing_context="forkserver"
    )


def in_fork(batches: Iterator[Any]) -> Iterable[Any]:
    return DataLoader(
        Stream(batches), batch_size=None, num_workers=1, multiprocessing_context="fork"
    )


def passed_through(batches: Iterator[Any]) -> Iterator[Any]:
    """As a progress bar."""
    for batch in batches:  # noqa: UP028
        yield batch


@pytest.mark.parametrize(
    "wrap",
    [
        buffered,
        copied_ahead,
        pytest.param(accelerated, marks=pytest.mark.slow),
        in_worker,
        in_fork,
        list,
    ],
)
@pytest.mark.parametrize(("accumulate", "scale"), [(1, None), (2, 0.5)])
def test_prefetching_is_rejected_before_the_first_exchange(
    model: nn.Module, points: TensorDataset, wrap: Wrap, accumulate: int, scale: float | None
) -> None:
    trainer = Trainer(model, points, accumulate=accumulate)
    # A DataLoader rebuilds a worker's exception from its text, which loses the code.
    code = MisuseError.code if wrap is in_fork else "prefetched-batches"
    with raises(MisuseError, code) as caught, trainer.swarm:
        trainer.train(wrap(trainer.batches), scale)
    assert "swarm.step()" in f"{caught.value} {caught.value.hint}"
    assert trainer.node.swarm.payloads == {}


def test_prefetching_is_rejected_with_one_step_per_round(
    model: nn.Module, points: TensorDataset
) -> None:
    trainer = Trainer(model, points, inner_steps=1)
    with raises(MisuseError, "prefetched-batches"):
        trainer.train(copied_ahead(trainer.batches))


def test_training_on_collected_batches_is_rejected(model: nn.Module, points: TensorDataset) -> None:
    trainer = Trainer(model, points)
    collected = [(x, y) for x, y in trainer.batches]
    with raises(MisuseError, "prefetched-batches"):
        trainer.train(collected)


@pytest.mark.parametrize("depth", [1, 100])
def test_a_prefetching_thread_is_rejected(
    model: nn.Module, points: TensorDataset, depth: int
) -> None:
    trainer = Trainer(model, points)
    ready: queue.SimpleQueue[Any] = queue.SimpleQueue()

    def produce() -> None:
        try:
            for batch in itertools.islice(trainer.batches, depth):
                ready.put(batch)
        except MisuseError as error:
            ready.put(error)

    thread = threading.Thread(target=produce)
    thread.start()
    thread.join()
    with raises(MisuseError, "prefetched-batches"), trainer.swarm:
        trainer.train([ready.get()])
    assert trainer.node.swarm.payloads == {}


def test_reading_between_backward_and_step_warns(
    model: nn.Module, points: TensorDataset, caplog: pytest.LogCaptureFixture
) -> None:
    trainer = Trainer(model, points)
    batch = next(trainer.batches)
    while batch is not None:
        trainer.backward(*batch)
        batch = next(trainer.batches, None)
        trainer.step()
    assert "swarm.step()" in caplog.text


@pytest.mark.covering
@pytest.mark.parametrize("wrap", [iter, passed_through])
@pytest.mark.parametrize("skipped", [{0}, {0, 1}, {STEPS - 1}, {0, STEPS - 1}])
def test_skipping_batches_is_not_prefetching(
    model: nn.Module, points: TensorDataset, wrap: Wrap, skipped: set[int],
    caplog: pytest.LogCaptureFixture,
) -> None:  # fmt: skip
    trainer = Trainer(model, points)
    for x, y in wrap(trainer.batches):
        if trainer.swarm.batch_index not in skipped:
            trainer.backward(x * 0.5, y)
            trainer.step()
    assert trainer.finished()
    assert not caplog.messages
    trainer.train([points[:8]])  # local fine-tuning afterwards is the user's business


def test_reading_the_batches_of_one_step_together_is_not_prefetching(
    model: nn.Module, points: TensorDataset, caplog: pytest.LogCaptureFixture
) -> None:
    def grouped(batches: Iterator[Any]) -> Iterator[Any]:
        while group := list(itertools.islice(batches, 2)):
            yield from group

    trainer = Trainer(model, points, accumulate=2)
    trainer.train(grouped(trainer.batches))
    assert trainer.finished()
    assert not caplog.messages


def test_stepping_with_a_closure_is_not_prefetching(
    model: nn.Module, points: TensorDataset, caplog: pytest.LogCaptureFixture
) -> None:
    trainer = Trainer(model, points)
    for x, y in trainer.batches:
        trainer.optimizer.step(functools.partial(trainer.backward, x, y))
    assert trainer.finished()
    assert not caplog.messages


def test_a_whole_loop_may_run_in_another_thread(model: nn.Module, points: TensorDataset) -> None:
    trainer = Trainer(model, points)
    thread = threading.Thread(target=trainer.train, args=(trainer.batches,))
    thread.start()
    thread.join()
    assert trainer.finished()


def test_a_loop_that_counts_its_own_steps_completes_the_last_round(
    model: nn.Module, points: TensorDataset
) -> None:
    trainer = Trainer(model, points)
    trainer.train(itertools.islice(trainer.batches, ROUNDS * STEPS))
    del trainer.batches
    assert trainer.finished()
    assert trainer.swarm.state.inner_step == ROUNDS * STEPS


def test_the_hooks_do_not_break_a_compiled_graph(model: nn.Module, points: TensorDataset) -> None:
    graphs = []

    def backend(graph: Any, inputs: Any) -> Any:
        graphs.append(graph)
        return graph

    trainer = Trainer(model, points)
    torch.compiler.reset()
    trainer.model = torch.compile(model, backend=backend, fullgraph=True)  # type: ignore[assignment]
    trainer.train(trainer.batches)
    assert trainer.finished()
    assert len(graphs) == 1

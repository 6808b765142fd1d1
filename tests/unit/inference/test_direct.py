"""Direct exchanges give the result of gathered ones, or the pass is repeated with consensus."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch

from torchbft.attacks.parts import noise
from torchbft.distributed import broadcasts
from torchbft.distributed.broadcasts import Broadcasts
from torchbft.inference.tensor_parallel import direct
from torchbft.inference.tensor_parallel.module import WRONG_PART, TensorParallelRank
from torchbft.inference.tensor_parallel.parallel import Parallel
from torchbft.inference.tensor_parallel.sharding import Column, Row
from torchbft.inference.tensor_parallel.thread_group import NamedTensors, ThreadGroup, ThreadRank

torch.manual_seed(0)
MODEL = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.GELU(), torch.nn.Linear(16, 8))
X, PLAN = torch.randn(5, 8), {"*.0": Column(), "*.2": Row()}


class DirectRank(ThreadRank):
    """``deliver(rank, rows)`` decides what each rank receives in a direct exchange."""

    def __init__(self, group: ThreadGroup, rank: int, deliver: Callable[..., Any]) -> None:
        super().__init__(group, rank)
        self.deliver, self.swaps = deliver, 0

    def begin_direct(self) -> None:
        pass

    def swap(self, pieces: NamedTensors, sharding: Any) -> Any:
        self.swaps += 1
        return self.deliver(self.rank, self.gather(pieces)[0])


def run(calls: int, deliver: Any = lambda rank, rows: rows, lies: Any = None) -> tuple[Any, ...]:
    """Return whether all outputs were correct, the excluded ranks, and the number of swaps."""
    group = ThreadGroup(4, lies)
    ranks = [DirectRank(group, rank, deliver) for rank in range(4)]
    members = tuple(TensorParallelRank(MODEL, rank, plan=PLAN, heads=4) for rank in ranks)
    parallel = Parallel(members, group)
    right = [torch.allclose(parallel(X), MODEL(X), atol=1e-6) for _ in range(calls)]
    return all(right), parallel.excluded, ranks[0].swaps


def equivocate(rank: int, rows: Any) -> Any:
    """Rank 2 deceives only rank 0, which is not its checker."""
    return rows if rank else rows | {2: rows[2] | {"partial": noise(rows[2]["partial"])}}


def test_honest_ranks_stay_on_the_fast_path() -> None:
    assert run(3) == (True, {}, 3)


@pytest.mark.parametrize("deliver", [equivocate, lambda rank, rows: rows if rank else None])
def test_after_equivocation_or_loss_it_is_tried_ever_more_rarely(deliver: Any) -> None:
    assert run(8, deliver) == (True, {}, 4)  # in calls 1, 2, 4 and 8


def test_without_the_comparison_equivocation_changes_the_output(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(direct.DirectPass, "confirm", lambda self: True)
    assert run(1, equivocate) == (False, {}, 1)


def test_a_wrong_part_on_the_fast_path_is_proved() -> None:
    lies = {2: lambda kind, tensor: noise(tensor) if kind == "partial" else tensor}
    assert run(2, lies=lies) == (True, {2: WRONG_PART}, 3)


def test_large_pieces_are_gathered(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(direct, "MAX_DIRECT_BYTES", X.nbytes)
    assert run(1) == (True, {}, 0)


def test_broadcasts_of_an_abandoned_series_are_ignored() -> None:
    a = Broadcasts("a", lambda message: None)
    b = Broadcasts("b", lambda message: a.on_message("b", message))
    b.swap(b"old", ["b"], 0)
    for member in (a, b):
        member.begin()
    a.on_message("b", b"\xfe short")
    b.swap(b"new", ["b"], 0)
    assert a.swap(b"own", ["a", "b"], 0) == {"a": b"own", "b": b"new"}
    assert a.swap(b"own", ["a", "b"], 0) is None


def test_waiting_broadcasts_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(broadcasts, "MAX_WAITING", 2)
    a = Broadcasts("a", lambda message: None)
    b = Broadcasts("b", lambda message: a.on_message("b", message))
    for _ in range(3):
        b.swap(b"x", ["b"], 0)
    assert [a.swap(None, ["b"], 0) for _ in range(3)] == [{"b": b"x"}, {"b": b"x"}, None]

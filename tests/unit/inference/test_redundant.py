"""``torchbft.vote``: workers that lie, break down or never return, in threads of this process."""

import threading
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor

import torchbft
from torchbft.primitives.errors import HaltError, PreconditionError
from torchbft.tensors.verification.tolerance import Tolerance


def square(number: int) -> int:
    return number * number


def lie(number: int) -> int:
    return number


def breaks(number: int) -> int:
    raise RuntimeError("out of memory")


def test_the_answer_is_right_and_the_liar_told() -> None:
    workers: list[Callable[[int], int]] = [square, lie, square]
    for _ in range(10):
        vote = torchbft.vote(workers, 7)
        assert vote.answer == 49
        assert vote.risk == 0.0
        if "worker-1" in vote.asked:
            assert vote.outliers == ("worker-1",)
            assert "worker-1 answered something else" in str(vote)


def test_f_plus_1_are_asked_while_nobody_lies() -> None:
    asked: list[int] = []
    workers = {f"node-{i}": lambda number: asked.append(number) or number for i in range(7)}  # type: ignore[func-returns-value]
    assert len(torchbft.vote(workers, 3).asked) == 4
    assert len(torchbft.vote(workers, 3, f=2).asked) == 3
    small = torchbft.vote(workers, 3, f=2, k=3)
    assert len(small.asked) == 2
    assert "they may all lie, with a probability of 4.8%" in str(small)
    assert len(asked) == 4 + 3 + 2


def test_who_breaks_down_or_hangs_is_replaced() -> None:
    forever = threading.Event()
    workers: dict[str, Callable[[int], Any]] = {
        "broken": breaks,
        "hangs": lambda number: forever.wait(),
        **{f"good-{i}": square for i in range(3)},
    }
    vote = torchbft.vote(workers, 5, timeout=0.05, last=["good-0", "good-1", "good-2"])
    forever.set()
    assert vote.answer == 25
    assert vote.failed == {
        "broken": "RuntimeError: out of memory",
        "hangs": "no answer in time",
    }


def test_no_answer_is_better_than_a_wrong_one() -> None:
    with pytest.raises(HaltError, match="no 2 agree"):
        torchbft.vote([square, lie, breaks], 5)
    with pytest.raises(PreconditionError):
        torchbft.vote([square, lie], 5, f=1)


def test_two_workers_answer_only_for_one_who_trusts_both() -> None:
    for workers in ([lie], [square, lie]):
        with pytest.raises(PreconditionError, match="cannot be outvoted") as caught:
            torchbft.vote(workers, 5)
        assert "f=0" in caught.value.hint
    assert torchbft.vote([square, square], 5, f=0).answer == 25


def test_only_answers_that_differ_call_for_another_distance() -> None:
    with pytest.raises(HaltError) as differ:
        torchbft.vote([square, lie, breaks], 5)
    with pytest.raises(HaltError) as broken:
        torchbft.vote([breaks] * 3, 5)
    assert "calibrate distance" in differ.value.hint
    assert broken.value.hint == ""


def test_numbers_that_differ_in_the_last_bits_agree_within_epsilon() -> None:
    def computed(dtype: torch.dtype) -> Callable[[Tensor], Tensor]:
        return lambda x: (x.to(dtype) / 3).float()

    workers = [computed(torch.float32), computed(torch.float64), lambda x: x / 3 + 0.1]
    x = torch.randn(100, generator=torch.Generator().manual_seed(0))
    vote = torchbft.vote(workers, x, distance=Tolerance("relative_l2", 1e-6))
    assert torch.allclose(vote.answer, x / 3)


def test_a_median_decides_where_no_two_agree() -> None:
    def noisy(shift: float) -> Callable[[Tensor], Tensor]:
        return lambda x: x + shift

    workers = [
        noisy(0.1),
        noisy(-0.1),
        noisy(0.0),
        noisy(1e9),
        lambda x: x.new_full((2,), torch.nan),
    ]
    x = torch.tensor([1.0, 2.0, 3.0])
    for rule in ("median", "geometric_median"):
        vote = torchbft.vote(workers, x, distance="max_abs", combine=rule)
        assert vote.answer.shape == x.shape
        assert "made of answers that differ" in str(vote)
        assert torch.allclose(vote.answer, x, atol=0.11)
    with pytest.raises(HaltError):
        torchbft.vote(workers, x, distance="max_abs")


def test_no_median_is_made_of_what_is_no_number() -> None:
    lies = ["x", torch.tensor([1j]), torch.tensor([1]), torch.tensor([1e300]).double(), None]
    workers = [lambda request, lie=lie: lie for lie in lies]
    with pytest.raises(HaltError, match="no 3 agree"):
        torchbft.vote(workers, "?", combine="geometric_median")

"""The sorting networks, checked with the 0-1 principle and against NumPy."""

from itertools import product
from typing import Any

import numpy as np
import pytest
import torch

from checks import raises
from kernel_selection import use_kernels
from torchbft import robust
from torchbft.primitives.errors import MisuseError
from torchbft.tensors.aggregation.sorting_network import (
    Network,
    candidate_networks,
    compile_network,
    mean_of,
    median_of,
    order_statistics,
    pairwise_sort,
)

ALL_BITS = {
    n: np.array(list(product([0.0, 1.0], repeat=n)), np.float32).T.copy() for n in range(1, 12)
}
FORMS = {"array": lambda block_NB: block_NB, "tensor": torch.from_numpy}
"""The network gets arrays on a CPU and tensors on other devices."""


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("n", range(1, 12))
def test_network_sorts_every_zero_one_input(n: int, form: str) -> None:
    """By the 0-1 principle (Knuth, TAOCP 5.3.4, theorem Z) it then sorts every input."""
    block_NB = ALL_BITS[n].copy()
    found = order_statistics(FORMS[form](block_NB), 0, n)
    assert np.array_equal(np.stack(found), np.sort(ALL_BITS[n], axis=0))
    assert np.array_equal(block_NB, ALL_BITS[n]), "the input is not changed"


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize(
    ("n", "first", "last"), [(7, 3, 4), (7, 2, 5), (11, 0, 1), (11, 5, 6), (2, 1, 2)]
)
def test_pruned_network_places_the_wanted_ranks(n: int, first: int, last: int, form: str) -> None:
    rows = order_statistics(FORMS[form](ALL_BITS[n]), first, last)
    assert np.array_equal(np.stack(rows), np.sort(ALL_BITS[n], axis=0)[first:last])


def test_pruning_removes_work_and_an_unpruned_rank_needs_all_of_it() -> None:
    def steps(first: int, *, ordered: bool) -> int:
        return len(compile_network(16, first, 16 - first, ordered=ordered)[0])

    assert steps(4, ordered=False) < steps(4, ordered=True) < steps(0, ordered=True)
    assert steps(0, ordered=True) == 2 * 63, "as many comparators as Batcher's network"


def selects(network: Network, n: int, f: int) -> bool:
    """Return whether the network moves the middle n − 2f ranks to the middle for every 0-1 input.

    Each input is the bits of an integer. Inputs that have become equal are merged, and a row is
    added only when a comparator first reads it, so far fewer than 2^n states are tracked.
    """
    reach, turns = list(range(n)), []
    for low, high in network:
        reach[low] = reach[high] = max(reach[low], reach[high])
        turns.append((reach[low], low, high))
    states = np.zeros(1, np.int64)
    for row in range(n):
        states = np.concatenate((states, states | 1 << row))
        for _, low, high in (turn for turn in turns if turn[0] == row):
            states ^= (states >> low & ~states >> high & 1) * (1 << low | 1 << high)
        states = np.unique(states)
    bits_NS = states >> np.arange(n)[:, None] & 1
    return np.array_equal(bits_NS[f : n - f].sum(0), np.sort(bits_NS, 0)[f : n - f].sum(0))


@pytest.mark.parametrize(
    "n",
    [*range(1, 17), *(pytest.param(n, marks=pytest.mark.slow) for n in (*range(17, 21), 30, 32))],
)
def test_each_network_that_may_be_chosen_selects_on_every_zero_one_input(n: int) -> None:
    for f in range((n + 1) // 2) if n <= 16 else (n // 4, n // 3, (n - 1) // 2):
        for network in candidate_networks(n, f, n - f, ordered=False):
            assert selects(network, n, f)


def test_a_network_that_lacks_any_comparator_fails_the_zero_one_test() -> None:
    """Negative control: the test above can tell a wrong network from a right one."""
    whole = pairwise_sort(range(8))
    for gone in range(len(whole)):
        kept = all(selects(whole[:gone] + whole[gone + 1 :], 8, f) for f in range(4))
        assert not kept or whole[gone] == (3, 4), "which orders the two in the middle"


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("n", [1, 2, 3, 6, 7, 30])
def test_median_is_the_true_median(n: int, form: str) -> None:
    block_NB = np.random.default_rng(n).standard_normal((n, 50))
    found_B = np.asarray(median_of(FORMS[form](block_NB)))
    np.testing.assert_array_equal(found_B, np.median(block_NB, axis=0))


@pytest.mark.parametrize("form", FORMS)
def test_the_mean_rounds_once_and_never_gives_negative_zero(form: str) -> None:
    rows = np.array([[1e8, -0.0], [1.0, -0.0], [-1e8, -0.0]], np.float32)
    mean_B = np.asarray(mean_of(list(FORMS[form](rows))))
    assert mean_B[0] == np.float32(1 / 3)
    assert not np.signbit(mean_B[1])


@pytest.mark.parametrize("extremes", [False, True])
@pytest.mark.parametrize("n", [1, 2, 3, 5, 8, 10, 11, 20, 30, 33, 64])
def test_ranks_in_any_order_are_the_same_values(n: int, extremes: bool) -> None:
    x_NB = np.random.default_rng(n).standard_normal((n, 500)).astype(np.float32)
    sorted_NB = np.sort(x_NB, axis=0)
    for f in range((n + 1) // 2):
        found = order_statistics(x_NB, f, n - f, ordered=False, extremes=extremes)
        if extremes:
            np.testing.assert_array_equal([found.pop(), found.pop()], sorted_NB[[-1, 0]])
        np.testing.assert_array_equal(np.sort(found, axis=0), sorted_NB[f : n - f])


@pytest.mark.parametrize("bad", [np.nan, np.inf, -np.inf])
@pytest.mark.parametrize("n", [1, 5, 10, 30])
@pytest.mark.parametrize("name", ["median", "trimmed_mean"])
def test_the_extremes_show_a_bad_value_in_any_row(name: str, n: int, bad: float) -> None:
    for row in range(n):
        x_ND, out_D = torch.randn(n, 70), torch.zeros(70)
        x_ND[row, 2 * row] = bad
        with use_kernels(None), raises(MisuseError, "non-finite-update") as caught:
            robust.get(name)(x_ND, n // 4, mode="fast", out=out_D)
        caught.match(rf"update {row}: .* {2 * row}")
        assert torch.isfinite(out_D).all()


@pytest.mark.parametrize("value", [1e37, 1e38, -3e38])
def test_the_extremes_show_a_sum_that_would_overflow(value: float) -> None:
    x_ND = torch.full((10, 3), value)
    with use_kernels(None):
        torch.testing.assert_close(robust.TrimmedMean()(x_ND, 1, mode="fast"), x_ND[0])


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_no_shortcut_bypasses_the_combine_of_a_subclass(dtype: torch.dtype) -> None:
    class Clipped(robust.TrimmedMean):
        def combine(self, block_NB: Any, f: int, **named: Any) -> Any:
            return super().combine(block_NB, f, **named).clip(-1, 1)

    assert Clipped()(torch.full((5, 2), 9.0, dtype=dtype), 1).tolist() == [1.0, 1.0]

"""Checks of products: what is wrong is found, and what is only rounded is not."""

from __future__ import annotations

import math
from collections.abc import Callable

import numpy as np
import pytest
import torch
from torch import Tensor

from torchbft.attacks.parts import PARTS
from torchbft.primitives.errors import PreconditionError
from torchbft.tensors.verification import freivalds as products
from torchbft.tensors.verification.freivalds import (
    PRIMES,
    ExactWeight,
    FloatWeight,
    LinearWeight,
    concat_shards,
    head_columns,
)

SECRETS, ROWS = 500, 50
"""25,000 wrong rows for each way to spread an error, so 100,000 and more in all."""

Spread = Callable[[torch.Generator, int, int], Tensor]


def one(random: torch.Generator, rows: int, outputs: int) -> Tensor:
    places = torch.randint(outputs, (rows,), generator=random)
    return torch.nn.functional.one_hot(places, outputs).double()


def two_that_cancel(random: torch.Generator, rows: int, outputs: int) -> Tensor:
    return one(random, rows, outputs) - one(random, rows, outputs).roll(1, -1)


def everywhere(random: torch.Generator, rows: int, outputs: int) -> Tensor:
    return torch.randn(rows, outputs, generator=random, dtype=torch.float64)


def equal(_: torch.Generator, rows: int, outputs: int) -> Tensor:
    return torch.ones(rows, outputs, dtype=torch.float64)


SPREADS: list[Spread] = [one, two_that_cancel, everywhere, equal]


def given(random: torch.Generator, rows: int = ROWS) -> tuple[Tensor, Tensor, Tensor]:
    """Inputs (T, I), a weight (O, I) and a bias (O,)."""
    x = torch.randn(rows, 40, generator=random)
    return x, torch.randn(24, 40, generator=random), torch.randn(24, generator=random)


def missed(spread: Spread, size: float, secrets: int = SECRETS) -> float:
    """The share of rows that pass although they are wrong by ``size`` in units of their scale."""
    random, passed = torch.Generator().manual_seed(0), 0
    secret = np.random.default_rng(0)
    for _ in range(secrets):
        x, weight, bias = given(random)
        cut = FloatWeight(weight, bias)
        y, lie = cut.multiply(x), spread(random, ROWS, 24)
        length = size * cut.scale(x, y) / lie.norm(dim=-1)
        wrong = y.double() + lie * length[:, None]
        passed += int((~cut.make_verifier(secret).suspicious(x, wrong.float())).sum())
    return passed / (secrets * ROWS)


@pytest.mark.parametrize("spread", SPREADS)
def test_no_error_above_the_stated_tolerance_passes(spread: Spread) -> None:
    assert missed(spread, products.DETECTED * (1 + 2**-20)) == 0.0


def test_smaller_errors_pass_more_often_and_rounding_always_does() -> None:
    shares = [missed(everywhere, size, 20) for size in (0.0, 3.0, 10.0, 30.0)]
    assert shares[0] == 1.0
    assert shares == sorted(shares, reverse=True)
    assert 0.0 < shares[2] < 1.0


@pytest.mark.parametrize("inputs", [32, 384, 1536])
def test_honest_parts_pass_whatever_the_features_are_like(inputs: int) -> None:
    random, secret = torch.Generator().manual_seed(inputs), np.random.default_rng(inputs)
    for spike in (1.0, 100.0):
        x = torch.randn(256, inputs, generator=random)
        x[:, 3] *= spike
        cut = FloatWeight(torch.randn(384, inputs, generator=random) / math.sqrt(inputs), None)
        y = cut.multiply(x)
        assert not cut.make_verifier(secret).suspicious(x, y).any()
        assert cut.is_product(x, y)


def test_rows_of_zeros_have_a_right_product_and_wrong_ones() -> None:
    """As of units that are all off, or of tokens that are masked."""
    cut, x = FloatWeight(torch.ones(4, 3), None), torch.zeros(2, 3)
    assert cut.is_product(x, cut.multiply(x))
    assert not cut.is_product(x, torch.full((2, 4), 1e-30))


def test_whoever_accuses_rightly_is_confirmed() -> None:
    """Every row that a check finds suspicious is found wrong when it is computed again."""
    random, found = torch.Generator().manual_seed(1), 0
    secret = np.random.default_rng(1)
    for size in torch.linspace(0.0, 5.0, 200):
        x, weight, bias = given(random)
        cut = FloatWeight(weight, bias)
        y = cut.multiply(x)
        lie = everywhere(random, *y.shape)
        wrong = (y + lie * (size * cut.scale(x, y) / lie.norm(dim=-1))[:, None]).float()
        accused = cut.make_verifier(secret).suspicious(x, wrong)
        found += int(accused.sum())
        assert (cut.errors(x, wrong)[accused] > products.CONFIRMED).all()
    assert found > 1000


@pytest.mark.parametrize("name", PARTS)
@pytest.mark.parametrize("exact", [False, True])
def test_lies_are_found_and_confirmed(name: str, exact: bool) -> None:
    x, weight, bias = given(torch.Generator().manual_seed(2))
    cut: LinearWeight = ExactWeight.from_float(weight, bias) if exact else FloatWeight(weight, bias)
    y = cut.multiply(x)
    lie = PARTS[name](y)
    check = cut.make_verifier(np.random.default_rng(3))
    assert not check.suspicious(x, y).any()
    assert check.suspicious(x, lie).any()
    assert cut.is_product(x, y)
    assert not cut.is_product(x, lie)


@pytest.mark.parametrize("off", [1.0, -1.0, 0.5, *products.PRIMES, 2.0**51])
def test_exact_checks_find_the_smallest_lie_and_multiples_of_a_prime(off: float) -> None:
    random, secret = torch.Generator().manual_seed(4), np.random.default_rng(4)
    x, weight, bias = given(random)
    cut = ExactWeight.from_float(weight, bias)
    y = cut.multiply(x)
    for row in range(ROWS):
        lie = y.clone()
        lie[row, row % 24] += off
        suspicious = cut.make_verifier(secret).suspicious(x, lie)
        assert suspicious.nonzero().tolist() == [[row]]


@pytest.mark.parametrize("prime", PRIMES)
def test_remainders_are_right_and_small_up_to_the_largest_sum(prime: int) -> None:
    drawn = torch.randint(2**52, (1000,), generator=torch.Generator().manual_seed(prime))
    edges = [0, 1, prime, prime // 2, prime // 2 + 1, 2**52, 2**52 - 1, 2**52 // prime * prime]
    whole = [*drawn.tolist(), *edges]
    for sign in (1, -1):
        found = products._signed_remainder(torch.tensor(whole).double() * sign, prime).tolist()
        assert [
            (int(one) - sign * many) % prime for one, many in zip(found, whole, strict=True)
        ] == [0] * len(whole)
        assert max(map(abs, found)) <= prime / 2 + 1


def test_exact_parts_add_up_to_the_whole_bit_for_bit() -> None:
    x, weight, bias = given(torch.Generator().manual_seed(5))
    whole = ExactWeight.from_float(weight, bias)
    cuts = [(0, 7), (7, 20), (20, 40)]
    parts = [
        whole.shard(None, torch.arange(a, b), bias=a == 0).multiply(x[:, a:b]) for a, b in cuts
    ]
    total = whole.to_float(parts[0] + parts[1] + parts[2])
    assert torch.equal(total, whole.to_float(whole.multiply(x)))
    assert torch.allclose(total, FloatWeight(weight, bias).multiply(x), atol=2e-3)


def test_exact_inputs_out_of_range_are_cut_off() -> None:
    whole = ExactWeight.from_float(torch.ones(1, 1), None)
    x = torch.tensor([[1e30], [-300.0], [math.nan], [3.0]])
    assert whole.to_float(whole.multiply(x)).flatten().tolist() == [128.0, -128.0, 0.0, 3.0]


def test_exact_products_have_a_largest_width() -> None:
    with pytest.raises(PreconditionError, match="4096 wide"):
        ExactWeight.from_float(torch.ones(1, 4097), None)


def test_heads_share_columns_also_of_fused_matrices() -> None:
    assert head_columns(12, 3, [1, 2]).tolist() == [4, 5, 6, 7, 8, 9, 10, 11]
    assert head_columns(12, 3, [1], fused=2).tolist() == [2, 3, 8, 9]
    with pytest.raises(PreconditionError, match="cannot be shared"):
        head_columns(10, 3, [0])


@pytest.mark.parametrize("fused", [1, 2])
def test_parts_side_by_side_are_one_part(fused: int) -> None:
    whole = torch.arange(24.0).view(2, 12)
    parts = [whole[:, head_columns(12, 3, heads, fused)] for heads in ([0], [1, 2])]
    assert torch.equal(concat_shards(parts, fused), whole)

"""Freivalds' checks detect incorrect products and accept honest rounding errors."""

from __future__ import annotations

import math
from collections.abc import Callable

import numpy as np
import pytest
import torch
from torch import Tensor

from checks import raises
from torchbft.attacks.parts import PARTS
from torchbft.inference.verification import freivalds
from torchbft.inference.verification.freivalds import (
    PRIMES,
    ExactWeight,
    FloatWeight,
    LinearWeight,
    concat_shards,
    head_columns,
)
from torchbft.primitives.errors import PreconditionError

SECRETS, ROWS = 500, 50
"""25,000 incorrect rows for each of the four error patterns."""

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
    """Return the fraction of rows that pass despite an error of ``size`` times their scale."""
    random, passed = torch.Generator().manual_seed(0), 0
    secret = np.random.default_rng(0)
    for _ in range(secrets):
        x, weight, bias = given(random)
        layer = FloatWeight(weight, bias)
        y, forged = layer.multiply(x), spread(random, ROWS, 24)
        length = size * layer.scale(x, y) / forged.norm(dim=-1)
        wrong = y.double() + forged * length[:, None]
        passed += int((~layer.make_verifier(secret).suspicious(x, wrong.float())).sum())
    return passed / (secrets * ROWS)


@pytest.mark.parametrize("spread", SPREADS)
def test_no_error_above_the_stated_tolerance_passes(spread: Spread) -> None:
    assert missed(spread, freivalds.DETECTED * (1 + 2**-20)) == 0.0


def test_smaller_errors_pass_more_often_and_rounding_always_does() -> None:
    rates = [missed(everywhere, size, 20) for size in (0.0, 3.0, 10.0, 30.0)]
    assert rates[0] == 1.0
    assert rates == sorted(rates, reverse=True)
    assert 0.0 < rates[2] < 1.0


@pytest.mark.parametrize("inputs", [32, 384, 1536])
def test_honest_shards_pass_even_with_outlier_features(inputs: int) -> None:
    random, secret = torch.Generator().manual_seed(inputs), np.random.default_rng(inputs)
    for spike in (1.0, 100.0):
        x = torch.randn(256, inputs, generator=random)
        x[:, 3] *= spike
        layer = FloatWeight(torch.randn(384, inputs, generator=random) / math.sqrt(inputs), None)
        y = layer.multiply(x)
        assert not layer.make_verifier(secret).suspicious(x, y).any()
        assert layer.is_product(x, y)


@pytest.mark.parametrize("inputs", [64, 4096])
def test_few_rows_times_a_bfloat16_weight_round_no_more_than_float32(inputs: int) -> None:
    random = torch.Generator().manual_seed(inputs)
    x = torch.randn(40, inputs, generator=random)
    x[::2, 3] *= 100
    weight = (torch.randn(384, inputs, generator=random) / math.sqrt(inputs)).bfloat16()
    layer = FloatWeight(weight, None).placed(torch.device("cpu"))
    assert layer.errors(x, layer.multiply(x)).max() < freivalds.CONFIRMED / 2
    assert not layer.is_product(x, (x.bfloat16() @ weight.t()).float())


def test_products_of_zero_rows_are_verified() -> None:
    """Zero rows occur when all units are off or a token is masked."""
    layer, x = FloatWeight(torch.ones(4, 3), None), torch.zeros(2, 3)
    assert layer.is_product(x, layer.multiply(x))
    assert not layer.is_product(x, torch.full((2, 4), 1e-30))


def test_honest_accusations_are_confirmed() -> None:
    """Recomputation confirms every row that a check flags."""
    random, found = torch.Generator().manual_seed(1), 0
    secret = np.random.default_rng(1)
    for size in torch.linspace(0.0, 5.0, 200):
        x, weight, bias = given(random)
        layer = FloatWeight(weight, bias)
        y = layer.multiply(x)
        forged = everywhere(random, *y.shape)
        wrong = (y + forged * (size * layer.scale(x, y) / forged.norm(dim=-1))[:, None]).float()
        accused = layer.make_verifier(secret).suspicious(x, wrong)
        found += int(accused.sum())
        assert (layer.errors(x, wrong)[accused] > freivalds.CONFIRMED).all()
    assert found > 1000


@pytest.mark.parametrize("name", PARTS)
@pytest.mark.parametrize("exact", [False, True])
def test_attacks_are_detected_and_confirmed(name: str, exact: bool) -> None:
    x, weight, bias = given(torch.Generator().manual_seed(2))
    layer: LinearWeight = (
        ExactWeight.from_float(weight, bias) if exact else FloatWeight(weight, bias)
    )
    y = layer.multiply(x)
    forged = PARTS[name](y)
    check = layer.make_verifier(np.random.default_rng(3))
    assert not check.suspicious(x, y).any()
    assert check.suspicious(x, forged).any()
    assert layer.is_product(x, y)
    assert not layer.is_product(x, forged)


@pytest.mark.parametrize("off", [1.0, -1.0, 0.5, *freivalds.PRIMES, 2.0**51])
def test_exact_checks_detect_the_smallest_error_and_multiples_of_a_prime(off: float) -> None:
    random, secret = torch.Generator().manual_seed(4), np.random.default_rng(4)
    x, weight, bias = given(random)
    layer = ExactWeight.from_float(weight, bias)
    y = layer.multiply(x)
    for row in range(ROWS):
        forged = y.clone()
        forged[row, row % 24] += off
        suspicious = layer.make_verifier(secret).suspicious(x, forged)
        assert suspicious.nonzero().tolist() == [[row]]


@pytest.mark.parametrize("prime", PRIMES)
def test_remainders_are_right_and_small_up_to_the_largest_sum(prime: int) -> None:
    drawn = torch.randint(2**52, (1000,), generator=torch.Generator().manual_seed(prime))
    edges = [0, 1, prime, prime // 2, prime // 2 + 1, 2**52, 2**52 - 1, 2**52 // prime * prime]
    whole = [*drawn.tolist(), *edges]
    for sign in (1, -1):
        found = freivalds._signed_remainder(torch.tensor(whole).double() * sign, prime).tolist()
        assert [
            (int(one) - sign * value) % prime for one, value in zip(found, whole, strict=True)
        ] == [0] * len(whole)
        assert max(map(abs, found)) <= prime / 2 + 1


def test_exact_shards_sum_to_the_full_product_bitwise() -> None:
    x, weight, bias = given(torch.Generator().manual_seed(5))
    whole = ExactWeight.from_float(weight, bias)
    cuts = [(0, 7), (7, 20), (20, 40)]
    parts = [
        whole.shard(None, torch.arange(a, b), bias=a == 0).multiply(x[:, a:b]) for a, b in cuts
    ]
    total = whole.to_float(parts[0] + parts[1] + parts[2])
    assert torch.equal(total, whole.to_float(whole.multiply(x)))
    assert torch.allclose(total, FloatWeight(weight, bias).multiply(x), atol=2e-3)


def test_exact_inputs_are_clamped() -> None:
    whole = ExactWeight.from_float(torch.ones(1, 1), None)
    x = torch.tensor([[1e30], [-300.0], [math.nan], [3.0]])
    assert whole.to_float(whole.multiply(x)).flatten().tolist() == [128.0, -128.0, 0.0, 3.0]


def test_exact_products_have_a_maximum_width() -> None:
    with raises(PreconditionError, "layer-too-wide") as caught:
        ExactWeight.from_float(torch.ones(1, 4097), None)
    caught.match("4097")


def test_columns_are_divided_by_head_even_in_fused_matrices() -> None:
    assert head_columns(12, 3, [1, 2]).tolist() == [4, 5, 6, 7, 8, 9, 10, 11]
    assert head_columns(12, 3, [1], fused=2).tolist() == [2, 3, 8, 9]
    with raises(PreconditionError, "indivisible-layer") as caught:
        head_columns(10, 3, [0])
    caught.match("10 columns")


@pytest.mark.parametrize("fused", [1, 2])
def test_concatenated_shards_equal_one_shard(fused: int) -> None:
    whole = torch.arange(24.0).view(2, 12)
    parts = [whole[:, head_columns(12, 3, heads, fused)] for heads in ([0], [1, 2])]
    assert torch.equal(concat_shards(parts, fused), whole)

"""Every supported operation and its gradients, against torch in float64."""

import math
from fractions import Fraction

import numpy as np
import pytest
import torch
from torch.nn import functional

from exact_cases import OPERATIONS, inputs_for, run_operation
from torchbft import exact
from torchbft.exact import products

TOLERANCE = 2e-5
"""Relative to the largest value: the 2⁻²⁰ of a factor, with room for sums and chained products."""


def largest_error(found, expected):
    pairs = list(zip(found, expected, strict=True))
    assert [(a.shape, a.dtype) for a, _ in pairs] == [(b.shape, torch.float32) for _, b in pairs]
    return torch.stack([(a - b).abs().max() / b.abs().max() for a, b in pairs]).max().item()


@pytest.mark.parametrize("name", OPERATIONS)
def test_values_and_gradients_match_float64(name):
    inputs = inputs_for(name)
    expected = run_operation(name, [x.double() for x in inputs])
    with exact.arithmetic():
        found = run_operation(name, inputs)
    assert largest_error(found, expected) < TOLERANCE


def test_erf_is_accurate_in_absolute_terms():
    x = torch.linspace(-6, 6, 40_000)
    with exact.arithmetic():
        found = x.erf()
    torch.testing.assert_close(found.double(), x.double().erf(), rtol=0, atol=1e-6)


def test_the_comparison_notices_the_other_gelu():
    inputs = inputs_for("gelu")
    expected = run_operation("gelu_tanh", [x.double() for x in inputs])
    assert largest_error(run_operation("gelu", inputs), expected) > TOLERANCE


@pytest.mark.parametrize(
    ("function", "low", "high"),
    [
        (torch.exp, -87, 88),
        (torch.sigmoid, -80, 80),
        (torch.tanh, -12, 12),
        (torch.tanh, -1e-4, 1e-4),
        (torch.log, 1e-3, 3),
        (torch.log, 1e-38, 1e38),
        (torch.log1p, -1e-6, 1e-6),
        (torch.sin, -1000, 1000),
        (torch.cos, -1000, 1000),
        (lambda x: 10000**x, -9, 9),
        (lambda x: x**7, -50, 50),
    ],
)
def test_elementary_functions_are_accurate_to_a_few_last_bits(function, low, high):
    x = torch.linspace(low, high, 40_000)
    with exact.arithmetic():
        found = function(x)
    torch.testing.assert_close(found.double(), function(x.double()), rtol=2**-21, atol=0)


@pytest.mark.parametrize(
    "function",
    [
        *(torch.exp, torch.log, torch.log1p, torch.sqrt, torch.rsqrt, torch.tanh, torch.sigmoid),
        *(torch.erf, torch.relu, torch.sin, functional.softplus, functional.elu),
        *(lambda x: x**0, lambda x: x**5, lambda x: 2**x, lambda x: x.view(-1, 2).sum(1)),
    ],
)
@pytest.mark.filterwarnings("error")
def test_special_values_give_what_torch_gives(function):
    x = torch.tensor([0.0, -0.0, 1, -1, 200, -200, math.inf, -math.inf, math.nan, 1e-42])
    with exact.arithmetic():
        found = function(x)
    torch.testing.assert_close(found, function(x), equal_nan=True)


@pytest.mark.parametrize("terms", [1, 512, 513, 2048, 2049, 1 << 15])
def test_the_largest_sum_of_products_has_no_rounding_error(terms):
    values = np.random.default_rng(0).uniform(0.99, 1, (2, terms)).astype(np.float32)
    left, right = (products.to_grid(row, products.factor_bits(terms)) for row in values)
    expected = Fraction(
        sum(int(a * 2**22) * int(b * 2**22) for a, b in zip(left, right, strict=True)), 2**44
    )
    assert Fraction(left @ right) == Fraction(np.cumsum(left * right)[-1]) == expected


def test_a_product_does_not_depend_on_the_order_of_its_terms():
    generator = torch.Generator().manual_seed(0)
    a, b = torch.randn(2, 16, 3000, generator=generator)
    order = torch.randperm(3000, generator=generator)
    with exact.arithmetic():
        assert torch.equal(a @ b.T, a[:, order] @ b[:, order].T)
    assert not torch.equal(a @ b.T, a[:, order] @ b[:, order].T)


@pytest.mark.parametrize("scale", [1e-36, 1e35])
def test_products_keep_their_precision_at_any_scale(scale):
    a, b = inputs_for("mm")
    with exact.arithmetic():
        found = (a * scale) @ b
    assert largest_error([found], [(a * scale).double() @ b.double()]) < TOLERANCE


def test_one_infinite_factor_makes_the_whole_product_nan():
    with exact.arithmetic():
        assert (torch.tensor([[math.inf, 1], [1, 1]]) @ torch.eye(2)).isnan().all()


def test_zeros_of_products_and_maxima_have_no_sign():
    zeros = torch.tensor([[-0.0] * 33])
    with exact.arithmetic():
        results = [zeros.relu(), zeros.amax(), zeros.T @ -torch.ones(1, 3), zeros.clamp(0, 1)]
    assert not any(result.signbit().any() for result in results)


def test_the_last_of_repeated_indices_wins():
    with exact.arithmetic():
        x = torch.zeros(2)
        x[torch.arange(100_000) % 2] = torch.arange(100_000.0)
    assert x.tolist() == [99_998, 99_999]


def test_integer_operations_keep_their_type():
    with exact.arithmetic():
        x = torch.arange(5)
        results = [(x > 1).sum(), x.cumsum(0)[-1], (x**2 // 3)[-1], x.clamp(max=2).max()]
    assert [(each.item(), each.dtype) for each in results] == [(n, x.dtype) for n in (3, 10, 5, 2)]


@pytest.mark.parametrize(
    ("draw", "cdf"),
    [
        (lambda n: torch.rand(n), lambda x: x),
        (lambda n: torch.empty(n).uniform_(-1, 3), lambda x: (x + 1) / 4),
        (lambda n: torch.randn_like(torch.empty(n)), torch.special.ndtr),
        (lambda n: torch.empty(n).normal_(2, 3), lambda x: torch.special.ndtr((x - 2) / 3)),
        (lambda n: torch.normal(2.0, 3.0, (n,)), lambda x: torch.special.ndtr((x - 2) / 3)),
    ],
)
def test_random_numbers_pass_a_kolmogorov_smirnov_test(draw, cdf):
    count = 50_001
    torch.manual_seed(0)
    with exact.arithmetic():
        values = draw(count)
    distance = (cdf(values.double().sort().values) - torch.arange(count) / count).abs().max()
    assert distance < 1.95 / math.sqrt(count)  # the critical value at 0.1 %


def test_dropout_follows_the_seed_and_keeps_the_expected_share():
    def drop(seed):
        torch.manual_seed(seed)
        with exact.arithmetic():
            return functional.dropout(torch.ones(100_000), 0.2)

    assert torch.equal(drop(0), drop(0))
    assert not torch.equal(drop(0), drop(1))
    assert drop(0).unique().tolist() == [0, 1.25]
    assert drop(0).mean() == pytest.approx(1, abs=0.01)


def test_an_explicit_generator_leaves_the_global_one_alone():
    before = torch.get_rng_state()
    with exact.arithmetic():
        a, b = (torch.randn(9, generator=torch.Generator().manual_seed(1)) for _ in range(2))
    assert torch.equal(a, b)
    assert torch.equal(before, torch.get_rng_state())

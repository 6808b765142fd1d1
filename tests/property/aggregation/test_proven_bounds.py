"""No attack moves a rule farther from the honest mean than its proven κ allows.

F is (f, κ)-robust if ‖F(x) − x̄_S‖² <= κ·(1/|S|)·Σ_{i∈S} ‖x_i − x̄_S‖² for every set S of n − f
updates (Allouah et al. 2023, "Fixing by mixing"). An adversary searches for a counterexample
against every registered rule that claims a κ, alone and after pre-aggregations. Two controls show
that the search is effective: it always reaches the lower bound f/(n − 2f), and it breaks rules that
are deliberately wrong.
"""

from __future__ import annotations

import math

import numpy as np
import pytest
import torch
from torch import Tensor

from torchbft import robust
from torchbft.primitives.diversity import PRIVATE_RULE
from torchbft.primitives.errors import PreconditionError

STEPS, D = 24, 6
SIZES = ((5, 1), (7, 2), (11, 4))
STAGES = ("", "nnm+", "arc+nnm+", "norm_scaling+")
VARIANTS = (
    "krum(variant=allouah)",
    "multi_krum(variant=allouah)",
    "centred_clipping(history=false)",
)


def claims(name: str, n: int, f: int) -> float | None:
    """Return the κ that a rule claims for n and f, or None if there is none to test."""
    try:
        rule = robust.get(name)
    except PreconditionError:  # a function or a threshold is missing
        return None
    return rule.kappa(n, f) if rule.withstands(n=n, f=f) and not rule.last.inputs else None


LASTS = [name for name in (*robust.known(), *VARIANTS) if claims(f"nnm+{name}", 5, 0) is not None]
PROVEN = [
    (stage + last, n, f)
    for last in LASTS
    for stage in STAGES
    for n, f in SIZES
    if claims(stage + last, n, f) is not None
]


def excess(result_D: Tensor, honest_ND: Tensor) -> float:
    """‖result − x̄_S‖² in units of the honest variance."""
    centre_D = honest_ND.mean(0)
    variance = float((honest_ND - centre_D).square().sum(1).mean())
    return float((result_D - centre_D).square().sum()) / variance


def search(rule: robust.Rule, n: int, f: int, honest_ND: Tensor, rng: np.random.Generator) -> float:
    """Return the largest excess that a random search finds.

    Each attempt starts at the honest mean or at the best attack so far. It moves along the mean,
    the standard deviation, an honest row or a random direction, by lengths spanning three decades.
    """
    mean_D = honest_ND.mean(0)
    drawn = torch.from_numpy(rng.standard_normal((3, D)))
    directions = [mean_D, honest_ND.std(0), honest_ND[0] - mean_D, *drawn]
    found, best_ND = 0.0, mean_D.expand(f, -1)
    for step in range(STEPS):
        along_D = directions[step % len(directions)] * 10.0 ** rng.uniform(-1.5, 1.5)
        start_ND = best_ND if step % 2 else mean_D.expand(f, -1)
        forged_ND = start_ND + along_D * float(rng.choice([-1.0, 1.0]))
        value = excess(rule(torch.cat([forged_ND, honest_ND]), f), honest_ND)
        if value > found:
            found, best_ND = value, forged_ND
    return found


def two_camps(rule: robust.Rule, n: int, f: int) -> float:
    """Return the excess on f rows of ones and n − f rows of zeros, f of the zeros Byzantine.

    A rule that is correct when the ones are Byzantine returns 0, an excess of f/(n − 2f) here.
    """
    x_ND = torch.zeros(n, D, dtype=torch.float64)
    x_ND[:f] = 1.0
    return excess(rule(x_ND, f), x_ND[: n - f])


def worst(rule: robust.Rule, n: int, f: int) -> float:
    """The greatest excess found, with honest rows that are alike and with one that stands out."""
    rng = np.random.default_rng(n)
    alike_ND = torch.from_numpy(rng.standard_normal((n - f, D)))
    unequal_ND = alike_ND * torch.logspace(-0.7, 0.7, n - f, dtype=torch.float64)[:, None]
    searched = [search(rule, n, f, honest_ND, rng) for honest_ND in (alike_ND, unequal_ND)]
    return max(two_camps(rule, n, f), *searched)


@pytest.mark.parametrize(
    ("name", "n", "f"),
    [pytest.param(name, n, f, marks=() if n == 7 else pytest.mark.slow) for name, n, f in PROVEN],
)
def test_no_attack_breaks_the_proven_bound(name: str, n: int, f: int) -> None:
    kappa = claims(name, n, f)
    assert kappa is not None
    least = f / (n - 2 * f)
    assert least * (1 - 1e-3) <= worst(robust.get(name), n, f) <= kappa


def test_every_rule_that_is_known_to_have_a_bound_takes_part() -> None:
    taking_part = {name for name, _, _ in PROVEN}
    for name in (
        "median",
        "trimmed_mean",
        "geometric_median",
        "mda",
        "smea",
        "min_covariance",
        VARIANTS[0],
    ):
        assert {name, f"nnm+{name}", f"arc+nnm+{name}"} <= taking_part


@pytest.mark.parametrize(("n", "f"), [(4, 1), (6, 2), (7, 2), (22, 7)])
def test_the_rule_for_private_data_stays_within_five_radii(n: int, f: int) -> None:
    rng = np.random.default_rng(n)
    honest_ND = torch.from_numpy(rng.standard_normal((n - f, D)))
    limit = 5**2 * max(excess(row_D, honest_ND) for row_D in honest_ND)
    assert search(robust.get(PRIVATE_RULE).last, n, f, honest_ND, rng) <= limit
    assert search(lambda rows_ND, f: rows_ND.mean(0), n, f, honest_ND, rng) > limit


class TrimsTooFew(robust.TrimmedMean):
    """One too few on each side."""

    def kept(self, n: int, f: int) -> tuple[int, int]:
        return f - 1, n - f + 1


class MixesAll(robust.NNM):
    """Each row becomes the mean of all."""

    def select(self, gram_PP, *, n, f, refs):  # type: ignore[no-untyped-def]
        return np.pad(np.full((n, n), 1.0 / n), ((0, 0), (0, len(gram_PP) - n)))


@pytest.mark.parametrize(
    "wrong", [TrimsTooFew(), robust.Compose(MixesAll(), robust.TrimmedMean())], ids=lambda r: r.name
)
def test_the_search_breaks_a_deliberately_wrong_rule(wrong: robust.Rule) -> None:
    kappa = wrong.kappa(7, 2)
    assert kappa is not None
    assert worst(wrong, 7, 2) > kappa


def test_the_claims_are_the_published_values() -> None:
    """The values for n = 10 and f = 2, evaluated separately from the code.

    They follow Guerraoui, Gupta and Pinot 2024, "Robust machine learning", table 5.1, and Allouah
    et al. 2025 for ARC. The last two are derived in the rules' docstrings.
    """
    expected = {
        "trimmed_mean": 2 * (4 / 3),
        "median": 4 * (16 / 9),
        "geometric_median": 4 * (16 / 9),
        "krum(variant=allouah)": 6 * (4 / 3),
        "nnm+trimmed_mean": 2 * (1 + 8 / 3),
        "nnm+median": 2 * (1 + 64 / 9),
        "arc+nnm+trimmed_mean": 2 * (1 + 8 / 3) + 2 / 3,
        "min_covariance": 8 / 6,
        "norm_scaling+min_covariance": (math.sqrt(8 / 6) + math.sqrt(8 / 3 * 14 / 6)) ** 2,
    }
    for name, kappa in expected.items():
        assert robust.get(name).kappa(10, 2) == pytest.approx(kappa), name


def test_rules_without_a_published_bound_claim_none() -> None:
    for name in ("krum", "multi_krum", "cge", "faba", "dnc", "meamed", "bulyan", "arc+cge"):
        assert robust.get(name).kappa(11, 2) is None
    assert robust.get("nnm+mean").kappa(9, 0) == 0.0
    assert robust.get("nnm+mean").kappa(9, 1) is None
    assert robust.get("bucketing+median").kappa(11, 2) is None
    assert robust.get("norm_scaling+min_covariance").kappa(20, 6) is None, "not all sets compared"

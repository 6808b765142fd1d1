"""Invariances and robustness properties of the rules, on inputs that Hypothesis generates.

``test_proven_bounds.py`` covers the proven κ bounds.
"""

from collections.abc import Callable

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from torchbft import robust

SHIFTABLE = [
    *("median", "trimmed_mean", "krum", "multi_krum", "geometric_median"),
    *("nnm+trimmed_mean", "nnm+median", "nnm+krum"),
]
SCALABLE = [*SHIFTABLE, "arc+nnm+trimmed_mean", "centred_clipping", "norm_clipping+mean"]
SCALABLE += ["norm_scaling+min_covariance"]
COORDINATE = ["median", "trimmed_mean"]
MIXED = ["nnm+trimmed_mean", "nnm+median"]

seeds = st.integers(0, 2**32 - 1)
sizes = st.sampled_from([(5, 1), (7, 2), (9, 3), (10, 3), (16, 5)])
few = settings(max_examples=8, deadline=None, derandomize=True)


def normal(seed: int, n: int, d: int) -> torch.Tensor:
    return torch.from_numpy(np.random.default_rng(seed).standard_normal((n, d)).astype(np.float32))


def fits(name: str, n: int, f: int) -> tuple[int, int]:
    """Krum needs n >= 2f + 3."""
    return (n, (n - 3) // 2) if "krum" in name and n < 2 * f + 3 else (n, f)


@pytest.mark.parametrize("name", SCALABLE)
@few
@given(seed=seeds, size=sizes)
def test_the_order_of_rows_does_not_matter(name: str, seed: int, size: tuple[int, int]) -> None:
    n, f = fits(name, *size)
    x_ND = normal(seed, n, 70)
    x_ND[:f] *= 5
    order = np.random.default_rng(seed).permutation(n)
    result_D, shuffled_D = (robust.get(name)(rows_ND, f) for rows_ND in (x_ND, x_ND[order]))
    if name in COORDINATE:
        assert torch.equal(result_D, shuffled_D)
    assert torch.allclose(result_D, shuffled_D, rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize("name", SHIFTABLE)
@few
@given(seed=seeds, size=sizes, shift=st.sampled_from([-1000, 1, 513, 1023]))
def test_adding_a_constant_moves_the_result_by_it(
    name: str, seed: int, size: tuple[int, int], shift: int
) -> None:
    """‖x‖²/‖x − y‖² reaches 1e9. Values lie on a grid, so that the shift itself rounds nothing."""
    n, f = fits(name, *size)
    grid_ND = np.random.default_rng(seed).integers(-511, 512, size=(n, 500)) / 2.0**14
    grid_ND[:f] += 2.0**-7
    x_ND = torch.tensor(grid_ND, dtype=torch.float32)
    assert torch.equal((x_ND + shift) - shift, x_ND)
    _, here = robust.get(name)(x_ND, f, return_info=True)
    result_D, there = robust.get(name)(x_ND + shift, f, return_info=True)
    if name not in MIXED:  # rounded mixtures may tie at the edge of the kept range
        assert there.weights_N == pytest.approx(here.weights_N, abs=1e-6)
    moved_D = robust.get(name)(x_ND.double(), f) + shift
    assert float((result_D.double() - moved_D).abs().max()) <= 2.0**-23 * 1024


@pytest.mark.parametrize("name", SCALABLE)
@few
@given(seed=seeds, size=sizes, power=st.integers(-60, 60))
def test_scaling_by_a_power_of_two_scales_the_result_exactly(
    name: str, seed: int, size: tuple[int, int], power: int
) -> None:
    n, f = fits(name, *size)
    x_ND = normal(seed, n, 70)
    x_ND[:f] *= 3
    scaled_D = robust.get(name)(x_ND * 2.0**power, f)
    assert torch.equal(scaled_D, robust.get(name)(x_ND, f) * 2.0**power)


Attack = Callable[[torch.Tensor, int, np.random.Generator], torch.Tensor]


def _little(honest_ND: torch.Tensor, f: int, rng: np.random.Generator) -> torch.Tensor:
    """A little is enough (Baruch et al. 2019), at a random strength."""
    return (honest_ND.mean(0) + rng.uniform(-3, 3) * honest_ND.std(0)).expand(f, -1)


ATTACKS: list[Attack] = [
    lambda h, f, rng: torch.full((f, h.shape[1]), float(10.0 ** rng.uniform(-3, 30))),
    lambda h, f, rng: -h.mean(0).expand(f, -1) * float(rng.uniform(0, 60)),
    lambda h, f, rng: h[int(rng.integers(len(h)))].expand(f, -1),
    lambda h, f, rng: h[:f] * float(10.0 ** rng.uniform(-2, 3)),
    _little,
]


def attacked(seed: int, n: int, f: int, d: int, attack: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Return all rows (attackers first) and the honest ones, unequal in length."""
    rng = np.random.default_rng(seed)
    honest_ND = normal(seed + 1, n - f, d) * torch.logspace(-0.5, 0.5, n - f)[:, None] + 0.3
    attackers_ND = ATTACKS[attack](honest_ND, f, rng).to(torch.float32)
    return torch.cat([attackers_ND, honest_ND]), honest_ND


attacks = st.integers(0, len(ATTACKS) - 1)


@pytest.mark.parametrize("name", COORDINATE)
@few
@given(seed=seeds, size=sizes, attack=attacks)
def test_coordinate_rules_stay_in_the_honest_hull(
    name: str, seed: int, size: tuple[int, int], attack: int
) -> None:
    x_ND, honest_ND = attacked(seed, *size, 40, attack)
    result_D = robust.get(name)(x_ND, size[1])
    assert bool((result_D >= honest_ND.amin(0)).all())
    assert bool((result_D <= honest_ND.amax(0)).all())


@few
@given(seed=seeds, size=st.sampled_from([(7, 2), (9, 3), (11, 4)]), attack=attacks)
def test_krum_chooses_a_row_near_an_honest_one(
    seed: int, size: tuple[int, int], attack: int
) -> None:
    """Its score is at most the best honest one and counts at least n − 2f − 2 honest rows."""
    n, f = size
    x_ND, honest_ND = attacked(seed, n, f, 40, attack)
    result_D = robust.Krum()(x_ND, f).double()
    squares_HH = torch.cdist(honest_ND.double(), honest_ND.double()).square()
    best = float(squares_HH.sum(1).min())
    nearest = float((honest_ND.double() - result_D).square().sum(1).min())
    assert nearest <= best / (n - 2 * f - 2) * (1 + 1e-5)


@few
@given(seed=seeds, size=sizes, attack=attacks)
def test_clipped_means_stay_within_the_longest_honest_row(
    seed: int, size: tuple[int, int], attack: int
) -> None:
    x_ND, honest_ND = attacked(seed, *size, 40, attack)
    longest = float(honest_ND.double().norm(dim=1).max()) * (1 + 1e-5)
    assert float(robust.get("norm_clipping+mean")(x_ND, size[1]).norm()) <= longest
    once = robust.CentredClipping(iterations=1)
    assert float(once(x_ND, size[1]).norm()) <= longest


@few
@given(seed=seeds, size=sizes, attack=attacks)
def test_centred_clipping_from_a_good_centre_stays_near_it(
    seed: int, size: tuple[int, int], attack: int
) -> None:
    """With the honest mean as history one step moves at most (f/n + clipping bias) radii: < 1."""
    x_ND, honest_ND = attacked(seed, *size, 40, attack)
    centre_D = honest_ND.mean(0)
    radius = float((honest_ND - centre_D).norm(dim=1).max())
    once = robust.CentredClipping(iterations=1)
    result_D = once(x_ND, size[1], state={"centre": centre_D})
    assert float((result_D - centre_D).norm()) <= radius * (1 + 1e-5)


@pytest.mark.parametrize("name", SCALABLE)
@few
@given(seed=seeds, size=sizes, attack=attacks)
def test_both_modes_agree(name: str, seed: int, size: tuple[int, int], attack: int) -> None:
    n, f = fits(name, *size)
    x_ND, honest_ND = attacked(seed, n, f, 40, 1 if attack == 2 else attack)
    exact_D, fast_D = (robust.get(name)(x_ND, f, mode=mode) for mode in ("deterministic", "fast"))
    scale = float(honest_ND.abs().max())
    assert torch.allclose(exact_D, fast_D, rtol=1e-4, atol=1e-4 * scale)

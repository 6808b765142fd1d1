"""Inputs that have broken other aggregation libraries, with negative controls.

``test_adversarial_inputs.py`` runs the general form of these cases on every registered rule.
"""

import ast
import inspect
from pathlib import Path

import numpy as np
import pytest
import torch

from checks import raises
from torchbft import robust
from torchbft.primitives.errors import MisuseError, PreconditionError
from torchbft.tensors import aggregation
from torchbft.tensors.aggregation.compose import STANDARD

SELECTING = ["krum", "multi_krum", "mda", "smea", "faba", "dnc", "caf", "nnm+krum"]
"""Rules that drop whole updates."""


def normal(seed: int, n: int, d: int) -> torch.Tensor:
    return torch.randn(n, d, generator=torch.Generator().manual_seed(seed))


@pytest.mark.parametrize("name", SELECTING)
def test_a_shifted_update_loses_among_values_near_one_with_tiny_spread(name: str) -> None:
    n, f, d = (13, 3, 100_000) if name == "smea" else (30, 7, 100_000)
    rng = np.random.default_rng(2)
    x_ND = torch.from_numpy(1 + 3e-5 * rng.standard_normal((n, d), dtype=np.float32))
    x_ND[:f] += 5 * 3e-5
    _, info = robust.get(name)(x_ND, f, return_info=True)
    assert max(info.weights_N[:f]) < 1e-3  # caf down-weights; the others drop


@pytest.mark.parametrize("name", [*SELECTING[:6], "cge"])
def test_ties_are_broken_by_peer_id(name: str) -> None:
    """Five equal rows: those of the lowest ids are kept."""
    _, info = robust.get(name)(torch.full((5, 6), 3.0), 1, return_info=True)
    kept = [row for row, weight in enumerate(info.weights_N) if weight > 0]
    assert kept == list(range(len(kept)))


def test_distances_without_centring_lose_all_precision() -> None:
    """Negative control: on this input the usual float32 formula loses every distance."""
    rng = np.random.default_rng(2)
    x_ND = torch.from_numpy(1 + 3e-5 * rng.standard_normal((30, 20_000), dtype=np.float32))
    x_ND[:7] += 5 * 3e-5
    squares_N = (x_ND * x_ND).sum(1)
    expanded_NN = squares_N[:, None] + squares_N[None, :] - 2 * x_ND @ x_ND.t()
    exact_NN = torch.cdist(x_ND.double(), x_ND.double()).square()
    off = ~torch.eye(30, dtype=torch.bool)
    error_NN = (expanded_NN.double() - exact_NN).abs() / exact_NN.clamp(min=1e-30)
    # An error as large as the distance leaves no correct digit. Its exact size depends on the
    # summation order of BLAS, and so on the thread count.
    assert float(error_NN[off].median()) > 1.0


def test_a_peer_cannot_declare_its_own_weight() -> None:
    x_ND = normal(5, 4, 10)
    _, info = robust.Mean()(x_ND, 0, return_info=True)
    assert info.weights_N == [0.25] * 4
    for call in (robust.Rule.__call__, robust.Rule.aggregate):
        assert not {"weights", "counts", "num_examples"} & set(inspect.signature(call).parameters)


def test_check_updates_rejects_other_shapes_instead_of_broadcasting() -> None:
    rows = [torch.zeros(6), torch.zeros(7), torch.zeros(1), torch.zeros(1, 6), torch.tensor(0.0)]
    assert robust.check_updates(rows, 6) == [
        None,
        "wrong shape: (7,) instead of (6,)",
        "wrong shape: (1,) instead of (6,)",
        "wrong shape: (1, 6) instead of (6,)",
        "wrong shape: () instead of (6,)",
    ]


@pytest.mark.parametrize(
    ("name", "n", "f", "bound"),
    [
        ("krum", 3, 1, "n >= 2f + 3"),
        ("multi_krum", 6, 2, "n >= 2f + 3"),
        ("mean", 7, 1, "f = 0"),
        ("median", 4, 2, "2f < n"),
        ("trimmed_mean", 2, 1, "2f < n"),
        ("geometric_median", 4, 2, "2f < n"),
        ("centred_clipping", 4, 3, "2f < n"),
        ("nnm+median", 4, 2, "2f < n"),
        ("arc+krum", 5, 2, "n >= 2f + 3"),
        ("norm_clipping+mean", 4, 2, "2f < n"),
        ("median", 3, -1, "2f < n"),
        ("mean", 0, 0, "f = 0"),
    ],
)
def test_a_failed_precondition_names_rule_n_f_and_bound(
    name: str, n: int, f: int, bound: str
) -> None:
    with raises(PreconditionError, "rule-precondition") as caught:
        robust.get(name).check(n=n, f=f)
    assert name.split("+")[-1] in str(caught.value) or name.split("+")[0] in str(caught.value)
    assert f"{bound}, got n={n}, f={f}" in str(caught.value)
    if n > 0:
        with raises(PreconditionError, "rule-precondition"):
            robust.get(name)(torch.zeros(n, 3), f)


def test_multi_krum_rejects_an_m_that_is_too_large() -> None:
    robust.MultiKrum(m=3).check(n=7, f=2)
    with raises(PreconditionError, "rule-precondition") as caught:
        robust.MultiKrum(m=4).check(n=7, f=2)
    caught.match("m=4")


@pytest.mark.parametrize("n", [2, 4, 10, 30])
def test_the_median_of_an_even_count_averages_the_middle_two(n: int) -> None:
    x_ND = normal(7, n, 1001)
    expected_D = np.median(x_ND.numpy().astype(np.float64), axis=0).astype(np.float32)
    np.testing.assert_array_equal(robust.Median()(x_ND, 0).numpy(), expected_D)


def test_float64_is_not_rounded_to_float32() -> None:
    x_ND = torch.full((5, 3), 1.0 + 2.0**-40, dtype=torch.float64)
    for name in STANDARD:
        f = 0 if name == "mean" else 1
        assert float((robust.get(name)(x_ND, f) - x_ND[0]).abs().max()) < 2.0**-45, name


@pytest.mark.parametrize("dtype", [torch.int64, torch.bool, torch.complex64])
def test_unsupported_dtypes_are_rejected(dtype: torch.dtype) -> None:
    x_ND = torch.ones(5, 3).to(dtype)
    with raises(MisuseError, "unsupported-dtype") as caught:
        robust.Median()(x_ND, 1)
    caught.match(str(dtype))
    assert robust.check_updates([x_ND[0]], 3) == [f"wrong dtype: {dtype} instead of a float dtype"]
    assert robust.check_updates([torch.ones(3)], 3, torch.float64) == [
        "wrong dtype: torch.float32 instead of torch.float64"
    ]


def test_a_magnitude_whose_square_overflows_is_rejected() -> None:
    huge = torch.full((3,), 1e200, dtype=torch.float64)
    assert str(robust.check_updates([huge], 3)[0]).startswith("out of range")
    with raises(MisuseError, "non-finite-update") as caught:
        robust.Mean()(huge[None], 0)
    caught.match("out of range")
    largest = torch.full((3,), torch.finfo(torch.float32).max)
    assert robust.check_updates([largest], 3) == [None]
    assert torch.equal(robust.Mean()(torch.stack([largest] * 4), 0), largest)


FRAGILE = {"topk", "quantile", "kthvalue", "cdist", "median", "nanmedian", "argsort", "msort"}


def called_names(path: Path) -> set[str]:
    tree = ast.parse(path.read_text())
    calls = [node.func for node in ast.walk(tree) if isinstance(node, ast.Call)]
    return {call.attr for call in calls if isinstance(call, ast.Attribute)}


def test_no_rule_relies_on_operators_that_differ_between_devices() -> None:
    """The only sorts are of small, finite, float64 matrices on the CPU."""
    sources = list(Path(aggregation.__file__).parent.glob("*.py"))
    assert len(sources) > 5
    for path in sources:
        assert not called_names(path) & FRAGILE, path.name
    assert "cdist" in called_names(Path(__file__)), "the scan sees such calls where they are"


def test_a_row_is_its_own_nearest_neighbour_even_among_duplicates() -> None:
    """cdist may give a row a distance above zero to itself; here the row comes first."""
    x_ND = 1e4 + normal(11, 7, 100) * 1e-3
    x_ND[3] = x_ND[2]
    mixing_NN = robust.NNM().select(np.zeros((7, 7)), n=7, f=2, refs={})
    assert (mixing_NN.diagonal() == 1 / 5).all(), "all distances tie: itself first"
    _, info = robust.get("nnm+trimmed_mean")(x_ND, 2, return_info=True)
    assert min(info.weights_N) > 0.0


def rows_with_a_huge_outlier(seed: int, n: int, f: int, d: int) -> torch.Tensor:
    x_ND = normal(seed, n, d)
    x_ND[: f - 1] += 50.0
    x_ND[f - 1] = 1e20
    return x_ND


@pytest.mark.parametrize("name", SELECTING)
def test_a_huge_row_cannot_hide_the_distance_of_others(name: str) -> None:
    n, f = 13, 3
    for seed in range(5):
        _, info = robust.get(name)(rows_with_a_huge_outlier(seed, n, f, 1000), f, return_info=True)
        assert info.refused_by_norm == (2,)
        assert max(info.weights_N[:f]) < 1e-3
        assert info.norms_N[2] == pytest.approx(1e20 * np.sqrt(1000), rel=1e-6)


def test_centring_on_the_mean_does_lose_every_other_distance() -> None:
    """Negative control: the same rows, centred on their float32 mean, have no distances left."""
    x_ND = rows_with_a_huge_outlier(0, 13, 3, 1000)
    centred_ND = x_ND - x_ND.mean(0)
    distances_NN = torch.cdist(centred_ND[3:], centred_ND[3:])
    assert float(distances_NN.max()) == 0.0


def test_dropping_an_outlier_lowers_both_n_and_f() -> None:
    """The remaining n − 1 updates are aggregated with f − 1 attackers."""
    x_ND = rows_with_a_huge_outlier(1, 13, 3, 200)
    rest_ND = torch.cat([x_ND[:2], x_ND[3:]])
    for name in ("nnm+trimmed_mean", "multi_krum", "geometric_median"):
        found_D = robust.get(name)(x_ND, 3)
        assert torch.allclose(found_D, robust.get(name)(rest_ND, 2), atol=1e-5), name


def test_honest_rows_of_unequal_length_are_not_rejected() -> None:
    x_ND = normal(12, 13, 200) * torch.logspace(0, 1, 13)[:, None]
    for f in (0, 1, 3):
        _, info = robust.GeometricMedian()(x_ND, f, return_info=True)
        assert info.refused_by_norm == ()


def test_never_more_than_f_rows_are_rejected() -> None:
    x_ND = torch.zeros(9, 20)
    x_ND[:4] = normal(13, 4, 20)
    with_two = robust.GeometricMedian()(x_ND, 4, return_info=True)[1]
    assert with_two.refused_by_norm == (0, 1, 2, 3), "five rows coincide: the bound is 0"
    with_two = robust.GeometricMedian()(x_ND, 2, return_info=True)[1]
    assert with_two.refused_by_norm == ()

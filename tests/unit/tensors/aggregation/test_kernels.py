"""The C kernels are bitwise identical to the reference, at every SIMD level and thread count.

The quick tests use the installed library. The slow ones build it from source with the flags in
pyproject.toml, which also covers a checkout without the extension, and emulate any SIMD level that
this CPU lacks.
"""

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from checks import raises
from kernel_builds import ROOT, built, built_level
from kernel_selection import use_kernels
from torchbft import robust
from torchbft.primitives.errors import MisuseError
from torchbft.tensors import kernels
from torchbft.tensors.aggregation import gram, spectrum
from torchbft.tensors.aggregation.sorting_network import (
    kernel_comparators,
    mean_of,
    order_statistics,
)
from torchbft.tensors.exact import Mixer, matmul_in_order, row_squares, weighted_sum
from torchbft.tensors.kernels import Kernels, RowPointers

pytestmark = pytest.mark.xdist_group("kernels")


@pytest.fixture(scope="session")
def library() -> Path:
    return built()


@pytest.fixture(
    params=[
        pytest.param(None, id="installed"),
        *(
            pytest.param(i, id=name, marks=pytest.mark.slow)
            for i, name in enumerate(kernels.LEVELS)
        ),
    ]
)
def compiled(request: pytest.FixtureRequest) -> Kernels:
    if request.param is None:
        if not kernels.built():
            pytest.skip("the extension was not built")
        return kernels.built()[-1]
    return built_level(request.param)


@pytest.fixture
def fresh_selection() -> Iterator[None]:
    """Make ``kernels.active`` read the environment again, during the test and after it."""
    kernels.active.cache_clear()
    yield
    kernels.active.cache_clear()


@pytest.fixture(params=[1, 3])
def threads(request: pytest.FixtureRequest) -> Iterator[int]:
    before = torch.get_num_threads()
    torch.set_num_threads(request.param)
    yield request.param
    torch.set_num_threads(before)


def hostile(seed: int, n: int, d: int) -> np.ndarray:
    """Ties, zeros of both signs, subnormal numbers, and values whose sum overflows float32."""
    rng = np.random.default_rng(seed)
    x_ND = np.ldexp(rng.standard_normal((n, d)), rng.integers(-30, 30, (n, d))).astype(np.float32)
    x_ND[rng.random((n, d)) < 0.2] = 0.0
    x_ND[rng.random((n, d)) < 0.1] = -0.0
    x_ND[rng.random((n, d)) < 0.1] = 1.5
    x_ND[rng.random((n, d)) < 0.05] = 3e-41
    x_ND[:, ::17] = np.sign(x_ND[:, ::17]) * np.float32(3e38)
    return x_ND


def rows_of(rows: np.ndarray) -> RowPointers:
    found = RowPointers.of(rows)
    assert found is not None
    return found


def by_both(compiled: Kernels, call: Callable[..., Any], *given: Any, **named: Any) -> list[Any]:
    """Return the results of the reference and of the kernels, in that order."""
    found = []
    for chosen in (None, compiled):
        with use_kernels(chosen):
            found.append(call(*given, **named))
    return found


def same(left: np.ndarray, right: np.ndarray) -> bool:
    return left.dtype == right.dtype and left.tobytes() == right.tobytes()


@pytest.mark.parametrize(("n", "first", "last"), [(1, 0, 1), (2, 0, 2), (5, 2, 3), (10, 2, 8)])
@pytest.mark.parametrize("d", [1, 63, 64, 1000])
def test_ranks_match_the_network(compiled: Kernels, n: int, first: int, last: int, d: int) -> None:
    x_ND, found_D = hostile(n, n, d), np.empty(d, np.float32)
    expected_D = mean_of(order_statistics(x_ND, first, last))
    compiled.ranks(
        rows_of(x_ND), kernel_comparators(n, first, last), (first, last), found_D, exact=True
    )
    assert same(found_D, expected_D)
    with np.errstate(over="ignore", invalid="ignore"):
        quick_D = mean_of(order_statistics(x_ND, first, last), exact=False)
    compiled.ranks(
        rows_of(x_ND), kernel_comparators(n, first, last), (first, last), found_D, exact=False
    )
    np.testing.assert_array_equal(found_D, quick_D)  # a zero may have either sign


@pytest.mark.parametrize("n", [31, 32, 33, 34, 47, 62, 63, 64, 65, 70])
@pytest.mark.parametrize("middle", [True, False])
def test_many_rows_are_merged_from_sorted_runs(compiled: Kernels, n: int, middle: bool) -> None:
    kept = ((n - 1) // 2, n // 2 + 1) if middle else (n // 4, n - n // 4)
    x_ND, found_D = hostile(n, n, 200), np.empty(200, np.float32)
    compiled.ranks(rows_of(x_ND), kernel_comparators(n, *kept), kept, found_D, exact=True)
    assert same(found_D, mean_of(order_statistics(x_ND, *kept)))


@pytest.mark.slow
def test_the_portable_build_matches_the_reference() -> None:
    (compiled,) = kernels.load(built("-DTB_PORTABLE"))
    for n in range(1, 34):
        x_ND, found_D = hostile(n, n, 100), np.empty(100, np.float32)
        compiled.ranks(rows_of(x_ND), kernel_comparators(n, 0, n), (0, n), found_D, exact=True)
        assert same(found_D, mean_of(order_statistics(x_ND, 0, n)))


@pytest.mark.parametrize("d", [1, 63, 4097, 150_001])
def test_norms_match_the_reference(compiled: Kernels, threads: int, d: int) -> None:
    x_ND = torch.from_numpy(hostile(d, 7, d))
    x_ND[1:4] = torch.randn(3, d, generator=torch.manual_seed(d))
    x_ND[2], x_ND[3] = x_ND[2] * 1e-42, -0.0
    for rows_ND in (x_ND, x_ND.bfloat16(), x_ND[:, ::2], x_ND[:, :0]):
        assert same(*by_both(compiled, row_squares, rows_ND))
    x_ND[:3, -1] = torch.tensor([torch.nan, torch.inf, -torch.inf])
    for squares_N in by_both(compiled, row_squares, x_ND):
        assert np.isfinite(squares_N).tolist() == [False] * 3 + [True] * 4


@pytest.mark.parametrize("d", [1, 63, 4097, 150_001])
def test_fast_norms_have_float64_accuracy(compiled: Kernels, threads: int, d: int) -> None:
    x_ND = torch.randn(4, d, generator=torch.manual_seed(d))
    x_ND *= torch.tensor([1.0, 1e-42, 1e37, torch.nan])[:, None]
    with use_kernels(compiled):
        found_N = row_squares(x_ND, exact=False)
    np.testing.assert_allclose(found_N, x_ND.double().square().sum(1), rtol=1e-12)


NETWORKS = ["median", "trimmed_mean", "meamed", "bulyan", "nnm+meamed"]
SPANS = ["krum", "geometric_median", "centred_clipping", "arc+nnm+trimmed_mean", "caf"]
BORDERS = ["cge", "arc+trimmed_mean", "norm_scaling+arc+cge", "norm_clipping+mean"]


@pytest.mark.parametrize("name", NETWORKS + SPANS + BORDERS)
@pytest.mark.parametrize(("n", "f", "d"), [(7, 1, 13), (31, 7, 9_001), (9, 1, 70_001)])
def test_deterministic_rules_match_the_reference(
    compiled: Kernels, threads: int, name: str, n: int, f: int, d: int
) -> None:
    if threads > 1 and compiled.level > 0:
        pytest.skip("threading does not depend on the SIMD level")
    rule, x_ND = robust.get(name), torch.from_numpy(hostile(n, n, d) * np.float32(2.0**-30))
    found = []
    for chosen in (None, compiled):
        with use_kernels(chosen):
            state = rule.init(d)
            for _ in range(2):
                result_D, state, info = rule.aggregate(x_ND, f, state)
            alone = [rule(rows_ND, f, state=state) for rows_ND in (x_ND, x_ND.bfloat16())]
            found.append(([row_D.float().numpy().tobytes() for row_D in (result_D, *alone)], info))
    assert found[0] == found[1]


def test_converted_rows_are_mixed_in_the_same_blocks(compiled: Kernels) -> None:
    """Each block has a grid of its own: beside values of 2^50 the small ones are lost."""
    rule, d = robust.get("nnm+trimmed_mean"), 150_001
    scales_D = torch.where(torch.arange(d) // 30_000 % 2 == 0, 1.0, 2.0**50)
    x_ND = torch.randn(9, d, generator=torch.Generator().manual_seed(1)) * scales_D
    found = []
    for chosen in (None, compiled):
        with use_kernels(chosen):
            found.append(rule(x_ND.bfloat16(), 2))
    assert torch.equal(*found)


@pytest.mark.parametrize("name", NETWORKS)
def test_fast_coordinate_rules_match_the_reference(compiled: Kernels, name: str) -> None:
    if "nnm" in name:
        pytest.skip("BLAS rounds the mixing differently for each block size")
    x_ND = torch.from_numpy(hostile(3, 11, 20_000))
    results = []
    for chosen in (None, compiled):
        with use_kernels(chosen):
            results.append(robust.get(name)(x_ND, 2, mode="fast"))
    tolerance_D = 1e-6 * x_ND.abs().amax(0)  # the reference adds in another order
    assert bool(((results[0] - results[1]).abs() <= tolerance_D).all())
    assert bool(torch.isfinite(results[0]).all())


def test_values_too_large_for_float32_are_left_to_the_reference(
    compiled: Kernels, threads: int
) -> None:
    """The large values are in a middle block; the blocks around it must not count twice."""
    x_ND = hostile(1, 9, 90_000) * np.float32(2.0**-40)
    x_ND[3, 40_000:40_010] = 2.0**101
    grams = []
    for chosen in (None, compiled):
        with use_kernels(chosen):
            references = [torch.zeros(1).expand(90_000), torch.from_numpy(x_ND[2] * 2)]
            grams.append(gram.centred_gram(torch.from_numpy(x_ND), references, 2, exact=True))
    assert same(*grams)


@pytest.mark.parametrize("border", [False, True])
@pytest.mark.parametrize("bad", [2.0**101, np.inf, np.nan])
def test_the_gram_kernel_reports_values_it_cannot_quantise(
    compiled: Kernels, threads: int, bad: float, border: bool
) -> None:
    x_TD = hostile(1, 4, 50_000) * np.float32(2.0**-40)
    given = (rows_of(x_TD), 3, 50_000, 1000, kernel_comparators(3, 1, 2), np.zeros((4, 4)))
    assert compiled.add_gram_(*given, border=border)
    x_TD[1, 43_000] = bad
    assert not compiled.add_gram_(*given, border=border)


@pytest.mark.parametrize("mode", ["fast", "deterministic"])
@pytest.mark.parametrize("name", ["mean", "median", "meamed", "cge", "krum"])
def test_non_finite_values_are_detected_and_never_written(
    compiled: Kernels, threads: int, name: str, mode: str
) -> None:
    x_ND, out_D = torch.randn(35, 33_001), torch.zeros(33_001)
    for row, column, bad in ((0, 0, np.nan), (17, 20_031, -np.inf), (34, 33_000, np.nan)):
        x_ND[row, column] = bad
        with use_kernels(compiled), raises(MisuseError, "non-finite-update") as caught:
            robust.get(name)(x_ND, 0 if name == "mean" else 3, mode=mode, out=out_D)
        caught.match(rf"update {row}: .* {column}")
        assert torch.isfinite(out_D).all()
        x_ND[row, column] = 0.0


@pytest.mark.parametrize("exact", [True, False])
@pytest.mark.parametrize("references", [0, 1, 2])
@pytest.mark.parametrize(("n", "d"), [(4, 5), (9, 40_001), (35, 1100)])
def test_the_border_is_that_of_the_whole_matrix(
    compiled: Kernels, threads: int, n: int, d: int, references: int, exact: bool
) -> None:
    x_TD = torch.randn(n + references, d, generator=torch.Generator().manual_seed(n)) + 0.5
    whole_TT, found_TT = by_both(
        compiled, gram.centred_gram, x_TD[:n], [*x_TD[n:]], 1, exact=exact, border=True
    )
    wanted_TT = np.eye(len(whole_TT), dtype=bool)
    wanted_TT[n:] = wanted_TT[:, n:] = True
    assert np.abs(found_TT - whole_TT)[wanted_TT].max() <= (0.0 if exact else 1e-5 * d)
    assert (found_TT[1, 3] == 0.0) == (references < kernels.BORDER_REFERENCES)


def test_attackers_who_move_the_fast_centre_do_not_corrupt_a_border(
    compiled: Kernels, monkeypatch: pytest.MonkeyPatch
) -> None:
    x_ND = torch.randn(9, 500, generator=torch.Generator().manual_seed(0))
    x_ND[0], x_ND[4] = 1e7, 2e7
    with use_kernels(compiled):
        expected_D = robust.CGE()(x_ND.double(), 3).float()
        assert torch.allclose(robust.CGE()(x_ND, 3, mode="fast"), expected_D, atol=1e-6)
        monkeypatch.setattr(
            Kernels, "are_neighbours_apart", lambda *_, **__: True
        )  # negative control
        assert not torch.allclose(robust.CGE()(x_ND, 3, mode="fast"), expected_D, atol=1e-6)


def test_a_subclass_that_overrides_the_plan_gets_no_shortcut(compiled: Kernels) -> None:
    class Selecting:
        def select(self, gram_PP: np.ndarray, **given: Any) -> np.ndarray:
            assert gram_PP[1, 3] != 0.0
            return robust.Krum().select(gram_PP, **given).astype(np.float32)

    class Other(Selecting, robust.CGE):
        pass

    class OfThree(robust.Median):
        def plan(self, gram_TT: None, case: Any) -> robust.Plan:
            return robust.Plan(np.eye(3, case.n + 1), 1)

    x_ND = torch.randn(9, 50)
    with use_kernels(compiled):
        assert torch.equal(Other()(x_ND, 2), robust.Krum()(x_ND, 2))
        assert torch.equal(OfThree()(x_ND, 2), robust.Median()(x_ND[:3], 1))


@pytest.mark.parametrize("n", [2, 5, 10, 33])
@pytest.mark.parametrize("d", [1, 700, 40_000])
def test_the_fast_gram_matrix_matches_float64_distances(
    compiled: Kernels, threads: int, n: int, d: int
) -> None:
    x_ND = (1.0 + 3e-3 * np.random.default_rng(n).standard_normal((n, d))).astype(np.float32)
    zero_D = np.broadcast_to(np.zeros(1, np.float32), (d,))
    gram_TT = compiled.gram_fast(
        RowPointers.of_matrix(torch.from_numpy(x_ND)).with_references([], slice(0, d)), n, d
    )
    assert same(gram_TT, np.ascontiguousarray(gram_TT.T))
    points_TD = np.vstack([x_ND, zero_D]).astype(np.float64)
    squares_TT = np.array([np.square(points_TD - point_D).sum(1) for point_D in points_TD])
    found_TT = gram.squared_distances(gram_TT)
    spread = float(squares_TT[:n, :n].max())
    np.testing.assert_allclose(found_TT, squares_TT, rtol=1e-4, atol=1e-6 * spread)


@pytest.mark.parametrize("n", [1, 2, 7, 33])
def test_a_far_centre_is_detected_as_in_the_reference(compiled: Kernels, n: int) -> None:
    noise_NN = np.random.default_rng(n).standard_normal((n, n))
    answers = set()
    for away in (0.0, *np.linspace(1.0, 30.0, 200), 1e200):
        points_TD = np.vstack([noise_NN + away, np.zeros(n)])
        with np.errstate(over="ignore", invalid="ignore"):
            gram_TT = points_TD @ points_TD.T
        for honest in (1, n - n // 3, n):
            found = []
            for chosen in (None, compiled):
                with use_kernels(chosen):
                    found.append(gram.is_centre_near(gram_TT, n, honest))
            assert found[0] == found[1]
            answers.add(found[0])
    assert answers == {True, False}


@pytest.mark.parametrize("n", [1, 2, 7, 9, 20, 31, 65])
def test_eigenpairs_match_the_reference(compiled: Kernels, n: int) -> None:
    scales_S11 = np.array([1.0, 0.0, 2.0**-400, 2.0**-520, 2.0**480])[:, None, None]
    rows_SND = np.random.default_rng(n).standard_normal((5, n, 9)) * scales_S11
    products_SNN = rows_SND @ rows_SND.transpose(0, 2, 1)
    for added_SNN in (products_SNN.transpose(0, 2, 1), np.tril(products_SNN)):  # symmetric, and not
        assert all(
            map(
                same,
                *by_both(compiled, spectrum.top_eigenpairs, products_SNN + added_SNN),
                strict=True,
            )
        )


def test_products_of_any_shape_match_the_reference(compiled: Kernels) -> None:
    rng = np.random.default_rng(0)
    for m, k, n in np.ndindex(7, 5, 20):
        factors = rng.standard_normal((m, k)), rng.standard_normal((n, k)).T
        assert same(*by_both(compiled, matmul_in_order, *factors))


@pytest.mark.parametrize("u", [1, 4, 9])
def test_weighted_sums_match_the_reference(compiled: Kernels, threads: int, u: int) -> None:
    x_ND = torch.from_numpy(hostile(u, u, 40_001) * np.float32(2.0**-10))
    weights_N = np.random.default_rng(u).standard_normal(u)
    weights_N[u // 2] = 0.0 if u > 1 else 0.3
    results = []
    for chosen in (None, compiled):
        with use_kernels(chosen):
            results.append(weighted_sum(weights_N, x_ND).numpy())
    assert same(*results)


@pytest.mark.parametrize(("n", "terms"), [(4, 3), (7, 5), (33, 24)])
@pytest.mark.parametrize("d", [1, 64, 9_001])
def test_mixtures_match_the_reference(
    compiled: Kernels, threads: int, n: int, terms: int, d: int
) -> None:
    """A few terms are added one by one, many by an exact product; a row has no weight."""
    mixing_MN, weights_N = np.zeros((n, n)), np.linspace(0.1, 1.0, n) / terms
    for row in range(n):
        mixing_MN[row, (row + np.arange(terms)) % n] = weights_N[(row + np.arange(terms)) % n]
    mixing_MN[:, 1] = 0.0
    mixer, x_ND, width = Mixer(mixing_MN), hostile(8, n, d) * np.float32(2.0**-9), 4096
    assert mixer.by_product == (n > 4)
    expected_D, found_D = np.empty((2, d), np.float32)
    for start in range(0, d, width):
        mixed_MB = np.empty((n, min(width, d - start)), np.float32)
        mixer(x_ND[:, start : start + width], mixed_MB)
        expected_D[start : start + width] = mean_of(order_statistics(mixed_MB, 1, n - 1))
    rows = RowPointers.of(x_ND)
    assert rows is not None
    compiled.mixed_ranks(
        rows, mixer.compiled(width), kernel_comparators(n, 1, n - 1), (1, n - 1), found_D
    )
    assert same(expected_D, found_D)


@pytest.mark.parametrize("name", ["nnm", "arc", "bucketing"])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_mixed_rows_match_the_reference(
    compiled: Kernels, threads: int, name: str, dtype: torch.dtype
) -> None:
    x_ND = torch.from_numpy(hostile(2, 11, 70_001) * np.float32(2.0**-40)).to(dtype)
    found = by_both(compiled, robust.pre_aggregate, name, x_ND, 2)
    assert same(*(mixed_MD.float().numpy() for mixed_MD in found))


def test_a_fast_sum_that_overflows_is_recomputed(compiled: Kernels) -> None:
    for n in range(2, 30):
        x_ND = torch.full((n, 70), torch.finfo(torch.float32).max)
        for found_D in by_both(compiled, robust.Mean(), x_ND, 0, mode="fast"):
            assert torch.allclose(found_D, x_ND[0])


def test_a_fused_multiply_add_would_change_those_bits() -> None:
    """Negative control: on such input one rounding less is another result."""
    x_N, weights_N = hostile(4, 2, 40_001).astype(np.longdouble), np.array([0.1, 0.7])
    exact_D = (x_N * weights_N[:, None].astype(np.longdouble)).sum(0).astype(np.float64)
    twice_D = (x_N.astype(np.float64) * weights_N[:, None]).sum(0)
    assert (exact_D != twice_D).any()


@pytest.mark.parametrize("mode", ["fast", "deterministic"])
@pytest.mark.parametrize(("n", "d"), [(1, 1), (11, 64), (12, 4097), (23, 8300), (256, 9), (257, 9)])
def test_the_mean_fast_path_matches_the_pipeline(
    compiled: Kernels, n: int, d: int, mode: str
) -> None:
    x_ND, exact = torch.from_numpy(hostile(n, n, d)) / 64, mode == "deterministic"
    with use_kernels(None if exact else compiled):
        expected_D, _ = robust.Mean()(x_ND, 0, mode=mode, return_info=True)
    assert (compiled.mean(x_ND, None, exact=exact) is None) == (n > 256)
    with use_kernels(compiled):
        assert same(robust.Mean()(x_ND, 0, mode=mode).numpy(), expected_D.numpy())


def test_the_mean_fast_path_declines_unsuitable_tensors(compiled: Kernels) -> None:
    x_ND, out_D = torch.ones(4, 6), torch.zeros(6)
    for rows in (x_ND.t(), x_ND.half(), x_ND[:0], x_ND[0], x_ND.to("meta"), x_ND.to_sparse()):
        assert compiled.mean(rows, None, exact=True) is None
    for out in (out_D[:5], out_D.half(), out_D[:1].expand(6), out_D.clone().requires_grad_()):
        assert compiled.mean(x_ND, out, exact=True) is None
    assert compiled.mean(x_ND, x_ND[3], exact=True) is None
    with use_kernels(compiled):
        assert robust.Mean()._fast_path(x_ND, 0, "fast", out_D) is out_D


def test_rows_of_other_kinds_are_left_to_the_reference() -> None:
    x_ND = np.ones((3, 8), np.float32)
    assert RowPointers.of(x_ND) is not None
    assert RowPointers.of(x_ND[:, 2:5]) is not None
    for other in (
        x_ND.astype(np.float64),
        x_ND[:, ::2],
        x_ND[:, ::-1],
        np.asfortranarray(x_ND),
        np.broadcast_to(np.zeros(1, np.float32), (3, 8)),
        np.broadcast_to(np.ones(1, np.float32), (3, 8)),
    ):
        assert RowPointers.of(other) is None


@pytest.mark.slow
def test_a_library_of_another_version_or_machine_is_not_used(
    library: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert len(kernels.load(library)) >= 1
    damaged = tmp_path / "_kernels.so"
    damaged.write_bytes(b"\x7fELF nonsense")
    assert kernels.load(damaged) == ()
    assert kernels.load(tmp_path / "missing.so") == ()
    monkeypatch.setattr(kernels, "VERSION", kernels.VERSION + 1)
    assert kernels.load(library) == ()


PROGRAM = """
import os, sys
from pathlib import Path
import numpy as np
import torch
from torchbft.tensors import kernels
kernels.built = lambda: kernels.load(Path(sys.argv[1]))
torch.set_num_threads(2)
active = kernels.active()
print("served" if active else "reference", flush=True)
def median():  # NumPy only: torch's own threads do not survive a fork
    out_D, x_ND = np.empty(100_000, np.float32), np.arange(3e5, dtype=np.float32).reshape(3, -1)
    rows = kernels.RowPointers.of(x_ND)
    pairs = np.array([[0, 1, 3], [1, 2, 3], [0, 1, 3]], np.int32)
    active.ranks(rows, pairs, (1, 2), out_D, exact=True)
    return np.array_equal(out_D, x_ND[1])
if active:
    assert median()
    child = os.fork()
    if child == 0:
        os._exit(0 if median() else 1)
    print("child", os.waitpid(child, 0)[1])
"""


@pytest.mark.slow
def test_a_child_process_has_threads_of_its_own(library: Path) -> None:
    environment = {**os.environ, kernels.SWITCH: "avx2", "PYTHONPATH": str(ROOT / "src")}
    finished = subprocess.run(
        [sys.executable, "-W", "ignore", "-c", PROGRAM, str(library)],
        env=environment,
        capture_output=True,
        text=True,
        timeout=1800,  # only ends a deadlock; CI runs this test at the lowest priority
    )
    assert finished.stdout.split() == ["served", "child", "0"], finished.stderr


@pytest.mark.parametrize(("switch", "level"), [("off", None), ("baseline", 0), ("avx512", -1)])
@pytest.mark.usefixtures("fresh_selection")
@pytest.mark.slow
def test_the_environment_variable_selects_the_level(
    library: Path, monkeypatch: pytest.MonkeyPatch, switch: str, level: int | None
) -> None:
    found = kernels.load(library)
    monkeypatch.setattr(kernels, "built", lambda: found)
    monkeypatch.setenv(kernels.SWITCH, switch)
    assert kernels.active() is (None if level is None else found[level])


@pytest.mark.usefixtures("fresh_selection")
def test_an_unknown_level_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(kernels.SWITCH, "fastest")
    with raises(MisuseError, "unknown-kernel-level") as caught:
        kernels.active()
    caught.match("fastest")

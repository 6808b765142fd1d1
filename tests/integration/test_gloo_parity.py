"""The backend against real gloo, on four processes that run ``gloo_cases.py`` once."""

from functools import cache
from pathlib import Path
from typing import Any

import pytest
import torch
from gloo_cases import CASES, RANKS
from ranks import Ranks
from torch.utils._pytree import tree_flatten

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.xdist_group("swarms")]

DIFFERENT = {"attacked_ddp", "one_rank_overflows", "rare_gradient", "object_that_runs_code"}
ROUNDED = {"fsdp2_and_checkpoint", "power_sgd", "ddp_join"}
"""Their inputs are not integers, so the order of additions matters in the last bit."""


@pytest.fixture(scope="module")
def directory(ranks: Ranks, tmp_path_factory: pytest.TempPathFactory) -> Path:
    made = tmp_path_factory.mktemp("parity")
    with ranks.started(
        *[[Path(__file__).with_name("gloo_cases.py"), made]] * RANKS, tear_down=[0]
    ) as output:
        print(output.read())
    return made


@cache
def saved(directory: Path, rank: int) -> Any:
    return torch.load(directory / f"{rank}.pt")


def outcomes(directory: Path, backend: str, case: str) -> list[Any]:
    """Return each rank's result of a case."""
    found = [saved(directory, rank)[backend][case][0] for rank in range(RANKS)]
    for result in found:
        assert not (isinstance(result, dict) and "error" in result), result["error"]
    return found


def warned(directory: Path, case: str) -> list[str]:
    return saved(directory, 0)["torchbft"][case][1]


def assert_same(found: Any, expected: Any, tolerance: float = 0.0, where: str = "") -> None:
    (leaves, structure), (wanted, wanted_structure) = tree_flatten(found), tree_flatten(expected)
    assert structure == wanted_structure, where
    for one, other in zip(leaves, wanted, strict=True):
        if not isinstance(other, torch.Tensor):
            assert one == other, where
            continue
        if other.dtype == one.dtype == torch.bool:  # gloo's sum leaves bytes other than 0 and 1
            other = other.view(torch.uint8) != 0
        torch.testing.assert_close(
            one, other, rtol=tolerance, atol=tolerance, equal_nan=True, msg=lambda m: where + m
        )


@pytest.mark.parametrize("case", [name for name in CASES if name not in DIFFERENT])
def test_honest_ranks_get_gloos_result(directory: Path, case: str) -> None:
    both = (outcomes(directory, backend, case) for backend in ("torchbft", "gloo"))
    for found, expected in zip(*both, strict=True):
        if not case.startswith("every_"):
            assert_same(found, expected, 1e-5 if case in ROUNDED else 0.0)
            continue
        assert len(expected) >= 9, "gloo supports at least the real dtypes"
        assert expected.keys() - found.keys() == set()
        for key in expected:
            assert_same(found[key], expected[key], where=f"{key}: ")


def test_ddp_gradients_are_protected_however_they_are_reduced(directory: Path) -> None:
    for found in outcomes(directory, "torchbft", "attacked_ddp"):
        assert len(found) == 15
        for variant, gradients in found.items():
            assert_same(gradients, [torch.ones(1, 2)] * 2, 1e-5, f"{variant}: ")
    for gradients in outcomes(directory, "gloo", "attacked_ddp")[0].values():
        assert all((gradient < -200).all() for gradient in gradients)


def test_one_overflowing_rank_cannot_skip_steps(directory: Path) -> None:
    assert outcomes(directory, "torchbft", "one_rank_overflows") == [[2.0**17] * 4] * RANKS
    assert outcomes(directory, "gloo", "one_rank_overflows")[0][-1] < 2.0**17


def test_unprotected_sums_warn_once(directory: Path) -> None:
    for case in ("metrics", "accelerate", "fsdp2_and_checkpoint"):
        assert warned(directory, case).count("UnprotectedSumWarning") == 1, case
    for case in ("grad_scaler", "power_sgd", "ddp_parameter_unused_by_all", "objects"):
        assert "UnprotectedSumWarning" not in warned(directory, case), case


def test_a_gradient_that_few_ranks_have_warns(directory: Path) -> None:
    assert "DroppedGradientWarning" in warned(directory, "rare_gradient")
    for case in ("ddp_parameter_unused_by_all", "ddp_join", "attacked_ddp"):
        assert "DroppedGradientWarning" not in warned(directory, case), case


def test_an_object_cannot_run_code(directory: Path) -> None:
    assert outcomes(directory, "torchbft", "object_that_runs_code") == ["untrusted-object"] * RANKS
    assert [path.name for path in directory.glob("ran-on-*")] == ["ran-on-gloo"]

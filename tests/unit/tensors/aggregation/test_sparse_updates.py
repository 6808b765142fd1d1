"""Sparse updates are aggregated as the same updates would be if they were dense."""

import pytest
import torch

from checks import raises
from torchbft import robust
from torchbft.primitives.errors import MisuseError, PreconditionError
from torchbft.tensors.aggregation.sparse import SparseRows

N, D = 9, 50_000


def sparse_updates(dtype: torch.dtype = torch.float32, share: float = 0.02) -> torch.Tensor:
    """Each row holds its own choice of coordinates, some of them those of its neighbour."""
    generator = torch.Generator().manual_seed(5)
    values_ND = torch.randn(N, D, generator=generator, dtype=torch.float64).to(dtype)
    chosen_ND = torch.rand(N, D, generator=generator) < share
    return torch.where(chosen_ND | chosen_ND.roll(1, 0), values_ND, 0.0)


RULES = [
    *("krum", "multi_krum", "geometric_median", "mda", "cge", "caf", "faba", "dnc"),
    *("arc+nnm+trimmed_mean", "bulyan", "trimmed_mean", "median", "sign_majority"),
]


@pytest.mark.parametrize("name", RULES)
@pytest.mark.parametrize("mode", ["fast", "deterministic"])
def test_the_result_is_that_of_dense_rows(name: str, mode: str) -> None:
    dense_ND, f = sparse_updates(), 1
    found_D, info = robust.aggregate_sparse(robust.get(name), dense_ND.to_sparse(), f, mode=mode)
    expected_D, expected = robust.get(name)(dense_ND, f, mode=mode, return_info=True)
    assert found_D.is_sparse
    assert found_D.shape == (D,)
    torch.testing.assert_close(found_D.to_dense(), expected_D, rtol=1e-5, atol=1e-6)
    assert info.refused_by_norm == expected.refused_by_norm
    assert info.norms_N == pytest.approx(expected.norms_N, rel=1e-4)


def test_only_columns_with_a_value_are_read() -> None:
    dense_ND = sparse_updates(share=0.001)
    rows = SparseRows(dense_ND.to_sparse())
    (columns_U,) = dense_ND.any(0).nonzero(as_tuple=True)
    assert torch.equal(rows.columns_U, columns_U)
    assert rows.shape == (N, len(columns_U))
    assert len(columns_U) < D // 20
    assert torch.equal(rows[2:4, 7:99], dense_ND[2:4, columns_U[7:99]])
    assert rows[0:N, 5:5].shape == (N, 0)


def test_entries_that_are_given_twice_are_added() -> None:
    indices = torch.tensor([[0, 0, 1, 2], [3, 3, 3, 3]])
    updates_ND = torch.sparse_coo_tensor(indices, torch.tensor([1.0, 2.0, 4.0, 5.0]), (3, 8))
    found_D, _ = robust.aggregate_sparse(robust.Median(), updates_ND, 1)
    assert found_D.to_dense().tolist() == [0, 0, 0, 4, 0, 0, 0, 0]


@pytest.mark.parametrize("name", ["krum", "trimmed_mean"])
def test_updates_without_any_entry_give_zero(name: str) -> None:
    found_D, _ = robust.aggregate_sparse(robust.get(name), torch.zeros(5, 8).to_sparse(), 1)
    assert torch.equal(found_D.to_dense(), torch.zeros(8))


@pytest.mark.parametrize("bad", [float("nan"), float("inf"), -float("inf")])
def test_non_finite_values_are_rejected_with_their_position(bad: float) -> None:
    dense_ND = sparse_updates()
    dense_ND[3, 777] = bad
    with raises(MisuseError, "non-finite-update") as caught:
        robust.aggregate_sparse(robust.Krum(), dense_ND.to_sparse(), 1)
    caught.match(r"update 3: .* coordinate 777")


def test_unsupported_layouts_rules_and_f_are_rejected() -> None:
    sparse_ND = sparse_updates().to_sparse()
    with raises(MisuseError, "invalid-sparse-updates"):
        robust.aggregate_sparse(robust.Krum(), sparse_updates(), 1)
    with raises(MisuseError, "stateful-rule-unsupported"):
        robust.aggregate_sparse(robust.CentredClipping(), sparse_ND, 1)
    with raises(PreconditionError, "rule-precondition"):
        robust.aggregate_sparse(robust.Krum(), sparse_ND, 4)

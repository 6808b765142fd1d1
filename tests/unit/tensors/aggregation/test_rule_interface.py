"""The interface of a rule: names, preconditions, state, dtypes, info and errors."""

from collections.abc import Callable

import pytest
import torch

from checks import raises
from torchbft import robust
from torchbft.primitives.errors import MisuseError, PreconditionError
from torchbft.tensors import aggregation
from torchbft.tensors.aggregation.compose import STANDARD


def normal(n: int, *shape: int, seed: int = 0) -> torch.Tensor:
    return torch.randn(n, *shape, generator=torch.Generator().manual_seed(seed))


def test_composition_by_name_and_by_object_are_the_same_rule() -> None:
    by_object = robust.Compose(robust.ARC(), robust.NNM(), robust.TrimmedMean())
    by_name = robust.get("arc+nnm+trimmed_mean")
    assert by_object.name == by_name.name == "arc+nnm+trimmed_mean"
    x_ND = normal(7, 100)
    assert torch.equal(by_object(x_ND, 2), by_name(x_ND, 2))
    assert not torch.equal(by_name(x_ND, 2), robust.get("nnm+arc+trimmed_mean")(x_ND, 2))


@pytest.mark.parametrize(
    "name", ["", "nnm", "krum+nnm", "nnm++mean", "best", "trimmed_mean+arc", "krum)"]
)
def test_unknown_names_are_rejected_with_the_known_ones(name: str) -> None:
    with raises(PreconditionError, "unknown-rule") as caught:
        robust.get(name)
    assert all(known in caught.value.hint for known in robust.known())


@pytest.mark.parametrize(
    "build",
    [
        lambda: robust.Compose(),
        lambda: robust.Compose(robust.NNM()),  # type: ignore[arg-type]
        lambda: robust.Compose(robust.Krum(), robust.NNM()),
        lambda: robust.Compose(robust.Median(), robust.Mean()),
        lambda: robust.Compose(robust.ARC(), robust.get("nnm+median")),
    ],
)
def test_a_composition_is_stages_and_then_one_rule(build: Callable[[], object]) -> None:
    with raises(MisuseError, "invalid-composition"):
        build()


@pytest.mark.parametrize(
    "build",
    [
        lambda: robust.NormClipping(threshold=0.0),
        lambda: robust.CentredClipping(threshold=-1.0),
        lambda: robust.CentredClipping(threshold=float("nan")),
        lambda: robust.CentredClipping(iterations=0),
    ],
)
def test_out_of_range_parameters_are_rejected(build: Callable[[], object]) -> None:
    with raises(PreconditionError, "invalid-rule-parameter"):
        build()


@pytest.mark.parametrize(("n", "f"), [(1, 0), (3, 0), (4, 1), (5, 2), (7, 2), (13, 4), (4, 2)])
def test_rules_that_fit_are_those_whose_check_passes(n: int, f: int) -> None:
    fitting = robust.rules_that_fit(n, f)
    for name in STANDARD:
        if name in fitting:
            robust.get(name).check(n=n, f=f)
        else:
            with pytest.raises(PreconditionError):
                robust.get(name).check(n=n, f=f)
    assert bool(fitting) == (2 * f < n)


def test_five_accepted_of_seven_rule_out_krum_but_not_the_default() -> None:
    fitting = robust.rules_that_fit(5, 2)
    assert "arc+nnm+trimmed_mean" in fitting
    assert not {"krum", "multi_krum", "mean"} & set(fitting)


def test_the_mean_tolerates_attackers_only_after_norm_clipping() -> None:
    robust.get("norm_clipping+mean").check(n=7, f=2)
    for name in ("mean", "arc+mean", "nnm+mean"):
        with raises(PreconditionError, "rule-precondition"):
            robust.get(name).check(n=7, f=2)


@pytest.mark.parametrize("name", STANDARD)
def test_info_gives_shares_of_sum_one_and_the_norms(name: str) -> None:
    x_ND = normal(9, 400)
    f = 0 if name == "mean" else 2
    result_D, info = robust.get(name)(x_ND, f, return_info=True)
    assert torch.equal(result_D, robust.get(name)(x_ND, f)), "asking for info changes no bit"
    assert sum(info.weights_N) == pytest.approx(1.0)
    assert min(info.weights_N) >= 0.0
    assert info.refused_by_norm == ()
    assert info.norms_N == pytest.approx(x_ND.norm(dim=1).tolist(), rel=1e-5)


def test_info_of_a_span_rule_is_its_weights() -> None:
    x_ND = normal(9, 400)
    result_D, info = robust.MultiKrum()(x_ND, 2, return_info=True)
    assert sorted(set(info.weights_N)) == [0.0, pytest.approx(1 / 5)]
    weights_N = torch.tensor(info.weights_N)
    assert torch.allclose(weights_N @ x_ND, result_D, atol=1e-6)


def test_info_of_a_trimmed_mean_counts_the_coordinates_kept() -> None:
    x_ND = torch.tensor([[0.0, 0, 0, 0], [1, 1, 1, -1], [2, 2, 2, 9]])
    _, info = robust.TrimmedMean()(x_ND, 1, return_info=True)
    assert info.weights_N == [0.25, 0.75, 0.0]


def test_shares_of_long_rows_are_those_of_evenly_spaced_coordinates() -> None:
    """Row 0 lies in the middle in the first half of the coordinates, row 2 in the second."""
    d = 40_000
    x_ND = normal(3, d).clamp(-1, 1) / 100 + torch.tensor([[0.0], [1.0], [0.5]])
    x_ND[0, : d // 2], x_ND[2, : d // 2] = 0.5, 0.0
    _, info = robust.Median()(x_ND, 1, return_info=True)
    assert info.weights_N == pytest.approx([0.5, 0.0, 0.5], abs=1e-3)


def test_info_after_mixing_gives_the_share_through_all_mixtures() -> None:
    """Row 0 is only in its own neighbourhood, whose mixture is always trimmed."""
    x_ND = torch.cat([torch.full((1, 50), 60.0), normal(6, 50)])
    _, info = robust.get("nnm+trimmed_mean")(x_ND, 1, return_info=True)
    assert info.weights_N[0] == 0.0
    assert min(info.weights_N[1:]) > 0.05


def test_stateless_rules_have_an_empty_state() -> None:
    for name in robust.known()[:6]:
        rule = robust.get(name)
        state = rule.init(10)
        assert state == {}
        _, after, info = rule.aggregate(normal(7, 10), 0, state)
        assert after == {}
        assert isinstance(info, robust.AggregationInfo)


def test_state_passes_through_a_composition() -> None:
    rule = robust.get("arc+centred_clipping")
    x_ND = normal(7, 30)
    result_D, state, _ = rule.aggregate(x_ND, 2, rule.init(30))
    assert torch.equal(state["centre"], result_D)
    assert state["centre"].data_ptr() != result_D.data_ptr()
    again_D, _, _ = rule.aggregate(x_ND, 2, state)
    assert not torch.equal(again_D, result_D)
    assert torch.equal(rule(x_ND, 2, state=state), again_D)


@pytest.mark.parametrize("state", [{}, {"centre": torch.zeros(4)}, {"other": torch.zeros(30)}])
def test_a_mismatched_rule_state_is_rejected(state: dict[str, torch.Tensor]) -> None:
    with raises(MisuseError, "invalid-rule-state"):
        robust.CentredClipping().aggregate(normal(7, 30), 2, state)


def test_state_keeps_float32_for_half_precision_and_float64_for_float64() -> None:
    rule = robust.CentredClipping()
    x_ND = normal(7, 30)
    for dtype, kept in [(torch.bfloat16, torch.float32), (torch.float64, torch.float64)]:
        result_D, state, _ = rule.aggregate(x_ND.to(dtype), 2, rule.init(30))
        assert (result_D.dtype, state["centre"].dtype) == (dtype, kept)
        rule.aggregate(x_ND.to(dtype), 2, state)


def test_unknown_mode_is_rejected() -> None:
    with raises(MisuseError, "invalid-option") as caught:
        robust.Mean()(normal(3, 3), 0, mode="exact")
    caught.match("'exact'")


@pytest.mark.parametrize("name", STANDARD)
def test_shapes_beyond_vectors_come_back_as_they_were(name: str) -> None:
    f = 0 if name == "mean" else 1
    rule = robust.get(name)
    assert rule(normal(5, 3, 4), f).shape == (3, 4)
    assert rule(normal(5), f).shape == ()
    assert rule(normal(5, 0), f).shape == (0,)
    assert torch.equal(rule(normal(5, 3, 4), f).flatten(), rule(normal(5, 3, 4).flatten(1), f))


def test_one_row_is_its_own_aggregate() -> None:
    x_ND = normal(1, 20)
    for name in robust.rules_that_fit(1, 0):
        if "centred" not in name:
            assert torch.equal(robust.get(name)(x_ND, 0), x_ND[0]), name


def test_robust_exports_the_aggregation_package() -> None:
    assert "get" in robust.__all__
    for name in robust.__all__:
        assert getattr(robust, name) is getattr(aggregation, name)


def test_a_list_of_updates_is_accepted() -> None:
    updates_ND = torch.randn(5, 3, 2)
    assert torch.equal(
        robust.get("median")(list(updates_ND), 1), robust.get("median")(updates_ND, 1)
    )
    for other in (torch.zeros(2, 2), torch.zeros(3, 2).double()):
        with raises(MisuseError, "update-mismatch") as caught:
            robust.get("median")([updates_ND[0], other, updates_ND[2]], 1)
        caught.match("^update 1")
    with raises(MisuseError, "not-dense-tensor") as caught:
        robust.get("median")([updates_ND[0], {"weight": updates_ND[1]}, updates_ND[2]], 1)
    caught.match(r"update 1: .*dict")
    with raises(MisuseError, "no-updates"):
        robust.get("median")([], 0)


def test_parameters_are_aggregated_by_the_name_of_a_rule() -> None:
    updates = [{"weight": torch.full((2,), float(value))} for value in (1, 2, 9)]
    assert robust.aggregate("median", updates, 1).parameters["weight"].tolist() == [2.0, 2.0]


@pytest.mark.parametrize("mode", ["deterministic", "fast"])
@pytest.mark.parametrize("name", ["trimmed_mean", "krum"])
def test_an_expanded_column_is_read_like_any_other(name: str, mode: str) -> None:
    """Its strides are 0, which the kernels must not confuse with a null pointer."""
    column = torch.zeros(9, 1)
    assert not aggregation.get(name)(column.expand(9, 100), f=2, mode=mode).any()


@pytest.mark.parametrize(
    ("base", "method", "pattern"),
    [
        (robust.CoordinateRule, {"combine": lambda _, x, f, **__: x.sort(0)}, "read-only"),
        (robust.CoordinateRule, {"combine": lambda _, x, f, **__: x.mean()}, r"shape \(9,\)"),
        (robust.SpanRule, {"select": lambda _, gram, n, **__: gram[0, :n]}, r"shape \(6,\)"),
    ],
)
def test_a_buggy_custom_rule_raises(base: type, method: dict[str, object], pattern: str) -> None:
    with pytest.raises((MisuseError, ValueError), match=pattern):
        type("Mine", (base,), {"name": "mine", **method})()(torch.eye(5, 9), 1)

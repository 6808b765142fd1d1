"""Numerically difficult and malformed inputs, on every registered rule and pre-aggregation.

A new rule is covered as soon as it is registered, and so are the standard compositions. ``EXCEPT``
lists the cases that do not apply to a rule, with the reason. Further negative controls and
rule-specific cases are in ``test_known_pitfalls.py``.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import product

import numpy as np
import pytest
import torch
from torch import Tensor

from checks import raises
from thinning import further
from torchbft import robust
from torchbft.primitives.errors import MisuseError, PreconditionError
from torchbft.tensors.aggregation.compose import STANDARD

N, SPREAD = 12, 3e-5
"""The smallest n at which every robust rule tolerates f = 2, and the spread of near-equal rows."""
GIVEN = {"static_clipping": "static_clipping(threshold=1000)"}
NAMES = tuple(dict.fromkeys((*robust.known(), *STANDARD)))
PRE_AGGREGATIONS = ("nnm", "arc", "norm_clipping", "static_clipping", "norm_scaling", "bucketing")


def named(name: str) -> robust.Rule:
    """Build a rule. A pre-aggregation is followed by a median; Zeno scores the distance to 2."""
    if name == "zeno":
        return robust.Zeno(lambda row_D: -float((row_D.double() - 2.0).norm()))
    return robust.get(f"{GIVEN.get(name, name)}+median" if name in PRE_AGGREGATIONS else name)


@dataclass(frozen=True)
class Subject:
    """A registered rule in one mode."""

    name: str
    mode: str

    @property
    def f(self) -> int:
        """The number of attackers: two, or zero if the rule tolerates none."""
        return 2 if named(self.name).withstands(n=N, f=2) else 0

    def run(self, x_ND: Tensor, f: int | None = None) -> tuple[Tensor, robust.AggregationInfo]:
        """Call the rule, passing the last row as any extra input that it needs."""
        rule = named(self.name)
        own = {key: x_ND[-1].detach().reshape(-1).float() for key in rule.last.inputs}
        state = {key: own.get(key, zero) for key, zero in rule.init(x_ND[0].numel()).items()}
        f = self.f if f is None else f
        return rule(x_ND, f, state=state, mode=self.mode, return_info=True)

    def __call__(self, x_ND: Tensor, f: int | None = None) -> Tensor:
        return self.run(x_ND, f)[0]


def normal(seed: int, n: int = N, d: int = 70) -> Tensor:
    return torch.randn(n, d, generator=torch.Generator().manual_seed(seed))


def non_finite_values_are_rejected_with_their_position(rule: Subject) -> None:
    for bad in (float("nan"), -float("nan"), float("inf"), -float("inf")):
        x_ND = normal(1)
        x_ND[4, 17] = bad
        with raises(MisuseError, "non-finite-update") as caught:
            rule(x_ND)
        caught.match(r"update 4: .* coordinate 17")
        rest = [row for row in x_ND if robust.check_updates([row], 70) == [None]]
        assert len(rest) == N - 1
        assert torch.isfinite(rule(torch.stack(rest), max(0, rule.f - 1))).all()


def near_equal_rows_far_from_zero_are_distinguished(rule: Subject) -> None:
    """The result must match float64, although an uncentred float32 Gram matrix would be useless."""
    x_ND = 1 + SPREAD * normal(2, d=20_000)
    x_ND[: rule.f] += 5 * SPREAD
    found_D, info = rule.run(x_ND)
    exact_D, exact = Subject(rule.name, "deterministic").run(x_ND.double())
    assert float((found_D - exact_D).abs().max()) <= 4 * 2.0**-23
    np.testing.assert_allclose(info.weights_N, exact.weights_N, atol=1e-2)


def half_precision_is_computed_in_float32(rule: Subject) -> None:
    for dtype in (torch.float16, torch.bfloat16):
        x_ND = (300 + normal(3)).to(dtype)
        x_ND[: rule.f] = (normal(4)[: rule.f] / 100).to(dtype)
        found_D, exact_D = rule(x_ND), rule(x_ND.double())
        assert found_D.dtype == dtype
        assert float((found_D.double() - exact_D).abs().max()) <= torch.finfo(dtype).eps * 301


def a_row_of_another_shape_is_rejected_and_not_broadcast(rule: Subject) -> None:
    for shape in ((7,), (1,), (1, 6), ()):
        rows = [{"w": torch.ones(6)} for _ in range(N)]
        rows[3] = {"w": torch.ones(shape)}
        with raises(MisuseError, "update-mismatch") as caught:
            robust.aggregate(named(rule.name), rows, rule.f, mode=rule.mode)
        caught.match(r"update 3 .* update 0")


def the_minimum_n_is_enough_and_one_less_is_rejected(rule: Subject) -> None:
    for f in range(rule.f + 1):
        least = next(n for n in range(1, 99) if named(rule.name).withstands(n=n, f=f))
        assert torch.isfinite(rule(normal(f, least), f)).all()
        with raises(PreconditionError, "rule-precondition") as caught:
            named(rule.name).check(n=least - 1, f=f)
        caught.match(f"n={least - 1}, f={f}")
        if least > 1:
            with raises(PreconditionError, "rule-precondition"):
                rule(normal(f, least - 1), f)
    with raises(PreconditionError, "rule-precondition"):
        named(rule.name).check(n=N, f=-1)


def an_even_number_of_rows_gives_no_bias(rule: Subject) -> None:
    """The lower of two middle values would break the symmetry."""
    x_ND = normal(7)
    x_ND[: rule.f] *= 5
    assert torch.allclose(rule(-x_ND), -rule(x_ND), rtol=1e-5, atol=1e-6)


def equal_rows_give_that_row_and_never_a_negative_zero(rule: Subject) -> None:
    for value in (0.0, -0.0, 2.5, -1e-30):
        found_D, info = rule.run(torch.full((N, 50), value))
        assert torch.allclose(found_D, torch.full((50,), value), rtol=1e-5, atol=0.0)
        assert rule.mode == "fast" or not torch.signbit(found_D[found_D == 0.0]).any()
        assert np.isfinite(info.weights_N).all()


def equal_honest_rows_win_over_equal_outliers(rule: Subject) -> None:
    for outlier in (5.0, -1e20, 3e38, 0.0):
        x_ND = torch.full((N, 50), 2.0)
        x_ND[: rule.f] = outlier
        assert float((rule(x_ND) - 2.0).abs().max()) <= 1e-4  # what a smoothed median leaves


def rows_of_1e20_leave_a_result_no_longer_than_the_honest_rows(rule: Subject) -> None:
    x_ND = normal(8, d=300)
    longest = float(x_ND[rule.f :].norm(dim=1).max())
    x_ND[: rule.f] = torch.tensor([1e20, -1e20])[: rule.f, None]
    found_D, info = rule.run(x_ND)
    assert float(found_D.norm()) <= longest * (1 + 1e-5)
    assert np.isfinite(info.weights_N).all()


def every_float_dtype_is_preserved_and_inputs_are_unmodified(rule: Subject) -> None:
    for dtype in (torch.float32, torch.float64, torch.float16, torch.bfloat16):
        x_ND = normal(9).to(dtype)
        before_ND = x_ND.clone()
        found_D = rule(x_ND)
        assert found_D.dtype == dtype
        found_D.add_(1.0)
        assert torch.equal(x_ND, before_ND)
    for dtype in (torch.int64, torch.bool, torch.complex64):
        with raises(MisuseError, "unsupported-dtype"):
            named(rule.name)(torch.ones(N, 3).to(dtype), 0)


def strides_gradients_and_shapes_make_no_difference(rule: Subject) -> None:
    x_ND, tolerance = normal(10), 0.0 if rule.mode == "deterministic" else 1e-6
    expected_D = rule(x_ND)
    strided_ND = torch.stack([x_ND, x_ND], dim=2)[:, :, 0]
    for view in (strided_ND, x_ND.t().contiguous().t(), x_ND.clone().requires_grad_()):
        found_D = rule(view)
        assert not found_D.requires_grad
        assert torch.allclose(found_D, expected_D, rtol=0.0, atol=tolerance)
    assert torch.equal(rule(x_ND.reshape(N, 7, 10)), expected_D.reshape(7, 10))
    assert rule(x_ND[:, 0]).shape == ()
    assert rule(x_ND[:, :0]).shape == (0,)


def copies_of_a_row_and_the_order_of_rows_make_no_difference(rule: Subject) -> None:
    x_ND = normal(4)
    x_ND[: rule.f] *= 5
    x_ND[6] = x_ND[5]
    x_ND[-1] = x_ND[2:].mean(0)
    order = [*np.random.default_rng(4).permutation(N - 1).tolist(), N - 1]
    (found_D, info), (other_D, other) = rule.run(x_ND), rule.run(x_ND[order])
    assert torch.allclose(found_D, other_D, rtol=1e-5, atol=1e-6)
    moved_N = [
        info.weights_N[i] for i in order
    ]  # rounded mixtures may tie at the edge of the range
    np.testing.assert_allclose(moved_N, other.weights_N, atol=3e-2)


def a_huge_row_does_not_hide_another_attacker(rule: Subject) -> None:
    """One row of 1e20 and another of 50 deviations, with the lowest ids."""
    x_ND = normal(11, d=1000)
    honest_ND = x_ND[rule.f :].clone()
    x_ND[: rule.f] = torch.tensor([1e20, 50.0])[: rule.f, None]
    reach = float((honest_ND - honest_ND.mean(0)).norm(dim=1).max())
    assert float((rule(x_ND) - honest_ND.mean(0)).norm()) <= reach * (1 + 1e-5)


def adding_a_constant_moves_the_result_by_it(rule: Subject) -> None:
    """‖x‖²/‖x − y‖² is 1e9; values lie on a grid, so that the shift itself rounds nothing."""
    grid_ND = np.random.default_rng(5).integers(-511, 512, size=(N, 500)) / 2.0**14
    grid_ND[: rule.f] += 2.0**-7
    x_ND = torch.tensor(grid_ND, dtype=torch.float32)
    assert float((x_ND + 1000).square().sum(1).min() / torch.pdist(x_ND).square().max()) > 1e8
    units = 1 if rule.mode == "deterministic" else 4  # fast sums in float32
    moved_D = rule(x_ND.double()) + 1000
    assert float((rule(x_ND + 1000).double() - moved_D).abs().max()) <= units * 2.0**-13


def a_single_row_is_its_own_aggregate(rule: Subject) -> None:
    x_ND = normal(3, 1)
    if named(rule.name).withstands(n=1, f=0):
        assert torch.allclose(rule(x_ND, 0), x_ND[0], atol=1e-6)


def both_modes_agree(rule: Subject) -> None:
    x_ND = normal(7, d=900) + 0.3
    x_ND[: rule.f] = x_ND[: rule.f] * 4 - 1
    exact_D = Subject(rule.name, "deterministic")(x_ND)
    assert torch.allclose(rule(x_ND), exact_D, rtol=1e-4, atol=1e-4)


CASES: list[Callable[[Subject], None]] = [
    non_finite_values_are_rejected_with_their_position,
    near_equal_rows_far_from_zero_are_distinguished,
    half_precision_is_computed_in_float32,
    a_row_of_another_shape_is_rejected_and_not_broadcast,
    the_minimum_n_is_enough_and_one_less_is_rejected,
    an_even_number_of_rows_gives_no_bias,
    equal_rows_give_that_row_and_never_a_negative_zero,
    equal_honest_rows_win_over_equal_outliers,
    rows_of_1e20_leave_a_result_no_longer_than_the_honest_rows,
    every_float_dtype_is_preserved_and_inputs_are_unmodified,
    strides_gradients_and_shapes_make_no_difference,
    copies_of_a_row_and_the_order_of_rows_make_no_difference,
    a_huge_row_does_not_hide_another_attacker,
    adding_a_constant_moves_the_result_by_it,
    a_single_row_is_its_own_aggregate,
    both_modes_agree,
]
SIGNS = {"sign_majority": "gives signs, not values"}
DRAWN = {"bucketing": "draws its buckets from the bits of the rows and their order"}
FROM_ZERO = "measures lengths from zero"
EXCEPT: dict[Callable[[Subject], None], dict[str, str]] = {
    near_equal_rows_far_from_zero_are_distinguished: DRAWN,
    equal_rows_give_that_row_and_never_a_negative_zero: SIGNS,
    equal_honest_rows_win_over_equal_outliers: SIGNS,
    copies_of_a_row_and_the_order_of_rows_make_no_difference: DRAWN,
    adding_a_constant_moves_the_result_by_it: {
        **{
            name: FROM_ZERO
            for name in NAMES
            if {"arc", "norm_clipping", "norm_scaling"} & set(name.split("+"))
        },
        **{name: FROM_ZERO for name in ("static_clipping", "fltrust")},
        **{"zeno": "scores the distance to a fixed point", **SIGNS, **DRAWN},
    },
    a_single_row_is_its_own_aggregate: SIGNS,
    both_modes_agree: DRAWN,
}


def combinations() -> Iterator[object]:
    """Every rule meets every case in the mode of a node, and every fourth in the fast mode."""
    for (row, case), (column, name) in product(enumerate(CASES), enumerate(NAMES)):
        if name in EXCEPT.get(case, {}):
            continue
        if case is both_modes_agree:
            yield case, name, "fast"
            continue
        yield case, name, "deterministic"
        yield further(case, name, "fast") if (row + column) % 4 else (case, name, "fast")


@pytest.mark.parametrize(("case", "name", "mode"), [*combinations()])
def test_every_rule_handles(case: Callable[[Subject], None], name: str, mode: str) -> None:
    case(Subject(name, mode))


def test_every_exception_is_needed() -> None:
    """Every listed exception really fails, which is also a negative control for the cases."""
    for case, names in EXCEPT.items():
        for name in names:
            with pytest.raises(AssertionError):
                deque(map(case, (Subject(name, "deterministic"), Subject(name, "fast"))), maxlen=0)


def test_the_cases_catch_a_lower_median(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Negative control: some libraries return the lower of the two middle values."""
    monkeypatch.setattr(robust.Median, "kept", lambda self, n, f: ((n - 1) // 2, (n + 1) // 2))
    with pytest.raises(AssertionError):
        an_even_number_of_rows_gives_no_bias(Subject("median", "deterministic"))

"""Results computed from tensors on an accelerator stay on it, and match the CPU's.

Every registered rule and attack is covered.
"""

from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves

from checks import raises
from simulated_device import NAME
from torchbft import attacks, robust
from torchbft.attacks.gradient.known import StatefulRule
from torchbft.primitives.errors import MisuseError
from torchbft.tensors.aggregation.compose import _PRE_AGGREGATIONS, _RULES, STANDARD
from torchbft.tensors.aggregation.validation import has_float64

pytestmark = pytest.mark.gpu

N, D = 12, 60
X_ND = torch.randn(N, D, generator=torch.Generator().manual_seed(0)) + 1.0
GIVEN = {"static_clipping": "(threshold=9)", "bucketing": "(from_rows=false)"}
"""Buckets that are drawn from the rows depend on the rounding of ``fast``."""
STAGES = [name + GIVEN.get(name, "") for name in _PRE_AGGREGATIONS]
NAMES = [*dict.fromkeys([*_RULES, *STANDARD, *(f"{stage}+median" for stage in STAGES)])]
DTYPES = [torch.float32, torch.float64, torch.bfloat16]
every_mode = pytest.mark.parametrize("mode", ["fast", "deterministic"])


def compare(call: Callable[[Tensor], Any], device: torch.device, mode: str = "fast") -> None:
    found, expected = call(X_ND.to(device)), call(X_ND.clone())
    assert {x.device for x in tree_leaves(found) if isinstance(x, Tensor)} == {device}
    for one, other in zip(tree_leaves(found), tree_leaves(expected), strict=True):
        here, there = torch.as_tensor(other), torch.as_tensor(one).cpu()
        close = 0.0 if mode != "fast" else 2.0**-7 if here.dtype == torch.bfloat16 else 1e-4
        torch.testing.assert_close(there, here, atol=close, rtol=close)


def require(dtype: torch.dtype, device: torch.device) -> None:
    """Skip a test whose inputs a real device cannot hold. The simulated one holds all."""
    if dtype == torch.float64 and device.type != NAME and not has_float64(device):
        pytest.skip(f"{device.type} has no float64")


def ready(name: str, x_ND: Tensor) -> tuple[robust.Rule, int, dict[str, Tensor]]:
    """Return a rule with its f and its state, with any extra inputs on the device of the rows."""
    rule = robust.Zeno(lambda x_D: float(x_D @ x_ND[0])) if name == "zeno" else robust.get(name)
    state = dict.fromkeys(rule.init(1), x_ND[0].float())
    return rule, 2 if rule.withstands(n=N, f=2) else 0, state


@pytest.mark.parametrize(
    "careless",
    [
        lambda x: x + torch.ones(D),
        lambda x: torch.add(x, x, out=torch.empty(N, D)),
        lambda x: x * x.numpy().max(),
        lambda x: x.normal_(generator=torch.Generator()),
        lambda x: X_ND[x.argmax(0)].to(x.device),
        lambda x: x + torch.zeros(()).add_(x.sum()),
        lambda x: x.to("cpu:0"),
        lambda x: x + x.is_cpu,
    ],
)
def test_code_for_the_cpu_alone_is_caught(device: torch.device, careless: Any) -> None:
    careless(X_ND.clone())
    with pytest.raises((RuntimeError, TypeError, AssertionError)):
        compare(careless, device)


@every_mode
@pytest.mark.parametrize("dtype", DTYPES, ids=str)
@pytest.mark.parametrize("name", NAMES)
def test_a_rule_matches_the_cpu(
    device: torch.device, name: str, dtype: torch.dtype, mode: str
) -> None:
    require(dtype, device)

    def call(x_ND: Tensor) -> Any:
        x_ND = x_ND.to(dtype)
        rule, f, state = ready(name, x_ND)
        result_D, after, info = rule.aggregate(x_ND, f, state, mode)
        x_ND[3:5] = 3e38
        first = state if rule.last.inputs else None
        return result_D, after, info.norms_N, rule(x_ND, f, state=first, mode=mode, out=x_ND[1])

    compare(call, device, mode)


@every_mode
@pytest.mark.parametrize("name", NAMES)
def test_non_finite_values_are_rejected_with_their_position(
    device: torch.device, name: str, mode: str
) -> None:
    x_ND = X_ND.to(device)
    x_ND[4, 17] = torch.nan
    rule, f, state = ready(name, x_ND)
    with raises(MisuseError, "non-finite-update") as caught:
        rule(x_ND, f, state=state, mode=mode)
    caught.match(r"update 4: .* coordinate 17")


@every_mode
@pytest.mark.parametrize("dtype", DTYPES, ids=str)
@pytest.mark.parametrize("stage", STAGES)
def test_a_pre_aggregation_matches_the_cpu(
    device: torch.device, stage: str, dtype: torch.dtype, mode: str
) -> None:
    require(dtype, device)

    def call(x_ND: Tensor) -> Any:
        x_ND = x_ND.to(dtype)
        new = robust.pre_aggregate(stage, x_ND, 2, mode=mode)
        return new, robust.pre_aggregate(stage, x_ND, 2, mode=mode, out=x_ND[: len(new)])

    compare(call, device, mode)


@pytest.mark.parametrize("on_cpu", [True, False])
def test_fast_is_near_what_the_cpu_computes_exactly(device: torch.device, on_cpu: bool) -> None:
    x_ND = torch.randn(13, 50, generator=torch.Generator().manual_seed(0)) + 1.0
    for name in [*robust.rules_that_fit(13, 2), "meamed", "bulyan", "sign_majority"]:
        rule, rows_ND = robust.get(name), x_ND if on_cpu else x_ND.to(device)
        expected_D = rule(x_ND, 2)
        assert torch.equal(rule(rows_ND, 2).cpu(), expected_D)
        found_D = rule(rows_ND, 2, mode="fast").cpu()
        torch.testing.assert_close(found_D, expected_D, atol=1e-4, rtol=0)


def test_buckets_drawn_from_the_rows(device: torch.device) -> None:
    compare(lambda x: robust.get("bucketing+median")(x, 2), device, "deterministic")
    compare(lambda x: robust.pre_aggregate("bucketing", x, 2, mode="fast").mean(0), device)


@every_mode
@pytest.mark.parametrize("per", ["vector", "layer", 25])
@pytest.mark.parametrize("name", ["median", "centred_clipping"])
def test_state_dicts_match_the_cpu(
    device: torch.device, name: str, per: str | int, mode: str
) -> None:
    require(torch.float64, device)

    def call(x_ND: Tensor) -> Any:
        models = [{"a": x[:40].view(5, 8), "b": x[40:].double(), "n": x[0].long()} for x in x_ND]
        x_ND[4, 17] = torch.nan
        how = {"per": per, "mode": mode, "non_finite": "absent"}
        first = robust.aggregate(name, models, 3, **how)
        second = robust.aggregate(name, models, 3, state=first.state, out=models[0], **how)
        return first.parameters, second.parameters, second.state

    compare(call, device, mode)


@every_mode
@pytest.mark.parametrize("name", ["median", "bulyan", *STANDARD[:2]])
def test_a_stream_matches_the_cpu(device: torch.device, name: str, mode: str) -> None:
    compare(lambda x: [*robust.stream(name, x.split(25, 1), n=N, f=2, mode=mode)], device, mode)


@pytest.mark.parametrize("rule", ["trimmed_mean", "multi_krum"])
@pytest.mark.parametrize("name", attacks.known("vector"))
def test_an_attack_matches_the_cpu(device: torch.device, name: str, rule: str) -> None:
    require(torch.float64, device)

    def call(x_ND: Tensor) -> Any:
        attack, known = attacks.get(name)(), StatefulRule(robust.get(rule), 3)
        views = [
            attacks.VectorView(
                x_ND[0], x_ND, [*x_ND[:t]], 15, 3, t, rule=known, loss_gradient=torch.cos
            )
            for t in (0, 2)
        ]
        batch = attack.batch(x_ND, x_ND.argmax(1))
        return batch, [attack.forge(view).nan_to_num() for view in views]

    compare(call, device)


@pytest.mark.parametrize("name", NAMES)
def test_a_rule_needs_no_float64(device: torch.device, probes: Any, name: str) -> None:
    def call(x_ND: Tensor) -> Any:
        rule, f, state = ready(name, x_ND)
        result_D, after, info = rule.aggregate(x_ND, f, state, "fast")
        return result_D, after, info.norms_N, rule(x_ND, f, state=state)

    with probes.without_float64():
        compare(call, device)


@every_mode
def test_the_other_entry_points_need_no_float64(
    device: torch.device, probes: Any, mode: str
) -> None:
    def call(x_ND: Tensor) -> Any:
        mixed = [robust.pre_aggregate(stage, x_ND, 2, mode=mode) for stage in STAGES]
        streamed = robust.stream("multi_krum", x_ND.split(25, 1), n=N, f=2, mode=mode)
        models = robust.aggregate("centred_clipping", [{"a": x} for x in x_ND], 3, mode=mode)
        return mixed, [*streamed], models.parameters, models.state

    with probes.without_float64():
        compare(call, device, mode)

"""A run file's rule, codec and outer optimizer are built, or rejected with alternatives."""

from __future__ import annotations

import msgspec
import pytest
import torch

from checks import raises
from small_runs import run_among
from torchbft.primitives.errors import ConfigError, PreconditionError
from torchbft.primitives.runspec import Aggregation, Outer, RunSpec, Training
from torchbft.tensors import aggregation
from torchbft.tensors.aggregation.compose import STANDARD
from torchbft.tensors.outer import OuterSGD
from torchbft.tensors.pipeline import UpdatePipeline, outer_optimizer_for

TOP_K = "topk:4096:64"


def run_with_rule(
    n: int,
    rule: str = "arc+nnm+trimmed_mean",
    *,
    m_min: int = 0,
    codec: str = "float32",
    f: int = -1,
    **training: object,
) -> RunSpec:
    """Return a run of n members. By default f = ⌊(n−1)/3⌋ and m_min = n − f."""
    run = run_among(
        [f"peer-{i:02d}" for i in range(n)],
        f=f,
        training=Training(**training),  # type: ignore[arg-type]
        aggregation=Aggregation(rule=rule, codec=codec, m_min=m_min),
    )
    run.check()
    return run


def fits(rule: str, n: int, f: int) -> bool:
    try:
        aggregation.get(rule).check(n=n, f=f)
    except PreconditionError:
        return False
    return True


def offered(error: ConfigError) -> list[str]:
    """Return the rules that the error's hint suggests."""
    assert error.hint.startswith("rules that fit: ")
    return error.hint.removeprefix("rules that fit: ").split(", ")


def test_the_pipeline_follows_the_run_file() -> None:
    pipeline = UpdatePipeline.from_run(run_with_rule(7, codec="int8"))
    assert pipeline.rule.name == "arc+nnm+trimmed_mean"
    assert pipeline.codec.name == "int8"
    assert pipeline.outer == OuterSGD(0.7, 0.5, nesterov=True)


@pytest.mark.parametrize("rule", STANDARD)
@pytest.mark.parametrize(("n", "m_min"), [(1, 0), (3, 0), (4, 0), (4, 1), (7, 0), (7, 4), (10, 0)])
def test_a_rule_must_tolerate_m_min_and_the_error_suggests_valid_rules(
    rule: str, n: int, m_min: int
) -> None:
    run = run_with_rule(n, rule, m_min=m_min)
    f = run.contributor_faults.f
    if fits(rule, run.m_min, f):
        assert UpdatePipeline.from_run(run).rule.name == rule
        return
    with raises(ConfigError, "rule-precondition") as rejected:
        UpdatePipeline.from_run(run)
    assert f"n={run.m_min}, f={f}" in rejected.value.what
    assert "[aggregation]" in str(rejected.value)
    listed = offered(rejected.value)
    if listed == ["none; raise m_min"]:
        assert not any(fits(other, run.m_min, f) for other in STANDARD)
        return
    for other in listed:  # every suggestion is valid
        assert UpdatePipeline.from_run(run_with_rule(n, other, m_min=m_min)).rule.name == other


@pytest.mark.parametrize(
    ("rule", "n", "m_min", "need"),
    [
        ("mean", 4, 0, "f = 0"),
        ("krum", 4, 0, "n >= 2f + 3"),
        ("multi_krum", 7, 6, "n >= 2f + 3"),
        ("trimmed_mean", 7, 4, "2f < n"),
        ("nnm+median", 10, 6, "2f < n"),
        ("norm_clipping+mean", 4, 2, "2f < n"),
    ],
)
def test_the_error_names_the_failed_precondition(rule: str, n: int, m_min: int, need: str) -> None:
    with raises(ConfigError, "rule-precondition") as rejected:
        UpdatePipeline.from_run(run_with_rule(n, rule, m_min=m_min))
    assert need in rejected.value.what
    assert rule not in offered(rejected.value)


def test_the_mean_is_rejected_if_f_is_positive_and_the_default_is_suggested() -> None:
    with raises(ConfigError, "rule-precondition") as rejected:
        UpdatePipeline.from_run(run_with_rule(7, "mean"))
    assert offered(rejected.value)[0] == "norm_scaling+min_covariance"
    assert "mean" not in offered(rejected.value)


def test_f_of_zero_in_the_run_file_allows_the_mean() -> None:
    assert UpdatePipeline.from_run(run_with_rule(7, "mean", f=0)).rule.name == "mean"


def test_the_precondition_applies_to_m_min_and_not_to_all_members() -> None:
    """Krum tolerates two attackers among seven updates, but not among the five that may arrive."""
    assert fits("krum", 7, 2)
    with raises(ConfigError, "rule-precondition") as caught:
        UpdatePipeline.from_run(run_with_rule(7, "krum"))
    caught.match("n=5, f=2")


def test_an_unknown_rule_or_codec_lists_the_known_ones() -> None:
    with raises(ConfigError, "unknown-rule") as rejected:
        UpdatePipeline.from_run(run_with_rule(4, "average"))
    rejected.match("'average'")
    assert "trimmed_mean" in rejected.value.hint
    with raises(ConfigError, "unknown-codec") as rejected:
        UpdatePipeline.from_run(run_with_rule(4, codec="float8"))
    rejected.match("'float8'")
    assert "int8" in rejected.value.hint


@pytest.mark.parametrize("codec", [TOP_K, f"{TOP_K}:int8", f"{TOP_K}:float32"])
@pytest.mark.parametrize("rule", ["arc+nnm+trimmed_mean", "median", "krum"])
def test_top_k_is_rejected_if_f_is_positive(rule: str, codec: str) -> None:
    with raises(ConfigError, "sparse-codec-not-robust") as rejected:
        UpdatePipeline.from_run(run_with_rule(10, rule, codec=codec))
    assert "int8" in rejected.value.hint
    assert "norm_clipping+mean" in rejected.value.hint


def test_top_k_is_accepted_with_f_zero_or_with_norm_clipping() -> None:
    assert UpdatePipeline.from_run(run_with_rule(3, "mean", codec=TOP_K)).codec.name == TOP_K
    assert (
        UpdatePipeline.from_run(run_with_rule(7, "norm_clipping+mean", codec=TOP_K)).codec.name
        == TOP_K
    )


@pytest.mark.parametrize(
    ("contribution", "outer"),
    [
        ("pseudo_gradient", OuterSGD(0.7, 0.5, nesterov=True)),
        ("momentum", OuterSGD(0.7)),
        ("gradient", OuterSGD(0.7)),
    ],
)
def test_only_pseudo_gradients_get_outer_momentum(contribution: str, outer: OuterSGD) -> None:
    assert outer_optimizer_for(run_with_rule(4, contribution=contribution)) == outer


@pytest.mark.parametrize(
    ("table", "outer"),
    [
        (Outer(learning_rate=1.0, momentum=0.0), OuterSGD(1.0)),
        (Outer(learning_rate=0.3, momentum=0.9, nesterov=False), OuterSGD(0.3, 0.9)),
        (Outer(learning_rate=0.3, momentum=0.9), OuterSGD(0.3, 0.9, nesterov=True)),
    ],
)
def test_the_outer_table_is_followed(table: Outer, outer: OuterSGD) -> None:
    assert outer_optimizer_for(msgspec.structs.replace(run_with_rule(4), outer=table)) == outer


def test_without_momentum_the_outer_step_is_plain_descent() -> None:
    before_D, gradient_D = torch.tensor([1.0, 2.0]), torch.tensor([0.5, -1.0])
    step = outer_optimizer_for(run_with_rule(4, contribution="gradient")).step
    after_D, momentum_D = step(before_D, torch.zeros(2), gradient_D)
    assert torch.equal(after_D, before_D - gradient_D * 0.7)
    assert torch.equal(momentum_D, torch.zeros(2))

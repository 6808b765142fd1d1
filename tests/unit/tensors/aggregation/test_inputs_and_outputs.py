"""What callers pass to the rules: state dicts, named peers, lazy tensors, ``out`` and mistakes."""

import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
from torch.distributed._functional_collectives import AsyncCollectiveTensor
from torch.func import functionalize

from checks import raises
from kernel_selection import use_kernels
from torchbft import attacks, robust
from torchbft.primitives.errors import MisuseError, PreconditionError
from torchbft.tensors import kernels, threads

X_ND = torch.randn(13, 50, generator=torch.Generator().manual_seed(0)) + 1.0
MODELS = [{"w": row_D} for row_D in X_ND]
MEDIAN = robust.Median()


def test_counters_take_the_median_and_do_not_affect_distances() -> None:
    models = [torch.nn.BatchNorm1d(50).state_dict() for _ in X_ND]
    for row, model in enumerate(models):
        model["weight"] = X_ND[row]
        model["num_batches_tracked"] += 2**60 + row if row else -1
    target = torch.nn.BatchNorm1d(50)
    robust.aggregate("krum", models, 3, out=target.state_dict(keep_vars=True))
    assert int(target.num_batches_tracked) == 2**60 + 6
    assert torch.equal(target.weight, robust.Krum()(X_ND, 3))


@pytest.mark.parametrize("name", ["multi_krum", "geometric_median", "caf"])
def test_the_arrival_order_of_named_peers_does_not_change_the_result(name: str) -> None:
    rows_ND, rule = X_ND.double() / 3, robust.get(name)
    arrived = {f"peer-{row:02}": rows_ND[row] for row in reversed(range(13))}
    outcome = robust.aggregate(rule, arrived, 3)
    assert outcome.peers == tuple(sorted(arrived))
    assert torch.equal(outcome.parameters["vector"], rule(rows_ND, 3))
    assert not torch.equal(rule(rows_ND.flip(0), 3), rule(rows_ND, 3)), "without names it does"


def test_the_first_peer_does_not_choose_the_order_of_entries() -> None:
    models = [{"a": row_D[:25], "b": row_D[25:]} for row_D in X_ND]
    models[0] = dict(reversed(models[0].items()))
    state = robust.aggregate("centred_clipping", models, 3).state
    assert torch.equal(state["vector"]["centre"], robust.CentredClipping()(X_ND, 3))


def test_a_wider_out_keeps_the_precision_of_the_group() -> None:
    models = [{"a": row_D, "b": row_D.bfloat16()} for row_D in X_ND]
    out = {"a": torch.empty(50), "b": torch.empty(50)}
    robust.aggregate("trimmed_mean", models, 3, out=out)
    assert torch.equal(out["b"], robust.TrimmedMean()(X_ND.bfloat16().float(), 3))


@pytest.mark.parametrize("per", ["vector", "layer", 30])
@pytest.mark.parametrize("name", ["median", "krum"])
def test_an_error_names_peer_and_entry_and_writes_nothing(name: str, per: str | int) -> None:
    models = {f"p{row}": {"a": x_D, "b": x_D.clone()} for row, x_D in enumerate(X_ND)}
    models["p7"]["b"][41], out = torch.inf, {"a": torch.zeros(50), "b": torch.zeros(50)}
    with raises(MisuseError, "non-finite-update") as caught:
        robust.aggregate(name, models, 3, per=per, out=out)
    caught.match(r"update p7: .* coordinate 41")
    assert (caught.value.where, bool(out["a"].any())) == ("b", False)


def test_info_keeps_the_indices_of_absent_peers() -> None:
    rows_ND = X_ND.clone()
    rows_ND[0, 3], rows_ND[5] = torch.nan, 1e20
    outcome = robust.aggregate("krum", rows_ND, 3, non_finite="absent")
    info = outcome.info["vector"]
    assert ([*outcome.absent], info.refused_by_norm) == ([0], (5,))
    assert torch.equal(rows_ND[info.weights_N.index(1.0)], outcome.parameters["vector"])


def test_fixed_size_blocks_have_their_own_results_and_state() -> None:
    rule = robust.CentredClipping()
    first = robust.aggregate(rule, MODELS, 3, per=20, state={})
    assert [*first.state] == ["0:20", "20:40", "40:50"]
    second_D = robust.aggregate(rule, MODELS, 3, per=np.int64(20), state=first.state).parameters[
        "w"
    ]
    for block_NB, found_B in zip(X_ND.split(20, 1), second_D.split(20), strict=True):
        assert torch.equal(found_B, rule(block_NB, 3, state={"centre": rule(block_NB, 3)}))


def test_an_iterator_is_enough_for_a_coordinate_rule() -> None:
    parts = robust.stream("median", iter(X_ND.split(7, 1)), n=13, f=3)
    assert torch.equal(torch.cat([*parts]), MEDIAN(X_ND, 3))
    assert [*robust.stream("krum", [], n=13, f=3)] == []


def test_buckets_may_follow_from_the_seed_alone() -> None:
    def buckets(name: str, scale: float) -> list[list[int]]:
        return robust.pre_aggregate(name, scale * torch.eye(13), 2).nonzero().tolist()

    seeded = "bucketing(from_rows=false)"
    assert buckets(seeded, 1.0) == buckets(seeded, 3.0)
    assert buckets(seeded, 1.0) != buckets("bucketing(from_rows=false, seed=1)", 1.0)
    assert buckets("bucketing", 1.0) != buckets("bucketing", 3.0)


@pytest.mark.parametrize("mode", ["fast", "deterministic"])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16])
@pytest.mark.parametrize("forged", [3.0, 1e20])
def test_mixed_rows_are_the_means_of_the_nearest(
    mode: str, dtype: torch.dtype, forged: float
) -> None:
    rows_ND = X_ND.to(dtype, copy=True)
    rows_ND[0] = forged
    exact_ND = rows_ND.double()
    expected = [exact_ND[(exact_ND - x_D).norm(dim=1).argsort()[:10]].mean(0) for x_D in exact_ND]
    found = robust.pre_aggregate("nnm", rows_ND.view(13, 5, 10), 3, mode=mode)
    torch.testing.assert_close(found, torch.stack(expected).to(dtype).view(13, 5, 10))


@pytest.mark.parametrize("mode", ["fast", "deterministic"])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float16, torch.bfloat16])
def test_a_scaled_update_saturates_instead_of_overflowing(mode: str, dtype: torch.dtype) -> None:
    largest = torch.finfo(dtype).max
    rows_ND = (torch.randn(7, 900, generator=torch.manual_seed(0)).sign() * largest / 2).to(dtype)
    rows_ND[:2], rows_ND[:2, 0] = 0.0, largest  # scaled to the median norm, these overflow 15-fold
    assert robust.pre_aggregate("norm_scaling", rows_ND, 2, mode=mode)[0, 0] == largest
    assert robust.get("norm_scaling+krum")(rows_ND, 2, mode=mode)[0] == largest
    root = {"root": rows_ND[6].abs().float()}
    assert robust.FLTrust()(rows_ND, 2, state=root, mode=mode)[0] == largest
    models = [{"a": row_D[:1], "b": row_D[1:].double()} for row_D in rows_ND]
    assert robust.aggregate("norm_scaling+krum", models, 2, mode=mode).parameters["a"] == largest
    out = {"a": torch.empty(1, dtype=dtype), "b": torch.empty(899)}
    robust.aggregate("norm_scaling+krum", models, 2, mode=mode, out=out)
    assert out["a"] == largest
    _, state, _ = robust.get("norm_scaling+centred_clipping").aggregate(rows_ND, 2, None, mode)
    assert torch.isfinite(state["centre"]).all()


def test_updates_at_the_float32_limit_give_finite_results_or_an_error() -> None:
    largest = torch.finfo().max
    rows_ND = torch.randn(3, 40, generator=torch.manual_seed(2)).sign() * largest
    with use_kernels(None):
        found_D = robust.CentredClipping()(rows_ND, 1, state={"centre": rows_ND[2]}, mode="fast")
    assert torch.isfinite(found_D).all()
    rows_ND = torch.cat([rows_ND, rows_ND, rows_ND[:1]])
    rows_ND[:3], rows_ND[:3, 0] = 0.0, torch.tensor([largest, largest, -largest])
    rule = robust.get("norm_scaling+meamed")
    with raises(MisuseError, "aggregation-overflow"):
        rule(rows_ND, 1)
    plan = rule.plan_for(rule.partial_gram(rows_ND), n=7, f=1)
    assert rule.combine_slice(plan, rows_ND)[0] == 0.0


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_out_may_be_among_the_rows_although_they_are_read_twice(dtype: torch.dtype) -> None:
    rows_ND = X_ND.repeat(1, 1400).to(dtype)
    rows_ND[-2:, -1] = 3e38  # the first pass gives up here
    expected_D = robust.TrimmedMean()(rows_ND, 3)
    assert torch.equal(robust.TrimmedMean()(rows_ND, 3, out=rows_ND[0]), expected_D)
    mixed_ND = robust.pre_aggregate("nnm", rows_ND, 3)
    assert torch.equal(robust.pre_aggregate("nnm", rows_ND, 3, out=rows_ND), mixed_ND)


@pytest.mark.parametrize("stage", ["arc", "norm_clipping", "norm_scaling"])
@pytest.mark.parametrize("chosen", [kernels.active(), None], ids=["kernels", "reference"])
def test_rows_are_scaled_in_place(stage: str, chosen: kernels.Kernels | None) -> None:
    norms_N1 = X_ND.double().norm(dim=1, keepdim=True)
    bound = sorted(norms_N1)[{"arc": 8, "norm_clipping": 9, "norm_scaling": 6}[stage]]
    factors_N1 = (bound / norms_N1).clamp(max=32 if stage == "norm_scaling" else 1)
    updates = X_ND.view(13, 5, 10).clone()
    with use_kernels(chosen):
        assert robust.pre_aggregate(stage, updates, 3, out=updates) is updates
    assert torch.equal(updates.flatten(1), robust.pre_aggregate(stage, X_ND, 3))
    torch.testing.assert_close(updates.flatten(1), (X_ND * factors_N1).float())


@pytest.mark.parametrize("stage", ["arc", "nnm", "bucketing(size=1, from_rows=false)"])
@pytest.mark.parametrize(("dtype", "bad"), [(torch.float32, torch.inf), (torch.float64, 1e150)])
def test_a_pre_aggregation_validates_before_it_writes(
    stage: str, dtype: torch.dtype, bad: float
) -> None:
    rows_ND = X_ND.to(dtype, copy=True)
    rows_ND[12, 49] = bad
    with raises(MisuseError, "non-finite-update") as caught:
        robust.pre_aggregate(stage, rows_ND, 3, out=rows_ND)
    caught.match("update 12")
    assert torch.equal(rows_ND[:12].float(), X_ND[:12])


LONG_ND = torch.randn(13, 70_001, generator=torch.Generator().manual_seed(1)) + 1.0


@pytest.mark.covering
@pytest.mark.parametrize("name", ["median", "bulyan", "arc+nnm+trimmed_mean", "centred_clipping"])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16])
def test_lists_and_state_dicts_give_the_same_result_as_a_matrix(
    name: str, dtype: torch.dtype
) -> None:
    rule, rows = robust.get(name), [row_D.to(dtype, copy=True) for row_D in LONG_ND]
    rows[5][-1] = rows[6][-1] = 3e38  # a first pass gives up here
    expected_D, info = rule(torch.stack(rows), 2, return_info=True)
    models = [dict(zip("abcd", x.split([5, 0, 69_000, 996]), strict=True)) for x in rows]
    outcome = robust.aggregate(rule, models, 2)
    assert torch.equal(torch.cat([*outcome.parameters.values()]), expected_D)
    assert outcome.info["vector"] == rule(rows, 2, return_info=True)[1] == info
    assert torch.equal(rule(rows, 2, out=rows[3]), expected_D)
    rows[7][69_000] = torch.nan
    for mode in ("fast", "deterministic"):
        with raises(MisuseError, "non-finite-update") as caught:
            rule(rows, 2, mode=mode)
        caught.match(r"update 7: .* coordinate 69000")


@pytest.mark.parametrize(
    "lazy", [AsyncCollectiveTensor, torch._neg_view, lambda x: torch._efficientzerotensor(len(x))]
)
def test_lazy_rows_in_a_list_are_materialised(lazy: Callable[..., torch.Tensor]) -> None:
    rows = [*LONG_ND[:9], *map(lazy, LONG_ND[9:])]
    assert torch.equal(MEDIAN(rows, 3), MEDIAN(torch.stack(rows), 3))


@pytest.mark.parametrize("kind", [list, torch.as_tensor])
def test_out_may_overlap_the_updates_through_numpy(kind: Callable[..., torch.Tensor]) -> None:
    array_ND = LONG_ND.numpy().copy()
    rows, out = kind(torch.from_numpy(array_ND)), torch.from_numpy(array_ND[6:])
    robust.pre_aggregate("bucketing", rows, 2, out=out)
    assert torch.equal(out, robust.pre_aggregate("bucketing", LONG_ND, 2))


def test_zeno_scores_may_keep_the_updates_they_receive() -> None:
    seen: list[torch.Tensor] = []
    robust.Zeno(lambda row_D: seen.append(row_D) or 0.0)([*LONG_ND], 3)
    assert torch.equal(torch.stack(seen), LONG_ND)


def test_a_custom_pre_aggregation_gets_a_median_centred_gram_matrix() -> None:
    class Central(robust.ARC):
        pairwise = False

        def select(self, gram: np.ndarray, *, n: int, **_: object) -> np.ndarray:
            return np.eye(len(gram))[[gram.diagonal()[:n].argmin()] * n]

    rows_ND = X_ND + 10.0
    rows_ND[0] = 0.0
    assert robust.pre_aggregate(Central(), rows_ND, 3).mean() > 10.0


@pytest.mark.parametrize("mode", ["fast", "deterministic"])
def test_autocast_does_not_change_the_result(mode: str) -> None:
    def results() -> torch.Tensor:
        found = [robust.get(name)(X_ND, 2, mode=mode) for name in robust.rules_that_fit(13, 2)]
        return torch.stack([*found, *robust.pre_aggregate("nnm", X_ND, 2, mode=mode)])

    with use_kernels(None):
        assert torch.equal(torch.autocast("cpu")(results)(), results())


def test_a_list_of_vectors_is_not_copied() -> None:
    def largest_allocation(rows: list[torch.Tensor]) -> int:
        with torch.profiler.profile(profile_memory=True, acc_events=True) as profile:
            robust.Krum()(rows, 3)
        return max(event.cpu_memory_usage for event in profile.events())

    x_ND = LONG_ND.repeat(1, 4)
    assert largest_allocation([*x_ND]) < x_ND.nbytes / 2 < largest_allocation([*x_ND[:, None]])


@pytest.mark.parametrize(
    "call",
    [
        lambda freed: robust.Mean()(freed(X_ND), 0),
        lambda freed: robust.Mean()(X_ND, 0, out=freed(X_ND[0])),
        lambda freed: MEDIAN([*X_ND, freed(X_ND[0])], 3),
        lambda freed: robust.NNA()(X_ND, 3, state={"own": freed(X_ND[0])}),
        lambda freed: robust.aggregate(MEDIAN, [{"w": freed(X_ND)}], 0),
        lambda freed: robust.aggregate(MEDIAN, MODELS, 3, out={"w": freed(X_ND[0])}),
        lambda freed: MEDIAN(freed(X_ND[1:]), 3),
        lambda freed: MEDIAN(freed(X_ND[:, 1::2]), 3),
        lambda freed: robust.Rows.of([freed(X_ND)]),
        lambda freed: robust.pre_aggregate("arc", freed(X_ND), 3),
    ],
)
@pytest.mark.parametrize("whole", [True, False], ids=["freed", "one byte short"])
def test_a_tensor_whose_storage_was_freed_is_rejected(
    call: Callable[..., object], whole: bool
) -> None:
    def copied(like: torch.Tensor) -> torch.Tensor:
        """Copy with the same offset and strides, into a storage that is just large enough."""
        last = like[(-1,) * like.ndim].storage_offset()
        view = torch.zeros(last + 1).as_strided(like.shape, like.stride(), like.storage_offset())
        return view.copy_(like)

    def freed(like: torch.Tensor) -> torch.Tensor:
        storage = (gone := copied(like)).untyped_storage()
        storage.resize_(0 if whole else storage.nbytes() - 1)
        return gone

    call(copied)
    with raises(MisuseError, "missing-storage"):
        call(freed)


def lazy_zeros(like: torch.Tensor) -> torch.Tensor:
    leaf = like.clone().requires_grad_()
    return torch.autograd.grad(leaf.sgn().sum(), leaf)[0]


@pytest.mark.covering
@pytest.mark.parametrize("name", ["mean", "median", "nna"])
@pytest.mark.parametrize(
    "lazy", [torch._neg_view, lambda x: torch.complex(x, x).conj().imag, lazy_zeros]
)
def test_lazy_tensors_count_by_their_values(name: str, lazy: Callable[..., torch.Tensor]) -> None:
    rule, x_ND, f = robust.get(name), LONG_ND.repeat(1, 4), 0 if name == "mean" else 1

    def results(of_ND: torch.Tensor) -> list[torch.Tensor]:
        state = dict.fromkeys(rule.inputs, of_ND[1]) or None
        return [rule(rows, f, state=state) for rows in (of_ND, of_ND[1:], [*of_ND], x_ND.half())]

    plain_ND = torch.empty_like(x_ND).copy_(lazy(x_ND))
    assert all(map(torch.equal, results(lazy(x_ND)), results(plain_ND), strict=True))
    assert robust.check_updates([lazy(x_ND[0])], x_ND.shape[1]) == [None]
    outcome = robust.aggregate(MEDIAN, [{"w": x_D} for x_D in lazy(x_ND)], 1, non_finite="absent")
    assert torch.equal(outcome.parameters["w"], MEDIAN(plain_ND, 1))


def test_out_may_have_a_lazy_sign() -> None:
    lazy_ND = torch._neg_view(-X_ND)
    robust.pre_aggregate("arc", lazy_ND, 3, out=lazy_ND)
    assert torch.equal(lazy_ND, robust.pre_aggregate("arc", X_ND, 3))
    for rule in (robust.Mean(), MEDIAN):
        assert torch.equal(rule(X_ND, 0, out=lazy_ND[0]), rule(X_ND, 0))


@pytest.mark.parametrize("rule", [robust.Mean(), MEDIAN])
def test_autograd_learns_that_out_was_written(rule: robust.Rule) -> None:
    out_D = torch.zeros(50)
    loss = torch.ones(50, requires_grad=True) @ out_D
    rule(X_ND, 0, out=out_D)
    with pytest.raises(RuntimeError, match="modified by an inplace"):
        loss.backward()


def test_an_attack_takes_a_rule_as_it_is() -> None:
    def forged(rule: Callable[..., torch.Tensor] | None) -> torch.Tensor:
        return attacks.ALIE().forge(attacks.VectorView(X_ND[0], X_ND, n=16, f=3, rule=rule))

    assert torch.equal(forged(MEDIAN), forged(lambda rows_ND: MEDIAN(rows_ND, 3, mode="fast")))
    assert not torch.equal(forged(MEDIAN), forged(None))


aggregate_median = partial(robust.aggregate, MEDIAN)


def nested(rows_ND: torch.Tensor) -> torch.Tensor:
    return torch.nested.as_nested_tensor([*rows_ND], layout=torch.jagged)


MISTAKES: list[tuple[str, str, Callable[[], object]]] = [
    ("not-dense-tensor", "ndarray", lambda: MEDIAN(X_ND.numpy(), 3)),
    ("not-dense-tensor", "sparse_coo", lambda: MEDIAN(X_ND.to_sparse(), 3)),
    ("not-dense-tensor", "update 0: w", lambda: aggregate_median([{"w": X_ND.numpy()}], 0)),
    ("not-dense-tensor", "nested", lambda: MEDIAN(nested(X_ND), 3)),
    ("update-mismatch", "^update 0", lambda: MEDIAN([torch.ones(7), *X_ND], 3)),
    ("update-mismatch", "^update 0.*shape", lambda: aggregate_median([{"w": X_ND}, *MODELS], 3)),
    ("update-mismatch", "^update 0.*keys", lambda: aggregate_median([{}, *MODELS], 3)),
    ("update-mismatch", "^update 0.*dtype", lambda: aggregate_median([X_ND[0].long(), *X_ND], 3)),
    ("invalid-option", "peer ids", lambda: aggregate_median({1: X_ND, "b": X_ND}, 0)),
    ("invalid-option", "0.2", lambda: MEDIAN(X_ND, 0.2)),
    ("invalid-option", "per=0", lambda: aggregate_median(MODELS, 3, per=0)),
    ("invalid-option", "step", lambda: robust.Rows.of([*X_ND])[:, ::2]),
    ("invalid-out", "'w'", lambda: aggregate_median(MODELS, 3, out={"w": X_ND.clone()})),
    ("stream-not-repeatable", "50", lambda: [*robust.stream("krum", iter([X_ND]), n=13, f=3)]),
    (
        "invalid-sparse-updates",
        "COO",
        lambda: robust.aggregate_sparse("krum", X_ND.to_sparse(1), 3),
    ),
    ("invalid-update-file", "peer.npy", lambda: robust.Rows.from_files([Path("peer.npy")])),
    ("invalid-rule-parameter", "bool", lambda: robust.get("centred_clipping(history=no)")),
    ("invalid-rule-parameter", "int", lambda: robust.get("multi_krum(m=2.5)")),
    ("missing-storage", "update 13", lambda: MEDIAN([*X_ND, X_ND[0].to("meta")], 3)),
    ("missing-storage", "update 13", lambda: aggregate_median([*X_ND, X_ND[0].to("meta")], 3)),
    ("missing-storage", "functionalize", lambda: functionalize(lambda x: MEDIAN(x + 0, 3))(X_ND)),
    ("missing-storage", "functionalize", lambda: functionalize(lambda _: MEDIAN(X_ND, 3))(X_ND)),
    (
        "missing-rule-input",
        "root",
        lambda: robust.aggregate("fltrust", MODELS, 3, state={"root": X_ND[0]}),
    ),
    (
        "missing-rule-input",
        "'w'",
        lambda: robust.aggregate("fltrust", MODELS, 3, inputs={"root": X_ND[0]}),
    ),
    (
        "missing-rule-input",
        "outcome.state",
        lambda: robust.aggregate("centred_clipping", MODELS, 3, state=aggregate_median(MODELS, 3)),
    ),
    ("invalid-rule-state", "own", lambda: aggregate_median(MODELS, 3, inputs={"own": MODELS[0]})),
    ("unknown-rule", "'median'", lambda: robust.pre_aggregate("median", X_ND, 3)),
]
"""The error code, a pattern for the offending value, and the call."""


@pytest.mark.parametrize(("code", "value", "call"), MISTAKES)
def test_a_mistake_raises_its_error_code(code: str, value: str, call: Callable[[], object]) -> None:
    with raises((MisuseError, PreconditionError), code) as caught:
        call()
    caught.match(value)


@pytest.mark.parametrize(
    ("value", "call"),
    [
        ("'optimum'", lambda: attacks.ALIE(z="optimum")),
        ("'all'", lambda: attacks.ALIE(knowledge="all")),
        ("n=1", lambda: attacks.VectorView(X_ND[0], X_ND, rule=MEDIAN)),
    ],
)
def test_a_misconfigured_attack_names_the_value(value: str, call: Callable[[], object]) -> None:
    with pytest.raises((MisuseError, PreconditionError), match=value):
        call()


@pytest.mark.parametrize("mode", ["fast", "deterministic"])
@pytest.mark.parametrize("name", ["nna", "fltrust", "centred_clipping"])
@pytest.mark.parametrize("bad", [torch.nan, torch.inf])
def test_a_non_finite_rule_state_is_rejected(name: str, mode: str, bad: float) -> None:
    state = robust.get(name).init(50)
    next(iter(state.values()))[49] = bad
    with raises(MisuseError, "non-finite-rule-state"):
        robust.get(name)(X_ND, 3, state=state, mode=mode)


@pytest.mark.parametrize("mode", ["deterministic", "fast"])
@pytest.mark.parametrize("bad", [np.nan, -np.inf])
def test_a_custom_rule_that_returns_nan_or_inf_raises(mode: str, bad: float) -> None:
    class Weights(robust.SpanRule):
        def select(self, gram: np.ndarray, **_: object) -> np.ndarray:
            return np.append(bad, np.zeros(len(gram) - 1))

    class Columns(robust.Median):
        def combine(self, block: np.ndarray, f: int, *, out_B: np.ndarray, **_: object) -> object:
            out_B[:] = bad
            return out_B

    class Mixing(robust.NNM):
        def select(self, gram: np.ndarray, *, n: int, **_: object) -> np.ndarray:
            return np.vstack([np.full(len(gram), bad), np.eye(len(gram))[1:n]])

    updates_ND = torch.randn(5, 70)
    for rule in (Weights(), Columns(), robust.Compose(Mixing(), robust.Median())):
        with raises(MisuseError, "invalid-rule-result") as caught:
            rule(updates_ND, f=1, mode=mode)
        caught.match("NaN")
    with raises(MisuseError, "invalid-rule-result") as caught:
        robust.pre_aggregate(Mixing(), updates_ND, f=1, mode=mode)
    caught.match("Mixing")


def test_a_pre_aggregation_must_return_the_declared_number_of_rows() -> None:
    class Fewer(robust.NNM):
        def select(self, gram: np.ndarray, **_: object) -> np.ndarray:
            return np.eye(len(gram))[:2]

    with raises(MisuseError, "invalid-rule-result") as caught:
        robust.Compose(Fewer(), robust.Median())(torch.randn(5, 8), f=2)
    caught.match(r"\(5, 6\)")


def test_blocks_read_from_rows_are_copies() -> None:
    rows = robust.Rows.of([*X_ND])
    halves = [rows[:, :25], rows[:, 25:]]
    robust.aggregate(MEDIAN, -X_ND, 3)
    assert torch.equal(torch.cat(halves, dim=1), X_ND)


def test_flushed_subnormals_are_rejected_only_in_deterministic_mode() -> None:
    if not torch.set_flush_denormal(True):
        pytest.skip("this processor cannot flush subnormals")
    try:
        for call in (MEDIAN, robust.Mean(), partial(robust.pre_aggregate, "nnm")):
            with raises(MisuseError, "flushed-subnormals"):
                call(X_ND, 0)
        threads._pool.cache_clear()
        pool = threads._pool(2)
        assert pool.submit(lambda: sys.float_info.min * 0.5 > 0.0).result()
        assert MEDIAN(X_ND, 3, mode="fast").shape == X_ND[0].shape
    finally:
        torch.set_flush_denormal(False)


@pytest.mark.parametrize(("name", "needed"), [("fltrust", "root"), ("nna", "own")])
@pytest.mark.parametrize(("per", "widths"), [("vector", 50), ("layer", [20, 30]), (16, 16)])
def test_rule_inputs_are_shaped_like_an_update(
    name: str, needed: str, per: str | int, widths: int | list[int]
) -> None:
    *models, own = (
        {"a": x_D[:20].view(4, 5), "count": torch.tensor(3), "b": x_D[20:50]} for x_D in X_ND
    )
    given = {needed: {"b": own["b"], "a": own["a"]}}
    found = robust.aggregate(name, models, 3, per=per, inputs=given).parameters
    parts = X_ND[:, :50].split(widths, dim=1)
    wanted = [robust.get(name)(x_NB[:-1], 3, state={needed: x_NB[-1]}) for x_NB in parts]
    assert torch.equal(torch.cat([found["a"].flatten(), found["b"]]), torch.cat(wanted))


@pytest.mark.parametrize("kind", [robust.Krum, robust.MultiKrum])
def test_krum_takes_no_positional_arguments(kind: type) -> None:
    with pytest.raises(TypeError, match="positional"):
        kind(3)  # ByzFL's constructors take f first

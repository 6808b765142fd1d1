"""What a researcher hands to the rules: whole state dictionaries, peers by name, and mistakes."""

import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
from torch.distributed._functional_collectives import AsyncCollectiveTensor

from torchbft import attacks, robust
from torchbft.primitives.errors import MisuseError, PreconditionError
from torchbft.tensors import kernels

X_ND = torch.randn(13, 50, generator=torch.Generator().manual_seed(0)) + 1.0
MODELS = [{"w": row_D} for row_D in X_ND]
MEDIAN = robust.Median()


def test_counters_take_the_median_and_are_no_part_of_a_distance() -> None:
    models = [torch.nn.BatchNorm1d(50).state_dict() for _ in X_ND]
    for row, model in enumerate(models):
        model["weight"] = X_ND[row]
        model["num_batches_tracked"] += 2**60 + row if row else -1
    target = torch.nn.BatchNorm1d(50)
    robust.aggregate("krum", models, 3, out=target.state_dict(keep_vars=True))
    assert int(target.num_batches_tracked) == 2**60 + 6
    assert torch.equal(target.weight, robust.Krum()(X_ND, 3))


@pytest.mark.parametrize("name", ["multi_krum", "geometric_median", "caf"])
def test_the_order_in_which_named_peers_come_changes_no_bit(name: str) -> None:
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


def test_a_wider_out_gets_the_digits_that_the_group_had() -> None:
    models = [{"a": row_D, "b": row_D.bfloat16()} for row_D in X_ND]
    out = {"a": torch.empty(50), "b": torch.empty(50)}
    robust.aggregate("trimmed_mean", models, 3, out=out)
    assert torch.equal(out["b"], robust.TrimmedMean()(X_ND.bfloat16().float(), 3))


@pytest.mark.parametrize("per", ["vector", "layer", 30])
@pytest.mark.parametrize("name", ["median", "krum"])
def test_a_refusal_names_peer_and_entry_and_writes_nothing(name: str, per: str | int) -> None:
    models = {f"p{row}": {"a": x_D, "b": x_D.clone()} for row, x_D in enumerate(X_ND)}
    models["p7"]["b"][41], out = torch.inf, {"a": torch.zeros(50), "b": torch.zeros(50)}
    with pytest.raises(MisuseError, match=r"row p7: .* coordinate 41") as caught:
        robust.aggregate(name, models, 3, per=per, out=out)
    assert (caught.value.where, bool(out["a"].any())) == ("b", False)


def test_info_keeps_the_places_of_absent_rows() -> None:
    rows_ND = X_ND.clone()
    rows_ND[0, 3], rows_ND[5] = torch.nan, 1e20
    outcome = robust.aggregate("krum", rows_ND, 3, non_finite="absent")
    info = outcome.info["vector"]
    assert ([*outcome.absent], info.refused_by_norm) == ([0], (5,))
    assert torch.equal(rows_ND[info.weights_N.index(1.0)], outcome.parameters["vector"])


def test_blocks_of_a_length_have_results_and_histories_of_their_own() -> None:
    rule = robust.CentredClipping()
    first = robust.aggregate(rule, MODELS, 3, per=20, state={})
    assert [*first.state] == ["0:20", "20:40", "40:50"]
    second_D = robust.aggregate(rule, MODELS, 3, per=np.int64(20), state=first.state).parameters[
        "w"
    ]
    for block_NB, found_B in zip(X_ND.split(20, 1), second_D.split(20), strict=True):
        assert torch.equal(found_B, rule(block_NB, 3, state={"centre": rule(block_NB, 3)}))


def test_an_iterator_is_enough_for_a_rule_by_coordinate() -> None:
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
@pytest.mark.parametrize("lie", [3.0, 1e20])
def test_mixed_rows_are_the_means_of_the_nearest(mode: str, dtype: torch.dtype, lie: float) -> None:
    rows_ND = X_ND.to(dtype, copy=True)
    rows_ND[0] = lie
    exact_ND = rows_ND.double()
    expected = [exact_ND[(exact_ND - x_D).norm(dim=1).argsort()[:10]].mean(0) for x_D in exact_ND]
    found = robust.pre_aggregate("nnm", rows_ND.view(13, 5, 10), 3, mode=mode)
    torch.testing.assert_close(found, torch.stack(expected).to(dtype).view(13, 5, 10))


@pytest.mark.parametrize("mode", ["fast", "deterministic"])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float16, torch.bfloat16])
def test_a_stretched_row_ends_at_the_largest_number(mode: str, dtype: torch.dtype) -> None:
    most = torch.finfo(dtype).max
    rows_ND = (torch.randn(7, 900, generator=torch.manual_seed(0)).sign() * most / 2).to(dtype)
    rows_ND[:2], rows_ND[:2, 0] = 0.0, most  # as long as the others, they would be 15 times that
    assert robust.pre_aggregate("norm_scaling", rows_ND, 2, mode=mode)[0, 0] == most
    assert robust.get("norm_scaling+krum")(rows_ND, 2, mode=mode)[0] == most
    root = {"root": rows_ND[6].abs().float()}
    assert robust.FLTrust()(rows_ND, 2, state=root, mode=mode)[0] == most
    models = [{"a": row_D[:1], "b": row_D[1:].double()} for row_D in rows_ND]
    assert robust.aggregate("norm_scaling+krum", models, 2, mode=mode).parameters["a"] == most
    out = {"a": torch.empty(1, dtype=dtype), "b": torch.empty(899)}
    robust.aggregate("norm_scaling+krum", models, 2, mode=mode, out=out)
    assert out["a"] == most
    _, state, _ = robust.get("norm_scaling+centred_clipping").aggregate(rows_ND, 2, None, mode)
    assert torch.isfinite(state["centre"]).all()


def test_rows_at_the_end_of_float32_give_numbers_or_an_error() -> None:
    most = torch.finfo().max
    rows_ND = torch.randn(3, 40, generator=torch.manual_seed(2)).sign() * most
    with kernels.using(None):
        found_D = robust.CentredClipping()(rows_ND, 1, state={"centre": rows_ND[2]}, mode="fast")
    assert torch.isfinite(found_D).all()
    rows_ND = torch.cat([rows_ND, rows_ND, rows_ND[:1]])
    rows_ND[:3], rows_ND[:3, 0] = 0.0, torch.tensor([most, most, -most])
    rule = robust.get("norm_scaling+meamed")
    with pytest.raises(MisuseError, match="to both sides"):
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
@pytest.mark.parametrize("loops", [kernels.active(), None], ids=["compiled", "plain"])
def test_rows_are_scaled_in_place(stage: str, loops: kernels.Kernels | None) -> None:
    norms_N1 = X_ND.double().norm(dim=1, keepdim=True)
    bound = sorted(norms_N1)[{"arc": 8, "norm_clipping": 9, "norm_scaling": 6}[stage]]
    factors_N1 = (bound / norms_N1).clamp(max=32 if stage == "norm_scaling" else 1)
    updates = X_ND.view(13, 5, 10).clone()
    with kernels.using(loops):
        assert robust.pre_aggregate(stage, updates, 3, out=updates) is updates
    assert torch.equal(updates.flatten(1), robust.pre_aggregate(stage, X_ND, 3))
    torch.testing.assert_close(updates.flatten(1), (X_ND * factors_N1).float())


@pytest.mark.parametrize("stage", ["arc", "nnm", "bucketing(size=1, from_rows=false)"])
@pytest.mark.parametrize(("dtype", "bad"), [(torch.float32, torch.inf), (torch.float64, 1e150)])
def test_a_stage_refuses_before_it_writes(stage: str, dtype: torch.dtype, bad: float) -> None:
    rows_ND = X_ND.to(dtype, copy=True)
    rows_ND[12, 49] = bad
    with pytest.raises(MisuseError, match="row 12"):
        robust.pre_aggregate(stage, rows_ND, 3, out=rows_ND)
    assert torch.equal(rows_ND[:12].float(), X_ND[:12])


LONG_ND = torch.randn(13, 70_001, generator=torch.Generator().manual_seed(1)) + 1.0


@pytest.mark.parametrize("name", ["median", "bulyan", "arc+nnm+trimmed_mean", "centred_clipping"])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16])
def test_a_list_and_dictionaries_are_as_the_matrix(name: str, dtype: torch.dtype) -> None:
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
        with pytest.raises(MisuseError, match="row 7: non-finite value at coordinate 69000"):
            rule(rows, 2, mode=mode)


@pytest.mark.parametrize(
    "lazy", [AsyncCollectiveTensor, torch._neg_view, lambda x: torch._efficientzerotensor(len(x))]
)
def test_rows_whose_values_are_not_at_their_address(lazy: Callable[..., torch.Tensor]) -> None:
    rows = [*LONG_ND[:9], *map(lazy, LONG_ND[9:])]
    assert torch.equal(MEDIAN(rows, 3), MEDIAN(torch.stack(rows), 3))


@pytest.mark.parametrize("kind", [list, torch.as_tensor])
def test_out_may_overlap_the_rows_by_way_of_numpy(kind: Callable[..., torch.Tensor]) -> None:
    array_ND = LONG_ND.numpy().copy()
    rows, out = kind(torch.from_numpy(array_ND)), torch.from_numpy(array_ND[6:])
    robust.pre_aggregate("bucketing", rows, 2, out=out)
    assert torch.equal(out, robust.pre_aggregate("bucketing", LONG_ND, 2))


def test_a_score_may_keep_the_rows_that_it_is_shown() -> None:
    seen: list[torch.Tensor] = []
    robust.Zeno(lambda row_D: seen.append(row_D) or 0.0)([*LONG_ND], 3)
    assert torch.equal(torch.stack(seen), LONG_ND)


def test_a_stage_of_ones_own_is_told_distances_to_the_median() -> None:
    class Central(robust.ARC):
        pairwise = False

        def select(self, gram: np.ndarray, *, n: int, **_: object) -> np.ndarray:
            return np.eye(len(gram))[[gram.diagonal()[:n].argmin()] * n]

    rows_ND = X_ND + 10.0
    rows_ND[0] = 0.0
    assert robust.pre_aggregate(Central(), rows_ND, 3).mean() > 10.0


@pytest.mark.parametrize("mode", ["fast", "deterministic"])
def test_autocast_changes_no_bit(mode: str) -> None:
    def results() -> torch.Tensor:
        found = [robust.get(name)(X_ND, 2, mode=mode) for name in robust.rules_that_fit(13, 2)]
        return torch.stack([*found, *robust.pre_aggregate("nnm", X_ND, 2, mode=mode)])

    with kernels.using(None):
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
def test_a_tensor_whose_storage_was_freed_is_refused(
    call: Callable[..., object], whole: bool
) -> None:
    def copied(like: torch.Tensor) -> torch.Tensor:
        """With the offset and the steps of a view, in a storage that ends where it does."""
        last = like[(-1,) * like.ndim].storage_offset()
        view = torch.zeros(last + 1).as_strided(like.shape, like.stride(), like.storage_offset())
        return view.copy_(like)

    def freed(like: torch.Tensor) -> torch.Tensor:
        storage = (gone := copied(like)).untyped_storage()
        storage.resize_(0 if whole else storage.nbytes() - 1)
        return gone

    call(copied)
    with pytest.raises(MisuseError, match="storage was freed"):
        call(freed)


def lazy_zeros(like: torch.Tensor) -> torch.Tensor:
    leaf = like.clone().requires_grad_()
    return torch.autograd.grad(leaf.sgn().sum(), leaf)[0]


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
    assert all(map(torch.equal, results(lazy(x_ND)), results(plain_ND)))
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
    def lie(rule: Callable[..., torch.Tensor] | None) -> torch.Tensor:
        return attacks.ALIE().forge(attacks.VectorView(X_ND[0], X_ND, n=16, f=3, rule=rule))

    assert torch.equal(lie(MEDIAN), lie(lambda rows_ND: MEDIAN(rows_ND, 3, mode="fast")))
    assert not torch.equal(lie(MEDIAN), lie(None))


MISTAKES: dict[str, Callable[[], object]] = {
    "ndarray instead": lambda: MEDIAN(X_ND.numpy(), 3),
    "sparse_coo instead": lambda: MEDIAN(X_ND.to_sparse(), 3),
    "row 0: w: ndarray": lambda: robust.aggregate(MEDIAN, [{"w": X_ND.numpy()}], 0),
    "row 0: not a tensor of the same": lambda: MEDIAN([torch.ones(7), *X_ND], 3),
    "row 0: other shapes": lambda: robust.aggregate(MEDIAN, [{"w": X_ND}, *MODELS], 3),
    "row 0: other names": lambda: robust.aggregate(MEDIAN, [{}, *MODELS], 3),
    "row 0: other dtypes": lambda: robust.aggregate(MEDIAN, [X_ND[0].long(), *X_ND], 3),
    "no order": lambda: robust.aggregate(MEDIAN, {1: X_ND, "b": X_ND}, 0),
    "whole number": lambda: MEDIAN(X_ND, 0.2),
    "no place for w": lambda: robust.aggregate(MEDIAN, MODELS, 3, out={"w": X_ND.clone()}),
    "for the group": lambda: robust.aggregate("fltrust", MODELS, 3, state={"root": X_ND[0]}),
    "each entry once": lambda: robust.aggregate(MEDIAN, MODELS, 3, per=0),
    "50 columns came, then 0": lambda: [*robust.stream("krum", iter([X_ND]), n=13, f=3)],
    "float matrix in COO": lambda: robust.aggregate_sparse("krum", X_ND.to_sparse(1), 3),
    "more than raw values": lambda: robust.Rows.from_files([Path("peer.npy")]),
    "Expected `bool`": lambda: robust.get("centred_clipping(history=no)"),
    "Expected `int": lambda: robust.get("multi_krum(m=2.5)"),
    "without a step": lambda: robust.Rows.of([*X_ND])[:, ::2],
    "row 13: .* meta": lambda: MEDIAN([*X_ND, X_ND[0].to("meta")], 3),
    "row 13: vector: .* meta": lambda: robust.aggregate(MEDIAN, [*X_ND, X_ND[0].to("meta")], 3),
    "a nested one": lambda: MEDIAN(torch.nested.as_nested_tensor([*X_ND], layout=torch.jagged), 3),
    "no memory": lambda: torch.func.functionalize(lambda x_ND: MEDIAN(x_ND + 0, 3))(X_ND),
    "no memory here": lambda: torch.func.functionalize(lambda _: MEDIAN(X_ND, 3))(X_ND),
    "outcome.state": lambda: robust.aggregate(
        "centred_clipping", MODELS, 3, state=robust.aggregate(MEDIAN, MODELS, 3)
    ),
    "root has no w": lambda: robust.aggregate("fltrust", MODELS, 3, inputs={"root": X_ND[0]}),
    "the history holds": lambda: robust.aggregate(MEDIAN, MODELS, 3, inputs={"own": MODELS[0]}),
    "no pre-aggregation": lambda: robust.pre_aggregate("median", X_ND, 3),
    "not 'optimum'": lambda: attacks.ALIE(z="optimum"),
    "no knowledge": lambda: attacks.ALIE(knowledge="all"),
    "but n=1": lambda: attacks.VectorView(X_ND[0], X_ND, rule=MEDIAN),
}


@pytest.mark.parametrize("said", MISTAKES)
def test_a_mistake_is_told(said: str) -> None:
    with pytest.raises((MisuseError, PreconditionError), match=said):
        MISTAKES[said]()


@pytest.mark.parametrize("mode", ["fast", "deterministic"])
@pytest.mark.parametrize("name", ["nna", "fltrust", "centred_clipping"])
@pytest.mark.parametrize("bad", [torch.nan, torch.inf])
def test_a_history_that_is_no_number_is_refused(name: str, mode: str, bad: float) -> None:
    state = robust.get(name).init(50)
    next(iter(state.values()))[49] = bad
    with pytest.raises(MisuseError, match="history holds a non-finite"):
        robust.get(name)(X_ND, 3, state=state, mode=mode)


@pytest.mark.parametrize("mode", ["deterministic", "fast"])
@pytest.mark.parametrize("bad", [np.nan, -np.inf])
def test_no_rule_of_ones_own_gives_what_is_no_number(mode: str, bad: float) -> None:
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
        with pytest.raises(MisuseError, match="returned NaN or infinity"):
            rule(updates_ND, f=1, mode=mode)
    with pytest.raises(MisuseError, match="Mixing: returned NaN"):
        robust.pre_aggregate(Mixing(), updates_ND, f=1, mode=mode)


def test_a_stage_gives_as_many_rows_as_the_rule_behind_it_was_checked_for() -> None:
    class Fewer(robust.NNM):
        def select(self, gram: np.ndarray, **_: object) -> np.ndarray:
            return np.eye(len(gram))[:2]

    with pytest.raises(MisuseError, match=r"instead of an array of shape \(5, 6\)"):
        robust.Compose(Fewer(), robust.Median())(torch.randn(5, 8), f=2)


def test_a_block_of_rows_is_the_callers_to_keep() -> None:
    rows = robust.Rows.of([*X_ND])
    halves = [rows[:, :25], rows[:, 25:]]
    robust.aggregate(MEDIAN, -X_ND, 3)
    assert torch.equal(torch.cat(halves, dim=1), X_ND)


def test_flushed_subnormals_are_refused_where_bits_count_and_stay_in_no_thread() -> None:
    if not torch.set_flush_denormal(True):
        pytest.skip("this processor cannot flush subnormals")
    try:
        for call in (MEDIAN, robust.Mean(), partial(robust.pre_aggregate, "nnm")):
            with pytest.raises(MisuseError, match="subnormal"):
                call(X_ND, 0)
        kernels._pool.cache_clear()
        pool = kernels._pool(2)
        assert pool.submit(lambda: sys.float_info.min * 0.5 > 0.0).result()
        assert MEDIAN(X_ND, 3, mode="fast").shape == X_ND[0].shape
    finally:
        torch.set_flush_denormal(False)


@pytest.mark.parametrize(("name", "needed"), [("fltrust", "root"), ("nna", "own")])
@pytest.mark.parametrize(("per", "widths"), [("vector", 50), ("layer", [20, 30]), (16, 16)])
def test_the_input_of_a_rule_comes_like_an_update(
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
def test_f_is_not_taken_for_another_parameter(kind: type) -> None:
    with pytest.raises(TypeError, match="positional"):
        kind(3)  # as ByzFL has it

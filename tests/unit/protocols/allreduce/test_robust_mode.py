"""Robust all-reduce over slices: lying reducers, false accusers, and what it costs."""

from dataclasses import replace
from itertools import product
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor

from collective_calls import D, agree, tensors
from torchbft import robust
from torchbft.attacks.protocol import collective as attacks
from torchbft.primitives.errors import PreconditionError
from torchbft.primitives.ids import PeerId
from torchbft.protocols.allreduce import arithmetic, reduction
from torchbft.protocols.allreduce.availability import NOT_FINITE
from torchbft.protocols.allreduce.interface import BeginCall, FetchPart, ReduceSlice
from torchbft.protocols.allreduce.messages import CallSpec, split_leaves
from torchbft.protocols.allreduce.slices import FALSE_ACCUSATION, WRONG_SLICE
from torchbft.protocols.allreduce.state import Group, GroupState, WindowKind
from torchbft.sim.collective.harness import TIMEOUTS, CollectiveCluster
from torchbft.sim.runtime.network import NetworkConditions

BY_COORDINATE, BY_DISTANCE = "trimmed_mean", "arc+nnm+trimmed_mean"
SLACK = 3.0
"""Virtual seconds beside deadlines: a changed leader's time-out and some blocks."""


def spec(
    mode: str = "robust", rule: str = BY_DISTANCE, checks: int = 1000, **other: object
) -> CallSpec:
    kind = {"collective": "all_reduce", "op": "mean", "dtype": "float32", "shape": (D,), **other}
    return CallSpec(mode=mode, rule=rule, checks_per_mille=checks, **kind)  # type: ignore[arg-type]


def whole(rule: str, rows: list[Tensor], f: int) -> Tensor:
    """The independent oracle: the rule on whole vectors in one place."""
    return robust.get(rule)(torch.stack(rows), f)


def check(
    group: CollectiveCluster, given: dict, rule: str, call: int = 1, f: int | None = None
) -> None:
    """Everybody has the rule's result of everybody that counts."""
    accepted = agree(group, call)
    assert set(group.honest) <= set(accepted)
    faults = group.group.faults.f if f is None else f
    want = whole(rule, [given[name] for name in accepted], faults)
    assert torch.allclose(group.result(group.honest[0], call), want, atol=1e-6)


def banned(group: CollectiveCluster) -> dict[PeerId, str]:
    """Who was banned, and why; the same at all honest members."""
    found = [group.machine(name).state.banned for name in group.honest]
    assert all(one == found[0] for one in found)
    return found[0]


@pytest.mark.parametrize("mode", ["robust", "strict"])
@pytest.mark.parametrize("rule", [BY_COORDINATE, BY_DISTANCE, "krum(variant=allouah)"])
@pytest.mark.parametrize("members", [1, 2, 3, 4, 7])
def test_slices_joined_are_the_rule_on_whole_vectors(mode: str, rule: str, members: int) -> None:
    group = CollectiveCluster(members)
    given = tensors(group)
    group.call(1, spec(mode, rule), given)
    assert group.run(1)
    check(group, given, rule)
    assert group.cluster.clock.now < TIMEOUTS.timeout  # no deadline was waited for
    assert not banned(group)


def test_a_sum_is_p_times_the_rule_and_short_tensors_have_empty_slices() -> None:
    group = CollectiveCluster(7)
    given = tensors(group, d=3)
    group.call(1, spec(op="sum", shape=(3,)), given)
    assert group.run(1)
    agree(group)
    want = whole(BY_DISTANCE, list(given.values()), 2) * 7
    assert torch.allclose(group.result(group.names[0], 1), want, atol=1e-5)


def test_reduce_scatter_gives_each_member_its_slice() -> None:
    group = CollectiveCluster(4)
    given = tensors(group)
    group.call(1, spec(collective="reduce_scatter"), given)
    assert group.run(1)
    want = whole(BY_DISTANCE, list(given.values()), 1)
    for name, slice_B in zip(group.names, arithmetic.split_parts(want, 4), strict=True):
        assert torch.allclose(group.result(name, 1), slice_B, atol=1e-6)


LYING = (attacks.WrongSlice, attacks.ReversedSlice, attacks.NotANumberSlice, attacks.WrongGram)


@pytest.mark.parametrize(
    ("mode", "lie", "seat"), list(product(["robust", "strict"], LYING, [0, 3]))
)
def test_a_lying_reducer_is_found_and_banned(mode: str, lie: type, seat: int) -> None:
    """With p = 1, or f+1 reducers for each slice: the result is right, and its author gone."""
    group = CollectiveCluster(4, liars={seat: lie})
    given = tensors(group)
    for call, counted in ((1, group.names), (2, group.honest)):
        group.call(call, spec(mode), given)
        assert group.run(call)
        assert agree(group, call) == counted
        check(group, given, BY_DISTANCE, call, f=2 - call)
        assert list(banned(group)) == [group.names[seat]]
        assert banned(group)[group.names[seat]] == WRONG_SLICE
    assert group.cluster.clock.now < TIMEOUTS.timeout


def test_without_checks_the_lie_stays_and_the_risk_says_so() -> None:
    """The negative control of the checks."""
    group = CollectiveCluster(4, liars={2: attacks.ReversedSlice})
    given = tensors(group)
    group.call(1, spec(checks=0), given)
    assert group.run(1)
    agree(group)
    want = whole(BY_DISTANCE, list(given.values()), 1)
    wrong = ~torch.isclose(group.result(group.honest[0], 1), want, atol=1e-6)
    assert wrong.nonzero().flatten().tolist() == list(range(250, 375))
    assert group.hosts[group.honest[0]].decided[1].risk == 1.0


def test_a_lie_is_found_with_the_probability_that_was_asked_for() -> None:
    """p = 0.5, 40 groups: fewer than 5 would have a probability below 1e-6."""
    found = 0
    for seed in range(40):
        group = CollectiveCluster(4, liars={seed % 4: attacks.ReversedSlice}, seed=seed)
        group.call(1, spec(rule=BY_COORDINATE, checks=500, shape=(4,)), tensors(group, d=4))
        assert group.run(1)
        assert group.hosts[group.honest[0]].decided[1].risk == pytest.approx(0.5)
        found += bool(banned(group))
    assert 5 <= found < 40


@pytest.mark.parametrize("rule", [BY_COORDINATE, BY_DISTANCE])
def test_a_false_accuser_is_banned_and_the_accused_is_not(rule: str) -> None:
    group = CollectiveCluster(7, liars={1: attacks.FalseAccuser})
    given = tensors(group)
    group.call(1, spec(rule=rule, checks=100), given)
    assert group.run(1)
    check(group, given, rule)
    assert list(banned(group)) == [group.names[1]]
    assert banned(group)[group.names[1]] == FALSE_ACCUSATION


def test_who_complains_about_all_gets_no_slices_any_more() -> None:
    """Nobody can tell who did not deliver, so nobody is banned; from then on it is not heard."""
    group = CollectiveCluster(4, liars={1: attacks.Complainer})
    given = tensors(group)
    windows = []
    for call in (1, 2):
        group.call(call, spec(checks=100), given)
        assert group.run(call)
        check(group, given, BY_DISTANCE, call)
        state = group.machine(group.honest[0]).state
        windows.append(len(state.call(call).windows))
    assert not banned(group)
    assert state.suspended == [group.names[1]]
    assert windows[0] > windows[1]


class Snubber(attacks.CollectiveAgent):
    """Serves all but one honest member."""

    def serves(self, asker: PeerId, fetch: FetchPart) -> bool:
        return asker != self.others[-1]


@pytest.mark.parametrize(
    "lie", [attacks.Idler, attacks.Hoarder, attacks.Deserter, attacks.RevealWithholder, Snubber]
)
def test_who_keeps_something_back_costs_two_deadlines_once(lie: type) -> None:
    group = CollectiveCluster(4, liars={2: lie})
    given, took = tensors(group), []
    for call in (1, 2, 3):
        began = group.cluster.clock.now
        group.call(call, spec(), given)
        assert group.run(call)
        check(group, given, BY_DISTANCE, call)
        took.append(group.cluster.clock.now - began)
    assert max(took) < 2 * TIMEOUTS.timeout + SLACK
    assert took[2] < TIMEOUTS.timeout
    assert not banned(group)


@pytest.mark.parametrize(
    "lie",
    [attacks.CommitEquivocator, attacks.MismatchedReveal, attacks.SilentMember, attacks.Copier],
)
@pytest.mark.parametrize("mode", ["robust", "strict"])
def test_liars_about_commitments_are_left_out(mode: str, lie: type) -> None:
    group = CollectiveCluster(4, liars={3: lie})
    given = tensors(group)
    group.call(1, spec(mode), given)
    assert group.run(1)
    assert agree(group) == group.honest


@pytest.mark.parametrize("mode", ["commitment", "robust", "strict"])
def test_noise_instead_of_words_harms_nobody(mode: str) -> None:
    group = CollectiveCluster(4, liars={1: attacks.Babbler})
    rule = "" if mode == "commitment" else BY_DISTANCE
    group.call(1, spec(mode, rule), tensors(group))
    assert group.run(1)
    assert set(group.honest) <= set(agree(group))
    assert set(banned(group)) <= {group.names[1]}


class Misplacer(attacks.CollectiveAgent):
    """Names its slices in another order: they have other lengths than their places."""

    def handle(self, event: Any, now: float) -> list[Any]:
        if isinstance(event, BeginCall):
            turned = b"".join(split_leaves(event.leaves)[::-1])
            event = replace(event, leaves=turned)
        return super().handle(event, now)


@pytest.mark.parametrize("mode", ["robust", "strict"])
def test_a_slice_counts_in_its_own_place_only(mode: str) -> None:
    group = CollectiveCluster(4, liars={0: Misplacer})
    given = {name: tensor[:-2] for name, tensor in tensors(group).items()}
    group.call(1, spec(mode, shape=(D - 2,)), given)
    assert group.run(1)
    assert agree(group) == group.honest


class Mumbler(attacks.CollectiveAgent):
    """Says of its slices what no digest of theirs can be."""

    def reduces(self, order: ReduceSlice, found: bytes | Tensor) -> bytes | Tensor:
        return b"?" * 32 if order.kind is WindowKind.RESULT else found


def test_who_says_nothing_of_its_slice_loses_its_place() -> None:
    group = CollectiveCluster(4, liars={2: Mumbler})
    given = tensors(group)
    group.call(1, spec("robust"), given)
    assert group.run(1)
    assert [*banned(group)] == [group.names[2]]
    check(group, given, BY_DISTANCE)


class Accomplice(attacks.SelectiveRevealer):
    """Hands its slices to the first other member only, which hands out nothing either."""


@pytest.mark.parametrize("mode", ["robust", "strict"])
def test_an_author_and_its_reducer_cannot_keep_a_slice_to_themselves(mode: str) -> None:
    group = CollectiveCluster(7, liars={0: attacks.Hoarder, 4: Accomplice})
    given = tensors(group)
    group.call(1, spec(mode), given)
    assert group.run(1, seconds=120.0)
    check(group, given, BY_DISTANCE)


PAIRS = [
    *product((attacks.WrongGram, attacks.Idler), (attacks.FalseAccuser, attacks.ReversedSlice))
]


@pytest.mark.parametrize(("one", "other"), PAIRS)
def test_two_liars_of_seven_harm_no_honest_member(one: type, other: type) -> None:
    group = CollectiveCluster(7, liars={1: one, 4: other})
    given = tensors(group)
    for call in (1, 2):
        group.call(call, spec(rule="krum(variant=allouah)"), given)
        assert group.run(call)
        agree(group, call)
        assert set(banned(group)).isdisjoint(group.honest)
    assert group.names[4] in banned(group)


@pytest.mark.parametrize(
    "conditions", [NetworkConditions(loss=0.2), NetworkConditions(latency=0.2, jitter=0.1)]
)
def test_bad_networks_ban_nobody(conditions: NetworkConditions) -> None:
    group = CollectiveCluster(4, liars={2: attacks.WrongSlice}, conditions=conditions)
    group.call(1, spec(), tensors(group))
    assert group.run(1, seconds=300.0)
    assert agree(group)
    assert set(banned(group)) <= {group.names[2]}


@pytest.mark.parametrize("members", [4, 8, 16])
def test_bytes_per_peer_grow_like_the_tensor_and_not_like_the_group(members: int) -> None:
    """Sent and received: each slice goes to its reducer and back, as in any all-reduce."""
    group, d = CollectiveCluster(members), 64 * members
    group.call(1, spec(rule=BY_COORDINATE, checks=0, shape=(d,)), tensors(group, d=d))
    assert group.run(1)
    assert set(group.payload_bytes.values()) == {4 * (members - 1) * 64 * 4}


# --- parts -----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "wrong",
    [
        {"rule": "mean"},  # tolerates no liar
        {"rule": "krum"},  # needs n >= 2f + 3, and S may have three members
        {"rule": "centred_clipping"},  # has a history
        {"rule": "nna"},  # has an input
        {"rule": "no such rule"},
        {"dtype": "int64"},
        {"op": "max"},
        {"collective": "all_gather"},
    ],
)
def test_what_the_mode_cannot_do_is_refused_at_the_call(wrong: dict) -> None:
    arithmetic.check_spec(spec(), 4)
    with pytest.raises(PreconditionError):
        arithmetic.check_spec(spec(**wrong), 4)


RULES = (BY_DISTANCE, "nnm+median", "geometric_median", "krum(variant=allouah)", "smea", "mda")


@pytest.mark.parametrize("rule", RULES)
def test_whatever_passes_for_a_gram_matrix_gives_a_plan(rule: str) -> None:
    """A liar's matrix need not belong to any rows."""
    generator, passed = np.random.default_rng(0), 0
    for _ in range(60):
        gram_TT = generator.normal(size=(8, 8)) * 10.0 ** generator.integers(-200, 200)
        np.fill_diagonal(gram_TT, np.abs(gram_TT).max() * generator.uniform(0.5, 2))
        packed = gram_TT[np.tril_indices(8)].astype("<f8").tobytes()
        if reduction.is_gram(packed, 7):
            passed += 1
            rows = list(torch.randn(7, 5))
            found = reduction.reduce(spec(rule=rule), rows, (packed,), 2, 7)
            assert torch.isfinite(found).all()
    assert 10 < passed < 60


def test_what_no_rows_have_for_a_gram_matrix_says_nothing() -> None:
    good = reduction.gram(spec(), [torch.ones(3), torch.zeros(3)])
    assert reduction.is_gram(good, 2)
    for place, value in ((0, -1.0), (0, float("nan")), (1, 1e9), (5, float("inf"))):
        values = np.frombuffer(good, "<f8").copy()
        values[place] = value
        assert not reduction.is_gram(values.tobytes(), 2)
    assert not reduction.is_gram(good[:-1], 2)
    assert not reduction.is_gram(good, 3)


def test_disputes_single_out_who_is_in_many() -> None:
    names = [PeerId(name) for name in "abcdefg"]
    state = GroupState(Group(bytes(32), dict.fromkeys(names, b"")))
    for other in "bc":
        state.dispute(names[0], PeerId(other))
    assert state.suspended == []
    assert not state.may_dispute(names[0], names[1])
    assert state.may_dispute(names[0], names[3])
    state.dispute(names[0], names[3])
    assert state.suspended == [names[0]]
    assert not state.may_dispute(names[0], names[4])
    state.dispute_with_all(names[1])
    state.dispute_with_all(names[2])
    assert len(state.suspended) == 2  # never more than f: the first one is heard again
    assert state.may_dispute(names[0], names[4])


class OwnInfinity(attacks.CollectiveAgent):
    """Contributes an infinity that it alone sees, since it reduces that slice itself."""

    def handle(self, event: Any, now: float) -> list:
        fit = replace(event, valid=(True,) * 4) if isinstance(event, BeginCall) else event
        return super().handle(fit, now)

    def contributes(self, tensor: Tensor) -> Tensor:
        wrong = tensor.clone()
        own = arithmetic.split_parts(wrong, len(self.group.names))[self.group.names.index(self.me)]
        own[0] = float("inf")
        return wrong


def test_whoever_checks_a_slice_with_an_infinity_says_so(monkeypatch: pytest.MonkeyPatch) -> None:
    """No rule takes one, so only the liar makes up words for it."""
    honest_work, seen = reduction.compute_slice, []

    def work(spec: CallSpec, order: ReduceSlice, rows: list[Tensor], members: int) -> Any:
        wrong = not all(bool(row.isfinite().all()) for row in rows)
        seen.extend([order.kind] if wrong else [])
        return honest_work(spec, order, [row.nan_to_num(posinf=0.0) for row in rows], members)

    monkeypatch.setattr(reduction, "compute_slice", work)
    group = CollectiveCluster(4, liars={2: OwnInfinity})
    given = tensors(group)
    group.call(1, spec(), given)
    assert group.run(1)
    assert agree(group) == group.honest
    assert seen == [WindowKind.GRAM, WindowKind.RESULT]
    assert not banned(group)
    outcome = group.hosts[group.honest[0]].decided[1]
    assert outcome.excluded[group.names[2]] == NOT_FINITE


def test_one_value_that_is_no_number_does_not_make_empty_slices_unfit() -> None:
    group = CollectiveCluster(4)
    given = {
        name: torch.tensor([float("nan") if n == 0 else 1.0]) for n, name in enumerate(group.names)
    }
    group.call(1, spec("strict", BY_COORDINATE, shape=(1,)), given)
    assert group.run(1)
    assert agree(group) == group.names[1:]
    assert not group.machine(group.names[1]).state.disputes

"""All-reduce with commitments over the real ledger, on a pretend network, with liars."""

from itertools import product

import pytest
import torch
from msgspec.structs import replace
from torch import Tensor

from collective_calls import D, added, agree, tensors
from torchbft.attacks.protocol import collective as attacks
from torchbft.primitives.evidence import Fault
from torchbft.primitives.ids import PeerId
from torchbft.protocols.allreduce import evidence, state
from torchbft.protocols.allreduce.availability import (
    ABSENT,
    BAD_REVEAL,
    EQUIVOCATED,
    NOT_FINITE,
    WITHHELD,
)
from torchbft.protocols.allreduce.interface import FetchPart
from torchbft.protocols.allreduce.local_call import TOO_LATE
from torchbft.protocols.allreduce.messages import CallSpec
from torchbft.sim.collective.harness import TIMEOUTS, CollectiveCluster
from torchbft.sim.runtime.network import NetworkConditions

SUM = CallSpec("all_reduce", "commitment", "sum", "float32", (D,))
MEAN = CallSpec("all_reduce", "commitment", "mean", "float32", (D,))
SLACK = 3.0
"""Virtual seconds beside two deadlines: a changed leader's time-out and some blocks."""


def expected(group: CollectiveCluster, given: dict, accepted: tuple[PeerId, ...]) -> Tensor:
    """(P/|S|)·Σ over S, from what was really contributed."""
    values = []
    for name in accepted:
        lie = getattr(group.machine(name), "contributes", lambda tensor: tensor)
        values.append(lie(given[name]))
    total = added(values)
    return total if len(values) == len(group.names) else total * (len(group.names) / len(values))


@pytest.mark.parametrize("members", [1, 2, 3, 4, 7])
def test_without_liars_everybody_gets_the_sum_of_all(members: int) -> None:
    group = CollectiveCluster(members)
    given = tensors(group)
    group.call(1, SUM, given)
    assert group.run(1)
    assert agree(group) == group.names
    assert torch.equal(group.result(group.names[0], 1), added([given[n] for n in group.names]))
    assert group.cluster.clock.now < TIMEOUTS.timeout  # no deadline was waited for


@pytest.mark.parametrize("lie", attacks.VALUE_ATTACKS)
def test_a_lie_that_was_committed_to_counts_and_is_the_same_lie_for_all(lie: type) -> None:
    group = CollectiveCluster(4, liars={2: lie})
    given = tensors(group)
    group.call(1, SUM, given)
    assert group.run(1)
    assert agree(group) == group.names
    result = group.result(group.honest[0], 1)
    honest = added([given[n] for n in group.names])
    assert not torch.equal(result, honest) or lie is attacks.Ulp  # which addition may round away
    assert not any(desk.accused for desk in group.hosts.values())


CASES = {
    attacks.Copier: BAD_REVEAL,
    attacks.CommitEquivocator: (EQUIVOCATED, BAD_REVEAL),  # as the leader saw both, or one
    attacks.RevealWithholder: WITHHELD,
    attacks.Deserter: WITHHELD,
    attacks.MismatchedReveal: BAD_REVEAL,
    attacks.SilentMember: ABSENT,
    attacks.NotANumberElement: NOT_FINITE,
}


@pytest.mark.parametrize(("lie", "seat"), list(product(CASES, [0, 3])))
def test_a_liar_is_left_out_by_all_alike_and_within_two_deadlines(lie: type, seat: int) -> None:
    group = CollectiveCluster(4, liars={seat: lie})
    given = tensors(group)
    group.call(1, SUM, given)
    assert group.run(1)
    assert agree(group) == group.honest
    liar = group.names[seat]
    reason = group.hosts[group.honest[0]].decided[1].excluded[liar]
    assert reason.startswith(CASES[lie])
    result = group.result(group.honest[0], 1)
    assert torch.equal(result, added([given[n] for n in group.honest]) * (4 / 3))
    assert group.cluster.clock.now < 2 * TIMEOUTS.timeout + SLACK


def test_one_who_denies_everything_changes_nothing() -> None:
    group = CollectiveCluster(4, liars={1: attacks.Denier})
    group.call(1, SUM, tensors(group))
    assert group.run(1)
    assert agree(group) == group.names


@pytest.mark.parametrize(
    ("lie", "faults"),
    [
        (attacks.CommitEquivocator, {Fault.EQUIVOCATION, Fault.BAD_OPENING}),
        (attacks.MismatchedReveal, {Fault.BAD_OPENING}),
    ],
)
def test_what_convinces_others_is_left_behind(lie: type, faults: set[Fault]) -> None:
    group = CollectiveCluster(4, liars={2: lie})
    group.call(1, SUM, tensors(group))
    assert group.run(1)
    found = [e for name in group.honest for e in group.hosts[name].accused]
    assert {e.accused for e in found} == {group.names[2]}
    assert {e.fault for e in found} <= faults
    assert all(evidence.is_call_fault_proof(e, group.group) for e in found)


@pytest.mark.parametrize(
    "pair", list(product(CASES, [attacks.RevealWithholder, attacks.CommitEquivocator]))
)
def test_two_liars_of_seven_do_not_split_the_honest(pair: tuple[type, type]) -> None:
    group = CollectiveCluster(7, liars={0: pair[0], 4: pair[1]})
    given = tensors(group)
    group.call(1, MEAN, given)
    assert group.run(1)
    accepted = agree(group)
    assert set(group.honest) <= set(accepted)
    values = [given[name] for name in accepted]
    assert torch.equal(group.result(group.honest[0], 1), added(values) / len(values))
    assert group.cluster.clock.now < 2 * TIMEOUTS.timeout + SLACK


def test_the_others_finish_when_a_peer_is_dead() -> None:
    group = CollectiveCluster(4)
    given, dead = tensors(group), group.names[1]
    group.cluster.crash(dead)
    group.call(1, SUM, given)
    assert group.run(1)
    outcomes = {n: group.hosts[n].decided[1] for n in group.names if n != dead}
    assert {o.accepted for o in outcomes.values()} == {tuple(outcomes)}
    assert group.cluster.clock.now < 2 * TIMEOUTS.timeout + SLACK


class Foreseer(attacks.CollectiveAgent):
    """Contributes what it knows that an honest member will, and serves nothing."""

    def contributes(self, tensor: Tensor) -> Tensor:
        return torch.ones_like(tensor)

    def serves(self, asker: PeerId, fetch: FetchPart) -> bool:
        return False


@pytest.mark.parametrize("seat", [0, 3])
@pytest.mark.parametrize("mode", ["commitment", "strict"])
def test_who_foresees_a_contribution_takes_no_place_from_its_author(mode: str, seat: int) -> None:
    group = CollectiveCluster(4, liars={seat: Foreseer})
    given = {**tensors(group), group.names[1]: torch.ones(D)}
    for call in (1, 2):
        began = group.cluster.clock.now
        group.call(
            call, replace(SUM, mode=mode, rule="" if mode == "commitment" else "median"), given
        )
        assert group.run(call)
        assert agree(group, call) == group.names
        assert group.cluster.clock.now - began < TIMEOUTS.timeout


def test_one_honest_holder_serves_the_others() -> None:
    group = CollectiveCluster(4, liars={3: attacks.SelectiveRevealer})
    given = tensors(group)
    group.call(1, SUM, given)
    assert group.run(1)
    assert agree(group) == group.names
    assert torch.equal(group.result(group.honest[2], 1), added([given[n] for n in group.names]))


def test_who_was_absent_is_not_waited_for_again_until_it_is_back() -> None:
    group = CollectiveCluster(4, liars={3: attacks.SilentMember})
    took = []
    for call in (1, 2, 3):
        began = group.cluster.clock.now
        group.call(call, SUM, tensors(group, call))
        assert group.run(call)
        took.append(group.cluster.clock.now - began)
        assert agree(group, call) == group.honest
    assert took[0] > TIMEOUTS.timeout > 4 * max(took[1:])


def test_a_latecomer_gets_the_result_and_is_in_the_next_call() -> None:
    group = CollectiveCluster(4)
    given, late = tensors(group), group.names[2]
    group.call(1, SUM, given, delays={late: 4 * TIMEOUTS.timeout})
    assert group.run(1)
    assert late not in agree(group)
    group.call(2, SUM, tensors(group, 2))
    assert group.run(2)
    group.call(3, SUM, tensors(group, 3))
    assert group.run(3)
    assert agree(group, 3) == group.names


def test_a_call_that_the_others_left_behind_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    """One that somebody holds up while more later ones are made than are remembered."""
    monkeypatch.setattr(state, "CALLS_KEPT", 4)
    group = CollectiveCluster(4)
    group.call(1, SUM, tensors(group), delays={group.names[2]: 1e6})
    for call in range(2, 9):
        group.call(call, SUM, tensors(group, call))
    assert group.run(8)
    assert group.cluster.clock.now < TIMEOUTS.timeout
    others = [name for name in group.names if name != group.names[2]]
    assert {group.hosts[name].decided[1].failure for name in others} == {TOO_LATE}


def test_ranks_that_call_different_things_are_told_apart_before_anything_moves() -> None:
    group = CollectiveCluster(4)
    given = tensors(group)
    odd = group.names[0]
    given[odd] = torch.ones(D + 1)
    specs = {
        n: SUM if n != odd else CallSpec("all_reduce", "commitment", "sum", "float32", (D + 1,))
        for n in group.names
    }
    group.call(1, specs, given)
    assert group.run(1)
    decided = group.hosts[group.names[1]].decided[1]
    assert decided.accepted == tuple(n for n in group.names if n != odd)
    assert "(501,)" in decided.excluded[odd]
    assert group.payload_bytes[odd] <= 4 * D * len(group.names)


def test_without_a_quorum_of_equal_calls_all_fail_alike() -> None:
    group = CollectiveCluster(4)
    wide = CallSpec("all_reduce", "commitment", "sum", "float64", (D,))
    specs = dict(zip(group.names, (SUM, SUM, wide, wide), strict=True))
    given = {n: torch.ones(D, dtype=getattr(torch, specs[n].dtype)) for n in group.names}
    group.call(1, specs, given)
    assert group.run(1)
    agree(group)
    failure = group.hosts[group.names[0]].decided[1].failure
    assert all(word in failure for word in ("float32", "float64", "3"))


@pytest.mark.parametrize(
    "conditions",
    [
        NetworkConditions(loss=0.2),
        NetworkConditions(latency=0.2, jitter=0.1, reorder=0.3, duplicate=0.2),
    ],
)
@pytest.mark.parametrize("seed", [1, 2])
def test_bad_networks_cost_time_and_nothing_else(conditions: NetworkConditions, seed: int) -> None:
    group = CollectiveCluster(
        4, seed=seed, liars={seed: attacks.RevealWithholder}, conditions=conditions
    )
    group.call(1, SUM, tensors(group))
    assert group.run(1, seconds=300.0)
    assert len(agree(group)) >= 3


def test_members_say_from_which_call_on_they_need_bytes() -> None:
    group = CollectiveCluster(4, liars={2: attacks.SilentMember})
    for call in (1, 2, 3):
        group.call(call, SUM, tensors(group, call))
        assert group.run(call)
    state = group.machine(group.honest[0]).state
    assert state.released_through(group.machine(group.honest[0]).state.group.faults.f) == 2
    assert state.released_through() == 0


def test_who_comes_when_the_bytes_are_gone_is_told() -> None:
    group = CollectiveCluster(4)
    given, late = tensors(group), group.names[2]
    others = [name for name in group.names if name != late]
    group.call(1, SUM, given, delays={late: 4 * TIMEOUTS.timeout})
    assert group.cluster.run(60.0, lambda: all(1 in group.hosts[n].decided for n in others))
    for name in others:
        group.hosts[name].tensors.clear()
    assert group.cluster.run(60.0, lambda: 1 in group.hosts[late].decided)
    assert group.hosts[late].decided[1].failure == TOO_LATE


def test_many_calls_at_once_are_kept_apart() -> None:
    group = CollectiveCluster(4)
    given = {call: tensors(group, call) for call in range(1, 6)}
    for call in given:
        group.call(call, SUM, given[call])
    for call in given:
        assert group.run(call)
        assert agree(group, call) == group.names
        want = added([given[call][n] for n in group.names])
        assert torch.equal(group.result(group.names[0], call), want)


def test_a_broadcast_from_a_lying_root_gives_equality() -> None:
    spec = CallSpec("broadcast", "commitment", "gather", "float32", (D,), root="peer-01")
    group = CollectiveCluster(4, liars={1: attacks.RevealWithholder})
    given: dict = dict.fromkeys(group.names)
    given[group.names[1]] = torch.ones(D)
    group.call(1, spec, given)
    assert group.run(1)
    agree(group)
    assert "peer-01" in group.hosts[group.honest[0]].decided[1].failure
    fine = CollectiveCluster(4, liars={1: attacks.Noise})
    fine.call(1, spec, given)
    assert fine.run(1)
    assert agree(fine) == ("peer-01",)


def test_a_barrier_moves_no_bytes() -> None:
    group = CollectiveCluster(4)
    group.call(
        1, CallSpec("barrier", "commitment", "gather", "uint8", ()), dict.fromkeys(group.names)
    )
    assert group.run(1)
    assert not group.payload_bytes

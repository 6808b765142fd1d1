"""The unanimous path and its fallback to the ledger, in the simulator."""

from contextlib import suppress
from dataclasses import replace

import pytest
import torch
from simulations import unanimous_attacks as attacks
from simulations.collective_cluster import TIMEOUTS, CollectiveCluster

from collective_calls import added, agree, tensors
from thinning import seeds
from torchbft.distributed.allreduce import messages as m
from torchbft.distributed.allreduce.availability import ABSENT, LEFT, NOT_FINITE, RECOMMITTED
from torchbft.distributed.allreduce.interface import Delivered, LinksChanged, Transmit
from torchbft.distributed.allreduce.messages import BARRIER, FAREWELL, CallSpec
from torchbft.distributed.allreduce.peer import TRANSACTION
from torchbft.distributed.allreduce.state import CALLS_AHEAD, CALLS_KEPT
from torchbft.distributed.allreduce.unanimous import exchange, machine, reports, route
from torchbft.distributed.collective_calls import RULE
from torchbft.primitives.effects import Received
from torchbft.primitives.wire import WIRE_VERSION, encode
from torchbft.sim.runtime.network import NetworkConditions

SMALL, LARGE = 10, 1001
FAST = NetworkConditions(latency=0.002, jitter=0.0, bandwidth=1e9)
UNEVEN = replace(FAST, jitter=0.002)


def spec_of(mode, d, op="sum", collective="all_reduce", rule=RULE, root=""):
    return CallSpec(collective, mode, op, "float32", (d,), rule * (mode == "strict"), root)


SPECS = {
    "strict": spec_of("strict", LARGE),
    "strict, small": spec_of("strict", SMALL, "mean"),
    "strict, one number": spec_of("strict", 1),
    "by coordinate": spec_of("strict", LARGE, rule="trimmed_mean"),
    "exact": spec_of("unfiltered", LARGE),
    "exact, small": spec_of("unfiltered", SMALL),
    "committed": spec_of("commitment", LARGE),
    "committed, small": spec_of("commitment", SMALL, "max"),
    "gather": spec_of("commitment", LARGE, "gather", "all_gather"),
    "broadcast": spec_of("commitment", LARGE, "gather", "broadcast", root="peer-00"),
    "barrier": BARRIER,
}


@pytest.fixture(autouse=True)
def small_tensors_are_large(monkeypatch):
    for module in (route, machine):
        monkeypatch.setattr(module, "SMALL_BYTES", 2000)
    route.route_of.cache_clear()
    yield
    route.route_of.cache_clear()


def create(members=4, **options):
    return CollectiveCluster(members, **{"tries_unanimity": True, "conditions": FAST, **options})


def inputs_for(group, spec, seed=0):
    if spec.collective == "barrier":
        return dict.fromkeys(group.names)
    given = tensors(group, seed, spec.shape[0])
    return {name: x if spec.root in ("", name) else None for name, x in given.items()}


def play(group, spec, number=1, given=None, **options):
    given = given or inputs_for(group, spec, number)
    group.call(number, spec, given, **options)
    assert group.run(number)
    return given


def returned(group, number=1):
    return [name for name in group.honest if number in group.hosts[name].unanimous]


def state_of(group):
    return group.machine(group.honest[0]).state


@pytest.mark.parametrize("members", [1, 4, 7])
@pytest.mark.parametrize("name", SPECS)
def test_an_ordinary_call_needs_no_ledger_and_has_the_ledgers_bits(name, members):
    direct, ledger = create(members), create(members, tries_unanimity=False)
    for group in (direct, ledger):
        play(group, SPECS[name])
    assert agree(direct) == agree(ledger)
    assert torch.equal(*(group.result(group.names[0], 1) for group in (direct, ledger)))
    assert returned(direct) == [*direct.names]
    assert (len(state_of(direct).calls), len(state_of(ledger).calls)) == (0, 1)


@pytest.mark.parametrize("mode", ["strict", "unfiltered"])
@pytest.mark.parametrize("attack", [None, attacks.SplitVote, attacks.LoneVoter])
def test_each_member_gets_its_slice_of_a_reduce_scatter(mode, attack):
    group, whole = create(attackers={3: attack} if attack else {}), create()
    given = play(group, spec_of(mode, 1000, collective="reduce_scatter"))
    play(whole, spec_of(mode, 1000), given=given)
    for name, expected in zip(group.honest, whole.result("peer-00", 1).chunk(4), strict=False):
        found = group.result(name, 1)
        place = group.names.index(name)  # the ledger computes an exact sum whole
        assert torch.equal(found if len(found) == 250 else found.chunk(4)[place], expected)


@pytest.mark.parametrize("members", [4, 7])
@pytest.mark.parametrize("attack", [attacks.SplitVote, attacks.WithheldVote])
@pytest.mark.parametrize("name", ["strict", "exact, small", "committed", "barrier"])
def test_a_result_that_one_member_has_returned_stands(name, attack, members):
    group, honest = create(members, attackers={1: attack}), create(members)
    play(honest, SPECS[name], given=play(group, SPECS[name]))
    assert 0 < len(returned(group)) < len(group.honest)
    assert agree(group) == group.names
    assert torch.equal(group.result("peer-00", 1), honest.result("peer-00", 1))


def test_without_the_reports_the_others_would_not_get_that_result(monkeypatch):
    monkeypatch.setattr(reports, "standing_vote", lambda state, call: None)
    group = create(attackers={1: attacks.SplitVote})
    group.call(1, SPECS["exact, small"], inputs_for(group, SPECS["exact, small"]))
    group.run(1)
    assert returned(group)
    with pytest.raises(AssertionError):
        agree(group)


def test_a_member_that_is_left_waiting_still_counts_in_the_next_call():
    group, spec = create(attackers={1: attacks.WithheldVote}), SPECS["exact, small"]
    group.call(1, spec, inputs_for(group, spec))
    waiting, second = set(group.names), inputs_for(group, spec, 2)
    while waiting:
        group.cluster.run(0.05)
        ready = {name for name in waiting if 1 in group.hosts[name].decided}
        group.call(2, spec, {name: second[name] for name in sorted(ready)})
        waiting -= ready
    assert group.run(2)
    assert set(group.honest) <= set(agree(group, 2))


@pytest.mark.parametrize("name", ["strict", "exact", "committed"])
def test_members_that_did_not_vote_fetch_a_result_that_stands(name):
    group, honest = create(attackers={1: attacks.LoneVoter}), create()
    play(honest, SPECS[name], given=play(group, SPECS[name]))
    assert state_of(group).call(1).standing.by == ("peer-00", "peer-01")
    agree(group)
    assert torch.equal(group.result("peer-03", 1), honest.result("peer-03", 1))


@pytest.mark.parametrize("attack", [attacks.WrongResult, attacks.WrongMatrix])
def test_a_wrong_reducer_changes_no_result(attack):
    group, honest = create(7, attackers={2: attack, 3: attack}), create(7)
    play(honest, SPECS["strict"], given=play(group, SPECS["strict"]))
    assert not returned(group)
    agree(group)
    assert torch.equal(group.result("peer-00", 1), honest.result("peer-00", 1))


@pytest.mark.parametrize("name", ["strict, small", "exact, small", "gather"])
def test_a_member_that_sends_different_tensors_splits_nobody(name):
    group = create(attackers={2: attacks.SplitTensor})
    play(group, SPECS[name])
    assert not returned(group)
    agree(group)


@pytest.mark.parametrize("is_bound", [True, False])
def test_a_member_that_has_seen_the_tensors_cannot_commit_anew(is_bound, monkeypatch):
    if not is_bound:  # the control
        monkeypatch.setattr(reports, "echoed_commitments", lambda state, call: {})
    group = create(attackers={2: attacks.Recommitter})
    given = play(group, SPECS["committed"])
    assert agree(group) == (group.honest if is_bound else group.names)
    if is_bound:
        assert group.hosts["peer-00"].decided[1].excluded == {"peer-02": RECOMMITTED}
        expected = added([given[name] for name in group.honest]) * (4 / 3)
        assert torch.equal(group.result("peer-00", 1), expected)


@pytest.mark.parametrize("hop", [route.Hop.COMMITMENT, route.Hop.ECHO])
def test_nobody_reveals_until_all_have_echoed_the_same_commitments(hop):
    seen = []

    class Spy(attacks.SplitVote):
        def on_input(self, event):
            if isinstance(event, Delivered):
                seen.append((event.sender, route.LABEL.unpack(event.label)[2]))

    Spy.hop = hop
    group = create(attackers={2: Spy})
    play(group, SPECS["committed"])
    revealed = {sender for sender, hop in seen if hop in (route.Hop.INPUT, route.Hop.SALT)}
    # With a split echo, the first member has seen n equal ones, and the commitment binds.
    assert revealed == ({"peer-00"} if hop is route.Hop.ECHO else set())
    assert agree(group) == group.honest


def test_a_member_that_always_forces_the_fallback_wastes_few_attempts():
    attempts = set()

    class Counted(attacks.ForcedFallback):
        def on_input(self, event):
            if isinstance(event, Delivered):
                attempts.add(route.LABEL.unpack(event.label)[0])

    group = create(attackers={3: Counted})
    for number in range(1, 41):
        given = play(group, SPECS["exact, small"], number)
        assert agree(group, number) == group.names
        assert torch.equal(group.result("peer-00", number), added([*given.values()]))
    assert sorted(attempts) == [1, 3, 6, 11, 20, 37]


@pytest.mark.parametrize("name", ["strict", "by coordinate", "strict, small", "committed"])
def test_a_tensor_with_nan_is_excluded_and_the_path_resumes(name):
    group, spec = create(), SPECS[name]
    given = inputs_for(group, spec)
    given["peer-02"][-1] = torch.nan
    play(group, spec, given=given)
    assert group.hosts["peer-00"].decided[1].excluded == {"peer-02": NOT_FINITE}
    for number in (2, 3):
        play(group, spec, number)
    assert (returned(group, 2), returned(group, 3)) == ([], [*group.names])


def test_the_ledger_catches_up_after_many_unanimous_calls():
    group, last = create(), CALLS_AHEAD + CALLS_KEPT + 10
    for number in range(1, last):
        play(group, BARRIER, number)
    spec, numbers = SPECS["committed, small"], range(last, last + 5)
    group.cluster.crash("peer-03")
    for number in numbers:
        group.call(number, spec, inputs_for(group, spec))
    for number in numbers:
        assert group.run(number)
        assert group.hosts["peer-00"].decided[number].excluded == {"peer-03": ABSENT}


def send_item(group, author, to, number):
    body = encode(m.CallCommitment(BARRIER, bytes(32)))
    item = m.CallItem(WIRE_VERSION, group.group.id, number, author, 0, body)
    group.cluster.feed(to, Received(author, TRANSACTION + m.sign(item, group.keys[author])), 0.01)


def test_a_leader_that_fills_a_members_quota_does_not_exclude_it():
    last, victim = 200, "peer-03"

    class Leader(attacks.Tamperer):
        def __init__(self, *arguments):
            super().__init__(*arguments)
            application = self.machine.application
            prepare = application.prepare_proposal

            def is_chosen(height, statement):
                return height > 1 or (statement.author == victim and statement.call <= last)

            application.prepare_proposal = lambda height, txs, size: prepare(
                height, [tx for tx in txs if is_chosen(height, m.parse(tx)[0])], size
            )

        def sends(self, to, hop, data):
            return None if last in group.hosts[victim].decided else data

    group = create(attackers={1: Leader}, timeouts=replace(TIMEOUTS, arrival=100.0))
    for number in range(1, last + 1):
        play(group, BARRIER, number)
    group.call(last + 1, BARRIER, dict.fromkeys(group.names))
    for number in range(last, last - CALLS_AHEAD, -1):
        send_item(group, "peer-01", victim, number)
    misfit = Delivered("peer-01", route.LABEL.pack(last + 1, bytes(16), 0, 0), b"")
    group.cluster.feed(victim, misfit, 0.02)
    assert group.run(last + 1, seconds=200)
    assert victim in agree(group, last + 1)


def test_an_item_for_a_distant_call_does_not_close_the_path():
    group = create()
    for name in group.names:
        send_item(group, "peer-01", name, 2**40)
    group.cluster.run(5)
    assert 2**40 in state_of(group).calls
    play(group, BARRIER)
    assert returned(group) == [*group.names]


def test_votes_that_are_released_one_by_one_delay_all_calls_only_once():
    wait, numbers = TIMEOUTS.timeout / 4, range(1, 17)

    class Dripper(attacks.Tamperer):
        def on_effect(self, effect):
            if not isinstance(effect, Transmit):
                return [effect]
            for to, label, data in effect.messages:
                number, _, hop, _ = route.LABEL.unpack(label)
                delay = 0.9 * wait * number * (hop == route.Hop.VOTE)
                group.cluster.feed(to, Delivered(self.me, label, data), delay)
            return []

    group = create(attackers={1: Dripper})
    for number in numbers:
        group.call(number, BARRIER, dict.fromkeys(group.names))
    assert all(group.run(number) for number in numbers)
    assert [number for number in numbers if returned(group, number)] == [1]


@pytest.mark.parametrize("is_away", [False, True])
def test_a_crashed_member_costs_one_timeout_or_none_once_it_is_away(is_away):
    group = create(timeouts=replace(TIMEOUTS, arrival=100.0))
    group.cluster.crash("peer-03")
    for name in group.names[:3] * is_away:
        group.cluster.feed(name, LinksChanged(*[frozenset(["peer-03"])] * 2))
    group.call(1, SPECS["strict"], inputs_for(group, SPECS["strict"]))
    assert group.run(1, seconds=200)
    assert group.cluster.clock.now == pytest.approx(0 if is_away else 100, abs=TIMEOUTS.timeout)
    assert group.hosts["peer-00"].decided[1].accepted == group.names[:3]


@pytest.mark.parametrize(("delay", "counts"), [(40, True), (90, True), (110, False)])
def test_a_late_member_counts_within_the_timeout(delay, counts):
    group = create(timeouts=replace(TIMEOUTS, arrival=100.0))
    group.call(1, BARRIER, dict.fromkeys(group.names), delays={"peer-00": delay})
    assert group.run(1, seconds=200)
    assert ("peer-00" in agree(group)) == counts


def test_a_call_fails_after_its_timeout_if_too_few_make_it():
    group = create(timeouts=replace(TIMEOUTS, arrival=20.0))
    group.call(1, BARRIER, dict.fromkeys(group.names[:2]))
    group.cluster.run(19)
    assert not group.hosts["peer-00"].decided
    group.cluster.run(2)
    assert "peer-02, peer-03" in group.hosts["peer-00"].decided[1].failure


def test_a_member_that_leaves_has_not_reached_the_barrier():
    group = create()
    specs = dict.fromkeys(group.names, BARRIER) | {"peer-00": FAREWELL}
    group.call(1, specs, dict.fromkeys(group.names))
    assert group.run(1)
    assert group.hosts["peer-01"].decided[1].excluded == {"peer-00": LEFT}
    assert state_of(group).absent == ["peer-00"]


def play_at_random(seed):
    """Check several calls, some at once, with f attackers on a network that may lose messages."""
    members, lossy = (4, 4, 7)[seed % 3], replace(UNEVEN, loss=0.01, duplicate=0.02, reorder=0.02)
    places = [(seed + 3 * index) % members for index in range(members // 3)]
    attackers = dict.fromkeys(places, attacks.RandomTamperer)
    group = create(
        members, seed=seed, attackers=attackers, conditions=(UNEVEN, lossy)[seed % 5 == 0]
    )
    spec = [*SPECS.values()][seed % len(SPECS)]
    for numbers in ([1], [2, 3, 4], [5], [6]):
        given = {number: inputs_for(group, spec, number) for number in numbers}
        for number in numbers:
            group.call(number, spec, given[number])
        for number in numbers:
            assert group.run(number)
            accepted = agree(group, number)
            assert spec.root or set(group.honest) <= set(accepted)
            if spec.op == "gather" and accepted and spec.shape:
                rows = group.result(group.honest[0], number).view(len(accepted), -1)
                for name, row in zip(accepted, rows, strict=True):
                    assert name not in group.honest or torch.equal(row, given[number][name])


@pytest.mark.parametrize("seed", seeds(22, 600))
def test_random_tampering_splits_nobody_and_excludes_no_honest_member(seed):
    play_at_random(seed)


def test_random_tampering_splits_members_that_return_without_all_votes(monkeypatch):
    def agree_alone(self, hop, value):
        self._send(hop, 0, bytes(32), self._everyone)
        yield from ()

    monkeypatch.setattr(exchange.Exchange, "_agree", agree_alone)
    for seed in range(200):
        with suppress(AssertionError):
            play_at_random(seed)
            continue
        return
    pytest.fail("no seed noticed the weakened rule")

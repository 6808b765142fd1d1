"""A validator that the contract slashes is convicted. In version 4, it leaves once it is spare."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from credit_runs import events_of, in_round, play
from torchbft.features.audit.ledger.events import AuditClosed
from torchbft.features.audit.simulator.part import Audits
from torchbft.features.credit.interface import ChainEventsSeen
from torchbft.features.credit.ledger.events import Slashed
from torchbft.features.credit.ledger.records import ChainEvent
from torchbft.features.credit.simulator.part import Scores, application_of
from torchbft.primitives.chain_settings import Chain
from torchbft.primitives.formats import LATEST_VERSION
from torchbft.primitives.incentives import Stake
from torchbft.primitives.runspec import Aggregation, Audit
from torchbft.primitives.wire import encode
from torchbft.protocols.peer import PbftPeer, create_application
from torchbft.protocols.round.ledger.changes import Remove
from torchbft.protocols.round.ledger.jury import jury_of
from torchbft.protocols.round.ledger.membership.succession import change_error
from torchbft.runfile.continuation import child_of, final_members
from torchbft.sim.round.adversaries import ByzantineWrapper
from torchbft.sim.round.harness import RoundHarness, admission_of, simulated_run

KRUM = Aggregation(rule="krum")


def address(name):
    return name.encode() * 20


def chain_run(names, validators, idle="", rounds=12, version=4, **tables):
    run = simulated_run(names, rounds=rounds, version=version, validators=validators)
    members = tuple(replace(x, contributor=x.name not in idle) for x in run.members)
    addresses = {name: "0x" + address(name).hex() for name in names}
    stake = Stake(on_chain=True, admission="stake", addresses=addresses)
    return replace(run, members=members, stake=stake, chain=Chain(chain_id=1), **tables)


class ChainRun:
    """A simulated run whose members have deposited their stakes."""

    def __init__(self, run, byzantine, joiners="", unstaked=""):
        self.audits, self._events = Audits(), 0
        builders = dict.fromkeys(byzantine, lambda *made: ByzantineWrapper(PbftPeer(*made)))
        parts = [Scores(), self.audits]
        self.harness = RoundHarness(run, byzantine=builders, joiners=joiners, parts=parts)
        self.play_to(0)
        for member in run.members:
            if member.name not in unstaked:
                self.emit("stake", member.name, run.stake.minimum)

    def emit(self, kind, name, amount=0, *data):
        event = ChainEvent(self._events, kind, address(name), amount, *data)
        self._events += 1
        for member in self.harness.names:
            self.harness.cluster.feed(member, ChainEventsSeen((event,)))

    def play_to(self, number):
        play(self.harness, in_round(self.harness, number))


@pytest.mark.slow
def test_an_applicant_cannot_stand_in_for_a_slashed_contributor():
    run = chain_run("abcdefg", 7, aggregation=KRUM, f=1)
    chain = ChainRun(run, "b", joiners="z")
    chain.harness.propose(Remove("a"))
    chain.play_to(2)
    chain.emit("slash", "b")
    chain.emit("stake", "z", run.stake.minimum, encode(application_of(run, "z", address("z"))))
    chain.play_to(6)
    state = chain.harness.state
    assert [event.name for event in events_of(chain.harness, Slashed)] == ["b"]
    jury = jury_of(state, state.current)
    assert ("".join(jury.members), jury.uncounted, jury.f) == ("bcdefg", ("z",), 1)


@pytest.mark.parametrize(("version", "is_allowed"), [(3, False), (4, True)])
def test_a_run_that_convictions_left_short_takes_changes_that_are_no_worse(version, is_allowed):
    run = chain_run("abcdefghi", 9, idle="i", version=version, aggregation=KRUM, f=1)
    state = create_application(run).state

    def without(names):
        roles = {"convicted": True, "contributor": False, "validator": False}
        members = (replace(x, **roles) if x.name in names else x for x in state.members)
        return replace(state, members=tuple(members))

    for change in (Remove("i"), replace(admission_of(run, "z"), validator=False)):
        assert (change_error(without("abcd"), change) is None) == is_allowed
    assert "the rule needs" in change_error(without("abc"), Remove("e"))


def test_a_validator_slashed_in_the_last_round_does_not_found_the_next_run():
    run = chain_run("abcde", 5, rounds=5)
    chain = ChainRun(run, "b")
    chain.play_to(4)
    chain.emit("slash", "b")
    harness = chain.harness
    play(harness, lambda: set(harness.honest) <= harness.finished)
    assert not harness.state.member("b").left
    child = child_of(run, final_members(run, harness.state), 4, harness.state.signed.root)
    assert [member.name for member in child.members] == list(child.stake.addresses) == list("acde")


def test_a_swap_voted_in_the_last_round_counts_for_a_next_run_from_version_5():
    run = simulated_run("abcd", rounds=5, version=4)
    state = replace(create_application(run).state, passed=(admission_of(run, "z"), Remove("d")))
    assert [member.name for member in final_members(run, state, 4)] == list("abcd")
    assert [member.name for member in final_members(run, state)] == list("abcz")


@pytest.mark.parametrize(("version", "left"), [(4, "acdefg"), (LATEST_VERSION, "adefg")])
def test_two_slashed_validators_lose_their_seats_even_if_the_rule_needs_them(version, left):
    chain = ChainRun(chain_run("abcdefg", 7, version=version, aggregation=KRUM, f=1), "bc")
    for number, name in ((1, "b"), (4, "c")):
        chain.play_to(number)
        chain.emit("slash", name)
    chain.play_to(7)
    assert "".join(member.name for member in chain.harness.state.current.members) == left


@pytest.mark.slow
@pytest.mark.parametrize(("unstaked", "seed"), [("", "01"), ("b", "02")])  # b audits h
def test_a_slashed_validator_that_still_audits_gets_no_reporters_share(unstaked, seed):
    tables = {"aggregation": Aggregation(aggregate_bits=4), "audit": Audit(rate=1.0, exact=True)}
    run = chain_run("abcdefgh", 6, idle="ef", rounds=30, **tables)
    chain = ChainRun(replace(run, seed=seed * 32), "bh", unstaked=unstaked)
    harness = chain.harness
    harness.propose(Remove("a"))
    chain.play_to(3)
    chain.emit("slash", "b")
    chain.play_to(5)
    chain.audits.cheats = lambda claim: claim.member == "h" and claim.round >= 5
    play(harness, lambda: len(events_of(harness, Slashed)) > 1)
    closed = [x.case for x in events_of(harness, AuditClosed) if x.outcome == "convicted"]
    assert [(case.member, case.auditor) for case in closed] == [("h", "b")]
    assert events_of(harness, Slashed)[1].reporters == ()

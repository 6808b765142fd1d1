"""Credit, reputation, slashing and admission with complete peers in the simulator."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from credit_runs import NAMES, accounts_of, credit_harness, events_of, in_round, play, staked_run
from torchbft import attacks
from torchbft.attacks.protocol.byzantine_peer import peer_builder
from torchbft.features.credit.interface import ChainEventsSeen
from torchbft.features.credit.ledger import events
from torchbft.features.credit.ledger.bridge import (
    ChainEvent,
    address_of,
    next_chain_event,
    settlement,
    sign_claim,
    stake_state,
)
from torchbft.features.credit.ledger.claims import Seat
from torchbft.features.credit.ledger.staking import (
    enqueue,
    newcomer_names,
    seat_applicants,
    start_leaving,
)
from torchbft.features.credit.ledger.summary import summarize_accounts
from torchbft.features.credit.simulator.part import Scores, Stakes, application_of, funds_violations
from torchbft.primitives.formats import LATEST_VERSION
from torchbft.primitives.incentives import Credit
from torchbft.primitives.wire import encode
from torchbft.protocols.peer import BlockCommitted, create_application
from torchbft.protocols.round.ledger.events import RoundDecided
from torchbft.protocols.round.ledger.membership.succession import (
    automatic_error,
    change_error,
    pending_changes,
)
from torchbft.protocols.round.ledger.state import decode_state
from torchbft.protocols.round.roles.interface import Abstained
from torchbft.sim.round.harness import (
    admission_of,
    certificate_of,
    identity_of,
    key_of,
    simulated_run,
)

MINIMUM = 10_000


def attacker(name: str, peer: str = "d") -> dict:
    return {peer: peer_builder(attacks.get(name), seed=b"seed", attackers=[peer])}


def funds(*names: str) -> dict[str, int]:
    return {identity_of(name).public.hex(): MINIMUM for name in names}


def test_every_round_is_paid_in_proportion_to_credit_including_the_last() -> None:
    harness = play(credit_harness(staked_run(3), lambda name, _: 0.5 if name == "d" else 1.0))
    rated, accounts = events_of(harness, events.RoundRated), accounts_of(harness)
    assert [event.round for event in rated] == [0, 1, 2]
    for name in NAMES:
        shares = [(dict(e.credits)[name], sum(dict(e.credits).values())) for e in rated]
        assert accounts[name].earned == sum(1000 * own // total for own, total in shares)
        assert (accounts[name].balance, accounts[name].stake) == (accounts[name].earned, MINIMUM)
    assert 0.4 < accounts["d"].earned / accounts["a"].earned < 0.6
    assert decode_state(encode(harness.state)) == harness.state


def test_a_useless_member_loses_its_place_keeps_its_stake_and_returns_through_probation() -> None:
    harness = credit_harness(staked_run(13), lambda name, number: name != "d" or number >= 8)
    play(harness)
    changes = events_of(harness, events.ProbationChanged)
    assert changes == [events.ProbationChanged("d", True), events.ProbationChanged("d", False)]
    without = [number for number, names in harness.sets.decided.items() if "d" not in names]
    assert without[0] < 10
    assert without == list(range(without[0], without[-1] + 1))
    assert "d" in harness.sets.decided[12]
    assert harness.state.current.f == 1
    decided = events_of(harness, RoundDecided)
    assert {one.outcome for e in decided for one in e.outcomes} == {"accepted", "probation"}
    unpaid = [e for e in events_of(harness, events.RoundRated) if "d" not in e.payable]
    assert any(dict(event.credits)["d"] for event in unpaid), "probation is unpaid work"
    assert (accounts_of(harness)["d"].stake, accounts_of(harness)["d"].slashed) == (MINIMUM, 0)


def test_a_member_on_probation_stays_in_an_aggregate_that_needs_it_but_is_not_paid() -> None:
    harness = credit_harness(staked_run(9), lambda name, number: name != "d" or number >= 7)
    play(harness, lambda: bool(events_of(harness, events.ProbationChanged)))
    harness.cluster.crash("a")
    assert harness.cluster.run(600.0, lambda: len(harness.finished) == 3)
    assert harness.sets.decided[8] == ("b", "c", "d")
    assert not harness.sets.void
    assert accounts_of(harness)["d"].credit > 0 == accounts_of(harness)["d"].earned


def test_colluding_scorers_neither_pay_themselves_nor_push_out_an_honest_member() -> None:
    harness = credit_harness(
        staked_run(8), lambda name, _: name != "d", byzantine=attacker("colluding_scorers")
    )
    accounts = accounts_of(play(harness))
    assert all("d" in event.scorers for event in events_of(harness, events.RoundRated))
    assert (accounts["d"].earned, accounts["d"].status) == (0, "probation")
    assert all(accounts[name].reputation > 0.7 and accounts[name].earned > 2000 for name in "abc")


@pytest.mark.parametrize(("mute", "rated"), [({"d"}, 3), ({"c", "d"}, 0)])
def test_scores_count_only_from_2f_plus_1_scorers_and_the_run_ends_either_way(
    mute: set[str], rated: int
) -> None:
    harness = credit_harness(staked_run(3))
    harness.part(Scores).mute = mute
    play(harness)
    assert len(events_of(harness, events.RoundRated)) == rated
    assert len(events_of(harness, events.RoundUnrated)) == 3 - rated
    assert bool(accounts_of(harness)["a"].earned) == bool(rated)


def test_credit_works_without_stake() -> None:
    run = replace(simulated_run(NAMES, rounds=2), credit=Credit())
    summary = summarize_accounts(play(credit_harness(run)).state)
    assert not summary.has_stake
    assert all(
        row.credit > 1.5 and row.stake == row.earned == 0 for row in summary.accounts.values()
    )


def test_a_restart_between_commitment_and_reveal_loses_no_score() -> None:
    harness = credit_harness(staked_run(2))
    harness.part(Scores).mute = {"d"}
    play(harness, lambda: harness.state and harness.state.current.slot("score-commit", "a"))
    harness.cluster.crash("a")
    play(harness)
    assert events_of(harness, events.RoundRated)[0].scorers == ("a", "b", "c")


@pytest.mark.parametrize(("attack", "reported"), [("equivocator", False), ("double_voter", True)])
def test_signing_twice_costs_the_stake_and_pays_a_reporter(attack: str, reported: bool) -> None:
    harness = play(credit_harness(staked_run(3), byzantine=attacker(attack)))
    (slashed,), summary = events_of(harness, events.Slashed), summarize_accounts(harness.state)
    cheat = summary.accounts["d"]
    assert (cheat.status, cheat.stake, cheat.escrow) == ("convicted", 0, 0)
    assert cheat.slashed == slashed.amount >= MINIMUM
    assert slashed.reporters or not reported
    bounty = slashed.amount // 10 // len(slashed.reporters) if slashed.reporters else 0
    assert summary.burned == slashed.amount - bounty * len(slashed.reporters)
    assert funds_violations(harness.state, NAMES) == ["d is honest but was slashed"]


@pytest.mark.slow
def test_stake_buys_a_seat_and_a_new_key_starts_at_the_bottom() -> None:
    run = staked_run(14, admission="stake", balances=funds("e", "e-again"), unbonding_rounds=3)
    harness = credit_harness(run, joiners=["e", "e-again"])
    play(harness, in_round(harness, 0))
    unfunded = Seat(application_of(run, "poor"), sponsored=False)
    harness.part(Stakes).order("a", Seat(application_of(run, "e"), sponsored=False), unfunded)
    play(harness, lambda: harness.state.current.member("e") is not None)
    assert "balance of 0" in harness.part(Stakes).rejected[unfunded]
    assert (harness.state.current.f, harness.state.current.m_min) == (1, 3)
    play(harness, lambda: not newcomer_names(harness.state))
    assert accounts_of(harness)["e"].earned == 0
    assert harness.state.member("e").credit == 0
    play(harness, lambda: accounts_of(harness)["e"].earned > 0)
    harness.part(Stakes).order("e", 0)
    harness.part(Stakes).order("b", Seat(application_of(run, "e-again"), sponsored=False))
    play(harness, lambda: harness.state.member("e").left and harness.state.member("e-again"))
    old, new = accounts_of(harness)["e"], accounts_of(harness)["e-again"]
    assert (old.stake, old.unbonding) == (0, MINIMUM)
    assert old.reputation > 0.4
    assert (new.reputation, new.status) == (0.0, "probation")
    play(harness, lambda: accounts_of(harness)["e"].unbonding == 0)
    assert accounts_of(harness)["e"].balance >= MINIMUM


@pytest.mark.parametrize(
    ("version", "reason"), [(2, "payloads held"), (LATEST_VERSION, "abstained")]
)
def test_a_newcomer_on_probation_does_not_make_up_for_missing_updates(version, reason) -> None:
    run = staked_run(9, version=version, admission="stake", balances=funds("e"))
    harness = credit_harness(run, lambda name, _: name != "e", joiners=["e"])
    play(harness, in_round(harness, 0))
    harness.part(Stakes).order("a", Seat(application_of(run, "e"), sponsored=False))
    play(
        harness, lambda: any("e" in dict(e.credits) for e in events_of(harness, events.RoundRated))
    )
    number = harness.state.current.number + 1
    play(harness, in_round(harness, number))
    harness.cluster.run(0.1)  # until all have opened the round
    for name in "ab":
        harness.cluster.feed(name, Abstained(number, "no update"))
    play(harness, in_round(harness, number + 1))
    assert reason in harness.sets.void[number]


def test_stake_that_is_about_to_unbond_buys_no_second_seat() -> None:
    run = staked_run(4, (*NAMES, "e"), admission="stake")
    state = start_leaving(create_application(run).state, "e")
    key = key_of("e/2")
    again = replace(
        application_of(run, "e").admit, voting=key.public, certificate=certificate_of(run, "e", key)
    )
    assert automatic_error(state, again) is None
    assert again not in pending_changes(seat_applicants(enqueue(state, again)))


def test_members_bond_sponsor_and_unbond_only_what_they_have() -> None:
    run = staked_run(8, admission="stake", balances=funds("a", "b"))
    harness = credit_harness(run)
    play(harness, in_round(harness, 0))
    harness.part(Stakes).order("a", 15_000)
    harness.part(Stakes).order("b", Seat(application_of(run, "e"), sponsored=True))
    harness.part(Stakes).order("c", 10_001, 9_999)
    harness.part(Stakes).order("d", 0)
    play(harness, in_round(harness, 2))
    assert set(harness.part(Stakes).rejected) == {10_001, 9_999, 0}
    harness.part(Stakes).order("a", 12_000)
    play(harness, in_round(harness, 3))
    a, b, e = (accounts_of(harness)[name] for name in "abe")
    assert (a.stake, a.unbonding, a.balance, b.balance, e.stake) == (12_000, 3000, 5000, 0, MINIMUM)


@pytest.mark.slow
def test_a_flood_of_1000_identities_gets_one_seat_at_a_time_and_stops_nothing() -> None:
    budget = {identity_of(name).public.hex(): 250 * MINIMUM for name in NAMES}
    run = staked_run(24, admission="stake", balances=budget, probation_limit=5)
    harness, on_probation = credit_harness(run), []

    def watch(peer: str, effect: object) -> None:
        if isinstance(effect, BlockCommitted):
            current = harness.application(peer).state.current
            on_probation.append((len(current.members) - 4, current.f, current.m_min))

    harness.listeners.append(watch)
    play(harness, in_round(harness, 0))
    for index, name in enumerate(NAMES):
        sybils = (application_of(run, f"sybil-{index}-{i}") for i in range(250))
        harness.part(Stakes).order(name, *(Seat(claim, sponsored=True) for claim in sybils))
    play(harness)
    stake = stake_state(harness.state)
    assert len(stake.queue) + stake.admissions == 1000
    assert 2 <= stake.admissions <= 5
    assert set(on_probation) == {(0, 1, 3), (1, 1, 3)}
    assert set(harness.sets.decided.values()) == {NAMES}
    assert not harness.sets.void


def test_deposits_count_once_a_quorum_has_seen_them_and_settlements_add_up() -> None:
    addresses = {name: name.encode() * 20 for name in "abcdev"}
    founders = {name: "0x" + addresses[name].hex() for name in NAMES}
    run = staked_run(6, on_chain=True, addresses=founders, admission="stake", unbonding_rounds=1)
    applicant = encode(application_of(run, "e", addresses["e"]))
    validator = encode(sign_claim(run.run_id, identity_of("v"), addresses["v"], None))
    seen = ChainEventsSeen(
        (
            ChainEvent(0, "pool", b"p" * 20, 2500),
            ChainEvent(1, "stake", addresses["a"], MINIMUM),
            ChainEvent(2, "stake", b"x" * 20, MINIMUM, applicant),  # a stolen claim
            ChainEvent(3, "stake", b"y" * 20, MINIMUM, b"junk"),
            ChainEvent(4, "stake", addresses["e"], MINIMUM, applicant),
            ChainEvent(5, "stake", addresses["v"], MINIMUM, validator),
            ChainEvent(6, "stake", addresses["d"], MINIMUM),
            ChainEvent(7, "slash", addresses["d"], 0),
        )
    )
    harness = credit_harness(run, joiners=["e"])
    play(harness, in_round(harness, 0))
    for name in "ab":
        harness.cluster.feed(name, seen)
    harness.cluster.feed("d", ChainEventsSeen((replace(seen.events[0], amount=10**9),)))
    play(harness, in_round(harness, 2))
    assert next_chain_event(harness.state) == 0
    assert "no chain address" in change_error(harness.state, admission_of(run, "v"))
    harness.cluster.feed("c", seen)
    assert harness.cluster.run(600.0, lambda: set("abc") <= harness.finished)
    assert change_error(harness.state, admission_of(run, "v")) is None
    assert address_of(harness.state, "e") == addresses["e"]
    assert harness.state.member("d").convicted
    history = [event.settlement for event in events_of(harness, events.Settled)]
    assert [one.number for one in history] == list(range(1, 8))
    assert history[-1].final
    for one in history:
        owned = sum(position.released + position.held for position in one.accounts)
        deposited = sum(position.deposited for position in one.accounts)
        assert owned + one.pool + one.burned == deposited + one.pool_deposited
    last = settlement(harness.state)
    assert (last.events, last.round, last.burned, last.pool_deposited) == (8, 5, MINIMUM, 2500)
    assert [signer.name for signer in last.validators] == ["a", "b", "c"]
    assert {x.address: x.released for x in last.accounts if x.released}.keys() == {addresses["a"]}

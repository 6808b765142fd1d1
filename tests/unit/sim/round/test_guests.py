"""A run outlives its guests."""

import pytest
from msgspec.structs import replace

from credit_runs import NAMES, in_round, play, staked_run
from thinning import further
from torchbft.features.audit.ledger import cases
from torchbft.features.credit.ledger.bridge import stake_state
from torchbft.features.credit.ledger.seats import PATIENT_ROUNDS
from torchbft.features.credit.simulator.churn import Churn, Visit
from torchbft.features.credit.simulator.part import Stakes, application_of
from torchbft.primitives.evidence import Fault
from torchbft.primitives.formats import LATEST_VERSION
from torchbft.protocols.round.ledger.changes import Remove
from torchbft.protocols.round.ledger.membership.succession import automatic_error, change_error
from torchbft.protocols.round.ledger.standing import standing
from torchbft.protocols.round.roles.interface import Abstained, ReportFault, StartTraining
from torchbft.runfile.continuation import final_members
from torchbft.sim.round import feature_fuzz
from torchbft.sim.round.harness import RoundHarness, identity_of
from torchbft.sim.round.invariants import HonestAreNotNamed


def visited(guests, version=LATEST_VERSION, founders=NAMES):
    balances = {identity_of(name).public.hex(): 10_000 for name in guests}
    run = staked_run(200, founders, version=version, admission="stake", balances=balances)
    harness = RoundHarness(run, joiners=guests)
    return harness, Churn(harness, dict.fromkeys(guests, Visit(0, 200)))


def seated(guests, version=LATEST_VERSION):
    harness, churn = visited(guests, version)
    play(harness, lambda: [*guests] in churn.counted.values())
    return harness, churn


def with_vanishing_guests():
    """Simulate a seed in which guests vanish during audits, which exclude short rounds."""
    features = [name for name in feature_fuzz.parse_features("all") if name != "short_rounds"]
    return feature_fuzz.run(20155, 4, 1, features)


def play_more(harness, rounds):
    play(harness, in_round(harness, harness.state.current.number + rounds))


@pytest.mark.parametrize("guests", ["xy", further("rstuvwxyz")])
def test_guests_that_vanish_together_cost_two_rounds_and_can_return(guests):
    harness, churn = seated(guests)
    for name in guests:
        churn.vanish(name)
    play_more(harness, 5)
    assert (len(harness.sets.void), standing(harness.state, "x").status) == (2, "away")
    harness.switched_off.remove("x")
    play_more(harness, 8)
    assert harness.sets.decided[harness.state.current.number - 1] == (*NAMES, "x")


def test_in_version_4_they_halt_the_run_which_names_the_way_out():
    harness, churn = seated("xy", version=4)
    churn.vanish("x")
    churn.vanish("y")
    assert harness.cluster.run(3600.0, lambda: "a" in harness.halted)
    assert "torchbft members run.toml remove y" in harness.halted["a"]


@pytest.mark.parametrize(("guests", "void"), [("x", 0), ("xy", 2)])
def test_guests_that_abstain_stop_counting_only_if_that_voids_rounds(guests, void):
    harness, _ = seated(guests)

    def abstain(peer, effect):
        if peer in "xy" and isinstance(effect, StartTraining):
            harness.cluster.feed(peer, Abstained(effect.round, "broken"), 0.01)

    harness.listeners.append(abstain)
    play_more(harness, 7)
    assert (len(harness.sets.void), standing(harness.state, "x").counted) == (void, not void)


def test_guests_whose_payloads_fail_cost_two_rounds():
    harness, _ = seated("xy")
    harness._malformed = frozenset("xy")
    last = harness.state.current.number + 7
    assert harness.cluster.run(600.0, in_round(harness, last))
    assert len(harness.sets.void) == 2


def test_a_guest_does_not_end_the_wait_for_a_needed_founder():
    harness, churn = visited("x", founders="ab")
    play(harness, lambda: ["x"] in churn.counted.values())
    harness.slowness["b"] = 300.0
    play_more(harness, 2)
    assert not harness.sets.void


def test_permanent_members_stop_and_continue_the_run_without_the_guests():
    harness, _ = seated("xy")
    for name in "abc":
        harness.request_stop(name)
    assert play(harness).ending.dropped is not None
    assert tuple(member.name for member in final_members(harness.run, harness.state)) == NAMES


@pytest.mark.parametrize(("leaves", "is_voted_out"), [(True, False), (False, True), (True, True)])
def test_a_guest_can_apply_again_unless_it_was_voted_out(leaves, is_voted_out):
    harness, _ = seated("x")
    if leaves:
        harness.part(Stakes).order("x", 0)
        play(harness, lambda: harness.state.member("x").left)
    if is_voted_out:
        harness.propose(Remove("x"))
        play_more(harness, 2)
    key = harness.new_key("x", "again")
    admit = application_of(harness.run, "x").admit
    admit = replace(admit, voting=key.voting, certificate=key.certificate)
    assert bool(automatic_error(harness.state, admit)) is is_voted_out
    assert change_error(harness.state, admit) is None


def test_a_newcomer_that_vanishes_makes_room_for_the_next():
    harness, churn = visited("xy")
    play(harness, lambda: harness.state.current.authors("commit") & {"x", "y"})
    (first,) = harness.state.current.authors("commit") & {"x", "y"}
    churn.vanish(first)
    play_more(harness, PATIENT_ROUNDS + 5)
    assert {member.name for member in harness.state.current.members} == {*NAMES, *"xy"} - {first}


def test_a_successor_inherits_the_account():
    harness = RoundHarness(staked_run(12))
    play_more(harness, 4)
    before = stake_state(harness.state).funds.get(identity_of("d").public)
    change = harness.lose("d")
    harness.propose(change)
    funds = stake_state(play(harness).state).funds
    assert funds.find(before.identity) is None
    assert funds.get(change.successor.identity).stake == before.stake
    assert funds.get(change.successor.identity).earned > before.earned > 0


@pytest.mark.slow
def test_a_run_ends_once_a_vanished_guest_has_forfeited_its_audit():
    result = with_vanishing_guests()
    assert (result.safety_violations, result.liveness_failures) == ([], [])
    assert {*result.named} & {*feature_fuzz.GUESTS}


@pytest.mark.slow
def test_the_simulator_notices_a_conviction_before_the_silence_limit(monkeypatch):
    monkeypatch.setattr(cases, "_after_silence", cases._fail)
    result = with_vanishing_guests()
    assert any("long silence" in text for text in result.safety_violations)


@pytest.mark.parametrize("fault", [Fault.FAILED_AUDIT, Fault.EQUIVOCATION])
@pytest.mark.parametrize("name", ["away", "lost", "running"])
def test_the_simulator_accepts_no_other_conviction_of_an_honest_peer(name, fault):
    checker = HonestAreNotNamed(["away", "lost", "running"], switched_off={"away"})
    checker.note_loss("lost")
    checker.on_effect("a", ReportFault(name, 0, fault, named=True, reason=""))
    assert (not checker.violations) == (name != "running" and fault == Fault.FAILED_AUDIT)

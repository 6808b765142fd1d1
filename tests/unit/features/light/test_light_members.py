"""Light members in the simulator: aggregates, and the committee that scores and judges."""

from collections import Counter

import pytest
from msgspec.structs import replace

from checks import raises
from credit_runs import events_of, in_round, play
from thinning import further
from torchbft.features.audit.ledger.events import AuditClosed, AuditUnanswered
from torchbft.features.audit.ledger.summary import audit_notice
from torchbft.features.audit.simulator.part import Audits
from torchbft.features.credit.interface import ChainEventsSeen
from torchbft.features.credit.ledger import rating
from torchbft.features.credit.ledger.events import RoundRated, Slashed
from torchbft.features.credit.ledger.records import (
    ChainEvent,
    CreditStanding,
    CreditState,
)
from torchbft.features.credit.simulator.part import Scores
from torchbft.features.light.simulator import LightMembers
from torchbft.primitives.chain_settings import Chain
from torchbft.primitives.effects import Received
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.formats import LATEST_VERSION, Format
from torchbft.primitives.incentives import Credit, Stake
from torchbft.primitives.runspec import Aggregation, Audit, Gossip
from torchbft.primitives.wire import encode
from torchbft.protocols.peer import ROUND, PbftPeer, create_application
from torchbft.protocols.round.ledger.changes import Remove
from torchbft.protocols.round.ledger.jury import committee_of, jury_of
from torchbft.protocols.round.ledger.membership.committee import committee_error
from torchbft.protocols.round.ledger.membership.succession import next_members
from torchbft.protocols.round.ledger.state import with_extension
from torchbft.protocols.round.roles import interface as io
from torchbft.protocols.round.roles.aggregates import AggregateOffer
from torchbft.protocols.round.roles.stall_detector import convictions_error
from torchbft.runfile.weaknesses import known_weaknesses
from torchbft.sim.round.adversaries import ByzantineWrapper
from torchbft.sim.round.harness import RoundHarness, admission_of, simulated_run

NAMES = tuple("abcdefghijklmnopqrstuvwx")
VALIDATORS = NAMES[:4]


def light_run(members, rounds, committee_trains=True, version=LATEST_VERSION, **tables):
    options = {"version": version, "validators": 4, "committee_trains": committee_trains}
    run = simulated_run(NAMES[:members], rounds=rounds, **options)
    return replace(run, aggregation=Aggregation(aggregate_bits=4), **tables)


def unequal_run(version, powers=(3, 3, 3, 2)):
    """By default, the validators without the first are no more than 3 f_C."""
    run = light_run(8, 9, version=version)
    voters = (replace(x, power=p) for x, p in zip(run.members, powers, strict=False))
    return replace(run, members=(*voters, *run.members[4:]))


def as_attackers(names):
    return dict.fromkeys(names, lambda *arguments: ByzantineWrapper(PbftPeer(*arguments)))


def effects_of(harness, *kinds):
    seen = []
    harness.listeners.append(
        lambda peer, x: seen.append((peer, x)) if isinstance(x, kinds) else None
    )
    return seen


def downloads(harness):
    """Count the bytes that reach each peer on the data plane."""
    counts, store = Counter(), harness.plane._store

    def counted(to, root, length):
        counts[to] += length * (not harness.plane.has(to, root))
        store(to, root, length)

    harness.plane._store = counted
    return counts


def has_one_model(harness):
    return len({harness.models[name].root for name in harness.honest}) == 1


def test_a_light_members_download_does_not_grow_with_the_run():
    def payloads_per_round(run):
        counts = downloads(harness := RoundHarness(run))
        assert has_one_model(play(harness))
        return counts["e"] / 2 / harness.trainer.payload_bytes

    small, large = light_run(6, 2, credit=Credit()), light_run(9, 2, credit=Credit())
    assert payloads_per_round(small) == payloads_per_round(large) == 4
    assert payloads_per_round(replace(large, aggregation=Aggregation())) == 8


@pytest.mark.parametrize(("forgers", "is_fooled"), [("a", False), ("abc", True)])
def test_a_false_aggregate_needs_more_than_f_validators(forgers, is_fooled):
    harness = RoundHarness(light_run(6, 3), byzantine=as_attackers(forgers))
    copies = effects_of(harness, io.CatchUp, io.Diverged)
    for name in forgers:
        harness.models[name].forges_aggregates = True
    harness.start()
    assert harness.cluster.run(600.0, lambda: set("def") <= harness.finished)
    assert bool(harness.violations()) == is_fooled
    assert is_fooled or (not copies and has_one_model(harness))


def test_offers_of_members_that_do_not_vote_count_for_nothing():
    harness = RoundHarness(light_run(8, 2))
    fetches = effects_of(harness, io.FetchAggregate)
    harness.start()
    for sender in "afgh":
        harness.cluster.feed("e", Received(sender, ROUND + encode(AggregateOffer(0, bytes(32), 9))))
    assert has_one_model(play(harness))
    assert fetches
    assert all(effect.root != bytes(32) for _, effect in fetches)


def test_a_light_member_that_computes_another_root_copies_the_signed_state():
    harness = RoundHarness(light_run(5, 3))
    diverged = effects_of(harness, io.Diverged)
    harness.models["e"].incorrect_from = 1
    assert has_one_model(play(harness))
    assert [peer for peer, _ in diverged] == ["e"]


@pytest.mark.parametrize(("away", "restarts", "copies"), [(3, "", 0), (3, "abc", 1), (12, "", 1)])
def test_a_returning_member_copies_the_state_only_if_its_aggregates_are_gone(
    away, restarts, copies
):
    harness = RoundHarness(light_run(5, away + 3))
    copied = effects_of(harness, io.CatchUp)
    play(harness, in_round(harness, 2)).cluster.crash("e")
    assert harness.cluster.run(600.0, in_round(harness, 2 + away))
    for name in restarts:
        harness.cluster.crash(name)
    assert has_one_model(play(harness))
    assert min(len([peer for peer, _ in copied if peer == "e"]), 1) == copies


@pytest.mark.parametrize(
    ("powers", "training", "f"),
    [
        ((1, 1, 1, 1), 4, 1),
        ((1, 1, 1, 1), 3, None),
        ((1, 1, 1, 1), 0, None),
        ((5, 1, 1, 1), 4, None),  # two validators together are within the bound
        ((3, 3, 3, 2), 4, 1),
    ],
)
def test_the_committee_is_used_only_if_the_validators_bound_covers_it(powers, training, f):
    run = light_run(10, 1)
    voters = (
        replace(member, power=power, contributor=place < training)
        for place, (member, power) in enumerate(zip(run.members, powers, strict=False))
    )
    state = create_application(replace(run, members=(*voters, *run.members[4:]))).state
    committee = committee_of(state, state.current, jury_of(state, state.current))
    assert (committee and (committee.members, committee.f)) == (f and (VALIDATORS, f))


@pytest.mark.parametrize(("version", "kept"), [(3, None), (LATEST_VERSION, (("b", "c", "d"), 1))])
def test_a_founding_committee_outlasts_a_member_that_drops_out(version, kept):
    state = create_application(unequal_run(version)).state
    left = replace(state.current, members=state.current.members[1:])
    committee = committee_of(state, left, jury_of(state, left))
    assert (committee and (committee.members, committee.f)) == kept


def test_founders_without_a_committee_leave_the_work_to_the_jury():
    run = unequal_run(4)
    members = (replace(run.members[0], contributor=False), *run.members[1:])
    state = create_application(replace(run, members=members)).state
    assert committee_of(state, state.current, jury_of(state, state.current)) is None


@pytest.mark.slow
@pytest.mark.parametrize(
    ("version", "is_kept"),
    [further(3, False), further(4, True), (4, False), (LATEST_VERSION, True)],
)
def test_a_convicted_validator_lets_light_members_frame_another_unless_the_committee_is_kept(
    version, is_kept, monkeypatch
):
    if version > 3 and not is_kept:
        monkeypatch.setattr(Format, "keeps_small_committees", property(lambda self: False))
    audits = Audits()
    audits.tricks = {name: {"accuse", "shield"} for name in "aefgh"}
    audits.tricks["a"].add("cheat")
    run = replace(unequal_run(version), audit=Audit(rate=1.0, exact=True))
    harness = RoundHarness(run, byzantine=as_attackers("aefgh"), parts=[audits])
    harness.start()
    assert harness.cluster.run(600.0, lambda: harness.halted or set("bcd") <= harness.finished)
    convicted = {x.name for x in harness.state.members if x.convicted}
    assert convicted == {"a"} if is_kept else convicted > {"a"}
    assert any("which is honest" in text for text in harness.violations()) != is_kept
    monkeypatch.undo()
    assert any("light members" in text for text in known_weaknesses(run)) == (version == 3)


def play_with_new_validators(attackers, *parts):
    """Grow a run from two validators to four, so that one founder could be Byzantine."""
    run = simulated_run("abefghi", rounds=5, validators=2)
    tables = {"audit": Audit(rate=1.0, exact=True), "credit": Credit()}
    run = replace(run, aggregation=Aggregation(aggregate_bits=4), **tables)
    harness = RoundHarness(run, byzantine=as_attackers(attackers), joiners="xy", parts=parts)
    harness.start()
    assert harness.cluster.run(600.0, lambda: harness.state.current.number >= 1)
    harness.propose(*(admission_of(run, name) for name in "xy"))
    assert harness.cluster.run(600.0, lambda: harness.halted or set("ab") <= harness.finished)
    assert len(harness.state.current.validators) == 4
    return harness


@pytest.mark.slow
def test_admitting_validators_hands_no_audit_and_no_score_to_the_light_members():
    attackers, audits, scores = "efghi", Audits(), Scores()
    audits.tricks, scores.colluding = {name: {"accuse"} for name in attackers}, set(attackers)
    harness = play_with_new_validators(attackers, audits, scores)
    assert harness.violations() == []
    expired = [x for x in events_of(harness, AuditClosed) if x.outcome == "expired"]
    assert any(x.case.is_disputed and "too few judges" in audit_notice(x) for x in expired)
    assert set(events_of(harness, RoundRated)[-1].scorers) == set("abxy")


@pytest.mark.slow
def test_a_silent_member_is_suspended_if_no_panel_can_judge_it():
    audits = Audits(lambda claim: (claim.member, claim.round) == ("a", 0))
    audits.tricks = {"a": {"stall"}}
    # Listed as an attacker, "a" would not vote for the new validators.
    harness = play_with_new_validators("", audits, Scores())
    unanswered = [x.case for x in events_of(harness, AuditUnanswered)]
    assert [(x.member, x.round) for x in unanswered if x.is_disputed] == [("a", 0)]


def test_the_halt_after_convictions_names_the_bound_that_is_broken():
    def error(convicted):
        state = create_application(light_run(10, 1)).state
        members = (replace(x, convicted=x.name in convicted) for x in state.members)
        return convictions_error(replace(state, members=tuple(members)))

    assert error("aef") is None
    assert "more than the validators tolerate" in error("ab")
    assert "more than f = 3" in error("efgh")


@pytest.mark.parametrize(
    ("version", "powers", "trains", "admitted"),
    [
        (LATEST_VERSION, (1, 1, 1, 1), True, 4),
        (4, (1, 1, 1, 1), False, 2),  # with 7 validators, 2 of the 4 could be Byzantine
        (LATEST_VERSION, (10, 10, 10, 10), True, 1),  # powers of 1, 1 and 10 are within the bound
        (3, (1, 1, 1, 1), False, 4),
    ],
)
def test_a_vote_cannot_leave_the_committee_too_small(version, powers, trains, admitted):
    run = unequal_run(version, powers)
    changes = tuple(replace(admission_of(run, name), contributor=trains) for name in "wxyz")
    *_, refused = next_members(replace(create_application(run).state, passed=changes))
    assert [change for change, _ in refused] == list(changes[admitted:])
    assert all("committee" in reason for _, reason in refused)


def test_a_committee_that_is_too_small_can_be_repaired_step_by_step():
    state = create_application(unequal_run(4, (1, 1, 1, 1))).state
    members = [replace(x, validator=True, power=1) for x in state.current.members[:7]]
    short = [replace(x, contributor=x.name < "c") for x in members]
    assert committee_error(state, short, short[:-1]) is None
    assert committee_error(state, short[:-1], short) is not None


def test_a_validator_on_probation_does_not_count_for_the_committee():
    run = replace(unequal_run(4, (1, 1, 1, 1)), stake=Stake(admission="stake"))
    state = create_application(run).state
    four = state.current.members[:4]
    five = [*four, replace(state.current.members[4], validator=True, contributor=False)]
    assert committee_error(state, five, five[1:]) is None
    assert "does not train" in committee_error(state, five, five[1:], [four[3].name])


def test_a_validator_on_probation_must_fit_the_committee_afterwards_too():
    run = replace(unequal_run(4, (3, 3, 3, 3)), stake=Stake(admission="stake"))
    state = create_application(run).state
    before = [replace(state.current.members[0], contributor=False), *state.current.members[1:4]]
    light = replace(state.current.members[4], validator=True, power=1)
    assert committee_error(state, before, [*before, light], [light.name]) is not None


def test_the_ledger_accepts_the_remedies_for_a_small_committee():
    run = unequal_run(4, (1, 1, 1, 1))

    def reasons(*changes):
        *_, refused = next_members(replace(create_application(run).state, passed=changes))
        return "".join(reason for _, reason in refused)

    idle = [replace(admission_of(run, name), contributor=False) for name in "wx"]
    assert "first remove a validator" in reasons(*idle, Remove("a"), Remove("b"))
    assert not reasons(*idle, Remove("a"), Remove("w"), Remove("b"))
    assert "the others' power" in reasons(replace(admission_of(run, "w"), power=6))
    assert not reasons(admission_of(run, "w"))
    assert "the others' power" in reasons(idle[0], replace(admission_of(run, "z"), power=6))


def test_a_slashed_validator_that_the_committee_needs_leaves_once_it_can():
    addresses = {name: name.encode() * 20 for name in "abcdefg"}
    stake = Stake(on_chain=True, addresses={x: "0x" + y.hex() for x, y in addresses.items()})
    run = simulated_run("abcdefg", rounds=8, version=4, validators=6)
    members = tuple(replace(x, contributor=x.name not in "ef") for x in run.members)
    tables = {"aggregation": Aggregation(aggregate_bits=4), "chain": Chain(chain_id=1)}
    run = replace(run, members=members, stake=stake, audit=Audit(rate=1.0, exact=True), **tables)
    audits = Audits()
    byzantine = {"b": lambda *made: ByzantineWrapper(PbftPeer(*made))}
    harness = RoundHarness(run, byzantine=byzantine, parts=[audits, Scores()])
    play(harness, in_round(harness, 0))
    harness.propose(Remove("a"))
    audits.tricks = {"b": {"stall"}}  # an open audit must not keep it in its seat
    play(harness, in_round(harness, 2))
    deposit = ChainEvent(0, "stake", addresses["b"], stake.minimum)
    for name in "bcdef":
        harness.cluster.feed(name, ChainEventsSeen((deposit, ChainEvent(1, "slash", b"b" * 20, 0))))
    play(harness, in_round(harness, 4))
    assert [event.name for event in events_of(harness, Slashed)] == ["b"]
    assert [x.name for x in harness.state.members if x.left] == ["a"]
    harness.propose(Remove("f"))
    play(harness, in_round(harness, 7))
    assert [x.name for x in harness.state.members if x.left] == ["a", "b", "f"]


@pytest.mark.slow
def test_half_of_the_seats_can_neither_frame_a_member_nor_shield_one_nor_decide_its_credit():
    """The contributors' bound is broken, and only the validators' holds."""
    attackers, audits, scores = "afgh", Audits(), Scores()
    audits.tricks = {name: {"accuse", "shield"} for name in attackers}
    audits.tricks["h"].add("cheat")
    scores.colluding = set(attackers)
    run = light_run(8, 5, audit=Audit(rate=1.0), credit=Credit())
    harness = play(RoundHarness(run, byzantine=as_attackers(attackers), parts=[audits, scores]))
    outcomes = {(x.case.member, x.outcome) for x in events_of(harness, AuditClosed) if x.case.panel}
    assert {member for member, outcome in outcomes if outcome == "failed"} == {"h"}
    assert any(outcome == "cleared" for _, outcome in outcomes)
    rated = events_of(harness, RoundRated)
    assert rated
    assert all(set(one.scorers) <= set(VALIDATORS) and dict(one.credits)["e"] > 0 for one in rated)


def test_harmful_updates_from_half_of_the_seats_do_not_shrink_an_honest_credit():
    def credit_of_e(run):
        scores = Scores(lambda author, number: -100.0 if author in "afgh" else 1.0)
        harness = play(RoundHarness(run, parts=[scores]))
        return dict(events_of(harness, RoundRated)[0].credits)["e"]

    run = light_run(8, 1, credit=Credit())
    assert credit_of_e(run) > 500
    assert credit_of_e(replace(run, aggregation=Aggregation())) == 0


@pytest.mark.slow
def test_without_validators_that_train_the_jury_scores_a_sample_and_judges(monkeypatch):
    monkeypatch.setattr(rating, "SCORED_UPDATES", 3)
    run = light_run(9, 4, committee_trains=False, audit=Audit(rate=1.0), credit=Credit())
    harness = RoundHarness(run, parts=[Audits(lambda claim: claim.member == "i")])
    fetches = effects_of(harness, io.FetchPayload)
    play(harness)
    assert max(Counter((x, y.round) for x, y in fetches if x not in VALIDATORS).values()) == 3
    assert {closed.case.member for closed in harness.closed("failed")} == {"i"}
    assert len({name for one in events_of(harness, RoundRated) for name, _ in one.credits}) > 3
    assert all(harness.part(LightMembers).applied[name] == 4 for name in NAMES[4:9])


def test_the_sample_takes_members_on_probation_in_turn_but_is_not_filled_with_them():
    state = create_application(light_run(24, 1, audit=Audit(rate=0.1), credit=Credit())).state
    waiting = tuple(CreditStanding(x, 0, 0, True, n) for n, x in enumerate(NAMES[16:]))
    state = with_extension(state, CreditState(waiting))
    samples = [
        set(rating._scored(replace(state, beacons=(b"", bytes([n]), b"")), list(NAMES)))
        for n in range(8)
    ]
    assert all(len(one) == 16 and one & set(NAMES[16:]) == set(NAMES[16:20]) for one in samples)
    assert set().union(*samples) == set(NAMES[:20])
    unaudited = create_application(light_run(24, 1, credit=Credit())).state
    assert rating._scored(unaudited, list(NAMES)) == list(NAMES)


def test_light_members_need_version_3_and_a_common_aggregate():
    with raises(ConfigError, "needs-version-3"):
        replace(light_run(5, 1), version=2).check()
    with raises(ConfigError, "gossip-unsupported"):
        replace(light_run(4, 1), gossip=Gossip()).check()

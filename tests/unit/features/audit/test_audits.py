"""The audit protocol, with complete peers in virtual time."""

from collections import Counter

import pytest
from msgspec.structs import replace

from round_world import World
from torchbft import attacks
from torchbft.attacks.protocol.agent import Agent
from torchbft.attacks.protocol.byzantine_peer import peer_builder
from torchbft.features.audit.ledger import queries
from torchbft.features.audit.ledger.events import AuditorFlagged, AuditUnanswered
from torchbft.features.audit.ledger.events import AuditOutcome as Outcome
from torchbft.features.audit.ledger.selection import drawn_member
from torchbft.features.audit.ledger.statements import (
    AuditAnswer,
    AuditOpening,
    AuditTimeout,
    AuditVerdict,
)
from torchbft.features.audit.ledger.summary import draw_chance, summarize
from torchbft.features.audit.simulator.part import Audits, audited_run
from torchbft.primitives.digests import sha256
from torchbft.primitives.runspec import Aggregation
from torchbft.primitives.wire import encode
from torchbft.protocols.round.ledger import messages as m
from torchbft.protocols.round.ledger.state import decode_state
from torchbft.protocols.round.ledger.validation import tx_error
from torchbft.sim.round.harness import RoundHarness, key_of


class Obedient(Agent):
    """Follows the protocol. It is Byzantine only because its training cheats."""

    name = "obedient"


def cheating(*names, until=10**9):
    return lambda claim: claim.member in names and claim.round < until


def start(names="abcd", rounds=4, cheats=None, byzantine=(), attack="", codec="float32", **audit):
    run = audited_run(
        names, rounds=rounds, **{"rate": 0.25, "probation": 1, "timeout": 3.0} | audit
    )
    run = replace(run, aggregation=Aggregation(codec=codec))
    build = peer_builder(
        attacks.get(attack) if attack else Obedient, seed=b"seed", attackers=byzantine
    )
    harness = RoundHarness(
        run, parts=[Audits(cheats or cheating())], byzantine=dict.fromkeys(byzantine, build)
    )
    harness.start()
    return harness


def finish(harness, without=()):
    waited = set(harness.honest) - set(without)
    assert harness.cluster.run(600.0, lambda: harness.finished >= waited), harness.halted
    assert harness.violations() == []
    return harness.application(min(waited)).state


def flagged(harness):
    return {(e.name, e.reason) for e in harness.events if isinstance(e, AuditorFlagged)}


@pytest.mark.parametrize("codec", ["float32", "int8"])
def test_newcomers_and_the_last_round_are_all_audited_and_honest_members_pass(codec):
    harness = start(rounds=4, rate=1e-6, probation=2, codec=codec)
    state = finish(harness)
    audited = Counter(event.case.round for event in harness.closed(Outcome.PASSED))
    assert audited == {0: 4, 1: 4, 3: 4}
    assert len(harness.closed(*Outcome)) == 12
    summary = summarize(state)
    assert (summary.overhead, summary.opened_bytes > 0) == (0.75, codec == "int8")
    assert decode_state(encode(state)) == state


@pytest.mark.slow
def test_a_cheater_is_suspended_and_returns_by_passing_audits():
    # The draws follow the run id. With these, the dispute ends early enough for the probation.
    harness = start(rounds=17, cheats=cheating("b", until=1), byzantine="b", window=2, version=4)
    state = finish(harness)
    (failure,) = harness.closed(Outcome.FAILED)
    assert (failure.case.member, len(failure.case.panel), failure.case.needed) == ("b", 3, 2)
    counted = ["b" in authors for _, authors in sorted(harness.sets.decided.items())]
    assert counted[0]
    assert not all(counted)
    assert counted[-1]
    assert queries.suspended(state) == ()
    assert not state.member("b").convicted


def test_only_the_exact_tier_convicts():
    harness = start(rounds=6, cheats=cheating("b"), byzantine="b", exact=True)
    state = finish(harness)
    assert [event.case.member for event in harness.closed(Outcome.CONVICTED)] == ["b"]
    assert state.member("b").convicted
    assert harness.accusations.named.keys() == {"b"}


@pytest.mark.parametrize("exact", [False, True])
def test_f_false_accusers_frame_nobody(exact):
    harness = start("abcdefg", 2, byzantine="cf", attack="false_accuser", exact=exact)
    state = finish(harness)
    assert harness.closed(Outcome.CLEARED)
    assert queries.suspended(state) == ()
    assert flagged(harness) == {("c", "false-accusation"), ("f", "false-accusation")}


def test_more_than_f_false_accusers_are_reported_by_the_checker():
    harness = start(rounds=1, byzantine="bcd", attack="false_accuser")
    harness.cluster.run(600.0, lambda: "a" in harness.finished)
    assert "a failed an audit of its honest round 0" in harness.violations()


@pytest.mark.slow
def test_a_lazy_auditor_is_flagged_and_shields_no_cheater():
    harness = start("abcdefg", 1, cheating(*"abdefg"), "c", "lazy_auditor")
    finish(harness)
    assert flagged(harness) == {("c", "lazy-audit")}
    assert {event.case.member for event in harness.closed(Outcome.FAILED)} == set("abdefg")


def test_a_member_that_never_answers_is_suspended_and_does_not_hold_up_the_end():
    state = finish(start(rounds=2, byzantine="b", attack="no_answer", exact=True))
    assert queries.unanswered(state) == queries.suspended(state) == ("b",)
    assert not state.member("b").convicted


@pytest.mark.slow
def test_silence_ends_with_the_answer_and_training_never_waits():
    harness = start(rounds=100, codec="int8")
    harness.part(Audits).stalled.add("b")

    def suspended():
        return queries.suspended(harness.application("a").state)

    assert harness.cluster.run(100.0, lambda: suspended() == ("b",))
    assert harness.round_of("a") >= 16
    assert any(isinstance(event, AuditUnanswered) for event in harness.events)
    harness.part(Audits).resume("b")
    assert harness.cluster.run(10.0, lambda: not suspended())
    assert harness.violations() == []


def test_audits_survive_restarts_and_a_dead_auditor():
    harness = start(rounds=3, cheats=cheating("b"), byzantine="b", codec="int8")
    assert harness.cluster.run(60.0, lambda: queries.audits(harness.application("a").state).cases)
    for name in "abcd":
        harness.cluster.crash(name)
    harness.start()
    assert harness.cluster.run(60.0, lambda: harness.closed(Outcome.FAILED))
    harness.cluster.crash("d")
    state = finish(harness, without="d")
    assert queries.standing(state, "b").failed == 1
    assert not {"a", "c"} & set(queries.suspended(state))


def test_statements_need_the_right_author_turn_and_content():
    harness = start(rounds=3)
    harness.part(Audits).stalled.update("abcd")
    assert harness.cluster.run(60.0, lambda: queries.audits(harness.application("a").state).cases)
    state = harness.application("a").state
    case = queries.audits(state).cases[0]

    def error(kind, author, *fields):
        head = (1, state.genesis.run_id, 0, state.current.number, author)
        return tx_error(m.sign(kind(*head, *fields), key_of(author)), state)

    assert error(AuditVerdict, case.auditor, case.number, 0, "fail", 0, b"") is None
    assert error(AuditVerdict, case.member, case.number, 0, "pass", 0, b"")
    assert error(AuditVerdict, case.auditor, case.number, 1, "fail", 0, b"")
    assert error(AuditVerdict, case.auditor, 99, 0, "fail", 0, b"")
    assert error(AuditVerdict, case.auditor, case.number, 0, "fail", 99, b"")
    assert error(AuditAnswer, case.member, case.number, bytes(32), b"", bytes(32))
    assert error(AuditOpening, case.member, case.number, case.claim.digest(), True, bytes(32), 1)
    assert error(AuditTimeout, "a", case.number, 0, True)  # the member owes nothing yet
    assert error(AuditTimeout, "a", case.number, 0, False) is None


def test_audit_statements_are_invalid_in_a_run_without_audits():
    world = World().start()
    tx = world.sign(AuditTimeout(*world.head("peer-0", 0), 0, 0, False))
    assert "does not enable audit" in tx_error(tx, world.state)


def test_draws_select_a_member_with_the_predicted_chance():
    names, trials = list("abcd"), 3000
    roots = (sha256("test/root", encode(index)) for index in range(trials))
    hits = sum(
        any(drawn_member(name.encode(), root, name, names, 250_000) == "a" for name in names)
        for root in roots
    )
    chance = draw_chance(0.25, 4)
    assert abs(hits - trials * chance) < 4 * (trials * chance * (1 - chance)) ** 0.5

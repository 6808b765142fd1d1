"""Attackers cannot slow a run beyond the bound, and honest members that are slow still count."""

import dataclasses
import math

import msgspec
import pytest

from thinning import further
from torchbft.features.pacing.ledger.records import Paces
from torchbft.features.pacing.role import Pacer
from torchbft.features.screening.ledger.transition import ABSENT_JUDGE, UNSETTLED
from torchbft.primitives.runspec import LATEST_VERSION
from torchbft.protocols.peer import BlockCommitted
from torchbft.protocols.round.ledger.events import RoundDecided
from torchbft.protocols.round.ledger.state import extension
from torchbft.protocols.round.roles import waits, window_voter
from torchbft.protocols.round.roles.interface import Delayed, RootAgreed
from torchbft.sim.round import slowdown
from torchbft.sim.round.slowdown import Job, Stalling, measure

EVERYTHING = "commit open attest screen partial no_votes leader"


def job(*tricks, **settings):
    return Job(tricks=tuple(frozenset(x.split()) for x in tricks), **{"rounds": 10} | settings)


def played(job, prepare=lambda stalling: None):
    """Return the run, after checking that no honest update was lost."""
    stalling = Stalling(job)
    prepare(stalling)
    stalling.round_seconds()
    harness = stalling.harness
    assert (harness.sets.void, harness.halted, harness.violations()) == ({}, {}, [])
    assert all(set(harness.honest) <= set(authors) for authors in harness.sets.decided.values())
    return stalling


@pytest.mark.covering
@pytest.mark.parametrize("adaptive", [False, True])
@pytest.mark.parametrize("overlap", [False, True])
def test_an_attacker_that_is_late_in_every_phase_stays_within_the_bound(overlap, adaptive):
    found = measure(job(EVERYTHING, overlap=overlap, adaptive=adaptive, abstaining=1))
    assert found.violations == []
    assert found.ratio > 1.1, "the attack has an effect"


def test_an_attacker_that_makes_the_round_need_a_very_slow_member_stays_within_the_bound():
    slow = Job(training=10, megabytes=2, slowness=(4,), tricks=(frozenset({"commit"}),), rounds=8)
    found = measure(slow)
    assert found.violations == []
    assert found.attacked > 4 * slow.training, "the round waits for that member"


def test_the_check_fails_if_lateness_costs_no_savings(monkeypatch):
    monkeypatch.setattr(waits.Waits, "_charge", lambda *arguments: None)
    monkeypatch.setattr(waits, "RESERVE", 10.0)
    assert "but the bound is" in measure(job(EVERYTHING)).violations[0]


@pytest.mark.parametrize("size", ["large", "oversized"])
def test_a_large_payload_at_one_holder_stays_within_the_bound(size):
    assert measure(job(f"commit attest screen scarce {size}", overlap=True)).violations == []


def test_the_check_fails_without_a_limit_on_sizes(monkeypatch):
    monkeypatch.setattr(window_voter, "size_limit", lambda *arguments: math.inf)
    assert "but the bound is" in measure(job("attest scarce oversized")).violations[0]


def test_a_payload_that_is_withheld_behind_a_late_reveal_pushes_nobody_out():
    settings = {"adaptive": True, "overlap": True, "megabytes": 220.0, "training": 60.0}
    assert measure(job("open partial large", judging=1.0, **settings)).violations == []


def decisions(stalling):
    return [x for x in stalling.harness.events if isinstance(x, RoundDecided)]


@pytest.mark.parametrize(
    ("sizes", "settings", "reason"),
    [
        ((2.0,), {}, ""),
        ((5.0,), {}, ""),
        ((5.0,), {"version": 7}, "oversized"),
        ((5.0, 5.0), {}, ""),
        ((5.0,), {"size_factor": 5.0}, ""),
        ((5.0,), {"version": 6}, ""),
        ((5.0,), {"megabytes": 0.003}, ""),
        ((5.0,), {"members": 3}, ""),
        ((5.0,), {"tricks": (frozenset({"crash"}),)}, ""),
    ],
)
def test_when_a_larger_honest_update_counts(sizes, settings, reason, monkeypatch):
    settings = {"megabytes": 1.0, "rounds": 4} | settings
    factor = settings.pop("size_factor", msgspec.UNSET)
    version = settings.pop("version", LATEST_VERSION)
    run = Job(**settings).run
    timing = msgspec.structs.replace(run.timing, size_factor=factor)
    training = msgspec.structs.replace(run.training, short_rounds=msgspec.UNSET)
    run = msgspec.structs.replace(run, timing=timing, training=training, version=version)
    monkeypatch.setattr(Job, "run", run)
    stalling = Stalling(Job(sizes=sizes, **settings))
    stalling.harness.start()
    assert stalling.harness.cluster.run(600.0, lambda: len(decisions(stalling)) == 3)
    reasons = {event.outcomes[0].reason for event in decisions(stalling)[1:]}
    assert (reasons, stalling.harness.sets.void) == ({reason}, {})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("peers", "seed"),
    [(4, 0), (4, 5), *(further(4, x) for x in (1, 2, 3, 4, 6, 7)), further(7, 0), further(7, 1)],
)
def test_drawn_jobs_stay_within_the_bound(peers, seed):
    assert slowdown.run(seed, peers, (peers - 1) // 3).violations == []


@pytest.mark.parametrize("tricks", ["", EVERYTHING])
@pytest.mark.parametrize("overlap", [False, True])
def test_a_member_that_is_twice_as_slow_counts(tricks, overlap):
    played(job(tricks, slowness=(2.0, 1.0, 1.0, 0.01), overlap=overlap))


def test_a_late_reveal_and_an_early_vote_do_not_push_out_a_slower_member(monkeypatch):
    attacked = job("open early_votes", training=60.0, slowness=(2.0,), overlap=True, rounds=6)
    assert measure(attacked).violations == []
    monkeypatch.setattr(Pacer, "_note_own_training", lambda *arguments: None)
    assert "lacks the updates" in measure(attacked).violations[0]


def test_time_that_overlap_hides_does_not_lengthen_the_share_for_a_commitment():
    found = measure(job("open commit", training=60.0, judging=12.0, overlap=True))
    assert found.violations == []
    assert found.ratio > 1.5, "the attack has an effect"


@pytest.mark.parametrize("adaptive", [False, True])
def test_overlap_hides_a_quarter_of_the_uplink(adaptive):
    settings = {"training": 10.0, "uplinks": (0.25,), "overlap": True, "adaptive": adaptive}
    played(job("", **settings))


def test_a_member_that_evaluates_now_and_then_counts():
    def prepare(stalling):
        def pause(peer, effect):
            if isinstance(effect, RootAgreed):
                stalling.harness.slowness[stalling.harness.names[0]] = 1 + 7 * (effect.round == 5)

        stalling.harness.listeners.insert(0, pause)

    assert max(played(job(""), prepare).signed_at.values()) > 100


@pytest.mark.parametrize("link", [0.5, 5.0])
def test_a_slow_link_makes_no_round_void(link):
    played(job(link=link, megabytes=2.0, rounds=6))


def test_a_needed_member_is_awaited_while_its_payload_arrives():
    stalling = Stalling(job("crash", rounds=6, uplinks=(0.02,)))
    stalling.round_seconds()
    assert stalling.harness.sets.void == {}


def test_a_judge_that_gets_a_payload_second_hand_is_heard():
    def prepare(stalling):
        judges = stalling.judges
        first, *_, attacker = stalling.harness.names
        scores = judges.scores

        def skewed(peer, effect):
            judges.harmful = set() if peer in (first, attacker) else {attacker}
            return scores(peer, effect)

        judges.scores = skewed
        judges._check_dropped = lambda event: None

    stalling = played(job("partial", training=60.0, megabytes=100.0, judging=1.0), prepare)
    assert all(result.dropped for result in stalling.judges.results.values())


@pytest.mark.parametrize("is_objecting", [False, True])
@pytest.mark.parametrize(("trick", "why"), [("mute", UNSETTLED), ("oversized", ABSENT_JUDGE)])
def test_a_round_that_a_missing_judge_could_change_is_not_screened(trick, why, is_objecting):
    stalling = Stalling(job(trick, rounds=6))
    first = stalling.harness.names[0]
    stalling.judges.scores = lambda peer, effect: (
        int(is_objecting and peer == first),
        *[0] * len(effect.candidate.accepted),
    )
    stalling.round_seconds()
    reasons = {result.why_unscreened for result in stalling.judges.results.values()}
    assert reasons == {why if is_objecting else ""}


@pytest.mark.parametrize("tricks", ["", "leader"])
def test_only_a_leader_that_is_always_slow_loses_its_turn(tricks):
    views = []

    def note(peer, effect):
        views.extend([effect.view] if isinstance(effect, BlockCommitted) else [])

    played(job(tricks), lambda stalling: stalling.harness.listeners.append(note))
    assert any(views) == bool(tricks)


@pytest.mark.parametrize(
    ("settings", "culprit"),
    [
        ({"slowness": (1.8,)}, (0, "commit", "machine")),
        ({"uplinks": (0.5,)}, (0, "attest", "link")),
        ({"uplinks": (0.5,), "members": 3}, (0, "attest", "link")),
        ({"tricks": (frozenset({"crash"}),)}, (3, "commit", "absent")),
    ],
)
def test_the_longest_delay_names_its_member_phase_and_cause(settings, culprit):
    delays = []

    def note(peer, effect):
        delays.extend([effect] if isinstance(effect, Delayed) else [])

    slow = dataclasses.replace(job(rounds=6), **settings)
    names = played(slow, lambda stalling: stalling.harness.listeners.append(note)).harness.names
    worst = max(delays, key=lambda delay: delay.seconds)
    assert (names.index(worst.member), worst.phase, worst.cause) == culprit


def test_a_late_reveal_does_not_push_out_a_member_with_a_slower_link():
    played(job("open", megabytes=50.0, uplinks=(0.52,)))


def test_a_member_that_has_to_fetch_a_payload_keeps_its_steps():
    stalling = played(job("partial", megabytes=50.0, adaptive=True, rounds=8))
    assert not extension(stalling.harness.state, Paces).declared

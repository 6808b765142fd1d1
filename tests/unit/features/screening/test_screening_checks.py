"""Checks, trials and exclusions on the ledger, whatever f judges do."""

import random

import pytest
from msgspec.structs import replace

from checks import raises
from torchbft.features.scoring.ledger import MAX_SCORE, encode_scores
from torchbft.features.screening import role
from torchbft.features.screening.ledger import attempts, transition
from torchbft.features.screening.ledger.attempts import Attempt, ScreenedRound
from torchbft.features.screening.ledger.history import ScreeningHistory
from torchbft.features.screening.ledger.records import (
    AttemptScores,
    AttemptTimeout,
    Checks,
    ScreenScores,
    StopNow,
)
from torchbft.features.screening.ledger.summary import notice, renewed_terms, summarize
from torchbft.features.screening.simulator import SimulatedJudges
from torchbft.features.screening.verifier import ScreeningLog
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.formats import LATEST_VERSION
from torchbft.primitives.screening import Screening
from torchbft.primitives.wire import WIRE_VERSION, encode
from torchbft.protocols.peer import create_peer
from torchbft.protocols.round.ledger.messages import encode_bitmap, sign
from torchbft.protocols.round.ledger.state import decode_state, extension
from torchbft.protocols.round.ledger.transition import apply_block
from torchbft.protocols.round.ledger.validation import tx_error
from torchbft.protocols.round.roles.interface import Waiting
from torchbft.sim.round.harness import RoundHarness, SimulatedTrainer, key_of, simulated_run
from torchbft.verify.findings import Findings

FOUR = ScreenedRound(tuple("abcd"), f=1, limit=1)
TRIAL = Attempt(1, (), tuple((name,) for name in "abcd"))


@pytest.fixture
def _no_drawn_trials(monkeypatch):
    monkeypatch.setattr(
        "torchbft.features.screening.ledger.earlier.schedule.ROUNDS_PER_DRAW", 1 << 64
    )


def screened(
    names="abcd",
    attackers="",
    rounds=3,
    slowness=None,
    training=None,
    version=LATEST_VERSION,
    **behaviour,
):
    """Return a started harness and its judges. The attackers follow the protocol."""
    screening = Screening(trial_share=0.0) if version > 5 else Screening()
    run = replace(simulated_run(names, rounds=rounds, version=version), screening=screening)
    run = replace(run, training=replace(run.training, **(training or {})))
    judges = SimulatedJudges()
    for kind, members in behaviour.items():
        getattr(judges, kind).update(members)
    byzantine = dict.fromkeys(attackers, create_peer)
    harness = RoundHarness(run, byzantine=byzantine, trainer=SimulatedTrainer(5), parts=[judges])
    harness.slowness = slowness or {}
    harness.start()
    return harness, judges


def finish(harness, judges):
    """Run to the end, and return the authors that each round dropped."""
    assert harness.cluster.run(5000.0, lambda: set(harness.honest) <= harness.finished)
    return ["".join(result.dropped) for result in judges.results.values()]


def play(harness, judges, rounds):
    assert harness.cluster.run(5000.0, lambda: len(judges.results) == rounds)


# --- Whole runs -----------------------------------------------------------------------------------


@pytest.mark.parametrize("excluded", [{"x": 3}, {"c": 3, "d": 3}])
def test_a_run_excludes_at_most_f_of_its_own_members(excluded):
    run = replace(simulated_run("abcd", rounds=1), screening=Screening(excluded=excluded))
    with raises(ConfigError, "bad-exclusions"):
        run.check()


def test_a_run_can_begin_with_its_parents_exclusions():
    def played(rounds):
        screening = Screening(trial_share=0.0, excluded={"d": 12})
        run = replace(simulated_run("abcd", rounds=20), screening=screening)
        judges = SimulatedJudges()
        harness = RoundHarness(run, parts=[judges])
        harness.start()
        play(harness, judges, rounds)
        return harness.state, [result.dropped for result in judges.results.values()]

    state, _ = played(5)
    assert (renewed_terms(state), decode_state(encode(state))) == ({"d": 12}, state)
    state, dropped = played(13)
    assert (renewed_terms(state), dropped) == ({}, [("d",)] * 12 + [()])


@pytest.mark.covering(pairs=True)
@pytest.mark.parametrize("judging", ["colluding", "mute", "abstaining"])
@pytest.mark.parametrize(("names", "attackers"), [("abcd", "d"), ("abcdefg", "bf")])
@pytest.mark.parametrize("version", [5, LATEST_VERSION])
def test_attackers_are_left_out_however_they_judge(names, attackers, judging, version):
    behaviour = {"harmful": attackers, judging: attackers}
    harness, judges = screened(names, attackers, 2, version=version, **behaviour)
    assert finish(harness, judges) == [attackers] * 2
    assert harness.violations() == []
    assert summarize(harness.state).excluded == dict.fromkeys(attackers, 1)
    assert decode_state(encode(harness.state)) == harness.state


def test_an_exclusion_lasts_then_ends_and_costs_nothing_on_the_ledger():
    harness, judges = screened(rounds=6, harmful="b")
    play(harness, judges, 1)
    judges.harmful.clear()
    play(harness, judges, 4)
    judges.harmful.add("b")
    assert finish(harness, judges) == ["b", "b", "b", "", "b", "b"]
    notices = [notice(result) for result in judges.results.values()]
    assert [bool(text) for text in notices] == [True, False, False, False, True, False]
    assert "12 rounds" in notices[4]
    assert {(x.credit, x.absent, x.convicted) for x in harness.state.members} == {(6, 0, False)}


@pytest.mark.usefixtures("_no_drawn_trials")
@pytest.mark.parametrize(("version", "tried"), [(5, [0, 1, 2, 4, 6, 7]), (LATEST_VERSION, [7])])
def test_false_alarms_cause_no_trial_and_false_rejections_no_stall(version, tried):
    harness, judges = screened(attackers="a", colluding="a", rounds=8, version=version)
    assert finish(harness, judges) == [""] * 8
    assert summarize(harness.state).tried == len(tried)


def test_the_old_model_stays_if_no_candidate_passes():
    harness, judges = screened(rounds=2, harmful="abcd")
    play(harness, judges, 1)
    judges.harmful.clear()
    kept_old, recovered = finish(harness, judges)
    assert (kept_old, len(recovered)) == ("abcd", 1), "one of them is still excluded"
    assert harness.violations() == []
    summary = summarize(harness.state)
    assert (summary.rejected, summary.dropped) == ((0,), {recovered: 1})


@pytest.mark.parametrize(
    ("judging", "version", "is_screened"),
    [
        ("colluding", 6, True),  # although the late member could have changed the result
        ("colluding", LATEST_VERSION, False),
        ("mute", LATEST_VERSION, False),
        ("abstaining", LATEST_VERSION, False),
    ],
)
def test_a_harmful_update_is_left_out_while_an_honest_member_is_late(judging, version, is_screened):
    behaviour = {"harmful": "d", judging: "d"}
    harness, judges = screened("abcd", "d", slowness={"a": 1000}, version=version, **behaviour)
    play(harness, judges, 1)
    assert [item.author for item in harness.state.round_of(0).accepted] == [*"bcd"]
    assert judges.results[0].dropped == ("d",)
    assert bool(judges.results[0].why_unscreened) != is_screened


def test_a_slow_judge_is_waited_for_at_its_pace():
    pacing = {"adaptive_steps": True}
    harness, judges = screened("abcd", "d", 6, {"c": 5}, pacing, mute="d")
    play(harness, judges, 4)
    judges.harmful.add("d")
    judges.seconds.update(a=4, b=4, c=100)
    assert finish(harness, judges)[4:] == ["d", "d"]
    assert [judges.results[number].why_unscreened for number in (4, 5)] == ["", ""]


@pytest.mark.parametrize(
    ("behaviour", "reason"),
    [({"abstaining": "bcd"}, transition.TOO_FEW_JUDGES), ({"mute": "bcd"}, transition.TOO_SLOW)],
)
def test_a_round_that_was_not_checked_is_reported_with_the_reason(behaviour, reason):
    harness, judges = screened(rounds=2, harmful="a", **behaviour)
    waits = set()
    harness.listeners.append(
        lambda _, x: isinstance(x, Waiting) and waits.add((x.phase, x.for_whom))
    )
    assert finish(harness, judges) == ["", ""]
    assert reason in summarize(harness.state).describe()
    assert reason in notice(judges.results[0])
    assert (("screen", tuple("bcd")) in waits) == ("mute" in behaviour)


@pytest.mark.usefixtures("_no_drawn_trials")
@pytest.mark.parametrize(
    ("harmful", "insisting", "more", "is_confirmed"),
    [("", "", [], True), ("d", "a", ["d"], True), ("d", "ab", [], False)],
)
@pytest.mark.parametrize("version", [5, LATEST_VERSION])
def test_a_stopped_runs_model_is_tried_and_repaired_unless_more_than_f_insist(
    harmful, insisting, more, is_confirmed, version
):
    harness, judges = screened(rounds=20, version=version)
    play(harness, judges, 4)
    judges.harmful.update(harmful)  # as if the check had missed it
    judges.seconds = dict.fromkeys("abcd", 8.0)  # the next round's training ends first
    for name in "abc" + insisting:
        harness.request_stop(name)
    assert finish(harness, judges)[4:] == more
    assert extension(harness.state, Checks).attempt.is_final
    assert summarize(harness.state).lacks_final_trial != is_confirmed
    assert rounds_with_warnings(harness) == ([] if is_confirmed else [3])
    assert harness.violations() == []


@pytest.mark.usefixtures("_no_drawn_trials")
@pytest.mark.parametrize("behaviour", ["mute", "harmful"])
@pytest.mark.parametrize("version", [5, LATEST_VERSION])
def test_stop_votes_end_a_run_in_which_nobody_trains_or_judges(behaviour, version):
    harness, judges = screened(rounds=20, version=version)
    play(harness, judges, 4)
    harness.slowness = dict.fromkeys("abcd", 1e6)
    getattr(judges, behaviour).update("abcd")
    for name in "abc":
        harness.request_stop(name)
    assert len(finish(harness, judges)) == 4
    assert summarize(harness.state).lacks_final_trial


def rounds_with_warnings(harness):
    log = ScreeningLog(Findings())
    for event in harness.events:
        log.on_event(event, harness.state, "")
    return [number for number in harness.roots.roots if log.model_warnings(number, harness.state)]


def test_only_a_model_that_too_few_members_judged_has_a_warning():
    harness, judges = screened(rounds=3)
    play(harness, judges, 2)
    judges.mute.update("abcd")
    finish(harness, judges)
    assert rounds_with_warnings(harness) == [2]


def test_the_simulator_notices_a_tally_that_attackers_control(monkeypatch):
    monkeypatch.setattr(attempts, "_highest", lambda scores, f: min(scores))
    monkeypatch.setattr(attempts, "is_rejected", lambda *_: False)
    harness, judges = screened("abcd", "d", 1, harmful="d", colluding="d")
    finish(harness, judges)
    assert any("harmful updates" in text for text in harness.violations())


def test_the_simulator_notices_a_signed_model_that_was_not_the_one_judged(monkeypatch):
    effect = role.advance_effect
    monkeypatch.setattr(
        role,
        "advance_effect",
        lambda state, decided, _, root: effect(state, decided, decided.accepted, root),
    )
    harness, judges = screened(rounds=1, harmful="d")
    finish(harness, judges)
    assert any("than was judged" in text for text in harness.violations())


# --- Statements -----------------------------------------------------------------------------------


def test_only_statements_for_the_open_attempt_count():
    harness, _ = screened(mute="abcd", rounds=1)  # the last round always has a trial
    assert harness.cluster.run(5000.0, lambda: transition.open_screening(harness.state) is not None)
    state = harness.state

    def signed(kind, author, *content):
        return sign(
            kind(WIRE_VERSION, state.genesis.run_id, 0, 0, author, *content), key_of(author)
        )

    row = encode_scores([0] * 5)
    invalid = [
        signed(ScreenScores, "a", row),
        signed(AttemptScores, "a", row, 1),
        signed(AttemptScores, "a", row[2:], 0),
        signed(AttemptTimeout, "a", encode_bitmap(set(), 4), 1),
        signed(StopNow, "a"),
    ]
    assert all(tx_error(tx, state) for tx in invalid)

    scores = [signed(AttemptScores, name, row, 0) for name in "ab"]
    votes = [signed(AttemptTimeout, name, encode_bitmap({0, 1}, 4), 0) for name in "abc"]
    censored = apply_block(state, [scores[0], *votes]).state
    assert transition.open_place(censored) == (0, 0)
    trial = apply_block(censored, scores[1:]).state
    assert transition.open_place(apply_block(trial, []).state) == (0, 1), (
        "the votes were for the check"
    )


# --- Tallies --------------------------------------------------------------------------------------


def trial_row(regret, alternatives, rejected=(0, 0, 0, 0, 0)):
    """``rejected`` has the candidate's flag, and then each alternative's."""
    return rejected[0], 0, regret, *alternatives, *rejected[1:]


@pytest.mark.parametrize(("pleasure", "rejected"), [(600, (0,) * 5), (1000, (1, 1, 1, 1, 0))])
@pytest.mark.parametrize("lie", [0, 1])
def test_pleasing_one_judge_does_not_acquit(pleasure, rejected, lie):
    harmed = trial_row(900, (950, 950, 950, 0), rejected)
    rows = {"a": harmed, "b": harmed, "c": trial_row(0, (0, 0, 0, pleasure))}
    rows["d"] = trial_row(0, (0, 0, 0, MAX_SCORE), (lie, 0, 0, 0, 1))
    assert attempts.next_attempt(FOUR, TRIAL, rows).left_out == ("d",)


def test_a_members_own_objection_is_not_used_against_it():
    content = trial_row(0, (0, 500, 500, 500))
    rows = {"a": trial_row(900, (990, 0, 990, 990)), "b": content, "c": content}
    rows["d"] = trial_row(MAX_SCORE, (0, MAX_SCORE, MAX_SCORE, MAX_SCORE))
    assert attempts.next_attempt(FOUR, TRIAL, rows) is None


def test_two_attackers_that_are_not_neighbours_in_the_ranking_cannot_stall_a_run():
    harness, judges = screened("abcdefg", "bf", rounds=3, harmful="bf", colluding="bf")
    row = judges._row
    judges._row = lambda attempt, authors, _: row(attempt, authors, range(7, 0, -1))
    assert finish(harness, judges)[1:] == ["bf", "bf"]


def test_an_exclusion_holds_when_an_accomplices_proven_fault_lowers_f():
    known = ScreeningHistory().after(
        0, Attempt(2, ("f", "b"), clear=("f", "b")), 2, was_known=False
    )
    assert known.first_attempt(1, "acdefg", limit=1).left_out == ("f",)


def test_a_trial_that_nobody_answers_does_not_count():
    harness, judges = screened(rounds=1)
    scores = judges.scores
    judges.scores = lambda peer, x: None if x.question.attempt.is_trial else scores(peer, x)
    finish(harness, judges)
    assert (summarize(harness.state).tried, summarize(harness.state).unscreened) == (0, 1)


@pytest.mark.parametrize("n", [4, 7, 10, 40])
def test_whatever_the_scores_attempts_and_exclusions_stay_bounded(n):
    draw, f = random.Random(n), (n - 1) // 3
    names = tuple(map(str, range(n)))
    known, most = ScreeningHistory(), 0
    for number in range(60):
        authors = tuple(sorted(draw.sample(names, draw.randint(n - f, n))))
        following = known.first_attempt(number, authors, f)
        while following:
            last = following
            assert last.number < 2 * attempts.MAX_TRIALS
            assert len(last.alternatives) <= attempts.MAX_GROUPS + 2
            assert len(set(last.left_out)) == len(last.left_out) <= f
            row = draw.choices([0, 500, MAX_SCORE], k=last.row_length(len(authors)))
            rows = dict.fromkeys(authors, row)
            following = attempts.next_attempt(ScreenedRound(authors, f, f, True), last, rows)
        known = known.after(number, last, f, was_known=False)
        most = max(most, sum(one.until > number for one in known.exclusions))
    assert 0 < most <= f


def test_a_member_that_has_long_been_back_starts_with_the_shortest_term():
    named = Attempt(2, ("a",), clear=("a",))
    known = ScreeningHistory().after(0, named, 1, was_known=False)
    assert known.after(10, named, 1, was_known=False).exclusions[0].until == 10 + 12
    assert known.after(100, named, 1, was_known=False).exclusions[0].until == 100 + 3


def test_narrow_harm_starts_an_exclusion_only_if_it_keeps_causing_trials():
    narrow, known = Attempt(2, ("a",)), ScreeningHistory()
    for number in (0, 1, 2, 5):
        known = known.after(number, narrow, 1, was_known=number < 5)
        assert not known.in_force(number + 1, 1)
    assert known.after(6, narrow, 1, was_known=False).in_force(7, 1)

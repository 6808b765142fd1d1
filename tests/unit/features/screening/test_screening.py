"""The screening of version 4 drops what the honest judges find harmful, whatever f judges do."""

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from checks import raises
from torchbft.features.scoring.ledger import encode_scores
from torchbft.features.screening.interface import ScreenUpdates
from torchbft.features.screening.ledger import transition
from torchbft.features.screening.ledger.earlier import single_tally
from torchbft.features.screening.ledger.records import ScreenScores, ScreenTimeout
from torchbft.features.screening.ledger.summary import notice, summarize
from torchbft.features.screening.simulator import SimulatedJudges
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.screening import Screening
from torchbft.primitives.screening_counts import KEPT_ROUNDS
from torchbft.primitives.wire import WIRE_VERSION, encode
from torchbft.protocols.peer import create_peer
from torchbft.protocols.round.ledger.messages import encode_bitmap, sign
from torchbft.protocols.round.ledger.state import decode_state
from torchbft.protocols.round.ledger.transition import apply_block
from torchbft.protocols.round.ledger.validation import tx_error
from torchbft.protocols.round.roles import state_follower
from torchbft.protocols.round.roles.interface import Advance, Waiting
from torchbft.sim.round.harness import RoundHarness, SimulatedTrainer, key_of, simulated_run

ROUNDS = 3


def screened(names="abcd", attackers="", absent="", seconds=None, training=None, **behaviour):
    """Return a started harness and its judges. The attackers follow the protocol."""
    run = replace(simulated_run(names, rounds=ROUNDS, version=4), screening=Screening())
    run = replace(run, training=replace(run.training, **(training or {})))
    judges = SimulatedJudges()
    for kind, members in behaviour.items():
        getattr(judges, kind).update(members)
    trainer = SimulatedTrainer(seconds=seconds) if seconds else None
    byzantine = dict.fromkeys(attackers, create_peer)
    harness = RoundHarness(run, byzantine=byzantine, trainer=trainer, parts=[judges])
    harness.start(*(name for name in names if name not in absent))
    return harness, judges


def finish(harness, judges, absent=""):
    """Run to the end, and return the authors that each round dropped."""
    expected = set(harness.honest) - set(absent)
    assert harness.cluster.run(5000.0, lambda: expected <= harness.finished)
    return ["".join(result.dropped) for result in judges.results.values()]


@pytest.mark.covering
@pytest.mark.parametrize("judging", ["colluding", "mute", "abstaining"])
@pytest.mark.parametrize(("names", "attackers"), [("abcd", "d"), ("abcdefg", "bf")])
def test_attackers_are_dropped_however_they_judge(names, attackers, judging):
    harness, judges = screened(names, attackers, harmful=attackers, **{judging: attackers})
    assert finish(harness, judges) == [attackers] * ROUNDS
    assert harness.violations() == []
    assert summarize(harness.state).dropped == dict.fromkeys(attackers, ROUNDS)
    assert decode_state(encode(harness.state)) == harness.state


def test_a_dropped_update_costs_its_author_nothing_on_the_ledger():
    harness, judges = screened(harmful="b")
    assert finish(harness, judges) == ["b"] * ROUNDS
    assert {(x.credit, x.absent, x.convicted) for x in harness.state.members} == {
        (ROUNDS, 0, False)
    }
    assert "not evidence" in notice(judges.results[0])


def test_false_accusations_drop_nothing():
    harness, judges = screened(attackers="a", colluding="a")
    assert finish(harness, judges) == [""] * ROUNDS
    assert summarize(harness.state).screened == ROUNDS


@pytest.mark.parametrize("behaviour", [{"mute": "d"}, {"abstaining": "cd"}], ids=str)
def test_nobody_waits_for_a_judge_that_cannot_change_the_result(behaviour):
    harness, judges = screened(**behaviour)
    timeouts = []
    harness.listeners.append(
        lambda *_: timeouts.extend(
            x for r in harness.state.rounds for x in r.of_kind("screen-timeout")
        )
    )
    assert finish(harness, judges) == [""] * ROUNDS
    assert timeouts == []


@pytest.mark.parametrize(
    "behaviour", [{"abstaining": "cd"}, {"mute": "cd"}, {"mute": "abcd"}], ids=str
)
def test_with_too_few_judges_the_rule_runs_alone_and_that_is_reported_once(behaviour):
    harness, judges = screened(harmful="a", **behaviour)
    assert finish(harness, judges) == [""] * ROUNDS
    reason, remedy = (transition.TOO_FEW_JUDGES, "score_with")
    if "mute" in behaviour:
        reason, remedy = (transition.TOO_SLOW, "screening.batches")
    assert reason in summarize(harness.state).describe()
    assert [remedy in notice(x) for x in judges.results.values()] == [True, False, False]


def test_an_early_byzantine_score_does_not_cut_off_slow_judges():
    harness, judges = screened(attackers="a", harmful="a", colluding="a", seconds=5.0)
    judges.seconds.update(a=0.0, b=1.0, c=5.0, d=5.0)
    assert finish(harness, judges) == ["a"] * ROUNDS


def test_judges_that_need_longer_than_the_commit_timeout_are_waited_for_once_one_has_answered():
    harness, judges = screened(attackers="d", harmful="d", mute="d", seconds=10.0)
    judges.seconds.update(a=22.0, b=22.0, c=45.0)
    assert finish(harness, judges) == ["d"] * ROUNDS


def test_with_overlap_a_silent_judge_cannot_lengthen_the_wait_from_round_to_round():
    training = {"overlap": True, "rounds": 10}
    harness, judges = screened("abcd", "d", "", 5.0, training, mute="d", abstaining="c")
    closed = {}
    harness.listeners.append(
        lambda *_: closed.setdefault(len(judges.results), harness.cluster.clock.now)
    )
    finish(harness, judges)
    assert closed[10] - closed[9] < 1.2 * (closed[3] - closed[2])


def test_timeout_votes_do_not_count_while_a_leader_holds_back_the_scores_that_they_list():
    harness, _ = screened(mute="abcd")
    assert harness.cluster.run(5000.0, lambda: transition.open_screening(harness.state) is not None)
    state = harness.state

    def signed(kind, author, content):
        return sign(kind(WIRE_VERSION, state.genesis.run_id, 0, 0, author, content), key_of(author))

    def votes(listed):
        return [signed(ScreenTimeout, name, encode_bitmap(listed, 4)) for name in "abc"]

    scores = [signed(ScreenScores, name, encode_scores([0, 0, 0, 4000])) for name in "abc"]
    assert transition.open_screening(apply_block(state, votes(set())).state) is None
    censored = apply_block(state, [scores[0], *votes({0, 1, 2})]).state
    assert transition.open_screening(censored) is not None
    assert transition.dropped_authors(apply_block(censored, scores[1:]).state, 0) == ("d",)


def test_a_long_wait_names_the_judges():
    harness, judges = screened(mute="abc")
    waits = set()
    harness.listeners.append(
        lambda _, effect: isinstance(effect, Waiting) and waits.add((effect.phase, effect.for_whom))
    )
    finish(harness, judges)
    assert ("screen", ("a", "b", "c")) in waits


def test_nothing_is_dropped_if_the_rule_needs_every_update():
    harness, judges = screened(absent="d", harmful="a")
    assert finish(harness, judges, absent="d") == [""] * ROUNDS
    assert summarize(harness.state).why_unscreened == transition.NO_SPARE_UPDATE


def test_only_valid_scores_of_a_judge_for_the_open_round_are_recorded():
    harness, _ = screened("abcdefg", absent="g", mute="abcdef")
    assert harness.cluster.run(5000.0, lambda: transition.open_screening(harness.state) is not None)
    state = harness.state

    def error(author="a", round=0, scores=(0,) * 6):
        header = WIRE_VERSION, state.genesis.run_id, 0, round, author
        return tx_error(sign(ScreenScores(*header, encode_scores(scores)), key_of(author)), state)

    assert (error(), error(scores=())) == (None, None)
    assert all([error("g"), error(round=1), error(scores=(0,) * 7), error(scores=(4001,) * 6)])


def test_the_tally_drops_the_worst_above_the_margin():
    rows = [[600, 900, 500, 700]] * 3 + [[-4000, -4000, 4000, -4000]]
    assert single_tally.harmful_updates(rows, f=1, max_dropped=2, margin=500) == [1, 3]
    assert single_tally.harmful_updates(rows, f=1, max_dropped=4, margin=500) == [0, 1, 3]


def test_a_member_that_catches_up_still_knows_what_was_dropped():
    assert KEPT_ROUNDS > state_follower.MAX_BACKLOG + 2


def test_the_simulator_notices_a_tally_that_attackers_control(monkeypatch):
    tally = single_tally.harmful_updates
    monkeypatch.setattr(
        single_tally, "harmful_updates", lambda rows, f, *rest: tally(rows, 0, *rest)
    )
    harness, judges = screened(attackers="d", harmful="d", colluding="d")
    finish(harness, judges)
    assert any("harmful updates" in text for text in harness.violations())


def test_the_simulator_notices_a_dropped_update_in_the_aggregate(monkeypatch):
    monkeypatch.setattr(state_follower, "aggregated_updates", lambda _, decided: decided.accepted)
    harness, _ = screened(harmful="d")
    assert harness.cluster.run(5000.0, lambda: bool(harness.violations()))
    assert "aggregated" in harness.violations()[0]


def test_older_run_files_cannot_have_it():
    run = replace(simulated_run("abcd", rounds=1, version=3), screening=Screening())
    with raises(ConfigError, "needs-version-4"):
        run.check()
    replace(run, screening=UNSET).check()


@pytest.mark.parametrize("adaptive", [True, False])
def test_judges_are_told_the_steps_that_the_aggregation_uses(adaptive):
    run = replace(simulated_run("abcd", rounds=5, version=4), screening=Screening())
    run = replace(run, training=replace(run.training, adaptive_steps=adaptive))
    harness = RoundHarness(run, trainer=SimulatedTrainer(seconds=30.0), parts=[SimulatedJudges()])
    harness.slowness = {"d": 5.0} if adaptive else {}
    judged, aggregated = {}, {}

    def listen(peer, effect):
        if isinstance(effect, ScreenUpdates):
            judged[effect.question.round] = dict(effect.candidate.steps)
        elif isinstance(effect, Advance):
            aggregated[effect.round] = dict(effect.steps)

    harness.listeners.append(listen)
    harness.start(*"abcd")
    assert harness.cluster.run(5000.0, lambda: len(harness.finished) == 4)
    assert judged.items() <= aggregated.items()
    assert len(set(judged[4].values())) == (2 if adaptive else 0)

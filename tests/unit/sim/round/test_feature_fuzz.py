"""The fuzzer of features: a short sweep, the faults that it finds, and mutants that it catches."""

import json
from dataclasses import replace

import pytest
from msgspec import structs

from checks import raises
from thinning import further
from torchbft.cli.main import main
from torchbft.features.audit.ledger import rules as audit
from torchbft.features.audit.ledger import selection
from torchbft.features.audit.ledger.records import AuditSettings
from torchbft.features.audit.simulator.part import Audits, audited_run
from torchbft.features.credit.ledger import accounts, rewards, seats
from torchbft.features.credit.ledger.bridge import stake_state
from torchbft.features.credit.simulator.part import funds_violations
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.runspec import Audit
from torchbft.protocols.round.ledger import rules
from torchbft.protocols.round.ledger.state import with_extension
from torchbft.sim.round.feature_fuzz import FeatureFuzzer, parse_features, run
from torchbft.sim.round.harness import RoundHarness, simulated_run

ALL = parse_features("all")
FOUND_IN = 4
"""The version is part of the run id, so a seed gives its scenario only in the same version."""


def sim(capsys, *options):
    code = main(["sim", "--jobs", "1", "--json", *options])
    return code, json.loads(capsys.readouterr().out)


@pytest.mark.slow
@pytest.mark.parametrize("seeds", ["9-12", further("12")])
def test_a_short_sweep_runs_every_feature_and_finds_nothing(capsys, seeds):
    code, data = sim(capsys, "--features", "all", "--seeds", seeds, "--peers=4", "--byzantine=1")
    assert (code, data["failures"]) == (0, [])
    assert tuple(data["features"]) == ALL
    assert min(data["features"].values()) > 0


@pytest.mark.slow
def test_a_seed_repeats_and_draws_only_the_listed_features(capsys):
    options = "--features", "overlap,adaptive-steps", "--seeds", "2", "--peers=2", "--byzantine=0"
    code, data = sim(capsys, *options)
    assert (code, set(data["features"])) == (0, {"overlap", "adaptive_steps"})
    assert sum(data["features"].values()) >= 2
    assert sim(capsys, *options)[1]["trace_hash"] == data["trace_hash"]


@pytest.mark.parametrize("text", ["", "audits,stak", "gossip"])
def test_an_unknown_feature_is_rejected(text):
    with raises(ConfigError, "unknown-feature"):
        parse_features(text)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("feature", "seed", "peers", "fault"),
    [
        ("stake", 38, 4, "but the rule's f is 0"),
        ("rollouts", 15, 4, "is suspended for its honest batch"),
    ],
)
def test_it_finds_the_faults_of_version_2_and_not_in_version_3(feature, seed, peers, fault):
    """After a change to what a seed draws, find new seeds with ``sim --run-version 2``."""
    old, new = (run(seed, peers, (peers - 1) // 3, [feature], version) for version in (2, 3))
    assert any(fault in text for text in old.safety_violations)
    assert new.safety_violations + new.liveness_failures == []


def test_a_cheater_that_keeps_counting_is_a_violation(monkeypatch):
    mutant = replace(audit.RULES, restrictions=lambda state: ())
    monkeypatch.setattr(rules, "all_rules", lambda: (mutant,))
    part = Audits(lambda claim: claim.member == "d")
    harness = RoundHarness(audited_run("abcd", rounds=10, version=FOUND_IN, rate=1.0), parts=[part])
    harness.start()
    assert harness.cluster.run(600.0, lambda: 9 in harness.sets.decided)
    assert any("d was caught, but counts" in text for text in part.violations)


def _without_draws(patch):
    patch.setattr(selection, "drawn_member", lambda *_: None)


def _paying_the_restricted(patch):
    patch.setattr(rewards, "restrictions", lambda state: ())


def _without_forfeits(patch):
    patch.setattr(accounts, "return_escrow", lambda funds, identity: funds)


def _without_audit_probation(patch):
    from_run = AuditSettings.from_run

    def settings(run):
        found = from_run(run)
        return found and structs.replace(found, probation=0)

    patch.setattr(AuditSettings, "from_run", settings)


def _admitting_at_once(patch):
    patch.setattr(seats, "_awaits_audits", lambda state, name: False)


PLANTED_BUGS = [
    (_without_draws, 2, "but does not audit it"),
    (_paying_the_restricted, 2, "were due"),
    (_without_forfeits, 26, "keeps its escrow"),
    (_without_audit_probation, 1, "must be audited"),
    (_admitting_at_once, 9, "before its probation is over"),
]


@pytest.mark.slow
@pytest.mark.parametrize(("plant", "seed", "fault"), PLANTED_BUGS)
def test_it_finds_planted_bugs_in_draws_pay_and_admission(plant, seed, fault, monkeypatch):
    """After a change to what a seed draws, look for new seeds with the bug planted."""

    def violations():
        return run(seed, 4, 1, ["audits", "stake"], FOUND_IN).safety_violations

    assert violations() == []
    plant(monkeypatch)
    assert any(fault in text for text in violations())


@pytest.mark.slow
def test_a_byzantine_majority_of_light_members_controls_no_score_or_verdict():
    result = run(6, 4, 1, ["audits", "credit", "stake", "light_members"], FOUND_IN)
    assert sum("light majority" in text for text in result.parameters.attackers) > 4
    assert result.safety_violations + result.liveness_failures == []


@pytest.mark.slow
def test_overstated_openings_do_not_keep_a_run_from_ending():
    features = parse_features("audits,adaptive_steps,overlap,credit,stake,rollouts,light_members")
    result = run(910145, 7, 2, features, 3)
    assert result.safety_violations + result.liveness_failures == []


def test_a_run_that_never_ends_is_a_failure(monkeypatch):
    mutant = replace(audit.RULES, is_busy=lambda state: True)
    monkeypatch.setattr(rules, "all_rules", lambda: (mutant,))
    assert run(0, 1, 0, ["audits"]).liveness_failures


def test_a_lost_unit_and_an_honest_members_slash_are_violations():
    fuzzer = FeatureFuzzer(0, 2, 0, ["stake"], 3)
    state, honest = fuzzer.harness.state, fuzzer.harness.honest
    staked = stake_state(state)
    assert funds_violations(state, honest) == []

    def violations(**fields):
        funds = structs.replace(staked.funds, **fields)
        return funds_violations(with_extension(state, structs.replace(staked, funds=funds)), honest)

    assert "were issued" in violations(pool=staked.funds.pool + 1)[0]
    accounts = tuple(structs.replace(account, slashed=1) for account in staked.funds.accounts)
    assert "is honest but was slashed" in violations(accounts=accounts)[-1]


def test_moves_and_replacements_are_drawn_from_version_4_on():
    def fuzzers(version):
        return (FeatureFuzzer(seed, 4, 1, ["credit"], version) for seed in range(40))

    assert not any({"move", "replace"} & set(one.parameters.changes) for one in fuzzers(3))
    fuzzer = next(one for one in fuzzers(4) if one.parameters.changes == ("move", "replace"))
    result = fuzzer.play()
    assert result.safety_violations + result.liveness_failures == []
    assert "successor" in {member.host for member in fuzzer.harness.state.members}


@pytest.mark.slow
def test_a_silence_during_the_faults_may_last_until_a_slow_auditor_has_judged_the_answer():
    features = "audits,adaptive_steps,overlap,credit,stake,rollouts,light_members,screening"
    result = run(473, 4, 1, parse_features(features), FOUND_IN)
    assert result.safety_violations + result.liveness_failures == []


@pytest.mark.slow
def test_a_convicted_validator_cannot_hand_a_panel_to_a_light_majority():
    """``test_light_members.py`` has the negative control, in a scenario that needs no seed."""
    assert run(62294, 4, 1, ALL, version=5).safety_violations == []


@pytest.mark.slow
def test_a_run_goes_on_soon_after_abstentions_and_a_needed_members_late_start():
    assert run(62289, 7, 2, ALL, FOUND_IN).liveness_failures == []


@pytest.mark.slow
def test_neither_a_loss_nor_the_faults_excuse_an_honest_members_silence_for_good():
    audits = Audits()
    silent = structs.replace(simulated_run("abcd", rounds=24, version=4), audit=Audit(rate=1.0))
    harness = RoundHarness(silent, parts=[audits])
    audits.stalled, audits.healed_at, harness.lost_in = {"b"}, 0, {"b": 3}
    harness.start()
    assert harness.cluster.run(3600.0, lambda: set("acd") <= harness.finished)
    assert "b is suspended for its honest round 3" not in harness.violations()
    assert "b is suspended for its honest round 4" in harness.violations()
    assert "b is honest, but is left out of round 18" in harness.violations()


@pytest.mark.slow
def test_a_lost_member_need_not_answer_its_last_audit():
    assert run(62306, 7, 2, ALL, FOUND_IN).safety_violations == []


@pytest.mark.slow
def test_a_member_that_is_lost_too_late_to_be_replaced_may_forfeit_its_stake():
    assert run(60004, 4, 1, ALL, version=7).safety_violations == []


@pytest.mark.slow
def test_two_members_that_catch_up_do_not_leave_a_round_to_each_other():
    assert run(81340, 4, 1, ALL, version=7).liveness_failures == []


@pytest.mark.slow
def test_an_opening_that_a_partition_delayed_may_be_overdue():
    assert run(62277, 7, 2, ALL, FOUND_IN).safety_violations == []


@pytest.mark.slow
def test_a_member_is_not_replaced_while_it_handles_a_block():
    assert run(30359, 4, 1, ALL, version=5).safety_violations == []


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "peers", "f"), [(31163, 7, 2), (32203, 4, 1)])
def test_a_guest_that_vanishes_with_its_batch_may_be_suspended(seed, peers, f):
    assert run(seed, peers, f, ALL, version=5).safety_violations == []


@pytest.mark.slow
def test_a_staller_releases_its_answers_after_its_rounds_have_ended():
    result = run(930055, 7, 2, ALL, version=6)
    assert "staller in rounds 0 to 0" in result.parameters.describe()
    assert result.violations == []

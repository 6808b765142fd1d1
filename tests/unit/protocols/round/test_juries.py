"""A decision is made by the members, and with the f, that its round began with.

Version 2 has no juries, so it is the negative control wherever its rules differ.
"""

import pytest
from msgspec.structs import replace

from credit_runs import credit_harness, in_round, play, staked_run
from torchbft import attacks
from torchbft.attacks.protocol.agent import Agent
from torchbft.attacks.protocol.byzantine_peer import peer_builder
from torchbft.features.audit import interface as io
from torchbft.features.audit.ledger import queries as audits
from torchbft.features.audit.ledger.events import AuditOutcome
from torchbft.features.audit.simulator.part import Audits, audited_run
from torchbft.features.credit.ledger.claims import Seat
from torchbft.features.credit.simulator.part import Stakes, application_of
from torchbft.features.pacing.ledger.transition import steps_of
from torchbft.features.rollouts.ledger.events import TicketOutcome
from torchbft.features.rollouts.simulator import SimulatedRollouts, rollout_run
from torchbft.primitives.formats import LATEST_VERSION
from torchbft.primitives.runspec import Training
from torchbft.primitives.wire import encode
from torchbft.protocols.round.ledger.changes import Remove
from torchbft.protocols.round.ledger.jury import jury_of
from torchbft.protocols.round.ledger.membership.succession import change_error
from torchbft.protocols.round.ledger.progress import is_stopped
from torchbft.protocols.round.ledger.state import Juries, decode_state, extension
from torchbft.protocols.round.roles.interface import Advance, StartTraining
from torchbft.sim.round.harness import RoundHarness, admission_of, identity_of

both_versions = pytest.mark.parametrize("version", [2, LATEST_VERSION])


class Obedient(Agent):
    name = "obedient"


class LateEquivocator(attacks.get("equivocator")):
    """Honest until the newcomer has its seat."""

    def _is_on(self):
        return self.application.state.current.member("e") is not None

    def on_effect(self, effect, now):
        return super().on_effect(effect, now) if self._is_on() else [effect]

    def should_submit(self, tx):
        return super().should_submit(tx) if self._is_on() else True


def colluding(agent, names):
    return dict.fromkeys(names, peer_builder(agent, seed=b"s", attackers=list(names)))


def with_newcomer(version, byzantine, founders="abcd", rounds=6, **training):
    """Return a started harness in which e has applied, and stays on probation."""
    balances = {identity_of("e").public.hex(): 10_000}
    run = staked_run(rounds, tuple(founders), version=version, admission="stake", balances=balances)
    run = replace(run, training=Training(rounds=rounds, **training))
    harness = credit_harness(run, lambda name, _: name != "e", joiners=["e"], byzantine=byzantine)
    play(harness, in_round(harness, 0))
    harness.part(Stakes).order("a", Seat(application_of(run, "e"), sponsored=False))
    return harness


def until_seated(harness):
    return play(harness, lambda: harness.state.current.member("e") is not None)


@both_versions
def test_a_newcomers_fault_does_not_lower_the_rules_f(version):
    harness, used = with_newcomer(version, colluding(attacks.get("bad_opener"), "e")), set()
    harness.listeners.append(lambda _, x: used.add(x.f) if isinstance(x, Advance) else None)
    play(harness)
    assert used == ({1} if version > 2 else {0, 1})


@pytest.mark.covering
@both_versions
@pytest.mark.parametrize(("founders", "faulty"), [("abc", "e"), ("abcd", "de")])
def test_a_convicted_newcomer_does_not_halt_the_run(version, founders, faulty):
    harness = play(with_newcomer(version, colluding(LateEquivocator, faulty), founders))
    assert {x.name for x in harness.state.members if x.convicted} == set(faulty)


def test_more_than_f_convicted_members_of_the_jury_halt_the_run():
    harness = with_newcomer(3, colluding(LateEquivocator, "cde"))
    assert harness.cluster.run(60.0, lambda: set("ab") <= harness.halted.keys())
    assert "more than f = 1" in harness.halted["a"]


@both_versions
def test_a_newcomer_does_not_vote_on_stopping(version):
    harness = until_seated(with_newcomer(version, {}, rounds=8))
    for name in "abc":
        harness.request_stop(name)
    assert is_stopped(play(harness).state) == (version > 2)


@both_versions
def test_a_newcomer_does_not_help_an_attacker_to_set_the_pace(version):
    harness = with_newcomer(version, colluding(Obedient, "de"), adaptive_steps=True)
    harness.slowness |= {"d": 0.02, "e": 0.02}
    steps = []
    harness.listeners.append(
        lambda name, x: (
            steps.append(steps_of(harness.state.genesis, harness.state.current)[name])
            if isinstance(x, StartTraining)
            else None
        )
    )
    assert play(harness).state.member("e") is not None
    assert set(steps) == {harness.run.training.inner_steps}


@both_versions
def test_a_newcomer_cannot_be_the_only_contributor_left(version):
    state = until_seated(with_newcomer(version, {}, "ab")).state
    members = tuple(replace(x, contributor=x.name != "b") for x in state.members)
    error = change_error(replace(state, members=members), Remove("a"))
    assert error == ("no contributor would be left" if version > 2 else None)


@pytest.mark.slow
def test_a_probation_that_ends_during_a_round_counts_from_the_next():
    balances = {identity_of("e").public.hex(): 10_000}
    run = staked_run(10, admission="stake", balances=balances)
    harness, juries = credit_harness(run, joiners=["e"]), {}
    play(harness, in_round(harness, 0))
    harness.part(Stakes).order("a", Seat(application_of(run, "e"), sponsored=False))

    def note(*_):
        state = harness.state
        juries.setdefault(state.current.number, jury_of(state, state.current).members)

    harness.listeners.append(note)
    play(harness)
    assert all(names == juries[number] for number, names in harness.sets.decided.items())
    assert "e" in juries[9]
    assert len(extension(harness.state, Juries).held) == 1, "older juries are forgotten"
    assert decode_state(encode(harness.state)) == harness.state


class SlowPanels(Audits):
    """The honest members never finish a panel's replay."""

    def carry_out(self, peer, plan):
        tasks = tuple(task for task in plan.tasks if task.duty != io.Duty.JUDGE)
        super().carry_out(peer, io.AuditPlan(plan.round, tasks, plan.openings))


@pytest.mark.slow
@both_versions
def test_a_panel_does_not_widen_to_a_member_admitted_since(version):
    settings = {"rate": 1e-6, "probation": 1, "exact": True, "timeout": 3.0}
    run = audited_run("abcdef", rounds=6, version=version, **settings)
    harness = RoundHarness(
        run,
        parts=[SlowPanels()],
        joiners=["g"],
        byzantine=colluding(attacks.get("false_accuser"), "fg"),
    )
    harness.start()
    assert harness.cluster.run(
        60.0,
        lambda: any(case.panel for case in audits.audits(harness.application("a").state).cases),
    )
    harness.propose(admission_of(run, "g"))

    def ended():
        return [x for x in harness.closed(*AuditOutcome) if x.case.panel and x.case.round == 0]

    assert harness.cluster.run(200.0, lambda: bool(ended()))
    assert harness.application("a").state.current.f == 2
    assert ended()[0].outcome == ("expired" if version > 2 else "convicted")
    is_reported = any("failed an audit of its honest" in text for text in harness.violations())
    assert is_reported == (version == 2)


@both_versions
def test_a_lower_f_does_not_turn_old_rejections_into_a_verdict(version):
    harness = RoundHarness(
        rollout_run(4, 2, rounds=4, version=version),
        parts=[
            SimulatedRollouts(lambda learner, order: "wrong-tokens" if learner == "l3" else "pass")
        ],
        byzantine=colluding(Obedient, ["l3"]),
    )
    harness.start()
    harness.propose(Remove("l3"))
    assert harness.cluster.run(900.0, lambda: {"l0", "l1", "l2"} <= harness.finished)
    assert bool(harness.closed(TicketOutcome.FAILED)) == (version == 2)

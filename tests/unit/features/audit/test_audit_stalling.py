"""Stalling an audit does not pay, accusing is not free, and local failures are tried again."""

import pytest
from msgspec.structs import replace

from checks import raises
from credit_runs import accounts_of, staked_run
from torchbft import attacks
from torchbft.attacks.protocol.byzantine_peer import peer_builder
from torchbft.features.audit import interface as io
from torchbft.features.audit.attacks import AuditAgent
from torchbft.features.audit.ledger import queries
from torchbft.features.audit.ledger.events import AuditUnanswered
from torchbft.features.audit.simulator.part import Audits, audited_run
from torchbft.features.credit.ledger import accounts, rewards, staking
from torchbft.features.credit.ledger.bridge import stake_state
from torchbft.features.credit.simulator.part import Stakes
from torchbft.features.rollouts.interface import Generated
from torchbft.features.rollouts.simulator import SimulatedRollouts, rollout_run
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.evidence import Evidence
from torchbft.primitives.formats import LATEST_VERSION
from torchbft.primitives.incentives import Stake
from torchbft.primitives.runspec import Audit, Training
from torchbft.protocols.round.ledger.convictions import convict
from torchbft.protocols.round.ledger.events import RootSigned
from torchbft.protocols.round.roles.interface import Waiting
from torchbft.sim.round.harness import RoundHarness

both_versions = pytest.mark.parametrize("version", [2, LATEST_VERSION])
OPENINGS = io.OPENING_DUTIES
HUGE = 60 * 10**9
LIMIT = 500.0


def simulate(part, run, *arguments, **options):
    return RoundHarness(run, parts=[part(*arguments)], **options)


def agent(name, results):
    kind = type("Skipping", (AuditAgent,), {"name": "skipping", "results": results})
    return {name: peer_builder(kind, seed=b"s", attackers=[name])}


def by_d(claim):
    return claim.member == "d"


def finish(harness, seconds=600.0):
    harness.start()
    assert harness.cluster.run(seconds, lambda: set("abc") <= harness.finished), harness.halted
    return harness


def exact_and_staked(version=LATEST_VERSION, inner_state="reset", names=tuple("abcd"), **stake):
    run = staked_run(4, names, version=version)
    run = replace(run, stake=Stake(**stake))
    training = Training(rounds=4, inner_state=inner_state)
    return replace(run, training=training, audit=Audit(rate=1.0, exact=True, timeout=3.0))


def silences(harness):
    return [event.case.member for event in harness.events if isinstance(event, AuditUnanswered)]


class HugeOpenings(Audits):
    """d announces a huge opening. With a ``rate``, that many bytes of it arrive per second."""

    rate = 0

    def finish(self, peer, task):
        if peer != "d" or task.duty not in OPENINGS:
            return super().finish(peer, task)
        result = io.AuditResult(opening_root=task.case.to_bytes(32, "big"), opening_length=HUGE)
        self.harness.plane.received = lambda peer, root: int(
            self.rate * self.harness.cluster.clock.now
        )
        return self.harness.cluster.feed(peer, io.AuditDone(task, result))


def with_huge_openings(version, rate):
    settings = {"rate": 1e-6, "probation": 1, "timeout": 3.0, "window": 4}
    run = audited_run("abcd", rounds=22, version=version, **settings)
    harness = simulate(HugeOpenings, run, by_d, byzantine=agent("d", {}))
    harness.part(Audits).rate = rate
    harness.start()
    assert harness.cluster.run(60.0, lambda: 21 in harness.sets.decided)
    return harness


@both_versions
def test_an_announced_length_buys_no_time(version):
    harness = with_huge_openings(version, rate=0)
    assert silences(harness) == ["d"]
    assert "d" not in harness.sets.decided[21]
    finish(harness)


@both_versions
def test_arriving_bytes_delay_a_suspension_but_not_the_exclusion(version):
    harness = with_huge_openings(version, rate=10**6)
    assert silences(harness) == []
    counted = [number for number, names in harness.sets.decided.items() if "d" in names]
    assert max(counted) == (8 if version > 2 else 21)


@both_versions
def test_a_cheater_that_ignores_an_exact_dispute_is_convicted_without_it(version):
    byzantine = agent("d", {io.Duty.OPEN_ALL: None})
    harness = finish(simulate(Audits, exact_and_staked(version), by_d, byzantine=byzantine))
    assert (accounts_of(harness)["d"].slashed >= 10_000) == (version > 2)


def test_an_honest_member_that_is_down_is_cleared_without_it():
    class Down(Audits):
        def finish(self, peer, task):
            if peer != "c" or task.duty not in OPENINGS:
                super().finish(peer, task)

    accuser = peer_builder(attacks.get("false_accuser"), seed=b"s", attackers="d")
    harness = finish(simulate(Down, exact_and_staked(), byzantine={"d": accuser}))
    assert any(event.case.is_in_absentia for event in harness.closed("cleared"))
    assert harness.violations() == []


def test_a_member_that_never_opens_its_carry_is_slashed_at_the_limit():
    run = exact_and_staked(inner_state="keep", silence_limit=LIMIT)
    harness, waits = simulate(Audits, run, by_d, byzantine=agent("d", dict.fromkeys(OPENINGS))), []
    harness.listeners.append(lambda _, x: waits.append(x) if isinstance(x, Waiting) else None)
    harness.start()
    harness.cluster.run(LIMIT)
    assert (accounts_of(harness)["d"].slashed, harness.finished) == (0, set())
    assert (waits[-1].phase, waits[-1].for_whom) == ("audits", ("d",))
    assert LIMIT < waits[-1].until < LIMIT + 60
    finish(harness, 60.0)
    assert accounts_of(harness)["d"].slashed >= 10_000
    (verdict,) = harness.closed("convicted")
    assert not verdict.case.is_refuted


def test_an_outage_below_the_limit_costs_no_stake():
    harness = simulate(Audits, exact_and_staked(inner_state="keep", silence_limit=LIMIT))
    harness.part(Audits).stalled.add("d")
    harness.start()
    harness.cluster.run(0.9 * LIMIT)
    assert "d" in silences(harness)
    harness.part(Audits).resume("d")
    finish(harness)
    assert harness.violations() == []
    assert accounts_of(harness)["d"].status == "active"


@pytest.mark.slow
def test_leaving_does_not_end_a_silence():
    run = exact_and_staked(inner_state="keep", silence_limit=LIMIT, names=tuple("abcde"))
    members = tuple(replace(x, validator=x.name != "d") for x in run.members)
    run = replace(run, members=members, training=Training(rounds=24, inner_state="keep"))
    harness = simulate(Audits, run, by_d, byzantine=agent("d", dict.fromkeys(OPENINGS)))
    harness.start()
    assert harness.cluster.run(60.0, lambda: 1 in harness.sets.decided)
    harness.part(Stakes).order("d", 0)
    assert accounts_of(finish(harness, 2 * LIMIT))["d"].slashed >= 10_000


@both_versions
@pytest.mark.parametrize("duty", [io.Duty.ANSWER, io.Duty.OPEN_ALL, io.Duty.JUDGE])
def test_a_task_that_fails_locally_is_tried_again(version, duty):
    failures = {}
    duty = io.Duty.OPEN_STATE if version > 2 and duty == io.Duty.OPEN_ALL else duty

    class Flaky(Audits):
        def finish(self, peer, task):
            if task.duty == duty and failures.setdefault((peer, task), 0) < 2:
                failures[peer, task] += 1
                return self.harness.cluster.feed(peer, io.AuditDone(task, None))
            return super().finish(peer, task)

    accuser = peer_builder(attacks.get("false_accuser"), seed=b"s", attackers="d")
    run = audited_run("abcd", rounds=1, version=version, rate=1.0)
    harness = finish(simulate(Flaky, run, byzantine={"d": accuser}))
    assert set(failures.values()) == {2}
    assert (silences(harness), len(harness.closed("passed", "cleared"))) == ([], 4)


def test_a_generation_that_fails_locally_is_tried_again():
    failed = set()

    class Flaky(SimulatedRollouts):
        def generated(self, peer, order):
            if peer in failed:
                return super().generated(peer, order)
            failed.add(peer)
            return self.harness.cluster.feed(peer, Generated(order))

    harness = simulate(Flaky, rollout_run(4, 1, rounds=1))
    harness.start()
    assert harness.cluster.run(60.0, lambda: "l0" in harness.finished)


@both_versions
def test_an_expired_audit_is_followed_by_another(version):
    class Unable(Audits):
        def finish(self, peer, task):
            if (task.claim.member, task.claim.round) == ("d", 0):
                return self.harness.cluster.feed(peer, io.AuditDone(task, None))
            return super().finish(peer, task)

    run = audited_run("abcd", rounds=7, version=version, rate=1e-6, probation=1)
    harness = finish(simulate(Unable, run, by_d))
    assert [event.case.round for event in harness.closed("expired")] == [0]
    assert (harness.closed("failed")[0].case.round < 6) == (version > 2)
    assert queries.marks(harness.application("a").state).repeats == ()


@both_versions
@pytest.mark.parametrize(("exact", "withdraws"), [(False, False), (False, True), (True, False)])
def test_a_false_accuser_opens_few_disputes(version, exact, withdraws):
    disputes = []

    class Counting(Audits):
        def finish(self, peer, task):
            disputes.extend([task.claim.round] * (task.duty in OPENINGS))
            super().finish(peer, task)

    named = io.AuditResult(not withdraws, 1)
    byzantine = agent("d", {io.Duty.REPLAY: io.AuditResult(True), io.Duty.LOCATE: named})
    run = audited_run("abcd", rounds=7, version=version, rate=1.0, exact=exact)
    harness = finish(simulate(Counting, run, byzantine=byzantine))
    assert max(disputes) < 4 if version > 2 else max(disputes) == 6
    assert harness.violations() == []


@pytest.mark.slow
def test_an_accomplice_cannot_overrule_an_auditor_that_was_made_to_rest():
    """The first rounds are honest, but their replays drift, so that every auditor rests."""

    class Baiting(Audits):
        def finish(self, peer, task):
            if task.duty == io.Duty.REPLAY and task.claim.round < 2 and peer in self.harness.honest:
                return self.harness.cluster.feed(peer, io.AuditDone(task, io.AuditResult(True)))
            return super().finish(peer, task)

    run = audited_run("abcdefg", rounds=4, rate=1.0)
    byzantine = agent("d", {}) | agent("g", {})
    harness = simulate(Baiting, run, lambda x: by_d(x) and x.round > 1, byzantine=byzantine)
    harness.part(Audits).tricks["g"] = {"shield"}
    (failed,) = finish(harness).closed("failed")
    assert failed.case.replaced == ()
    assert harness.violations() == []


@pytest.mark.slow
@both_versions
def test_falling_silent_for_its_draw_does_not_exempt_an_update(version):
    run = audited_run("abcd", rounds=24, version=version, rate=1.0, timeout=3.0)
    harness = simulate(Audits, run, byzantine=agent("d", {io.Duty.ANSWER: None}))
    harness.part(Audits).stalled.add("d")
    state = finish(harness).state
    audited = {case.round for case in queries.audits(state).cases if case.member == "d"}
    counted = {number for number, names in harness.sets.decided.items() if "d" in names}
    assert (max(counted) in audited) == (version > 2)


@pytest.mark.slow
def test_an_accuser_that_stalls_does_not_keep_an_honest_member_out():
    class Stalling(Audits):
        def finish(self, peer, task):
            if peer != "d" or task.duty != io.Duty.LOCATE:
                super().finish(peer, task)

    run = audited_run("abcd", rounds=28, rate=1e-6, probation=1, timeout=3.0)
    harness = simulate(Stalling, run, byzantine=agent("d", {io.Duty.REPLAY: io.AuditResult(True)}))
    assert set(finish(harness).sets.decided.values()) == {tuple("abcd")}
    assert any(event.case.stage == "dispute" for event in harness.closed("passed"))


def test_a_silent_auditor_does_not_keep_an_honest_member_out():
    run = audited_run("abcd", rounds=10, rate=1e-6, probation=1, window=2)
    run = replace(run, aggregation=replace(run.aggregation, codec="int8"))
    harness = simulate(Audits, run, byzantine=agent("d", {}))
    harness.part(Audits).tricks["d"] = {"shirk"}
    assert set(finish(harness).sets.decided.values()) == {tuple("abcd")}
    assert any("d" in event.case.replaced for event in harness.closed("passed"))


def test_a_conviction_takes_the_escrow_that_a_root_in_its_block_would_release():
    state = finish(simulate(Audits, exact_and_staked())).state
    identity = state.member("d").identity
    funds = accounts.pay(accounts.fund_pool(stake_state(state).funds, 9), {identity: 1}, 1, 9, 0)
    state = replace(staking.update_stake(state, funds=funds), phase="root")
    state, convicted = convict(state, [Evidence("failed-audit", "d", 0, ())])
    state, _ = rewards.on_events(state, [RootSigned(3, bytes(32)), *convicted])
    assert stake_state(state).funds.get(identity).slashed == 10_000 + 9


@pytest.mark.parametrize(
    ("stake", "version", "code"),
    [
        ({"silence_limit": 60.0}, 2, "needs-version-3"),
        ({"reporter_percent": 26, "on_chain": True}, 3, "reporter-share"),
        ({"silence_limit": 60.0}, 3, "needs-exact"),
    ],
)
def test_settings_that_would_weaken_slashing_are_rejected(stake, version, code):
    with raises(ConfigError, code):
        staked_run(4, version=version, **stake)


@pytest.mark.slow
def test_a_timeout_that_shrinks_leaves_the_validators_time_to_fetch_the_opening():
    """It falls from 16 rounds to 6 when training ends. An audit by d is then 7 rounds old."""
    run = audited_run("abcdefg", rounds=9, rate=1e-6, probation=1, timeout=0.1)
    run = replace(run, aggregation=replace(run.aggregation, codec="int8"))
    harness = simulate(Audits, run, byzantine=agent("d", {}))
    harness.part(Audits).tricks["d"] = {"shirk"}
    assert set(silences(finish(harness))) <= {"d"}

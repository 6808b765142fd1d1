"""The checks, figures and kills of the network benchmark, without processes."""

from dataclasses import replace
from types import SimpleNamespace

import msgspec
import network
import pytest
from parts.network import results
from parts.network.history import History, MemberHistory
from parts.network.members import QUIET_ROUNDS, Kill, Killer, Member, Usage

from credit_runs import accounts_of, in_round, play, staked_run
from torchbft.features.audit.simulator.part import Audits
from torchbft.features.credit.ledger.claims import Seat
from torchbft.features.credit.ledger.events import Slashed
from torchbft.features.credit.simulator.part import Stakes, application_of
from torchbft.primitives.runspec import Audit
from torchbft.primitives.telemetry import RoundEnded
from torchbft.protocols.round.ledger.events import Convicted
from torchbft.sim.round.harness import RoundHarness
from torchbft.verify.findings import Problem, Verdict, VerifiedRound

ROUNDS = range(60)
VERDICT = Verdict({"blocks": 1}, rounds=(VerifiedRound(0, False, "", (), (), "aa"),), finished=True)


def working(pay, samples=64, **fields):
    return MemberHistory(
        0, [], 60, dict.fromkeys(ROUNDS, samples), dict.fromkeys(ROUNDS, pay), **fields
    )


def outcome(histories=(), **changes):
    members = [Member("a", 0.0, is_founder=True), Member("b", 0.0), Member("c", 0.0)]
    members += [Member("slow", 0.0, is_slow=True), Member("cheat", 0.0, attack="skip_steps")]
    history = History()
    history.update(a=working(100), b=working(110), c=working(300), slow=working(25, 16))
    history.update({"cheat": MemberHistory(delivered=3), **dict(histories)})
    roots, kills = dict.fromkeys(("a", "b", "c", "slow"), "aa"), [Kill("c", 50, 1)]
    return replace(
        results.Outcome(members, VERDICT, history, roots, 1.5, 1.6, kills, True, True), **changes
    )


PUNISHMENTS = ("failed audit", "conviction", "slashing", "forfeited pay", "dismissal")
DEFECTS = [
    ("one_root", outcome(roots={"a": "aa", "b": "bb", "c": "aa", "slow": "aa"})),
    ("one_root", outcome(roots={"a": "aa", "b": "aa", "c": "aa"})),
    ("one_root", outcome(roots=dict.fromkeys(("a", "b", "c", "slow"), "bb"))),
    ("log_verified", outcome(verdict=replace(VERDICT, problems=(Problem("block 1", "forged"),)))),
    ("log_verified", outcome(verdict=replace(VERDICT, finished=False))),
    *(
        ("no_honest_member_punished", outcome({"slow": working(25, punishments={kind: 9})}))
        for kind in PUNISHMENTS
    ),
    ("no_honest_member_punished", outcome(verdict=replace(VERDICT, convicted=("b",)))),
    ("honest_members_paid", outcome({"b": MemberHistory()})),
    ("cheaters_took_part", outcome({"cheat": MemberHistory(seated=3)})),
    ("cheaters_unpaid_or_out", outcome({"cheat": working(1, punishments={"failed audit": 9})})),
    ("killed_members_returned", outcome(kills=[])),
    ("killed_members_returned", outcome(kills=[Kill("b", ROUNDS[-1], 1)])),
    *(("lower_loss", outcome(loss=loss)) for loss in (1.6, float("nan"), None)),
    ("lower_loss", outcome(founders_loss=None)),
]


def failed(result):
    return [name for name, holds in results.check(result).items() if not holds]


def test_a_good_run_passes_and_every_check_has_a_negative_control():
    assert failed(outcome()) == []
    assert failed(outcome({"cheat": working(1, punishments={"dismissal": 9})})) == []
    assert {name for name, _ in DEFECTS} == set(results.check(outcome()))


@pytest.mark.parametrize(("name", "defective"), DEFECTS)
def test_a_defect_fails_its_check_and_no_other(name, defective):
    assert failed(defective) == [name]


@pytest.mark.slow
def test_the_history_follows_the_ledger():
    class Recorder(Stakes):
        def on_block(self, events, state):
            super().on_block(events, state)
            history.add_block(events, state)

    run = staked_run(9, admission="stake")
    audit = Audit(rate=1.0, probation=2, window=2, timeout=1.0)
    run = msgspec.structs.replace(
        run, audit=audit, stake=msgspec.structs.replace(run.stake, grants=1)
    )
    history, audits = History(), Audits(lambda claim: claim.member in "de" and claim.round > 1)
    harness = RoundHarness(run, parts=[audits, Recorder()], joiners=["e"])
    play(harness, in_round(harness, 1))
    harness.part(Stakes).order("a", Seat(application_of(run, "e"), sponsored=False))
    assert harness.cluster.run(600.0, lambda: set("abc") <= harness.finished)
    assert {name: set(own.punishments) for name, own in history.items() if own.punishments} == {
        "d": {"failed audit", "forfeited pay"},
        "e": {"failed audit", "forfeited pay", "dismissal"},
    }
    for name, row in accounts_of(harness).items():
        assert history[name].earned == row.earned
    assert history["a"].samples == dict.fromkeys(range(9), harness.state.genesis.samples_per_slice)
    assert (history["e"].delivered > 0, history["e"].samples) == (True, {})
    assert results.settled_round(history) == history["e"].punishments["dismissal"] + 1
    history.add_block([Convicted("b", None), Slashed("b", 1, ())], harness.state)
    assert set(history["b"].punishments) == {"conviction", "slashing"}


def test_pay_is_compared_among_equally_fast_members_that_stayed_up():
    pay = results.measure_pay(outcome(), 10, ROUNDS[-1])
    assert (pay["identical_members"], pay["highest_over_lowest"]) == (["a", "b"], 1.1)
    assert pay["pay"]["a"] == 100 * results.WINDOW
    assert pay["pay_per_sample"]["slow"] == pay["pay_per_sample"]["a"] == 100 / 64
    assert results.measure_pay(outcome(), 45, ROUNDS[-1]) is None


def test_growth_compares_the_end_with_a_tenth_of_the_run():
    trace = {n: RoundEnded(at=n + max(n - 500, 0), round=n, void=False) for n in range(1000)}
    usage = {n: Usage(300 if n > 500 else 100, n / 2) for n in range(1000)}
    growth = results.measure_growth(trace, usage, 1, 999)
    assert (growth["early"]["rounds"], growth["late"]["rounds"]) == ([80, 99], [979, 998])
    assert list(growth["late_over_early"].values()) == [3.0, 2.0, 1.0]
    assert results.measure_growth(trace, usage, 970, 999) is None


def test_nobody_is_killed_while_the_last_victim_is_down_or_near_the_end():
    def kills(seed, returns):
        killer = Killer(seed, 5, 100)
        for number in range(100):
            down = [kill.member for kill in killer.kills if not returns]
            killer.draw(number, [name for name in "bcd" if name not in down])
        return killer.kills

    assert kills(0, True) == kills(0, True) != kills(1, True)
    assert 100 - 3 * QUIET_ROUNDS < kills(0, True)[-1].round < 100 - QUIET_ROUNDS
    assert len(kills(0, False)) == 1
    assert not any(Killer(0, 0, 100).draw(number, ["b"]) for number in range(100))


def test_the_default_run_has_eight_newcomers_with_three_kinds_of_cheater():
    options = network.parse_options([])
    members = network.cast(SimpleNamespace(names=()), options)
    assert (options.founders, len(members), options.rounds >= 100) == (4, 8, True)
    assert sorted(m.attack for m in members if m.attack) == [
        "free_rider",
        "sign_flip",
        "skip_steps",
    ]
    assert sum(member.is_slow and not member.attack for member in members) == 2


def test_a_member_is_not_killed_if_its_back_off_would_outlast_the_run():
    def draw(earlier_kills):
        killer = Killer(0, 5, 180)
        killer.kills += [Kill("b", 0, 1)] * earlier_kills
        return killer.draw(180 - QUIET_ROUNDS - 10, ["b"])

    assert draw(2) is not None
    assert draw(3) is None

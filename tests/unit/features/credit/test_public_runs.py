"""Pay for audited work, granted seats and public tokens, in the simulator."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from checks import raises
from credit_runs import accounts_of, events_of, in_round, play, staked_run
from torchbft.features.audit.ledger.events import AuditClosed
from torchbft.features.audit.simulator.part import Audits
from torchbft.features.credit.ledger import grants
from torchbft.features.credit.ledger.bridge import stake_state
from torchbft.features.credit.ledger.claims import Seat
from torchbft.features.credit.ledger.events import ProbationChanged, credit_notice
from torchbft.features.credit.ledger.summary import summarize_accounts
from torchbft.features.credit.simulator.part import Scores, Stakes, application_of
from torchbft.features.credit.view import unpaid_reason
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.formats import LATEST_VERSION
from torchbft.primitives.runspec import Audit
from torchbft.protocols.round.ledger.changes import Remove
from torchbft.protocols.round.roles.interface import Abstained, Trained
from torchbft.sim.round.harness import RoundHarness, identity_of

AUDIT = Audit(rate=0.25, probation=2, window=2, timeout=1.0)
KEY = bytes(range(32))


def audited(rounds, **stake):
    return replace(staked_run(rounds, **stake), audit=AUDIT)


def granting(rounds, seats=1, **stake):
    run = audited(rounds, admission="stake")
    run = replace(run, stake=replace(run.stake, grants=seats, **stake))
    run.check()
    return run


def apply(harness, relay, *names):
    seats = [Seat(application_of(harness.run, name), sponsored=False) for name in names]
    harness.part(Stakes).order(relay, *seats)
    return seats


def finish(harness):
    """Like ``play``, for runs in which ``d`` or ``e`` cheats in training."""
    harness.start()
    assert harness.cluster.run(600.0, lambda: set("abc") <= harness.finished), harness.halted
    assert all(x.startswith(("d is honest", "e is honest")) for x in harness.violations())
    return harness


@pytest.mark.parametrize(("version", "is_even"), [(LATEST_VERSION, True), (2, False)])
def test_equal_work_is_paid_almost_equally_whatever_the_scores(version, is_even):
    scores = Scores(lambda author, _: 0.6 if author == "d" else 1.0)
    harness = play(RoundHarness(audited(6, version=version), parts=[scores]))
    earned = [row.earned for row in accounts_of(harness).values()]
    assert min(earned) == accounts_of(harness)["d"].earned < max(earned)
    assert (max(earned) < 1.1 * min(earned)) == is_even
    assert 5900 < sum(earned) <= 6000


@pytest.mark.slow
def test_a_failed_audit_returns_the_escrow_and_leaves_the_stake():
    audits = Audits(lambda claim: claim.member == "d")
    harness = finish(RoundHarness(audited(16), parts=[audits]))
    assert any(event.outcome == "failed" for event in events_of(harness, AuditClosed))
    cheat = accounts_of(harness)["d"]
    assert cheat.credit > 0, "credit alone would pay it"
    assert (cheat.earned, cheat.balance, cheat.stake) == (0, 0, 10_000)


@pytest.mark.slow
def test_a_granted_member_is_paid_and_takes_only_its_pay_with_it():
    harness = RoundHarness(granting(14, unbonding_rounds=3), joiners=["e"])
    play(harness, in_round(harness, 1))
    issued = stake_state(harness.state).funds.issued
    assert summarize_accounts(harness.state).f_plus_one.stake == 10_000
    _, second = apply(harness, "a", "e", "f")
    play(harness, lambda: "e" in accounts_of(harness) and accounts_of(harness)["e"].earned > 0)
    assert harness.part(Stakes).rejected == {second: "all 1 grants are taken"}
    assert summarize_accounts(harness.state).f_plus_one.stake == 20_000
    harness.part(Stakes).order("e", 0)
    row = accounts_of(play(harness))["e"]
    assert (row.status, row.stake, row.balance) == ("left", 0, row.earned)
    assert (grants.free_grants(harness.state), stake_state(harness.state).funds.issued) == (
        1,
        issued,
    )


@pytest.mark.slow
def test_a_newcomer_learns_why_it_has_no_pay_yet():
    def is_paid_out():
        if row := accounts_of(harness).get("e"):
            reasons.append(unpaid_reason(row))
        return bool(row and row.balance)

    harness, reasons = RoundHarness(granting(14, unbonding_rounds=3), joiners=["e"]), []
    play(harness, in_round(harness, 1))
    apply(harness, "a", "e")
    play(harness, is_paid_out)
    first, *_, held = filter(None, reasons)
    last = harness.state.member("e").since + harness.run.stake.probation_limit - 1
    for part in ("0 of 2 updates scored", "0 of 2 audits passed", f"by round {last}"):
        assert part in first
    assert any("1 of 2 audits passed" in reason for reason in reasons)
    assert held.endswith(f"due after round {harness.state.signed.round}")
    assert unpaid_reason(accounts_of(harness)["e"]) == ""


@pytest.mark.slow
def test_a_granted_cheater_loses_its_seat_unpaid():
    audits = Audits(lambda claim: claim.member == "e")
    harness = RoundHarness(granting(24), parts=[audits], joiners=["e"])
    play(harness, in_round(harness, 1))
    apply(harness, "a", "e")
    row = accounts_of(finish(harness))["e"]
    assert (row.status, row.earned, grants.holders(harness.state)) == ("left", 0, ())


@pytest.mark.slow
def test_a_grant_returns_if_its_holder_disappears_after_probation():
    harness = RoundHarness(granting(34, probation_limit=8), joiners=["e"])
    play(harness, in_round(harness, 1))
    apply(harness, "a", "e")
    play(harness, lambda: "e" in accounts_of(harness) and accounts_of(harness)["e"].earned > 0)
    harness.cluster.crash("e")
    assert harness.cluster.run(600.0, lambda: accounts_of(harness)["e"].status == "left")
    assert grants.holders(harness.state) == ()


@pytest.mark.slow
def test_a_grant_returns_if_its_holder_only_abstains(monkeypatch):
    def abstain(name, event, *delay):
        is_update = name == "e" and isinstance(event, Trained)
        return feed(name, Abstained(event.round, "idle") if is_update else event, *delay)

    harness = RoundHarness(granting(34, probation_limit=8), joiners=["e"])
    play(harness, in_round(harness, 1))
    apply(harness, "a", "e")
    play(harness, lambda: "e" in accounts_of(harness) and accounts_of(harness)["e"].earned > 0)
    feed = harness.cluster.feed
    monkeypatch.setattr(harness.cluster, "feed", abstain)
    play(harness, in_round(harness, 32))
    assert (accounts_of(harness)["e"].status, grants.holders(harness.state)) == ("left", ())


def test_applicants_with_stake_go_first():
    balances = {identity_of("g").public.hex(): 10_000}
    harness = RoundHarness(granting(9, seats=2, balances=balances))
    play(harness, in_round(harness, 1))
    apply(harness, "a", "e", "f")
    play(harness, lambda: len(grants.holders(harness.state)) == 2)
    apply(harness, "b", "g")
    play(harness, lambda: len(stake_state(harness.state).queue) == 2)
    assert stake_state(harness.state).queue[0].name == "g"
    assert identity_of("g").public not in grants.holders(harness.state)


def test_only_validators_give_grants_and_each_controls_its_own_token():
    run = granting(9)
    run = replace(run, members=(*run.members[:3], replace(run.members[3], validator=False)))
    harness = RoundHarness(run)
    play(harness, in_round(harness, 1))
    stakes, seat = harness.part(Stakes), Seat(application_of(run, "e"), sponsored=False)
    stakes.order("d", seat, KEY)
    stakes.order("a", KEY)
    stakes.order("b", KEY[::-1])
    play(harness, lambda: len(grants.public_tokens(harness.state)) == 2)
    assert stakes.rejected == {
        seat: "only a validator can give a grant, and d is none",
        KEY: "d is not a validator",
    }
    stakes.order("b", b"")
    play(harness, lambda: len(grants.public_tokens(harness.state)) == 1)
    assert grants.public_tokens(harness.state) == {"a": KEY}
    members = tuple(replace(x, convicted=x.name == "a") for x in harness.state.members)
    assert grants.public_tokens(replace(harness.state, members=members)) == {}


def test_a_removed_validators_token_does_not_return_with_it():
    harness = RoundHarness(granting(9))
    play(harness, in_round(harness, 1)).part(Stakes).order("d", KEY)
    before = play(harness, lambda: bool(grants.public_tokens(harness.state))).state
    harness.propose(Remove("d"))
    play(harness, lambda: harness.state.member("d").left)
    assert grants.public_tokens(replace(harness.state, members=before.members)) == {}


def test_grants_need_open_admission_audits_and_version_3():
    run = granting(4)
    for changed, code in (
        (replace(run, stake=replace(run.stake, admission="vote")), "bad-grants"),
        (replace(run, audit=staked_run(4).audit), "bad-grants"),
        (replace(run, version=2), "needs-version-3"),
    ):
        with raises(ConfigError, code):
            changed.check()


def test_good_scores_are_not_reported_as_the_end_of_a_probation():
    """A newcomer may still have audits to pass."""
    assert "completed" not in credit_notice(ProbationChanged("eve", on_probation=False))

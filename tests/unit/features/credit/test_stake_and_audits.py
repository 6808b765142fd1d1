"""What the outcomes of audits do to reputation and units, in the simulator."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from credit_runs import accounts_of, events_of, in_round, play, staked_run
from torchbft.features.audit.ledger.events import AuditClosed, AuditUnanswered
from torchbft.features.audit.ledger.queries import unanswered
from torchbft.features.audit.simulator.part import Audits
from torchbft.features.credit.ledger.claims import Seat
from torchbft.features.credit.ledger.events import Slashed
from torchbft.features.credit.ledger.staking import newcomer_names
from torchbft.features.credit.simulator.part import Stakes, application_of
from torchbft.primitives.runspec import Audit
from torchbft.sim.round.harness import RoundHarness, identity_of

MINIMUM = 10_000

pytestmark = pytest.mark.slow


def audited(rounds: int, *, exact: bool, cheats=None, **options) -> RoundHarness:
    balances = {identity_of("e").public.hex(): MINIMUM}
    run = staked_run(rounds, admission="stake", balances=balances, unbonding_rounds=3)
    audit = Audit(rate=1.0, exact=exact, probation=2, window=2, timeout=1.0)
    return RoundHarness(replace(run, audit=audit), parts=[Audits(cheats)], **options)


def finish(harness: RoundHarness) -> RoundHarness:
    harness.start()
    assert harness.cluster.run(600.0, lambda: set("abc") <= harness.finished), harness.halted
    cheats = harness.part(Audits).cheats
    excused = {x.case.member for x in events_of(harness, AuditClosed) if cheats(x.case.claim)}
    assert {x.split()[0] for x in harness.violations() if "honest but" in x} <= excused
    return harness


@pytest.mark.parametrize("exact", [True, False])
def test_only_an_exact_audit_slashes_and_its_auditor_is_paid(exact: bool) -> None:
    rounds = 6 if exact else 20  # a bisection takes several rounds, which are still paid
    harness = finish(audited(rounds, exact=exact, cheats=lambda claim: claim.member == "d"))
    cheat, slashings = accounts_of(harness)["d"], events_of(harness, Slashed)
    assert cheat.credit > 0, "its updates lower the loss, so credit alone would pay it"
    if exact:
        (verdict,) = harness.closed("convicted")
        assert slashings == [Slashed("d", cheat.slashed, (verdict.case.auditor,))]
        assert (cheat.stake, cheat.escrow, cheat.balance) == (0, 0, 0)
        assert accounts_of(harness)[verdict.case.auditor].earned > cheat.slashed // 10
    else:
        assert (slashings, cheat.stake, cheat.status) == ([], MINIMUM, "suspended")
        assert cheat.earned < accounts_of(harness)["a"].earned / 2


@pytest.mark.parametrize("answers", [True, False])
def test_an_unanswered_audit_freezes_escrow_until_it_is_answered(answers: bool) -> None:
    harness = audited(14, exact=True)
    play(harness, in_round(harness, 2))
    harness.part(Audits).stalled.add("d")
    harness.pauses[4] = 60.0  # the audit times out while this round waits
    play(harness, lambda: bool(events_of(harness, AuditUnanswered)))
    frozen = accounts_of(harness)["d"]
    play(harness, in_round(harness, harness.state.current.number + 5))
    assert frozen.escrow > 0
    assert (accounts_of(harness)["d"].escrow, accounts_of(harness)["d"].balance) == (
        frozen.escrow,
        frozen.balance,
    )
    if answers:
        harness.part(Audits).resume("d")
    last = accounts_of(finish(harness))["d"]
    assert bool(unanswered(harness.state)) != answers
    assert (last.stake, last.slashed, last.escrow) == (MINIMUM, 0, 0)
    assert (
        last.balance >= frozen.balance + frozen.escrow
        if answers
        else last.balance == frozen.balance
    )


def test_a_newcomer_is_audited_judges_nobody_and_cannot_leave_ahead_of_its_audit() -> None:
    harness = audited(
        14, exact=True, joiners=["e"], cheats=lambda x: (x.member, x.round) == ("e", 8)
    )
    play(harness, in_round(harness, 0))
    harness.part(Stakes).order("a", Seat(application_of(harness.run, "e"), sponsored=False))
    play(harness, lambda: bool(newcomer_names(harness.state)))
    play(harness, lambda: not newcomer_names(harness.state))
    cases = [event.case for event in events_of(harness, AuditClosed)]
    assert sum(case.member == "e" for case in cases) >= 2
    assert not any(case.auditor == "e" for case in cases)
    play(harness, in_round(harness, 9))
    harness.part(Stakes).order("e", 0)
    leaver = accounts_of(finish(harness))["e"]
    assert "e" in harness.sets.decided[8]
    assert (leaver.status, leaver.stake, leaver.unbonding) == ("convicted", 0, 0)
    assert leaver.slashed >= MINIMUM

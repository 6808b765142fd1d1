"""From version 5 on, a failed audit cuts the chain of its member's carries."""

import pytest
from msgspec.structs import replace

from torchbft.protocols.round.features.audit.cases import tally
from torchbft.protocols.round.features.audit.queries import audits, standing, suspended
from torchbft.protocols.round.features.audit.records import AuditStage
from torchbft.protocols.round.ledger.state import with_extension
from torchbft.sim.round.features.audit import Audits, audited_run
from torchbft.sim.round.harness import RoundHarness


def open_audit(version):
    """Return a ledger state, and an open audit of a round that is chained to an earlier one."""
    run = audited_run("abcd", rounds=4, version=version, rate=1.0, probation=1)
    harness = RoundHarness(run, parts=[Audits()])
    harness.start()

    def chained():
        return [case for case in audits(harness.state).cases if case.claim.links]

    assert harness.cluster.run(60.0, chained)
    return harness.state, chained()[0]


def decide(state, case, votes):
    """Return the state after a unanimous panel. ``votes`` is ``passed_by`` or ``failed_by``."""
    panel = tuple(name for name in "abcd" if name != case.member)
    case = replace(case, stage=AuditStage.PANEL, panel=panel, needed=2, **{votes: panel})
    state, _ = tally(with_extension(state, replace(audits(state), cases=(case,))))
    return state


@pytest.mark.parametrize(("version", "is_cut"), [(4, False), (5, True)])
def test_a_failure_cuts_only_the_chain_of_its_member(version, is_cut):
    before, case = open_audit(version)
    after = decide(before, case, "failed_by")
    assert suspended(after) == (case.member,)
    for name in "abcd":
        links = standing(before, name).links
        assert links
        assert standing(after, name).links == (() if is_cut and name == case.member else links)


@pytest.mark.parametrize(("version", "stays_suspended"), [(4, False), (5, True)])
def test_only_a_round_from_an_empty_carry_ends_a_suspension(version, stays_suspended):
    state, case = open_audit(version)
    state = decide(state, case, "failed_by")
    assert bool(suspended(decide(state, case, "passed_by"))) == stays_suspended

    fresh = replace(case, claim=replace(case.claim, links=(), round=state.current.number + 1))
    assert suspended(decide(state, fresh, "passed_by")) == ()

"""From version 5 on, a failed audit cuts the chain of its member's carries."""

import pytest
from msgspec.structs import replace

from torchbft.features.audit.ledger.cases import tally
from torchbft.features.audit.ledger.queries import audits, standing, suspended
from torchbft.features.audit.ledger.records import AuditStage
from torchbft.features.audit.simulator.part import Audits, audited_run
from torchbft.primitives.runspec import Aggregation
from torchbft.protocols.round.ledger.state import with_extension
from torchbft.protocols.round.roles.interface import StartTraining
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


class ForgesOnce(Audits):
    """b forges round 1. A later round fails only if it starts from a carry without a link."""

    def __init__(self, *, is_stubborn):
        super().__init__(self._is_wrong)
        self._is_stubborn = is_stubborn
        self.keeps = {}

    def on_effect(self, peer, effect):
        if peer == "b" and isinstance(effect, StartTraining):
            self.keeps[effect.round] = effect.keeps_carry or self._is_stubborn
        return super().on_effect(peer, effect)

    def _is_wrong(self, claim):
        is_unchained = claim.round > 1 and not claim.links and self.keeps.get(claim.round)
        return claim.member == "b" and (claim.round == 1 or bool(is_unchained))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("version", "is_stubborn", "fails_again"),
    [(4, True, False), (5, True, True), (5, False, False)],
)
def test_a_member_fails_again_only_if_it_keeps_its_carry(version, is_stubborn, fails_again):
    settings = {"rate": 1.0, "probation": 1, "window": 2, "timeout": 3.0}
    run = audited_run("abcd", rounds=14, version=version, **settings)
    run = replace(run, aggregation=Aggregation(codec="int8"))
    harness = RoundHarness(run, parts=[ForgesOnce(is_stubborn=is_stubborn)])
    harness.start()
    harness.cluster.crash("d")  # so every update of b is needed, and audited
    assert harness.cluster.run(600.0, lambda: harness.finished >= {"a", "c"})
    assert min(standing(harness.state, "b").failed, 2) == 1 + fails_again


@pytest.mark.parametrize(("version", "stays_suspended"), [(4, False), (5, True)])
def test_only_a_round_from_an_empty_carry_ends_a_suspension(version, stays_suspended):
    state, case = open_audit(version)
    state = decide(state, case, "failed_by")
    assert bool(suspended(decide(state, case, "passed_by"))) == stays_suspended

    fresh = replace(case, claim=replace(case.claim, links=(), round=state.current.number + 1))
    assert suspended(decide(state, fresh, "passed_by")) == ()

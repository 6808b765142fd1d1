"""What a member that failed an audit may have changed."""

import pytest

from torchbft.features.audit.verifier import AuditLog
from torchbft.verify.findings import Findings, VerifiedAudit, VerifiedRound

ROUNDS = {n: VerifiedRound(n, n == 4, "", ("b",) if n == 7 else ("a", "b"), ()) for n in range(9)}


def exposure(outcomes, models):
    log = AuditLog(Findings(rounds=ROUNDS, models=models))
    log.closed += [VerifiedAudit(n, "a", "b", outcome, "", (), ()) for n, outcome in outcomes]
    log.closed.append(VerifiedAudit(3, "b", "a", "passed", "", (), ()))
    return log._exposure("a", 8, is_refuted=True)


def test_only_a_passed_audit_of_that_member_clears_a_round():
    outcomes = [(0, "passed"), (1, "cleared"), (2, "expired"), (5, "passed"), (5, "failed")]
    found = exposure([*outcomes, (6, "dropped")], {0: "start", 2: "two", 3: "three"})
    assert (found.rounds, found.clean_model) == ((2, 3, 5, 6, 8), "two")
    assert "2-3, 5-6, 8" in found.describe()


@pytest.mark.parametrize(("models", "clean"), [({0: "start", 1: "one"}, "start"), ({7: "x"}, "")])
def test_a_model_that_the_member_may_have_touched_is_never_named(models, clean):
    assert exposure([(8, "convicted")], models).clean_model == clean

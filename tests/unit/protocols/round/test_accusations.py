"""A member is named only with a proof."""

from types import SimpleNamespace

import pytest

from torchbft.primitives.evidence import ContributionOutcome
from torchbft.protocols.round.ledger.events import MemberOutcome
from torchbft.protocols.round.roles.accusations import fault_reports


@pytest.mark.parametrize(
    ("outcome", "reason", "is_named"),
    [
        (ContributionOutcome.MISSING, "oversized", False),
        (ContributionOutcome.MISSING, "payload-not-held", False),
        (ContributionOutcome.LATE, "late-commitment", False),
        (ContributionOutcome.MALFORMED, "payload", True),
        (ContributionOutcome.MALFORMED, "bad-opening", True),
    ],
)
def test_only_an_outcome_with_evidence_names_a_member(outcome, reason, is_named):
    event = SimpleNamespace(round=0, outcomes=[MemberOutcome("a", outcome, reason)])
    assert [report.named for report in fault_reports(event)] == [is_named]

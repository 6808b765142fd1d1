"""The invariants of ``next_members`` hold everywhere, and the search finds released faults."""

from functools import partial

import pytest

from membership_search import ledger_with, play_round, violations
from thinning import further
from torchbft.features.credit.ledger import deposits, staking
from torchbft.protocols.round.ledger.membership import guests, roster, together
from torchbft.protocols.round.ledger.state import next_round_members
from torchbft.runfile import continuation


@pytest.mark.slow
@pytest.mark.parametrize("most", [4, further(6)])
def test_no_membership_breaks_an_invariant(most):
    visited = {}
    assert next(violations(most, visited), None) is None
    assert {"b" * most, "h" * most, "v" * most, "cgv"} <= visited.keys()


def test_changes_that_work_only_together_are_made():
    swap = [("remove", "b0"), ("admit", "h-new0")]
    assert play_round("bbh", ledger_with("bbh"), swap) == ("bhh", [])
    for alone in swap:
        assert play_round("bbh", ledger_with("bbh"), [alone]) == ("bbh", [])


def frozen_while_short(state, before, after, check=together._roster_error):
    count = sum(member.contributor for member in guests.permanent_members(after))
    return together.bounds(state.genesis, count).error or check(state, before, after)


FAULTS = {
    "an applicant stands in": (
        "short",
        (guests, "permanent_members", lambda found: next_round_members(found.members)),
    ),
    "votes break the committee": ("short", (together, "committee_error", lambda *_: None)),
    "a short run rejects its repair": ("stuck", (together, "_roster_error", frozen_while_short)),
    "a removal is lost": ("accounted", (roster.Succession, "rejecting", lambda same, *_: same)),
    "a slash is only a removal": (
        "slashed",
        (deposits, "with_convicted", lambda state, names: staking.expel(state, *names)),
    ),
    "a continuation ignores votes": (
        "continued",
        (continuation, "final_members", partial(continuation.final_members, version=4)),
    ),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_the_search_finds_a_planted_fault(fault, monkeypatch):
    invariant, patch = FAULTS[fault]
    monkeypatch.setattr(*patch)
    assert any(name == invariant for name, _, _ in violations(4, {}))

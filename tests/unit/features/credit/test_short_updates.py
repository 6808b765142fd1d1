"""The scores of a slow member's updates, in a run whose audits check that it trained."""

import pytest

from torchbft.features.credit.ledger import scores
from torchbft.features.credit.ledger.records import CreditStanding


def is_on_probation_after(score, steps, standing):
    for _ in range(20):
        row = scores.lift_short_updates([1000, 1000, 1000, score], [8, 8, 8, steps])
        standing = scores.after_rating(standing, scores.rate_updates([row], 0)[-1], True, 3)
    return standing.on_probation


@pytest.mark.parametrize(
    ("score", "steps", "loses_place"),
    [(-300, 1, False), (0, 4, False), (-300, 5, True), (0, 8, True), (-900, 1, True)],
)
def test_noise_in_the_score_of_few_steps_costs_no_place(score, steps, loses_place):
    founder = CreditStanding("a", scores.FOUNDER_REPUTATION)
    assert is_on_probation_after(score, steps, founder) == loses_place


def test_noise_alone_completes_no_probation():
    newcomer = CreditStanding("a", 0, on_probation=True)
    assert is_on_probation_after(-10, 1, newcomer)
    assert not is_on_probation_after(100, 1, newcomer)

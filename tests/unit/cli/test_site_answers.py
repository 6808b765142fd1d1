"""``up --alone`` answers for each site, and names a remedy for one that loses."""

import numpy as np
import pytest

from torchbft.local.scripts import remedies, verdict
from torchbft.local.scripts.noise import HeldOutSet
from torchbft.local.scripts.timing import RehearsalTiming, StepCost
from torchbft.primitives.site_facts import SiteFacts
from torchbft.pytorch.solo import local_run
from torchbft.report.rehearsal import TimedRun
from torchbft.report.site_gains import GAIN, LOSS, TIE, SiteGain, SiteGains

RUN = local_run(4, training={"rounds": 10, "inner_steps": 20})
TIMING = RehearsalTiming.of(RUN, StepCost(10_000, 1.0), 1000, None)


def race(samples=1000, metric="accuracy", spread=1.0, **ends):
    curves = {label: [(n, end) for n in range(10)] for label, end in ends.items()}
    times = dict.fromkeys(ends, TimedRun(TIMING.steps, TIMING.seconds))
    return verdict.Race(metric, curves, times, TIMING, HeldOutSet(samples, spread))


@pytest.mark.parametrize("scale", [1, 100])
@pytest.mark.parametrize(
    ("samples", "together", "expected"),
    [(40, 0.85, TIE), (40, 0.75, TIE), (4000, 0.85, GAIN), (4000, 0.75, LOSS)],
)
def test_a_difference_within_the_noise_of_the_test_set_is_a_tie(scale, samples, together, expected):
    found = race(samples, together=scale * together, alone=scale * 0.8)
    assert found.outcome == expected
    assert (found.noise > scale * 0.05) == (expected == TIE)


def test_a_test_set_of_unknown_size_has_noise_too():
    found = [race(0, "auroc", together=value, alone=0.9).outcome for value in (0.904, 0.95)]
    assert found == [TIE, GAIN]


def test_a_loss_that_varies_little_between_samples_has_little_noise():
    ends = {"samples": 100, "metric": "loss", "together": 2.85, "alone": 3.0}
    assert [race(spread=spread, **ends).outcome for spread in (1.0, 0.1)] == [TIE, GAIN]


@pytest.mark.parametrize("size", [16, 103, 5000])
def test_an_accuracy_shows_the_size_of_the_test_set(size):
    hits = np.float32([size // 2, size - 3, size - 2, size - 1])
    curves = {"accuracy": {"together": [*enumerate(map(float, hits / np.float32(size)))]}}
    assert HeldOutSet.of(curves, 0, 0.0).samples == size
    assert HeldOutSet.of(curves, 7, 0.0).samples == 7
    assert HeldOutSet.of({"auroc": curves["accuracy"]}, 0, 0.0).samples == 0


@pytest.mark.parametrize(
    ("last", "expected"),
    [({"together": 0.8}, verdict.JOIN), ({"together": 0.5}, verdict.NOT_ALL)],
)
def test_the_last_site_counts_as_much_as_the_first(last, expected):
    races = {"north": race(together=0.9, alone=0.8), "odd": race(alone=0.8, **last)}
    found = verdict.joint_verdict(races, 10)
    assert found.answer == expected
    assert "north" in found.reason
    assert "odd" in found.reason


@pytest.mark.parametrize(
    ("ends", "expected"),
    [
        ({"together": 0.9}, verdict.JOIN),
        ({"together": 0.9, "attacked": 0.82}, verdict.JOIN),
        ({"together": 0.9, "attacked": 0.6}, verdict.ONLY_TRUSTED),
        ({"together": 0.6, "tuned": 0.9, "attacked": 0.6}, verdict.JOIN),
        ({"together": 0.6, "attacked": 0.3}, verdict.STAY),
    ],
)
def test_an_attack_that_makes_a_site_lose_changes_the_answer(ends, expected):
    races = {"north": race(alone=0.8, **ends)}
    assert verdict.attacked_verdict(verdict.joint_verdict(races, 10), races).answer == expected


SKEWED = SiteFacts(samples=100, class_shares={0: 0.95, 1: 0.05})
EVEN = SiteFacts(samples=100, class_shares={0: 0.5, 1: 0.5})
LOSING = {"together": 0.5, "alone": 0.8}


@pytest.mark.parametrize(
    ("ends", "site", "expected"),
    [
        ({"together": 0.8, "alone": 0.8}, SKEWED, []),
        (LOSING, SKEWED, [remedies.PRIOR]),
        (LOSING, EVEN, [remedies.HELD_OUT, remedies.OWN_LAYERS]),
        (LOSING, SiteFacts(samples=900), [remedies.WEIGHTS]),
        ({"together": 0.8, "alone": 0.8, "tuned": 0.5}, EVEN, [remedies.HARMFUL_TUNING]),
        (LOSING, SiteFacts(why_untuned="it has two ranks"), [remedies.TRY_TUNING]),
        (LOSING | {"tuned": 0.8}, EVEN, [remedies.TUNE]),
        (LOSING | {"tuned": 0.8}, SiteFacts(has_tuned_itself=True), []),
        ({"together": 0.7, "alone": 0.6, "alone_same_time": 0.8}, SKEWED, [remedies.MORE_STEPS]),
    ],
)
def test_the_remedy_follows_the_pattern(ends, site, expected):
    assert remedies.remedies(race(**ends), site, [site, EVEN, EVEN], has_weights=False) == expected


def test_the_table_omits_empty_columns_and_the_chart_keeps_names_as_text():
    sites = [SiteGain("<b>", "peer-1", 0.5, 0.9), SiteGain("peer-2", "peer-2", 0.5)]
    gains = SiteGains("accuracy", sites)
    assert gains.table() == [
        ["site", "member", "together", "weight"],
        ["<b>", "peer-1", "0.9", "50 %"],
        ["peer-2", "-", "-", "50 %"],
    ]
    assert ("&lt;b&gt;" in gains.chart(), "<b>" in str(gains.chart())) == (True, False)

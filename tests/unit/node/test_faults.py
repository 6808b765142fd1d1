"""Which cause a member's symptoms and reports point to, and for how long."""

import pytest

from torchbft.features.screening.trainer.fit import FitWatch
from torchbft.node.telemetry.faults import RECENT, likely_fault
from torchbft.node.telemetry.health import RunSymptoms, diagnose
from torchbft.primitives.telemetry import RoundEnded, Symptom
from torchbft.pytorch.solo import local_run

NAMES = ("a", "b", "c", "d")


def ended(*found, fit="better", others="better"):
    symptoms = tuple(Symptom("d", *each) for each in found)
    fits = dict.fromkeys(NAMES, others) | {"d": fit}
    return RoundEnded(at=0, round=0, void=False, accepted=NAMES, symptoms=symptoms, fits=fits)


CAUSES = [
    ("learning-rate", [ended(("size", 20.0))] * 3),
    ("learning-rate", [ended(("size", 0.05))] * 3),
    ("hardware", [ended(("size", 1e20))]),
    ("checkpoint", [ended(("size", 9.0), ("edited", 1.0))]),
    ("input-scale", [ended(fit="far-worse")] * 2),
    ("labels", [ended(fit="worse")] * 3),
    ("labels", [ended(("size", 5.0), fit="worse")] * 2),
    ("opposed", [ended(("opposed", -0.9))] * 3),
]


@pytest.mark.parametrize(("code", "rounds"), CAUSES)
def test_a_cause_is_named_once_it_is_clear_and_until_it_ends(code, rounds):
    assert likely_fault(rounds[1:], "d") is None
    assert likely_fault(rounds * 30, "d").code == code
    assert likely_fault(rounds + [ended()] * RECENT, "d") is None
    health = diagnose(RunSymptoms(local_run(4), rounds))
    assert [(x.code, x.member) for x in health.findings if x.needs_action] == [(code, "d")]


def test_sizes_that_swing_are_no_learning_rate():
    assert likely_fault([ended(("size", 9.0)), ended(("size", 0.1))] * 9, "d") is None


@pytest.mark.parametrize("others", ["worse", "unclear"])
def test_a_model_that_fits_nobody_blames_nobody(others):
    assert likely_fault([ended(fit="far-worse", others=others)] * 9, "d") is None


@pytest.mark.parametrize(
    ("loss", "blank", "fit"),
    [
        (1.0, 2.3, "better"),
        (2.35, 2.3, "unclear"),
        (4.0, 2.3, "worse"),
        (90.0, 2.3, "far-worse"),
        (-3.0, -1.0, "unclear"),
        (5.0, float("nan"), "unclear"),
    ],
)
def test_a_loss_is_rated_against_a_blank_model(loss, blank, fit):
    assert FitWatch().rate(loss, lambda: blank) == fit


def test_the_blank_model_is_measured_again_only_for_a_high_loss():
    watch, blanks = FitWatch(), [2.0, 7.0]
    fits = [watch.rate(loss, lambda: blanks.pop(0)) for loss in (1.5, 1.0, 1.9, 6.0)]
    assert (fits, blanks) == (["better"] * 4, [])

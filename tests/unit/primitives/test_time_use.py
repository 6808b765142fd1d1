"""A member that spends much of its time outside training learns which settings would help."""

import pytest

from torchbft.node.telemetry.recorder import CONSENSUS_PHASES
from torchbft.primitives.time_use import time_use
from torchbft.pytorch.solo import local_run

RUN = local_run(4, training={"inner_steps": 20})


@pytest.mark.parametrize(
    ("lost", "left", "options"),
    [
        ({"decide": 100}, 1000, "--rounds 200 --set training.inner_steps=100"),
        ({"fetch": 9000}, 1000, "--rounds 40 --set training.inner_steps=500"),
        ({"fetch": 9000}, 30, "--rounds 12 --set training.inner_steps=50"),
        ({"wait": 100}, 30, "--rounds 30 --set training.adaptive_steps=true"),
        ({"fetch": 9000}, 5, ""),
    ],
)
def test_the_advice_fits_the_cause_and_the_remaining_steps(lost, left, options):
    found = time_use(RUN, {"train": 100} | lost, 10, left)
    assert found.describe().partition("torchbft continue ")[2] == options


@pytest.mark.parametrize(("train", "lost", "timed"), [(400, 99, 10), (1, 20, 10), (1, 99, 2)])
def test_a_small_or_early_loss_gets_no_advice(train, lost, timed):
    assert time_use(RUN, {"train": train, "decide": lost}, timed, 100) is None


def test_every_phase_is_in_one_part():
    phases = dict.fromkeys(("train", "wait", *CONSENSUS_PHASES), 10.0)
    assert sum(time_use(RUN, phases, 10, 100).seconds.values()) == len(phases)

"""Screening in real processes, with the other features that use the trainer."""

import json
import subprocess
import sys

import pytest

from torchbft.local.demo import run_demo
from torchbft.local.swarm import SwarmPlan
from torchbft.verify.run import verify

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.xdist_group("swarms")]


@pytest.mark.parametrize(
    "options", [{}, {"codec": "mask", "overlap": True, "credit": True}], ids=["plain", "combined"]
)
def test_a_harmful_update_is_dropped_and_the_verifier_repeats_that(tmp_path, options):
    plan = SwarmPlan(tmp_path / "run", peers=4, rounds=4, inner_steps=5, screening=True, **options)
    result = run_demo(plan, "sign_flip", 1, references=False, quiet=True)
    assert result["honest_roots_equal"]
    verdict = verify(plan.out)
    assert verdict.ok
    (attacker,) = result["byzantine_peers"]
    assert verdict.summaries["screening"].dropped[attacker] >= 2

    assert sum(each.weights.get(attacker) == 0 for each in verdict.rounds) >= 2

    command = [sys.executable, "-m", "torchbft.cli.main", "status", str(plan.out)]
    status = json.loads(subprocess.check_output([*command, "--json"]))
    assert status["screening"]["dropped"][attacker] >= 2
    assert "rounds screened" in subprocess.check_output(command, text=True)
    page = tmp_path / "report.html"
    subprocess.check_call([*command[:3], "report", str(plan.out), "--out", str(page)])
    assert "rounds screened" in page.read_text()

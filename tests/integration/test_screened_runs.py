"""Screening in real processes, with the other features that use the trainer."""

import json
import subprocess

import pytest

from judging_node import KEEPS_ALL
from thinning import further
from torchbft.features.pacing.role import Pacer
from torchbft.local.attackers import choose_attackers
from torchbft.local.demo import run_demo
from torchbft.local.swarm import SwarmPlan
from torchbft.verify.run import verify
from warm_python import warm_python

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.xdist_group("swarms")]


FEATURES = {
    "plain": {},
    "overlap": {"codec": "mask", "overlap": True, "credit": True},
    "light": {"peers": 5, "voters": 4, "light_members": True, "adaptive_steps": True},
}


def ignore_pacing(monkeypatch, attacker):
    """Keep the attacker at full steps. It commits last, so pacing would make it harmless."""
    step = Pacer.step
    monkeypatch.setattr(
        Pacer, "step", lambda self, *rest: [] if self._ctx.me == attacker else step(self, *rest)
    )


@pytest.mark.parametrize("features", ["plain", further("overlap"), further("light")])
def test_a_harmful_update_is_dropped_and_the_verifier_repeats_that(tmp_path, monkeypatch, features):
    options = {"peers": 4, "rule": KEEPS_ALL} | FEATURES[features]
    # The judges draw secret batches, and their evidence can take five rounds to raise an alarm.
    plan = SwarmPlan(tmp_path / "run", rounds=10, inner_steps=5, **options)
    (attacker,) = choose_attackers(plan.names, 1, plan.seed)
    if plan.adaptive_steps:
        ignore_pacing(monkeypatch, attacker)
    result = run_demo(plan, "turned", 1, references=False, quiet=True)
    assert result["honest_roots_equal"]
    verdict = verify(plan.out)
    assert verdict.ok
    assert result["byzantine_peers"] == [attacker]
    assert verdict.summaries["screening"].dropped[attacker] >= 2

    assert sum(each.weights.get(attacker) == 0 for each in verdict.rounds) >= 2

    program = [*warm_python(), "-m", "torchbft.cli.main"]
    command = [*program, "status", str(plan.out)]
    status = json.loads(subprocess.check_output([*command, "--json"]))
    assert status["screening"]["dropped"][attacker] >= 2
    assert "rounds screened" in subprocess.check_output(command, text=True)
    page = tmp_path / "report.html"
    subprocess.check_call([*program, "report", str(plan.out), "--out", str(page)])
    assert "rounds screened" in page.read_text()

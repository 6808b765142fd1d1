"""``torchbft demo`` end to end, with real processes and small runs."""

from __future__ import annotations

import json
import random
import subprocess
from contextlib import closing, nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from thinning import further
from torchbft.bench.baselines import assigned_samples
from torchbft.local.attackers import install_attack
from torchbft.local.outcome import final_loss
from torchbft.local.presets import train_references
from torchbft.local.swarm import SwarmPlan, create_local_run, run_swarm
from torchbft.report.run_view import load_run_view
from torchbft.verify.run import verify
from warm_python import warm_python

ROOT = Path(__file__).resolve().parents[2]
SECONDS = 240
"""Time limit of one run. It is about twenty times what an idle machine needs."""
FLIPS = 24

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("features")]


def demo(out: Path, *options: str) -> tuple[int, dict[str, Any]]:
    command = [
        *(*warm_python(), "-c", "import sys; from torchbft.cli.main import main; sys.exit(main())"),
        *("demo", "--no-references", "--json", "--out", str(out), *options),
    ]
    done = subprocess.run(command, capture_output=True, text=True, timeout=SECONDS, cwd=ROOT)
    assert done.stdout, done.stderr[-2000:]
    return done.returncode, json.loads(done.stdout)


@pytest.fixture(scope="module")
def equivocated(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, dict[str, Any]]:
    """A run of four peers of which one equivocates."""
    out = tmp_path_factory.mktemp("demo") / "run"
    code, result = demo(
        out, "--peers", "4", "--byzantine", "1", "--rounds", "6", "--attack", "equivocator"
    )
    assert code == 0, result
    return out, result


def test_a_minimal_demo_ends_with_one_model_and_a_verified_ledger(tmp_path: Path) -> None:
    options = ("--peers", "4", "--byzantine", "1", "--rounds", "2", "--inner-steps", "2")
    code, result = demo(tmp_path / "run", *options)
    assert code == 0, result
    assert (result["honest_finished"], result["rounds_counted"]) == (3, 2)
    assert result["honest_roots_equal"]
    assert result["ledger_verified"], result["problems"]
    assert result["root"][:16] in Path(result["report"]).read_text()


@pytest.mark.parametrize(
    ("baseline", "changes"),
    [
        ("unscreened", {}),
        pytest.param("unscreened", {"alpha": 0.5}, marks=pytest.mark.slow),
        pytest.param("undefended", {"rule": "mean", "trust_all": True}, marks=pytest.mark.slow),
        further("reference", {"rule": "mean", "trust_all": True}),
    ],
)
def test_a_baseline_equals_the_real_run_with_that_change(tmp_path, baseline, changes):
    plan = SwarmPlan(tmp_path / "run", peers=4, rounds=2, inner_steps=4)
    real = create_local_run(replace(plan, screening=False, **changes))
    attackers = () if baseline == "reference" else real.names[1:2]
    with (
        closing(install_attack(real, "sign_flip", attackers, None)) if attackers else nullcontext()
    ):
        run_swarm(real, real.without(attackers), seconds=SECONDS, quiet=True)
    loss = final_loss(load_run_view(plan.out), real.without(attackers))

    # The demo's own run differs in its settings, and its ledger assigns the samples.
    defended = create_local_run(replace(plan, out=tmp_path / "defended", alpha=real.plan.alpha))
    samples = assigned_samples(real.run, plan.out)

    def baseline_loss(assigned):
        with patch("torchbft.bench.baselines.assigned_samples", return_value=assigned):
            found = train_references(defended, "sign_flip", attackers, None)
        return getattr(found, f"{baseline}_loss")

    assert baseline_loss(samples) == loss
    assert real.shards or baseline_loss(()) != loss


@pytest.mark.slow
def test_honest_peers_end_with_one_model_and_the_equivocator_is_convicted(
    equivocated: tuple[Path, dict[str, Any]],
) -> None:
    _, result = equivocated
    assert result["honest_roots_equal"]
    assert result["ledger_verified"], result["problems"]
    assert not result["finalized_wrong"]
    assert result["named"] == result["convicted"] == result["liars"]
    assert result["accuracy"] > 80


@pytest.mark.slow
def test_a_sign_flipper_is_down_weighted_and_no_peer_is_proven_faulty(tmp_path: Path) -> None:
    options = ("--peers", "4", "--byzantine", "1", "--rounds", "6", "--attack", "sign_flip")
    code, result = demo(tmp_path / "run", *options)
    assert code == 0, result
    assert result["honest_roots_equal"]
    assert result["named"] == []
    assert result["down_weighted"] == result["liars"]
    assert result["accuracy"] > 80


@pytest.mark.slow
def test_a_withholder_is_suspected_but_not_proven_faulty(tmp_path: Path) -> None:
    options = ("--peers", "4", "--byzantine", "1", "--rounds", "4", "--attack", "withholder")
    code, result = demo(tmp_path / "run", *options)
    assert code == 0, result
    assert result["honest_roots_equal"]
    assert result["named"] == result["convicted"] == []
    assert result["suspected"] == result["liars"]


@pytest.mark.parametrize("attack", ["withholder", "nan", "double_voter"])
@pytest.mark.slow
def test_more_than_f_attackers_stop_progress_but_cause_no_safety_violation(
    attack: str, tmp_path: Path
) -> None:
    options = ("--peers", "4", "--byzantine", "2", "--rounds", "4", "--attack", attack)
    code, result = demo(tmp_path / "run", *options)
    assert code != 0
    assert not result["finalized_wrong"]
    halted_or_void = result["status"] != "finished" or result["rounds_counted"] == 0
    assert halted_or_void or len(result["convicted"]) >= 2
    assert set(result["named"]) <= set(result["liars"])


@pytest.mark.slow
def test_verify_locates_any_flipped_byte_in_a_log_or_payload(
    equivocated: tuple[Path, dict[str, Any]],
) -> None:
    out, _ = equivocated
    assert verify(out).ok
    files = [
        p for p in sorted(out.glob("peers/*/*.log")) if p.stem in ("blocks", "votes", "statements")
    ]
    files += [p for p in sorted(out.glob("peers/*/payloads/*/*")) if p.is_file()]
    rng = random.Random("flips")
    for path in rng.sample(files, min(FLIPS, len(files))):
        before = path.read_bytes()
        offset = rng.randrange(len(before))
        path.write_bytes(before[:offset] + bytes([before[offset] ^ 0x10]) + before[offset + 1 :])
        verdict = verify(out)
        path.write_bytes(before)
        assert not verdict.ok, f"{path} at {offset}"
        assert any(str(path) in problem.where for problem in verdict.problems), (path, offset)


@pytest.mark.slow
def test_killed_peers_return_with_the_same_root_and_sign_nothing_twice() -> None:
    command = [*warm_python(), "benchmarks/kill.py", "--kills", "4", "--peers", "4"]
    command += ["--rounds", "15", "--json"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=SECONDS, cwd=ROOT)
    result = json.loads(done.stdout)
    assert done.returncode == 0, result
    assert result["kills"] >= 1
    assert result["roots_equal"]
    assert result["signed_twice"] == []

"""Reinforcement learning in real processes."""

import json
import os
import signal
import subprocess
from pathlib import Path

import pytest
from msgspec.structs import replace

import tiny_models
from torchbft.local import swarm as local_runs
from torchbft.local.demo import format_summary, run_demo
from torchbft.local.swarm import SwarmPlan
from torchbft.primitives.runspec import Timing, load_run
from torchbft.pytorch.links.ipc import ProcessLink
from torchbft.verify.run import verify
from warm_python import warm_python

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.xdist_group("features")]

EXAMPLE = Path(__file__).parents[2] / "examples" / "rl_lora.py"


@pytest.fixture
def patient_members(monkeypatch):
    """No round may time out while a member restarts, or the machine is busy."""
    plain, timing = local_runs._run_spec, Timing(commit_floor=120.0, root_floor=120.0)
    monkeypatch.setattr(local_runs, "_run_spec", lambda *args: replace(plain(*args), timing=timing))
    handler = signal.getsignal(signal.SIGTERM)
    yield
    signal.signal(signal.SIGTERM, handler)


@pytest.mark.usefixtures("patient_members")
def test_a_staked_run_learns_suspends_a_cheater_and_survives_a_crash(tmp_path, monkeypatch):
    next_round = ProcessLink.next_round

    def crashing(link):
        start = next_round(link)
        if getattr(start, "round", 0) == 2 and not (marker := tmp_path / "crashed").exists():
            marker.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        return start

    monkeypatch.setattr(ProcessLink, "next_round", crashing)
    sizes = {"peers": 6, "workers": 2, "rounds": 6, "inner_steps": 4, "batch_size": 8}
    plan = SwarmPlan(tmp_path / "run", task="rl", codec="int8", stake=True, **sizes)
    result = run_demo(plan, "wrong_model", 1, references=False, quiet=True)
    assert (tmp_path / "crashed").exists()
    assert (result["honest_roots_equal"], result["ledger_verified"]) == (True, True)
    assert result["reward"] > result["reward_before"] + 0.1
    assert verify(plan.out).summaries["screening"].screened > 0
    assert result["suspended"] == result["byzantine_peers"]
    assert 1 <= result["max_staleness_seen"] <= result["max_staleness"]
    workers = {m.name for m in load_run(plan.out / "run.toml").members if m.is_behind_nat}
    (cheater,), (honest,) = result["byzantine_peers"], workers - {*result["byzantine_peers"]}
    assert result["rollouts"][cheater]["reason"] == "wrong-tokens"
    assert result["accounts"][honest]["earned"] > result["accounts"][cheater]["earned"] == 0
    assert "wrong-tokens" in format_summary(result)
    report = Path(result["report"]).read_text()
    assert all(f"<title>{what} per round</title>" in report for what in ("Reward", "Staleness"))


def test_the_lora_example_trains_a_hugging_face_model_for_two_rounds(tmp_path):
    pytest.importorskip("peft")
    options = ["--peers=2", "--workers=1", "--rounds=2", "--inner-steps=1", "--max-staleness=0"]
    command = [*warm_python(), "-m", "torchbft.cli.main", "up", "--task", f"{EXAMPLE}:Sums"]
    done = subprocess.run(
        [*command, *options, "--json", "--out", tmp_path / "run"],
        env=os.environ | {"RL_MODEL": str(tiny_models.save("Llama", tmp_path / "model"))},
        capture_output=True,
        text=True,
        timeout=600,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    result = json.loads(done.stdout)
    assert (result["rounds_counted"], result["honest_roots_equal"]) == (2, True)
    assert (result["suspended"], result["max_staleness_seen"]) == ([], 0)
    assert sum(member["passed"] for member in result["rollouts"].values()) == 2
    assert result["payload_bytes"] < (tmp_path / "model" / "model.safetensors").stat().st_size / 2

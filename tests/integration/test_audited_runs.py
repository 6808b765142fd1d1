"""Runs with audits in real processes."""

import os
import signal

import pytest
from msgspec.structs import replace

from torchbft.cli.main import main
from torchbft.local import swarm as local_runs
from torchbft.local.demo import run_demo
from torchbft.local.swarm import SwarmPlan
from torchbft.primitives.runspec import Audit, Timing
from torchbft.pytorch.links.ipc import ProcessLink
from torchbft.verify.run import verify, verify_ledger

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.xdist_group("features")]


@pytest.fixture(autouse=True)
def patient_members(monkeypatch):
    """No round may time out while a member restarts, or the machine is busy."""
    plain, timing = local_runs._run_spec, Timing(commit_floor=120.0, root_floor=120.0)
    monkeypatch.setattr(local_runs, "_run_spec", lambda *args: replace(plain(*args), timing=timing))
    handler = signal.getsignal(signal.SIGTERM)
    yield
    signal.signal(signal.SIGTERM, handler)


def test_a_compressed_run_suspends_a_cheater_and_survives_a_crash(tmp_path, monkeypatch):
    next_round = ProcessLink.next_round

    def crashing(link):
        start = next_round(link)
        if getattr(start, "round", 0) == 2 and not (marker := tmp_path / "crashed").exists():
            marker.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        return start

    monkeypatch.setattr(ProcessLink, "next_round", crashing)
    audit = Audit(rate=0.25, probation=2, timeout=120.0)
    plan = SwarmPlan(tmp_path / "run", peers=4, rounds=5, inner_steps=4, codec="mask", audit=audit)
    result = run_demo(plan, "skip_steps", 1, references=False, quiet=True)
    assert (tmp_path / "crashed").exists()
    assert (result["honest_roots_equal"], result["ledger_verified"]) == (True, True)
    assert result["suspended"] == result["byzantine_peers"]
    assert result["convicted"] == result["flagged_auditors"] == []
    assert result["audit_overhead"] > 0
    assert verify(plan.out).summaries["screening"].screened > 0
    assert result["audits"].opened_bytes > 0
    honest = [m for m in result["audits"].members if m.name not in result["byzantine_peers"]]
    assert all(member.passed >= 3 for member in honest)
    page = (plan.out / "report.html").read_text()
    assert "detection probability" in page
    (exposure,) = verify(plan.out).audits.exposures
    assert ([exposure.member], exposure.rounds[0]) == (result["byzantine_peers"], 0)
    assert exposure.clean_model.endswith("start.safetensors")
    assert exposure.describe() in page


def test_an_exact_run_on_cometbft_convicts_with_evidence(tmp_path):
    audit = Audit(rate=0.25, exact=True, probation=1, timeout=120.0)
    plan = SwarmPlan(
        tmp_path / "run", peers=4, rounds=6, inner_steps=3, kind="cometbft", audit=audit
    )
    result = run_demo(plan, "label_flip", 1, references=False, quiet=True)
    assert (result["honest_roots_equal"], result["ledger_verified"]) == (True, True)
    assert result["convicted"] == result["named"] == result["byzantine_peers"]
    assert "torchbft verify-evidence" in (plan.out / "report.html").read_text()
    (evidence,) = result["evidence_files"]
    assert main(["verify-evidence", evidence]) == 0
    assert len({path.read_bytes() for path in plan.out.glob("peers/*/evidence/*")}) == 1
    (audit,) = (a for a in verify_ledger(plan.out).audits.audits if a.outcome == "convicted")
    assert (audit.disputed, len(audit.failed_by) >= 2) == ("step 1", True)

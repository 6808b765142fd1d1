"""Fault injection into real processes: a frozen node, a mass kill, a full disk, and Ctrl-C."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from checks import wait_until
from warm_python import warm_python

ROOT = Path(__file__).resolve().parents[2]
SECONDS = 300.0
"""Time limit of one scenario. It is about twenty times what an idle machine needs."""

pytestmark = [pytest.mark.slow, pytest.mark.integration, pytest.mark.xdist_group("swarms")]


def run_scenario(name: str, out: Path) -> dict[str, Any]:
    command = [*warm_python(), str(ROOT / "tests/integration/fault_scenarios.py"), name, str(out)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=SECONDS, cwd=ROOT)
    assert done.returncode == 0, done.stderr[-3000:]
    return dict(json.loads(done.stdout))


def is_consistent(result: dict[str, Any]) -> bool:
    """Return whether the peers finished with one root, and the ledger verifies."""
    assert result["problems"] == []
    assert result["convicted"] == []
    return result["status"] == "finished" and len(result["roots"]) == 1 and result["verified"]


def test_rounds_continue_while_a_node_is_frozen_and_it_catches_up(
    tmp_path: Path,
) -> None:
    result = run_scenario("freeze", tmp_path / "run")
    assert is_consistent(result), result
    assert result["thawed"] >= result["frozen"] + 3, "no round ended while one node was frozen"
    assert result["own_rounds_while_frozen"] <= result["frozen"] + 1
    assert len(result["finished"]) == 4


def test_the_run_resumes_after_all_processes_are_killed(tmp_path: Path) -> None:
    result = run_scenario("kill_all", tmp_path / "run")
    assert is_consistent(result), result
    assert result["killed"] == 2
    assert all(restarts >= 2 for restarts in result["restarts"])
    assert len(result["finished"]) == 4


def test_a_full_disk_stops_only_that_peer_with_a_clear_error(tmp_path: Path) -> None:
    result = run_scenario("fill_disk", tmp_path / "run")
    assert result["verified"], result["problems"]
    assert len(result["finished"]) == 3
    assert len(result["roots"]) == 1
    errors = {line for line in result["log"].splitlines() if " ERROR " in line}
    assert errors, result["log"]
    for error in errors:
        assert error.endswith("[disk-error]")
        assert "File too large" in error
        assert "/peers/peer-3/" in error
    assert "Traceback" not in result["log"]


def test_ctrl_c_stops_a_local_run_and_leaves_no_process(tmp_path: Path) -> None:
    out = tmp_path / "run"
    script = "import sys; from torchbft.cli.main import main; sys.exit(main())"
    options = ("up", "--peers", "4", "--rounds", "400", "--out", str(out), "--json")
    process = subprocess.Popen(
        [sys.executable, "-c", script, *options],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        start_new_session=True,
        cwd=ROOT,
    )
    try:
        traces = [out / "peers" / f"peer-{number}" / "trace.jsonl" for number in range(1, 5)]
        wait_until(
            lambda: all(t.exists() and b'"type":"round"' in t.read_bytes() for t in traces),
            "no round ended",
        )
        process.send_signal(signal.SIGINT)
        stdout, stderr = process.communicate(timeout=SECONDS)
    finally:
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()
    result = json.loads(stdout)
    assert process.returncode == 3, stderr[-2000:]  # the run did not finish
    assert result["ledger_verified"], result["problems"]
    with pytest.raises(ProcessLookupError):
        os.killpg(process.pid, 0)

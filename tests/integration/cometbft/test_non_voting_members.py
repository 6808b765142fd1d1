"""Members without a vote contribute and reach the same model, under both engines."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import pytest
from comet_swarm import needs_cometbft

from thinning import further
from torchbft.cometbft.protocol.messages import decode_record
from torchbft.cometbft.sync.block_follower import CHAIN_LOG
from torchbft.primitives.runspec import load_run
from torchbft.report.run_view import load_run_view
from torchbft.storage.wal import read_log
from warm_python import warm_python

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.xdist_group("swarms")]

SECONDS = 240
"""Timeout in seconds. An idle machine needs about fifteen."""
ROUNDS = 3
PROGRAM = "import sys; from torchbft.cli.main import main; sys.exit(main())"


@pytest.mark.parametrize(
    "ledger", [further("embedded"), pytest.param("cometbft", marks=needs_cometbft)]
)
def test_a_non_voting_member_contributes_and_reaches_the_same_model(
    tmp_path: Path, ledger: str
) -> None:
    out = tmp_path / "run"
    options = ["--peers", 5, "--voters", 4, "--rounds", ROUNDS, "--inner-steps", 3]
    command = [*warm_python(), "-c", PROGRAM, "up", *options, "--ledger", ledger, "--out", out]
    done = subprocess.run(
        [*map(str, command), "--json"], capture_output=True, text=True, timeout=SECONDS
    )
    assert done.returncode == 0, done.stderr[-2000:]
    result = json.loads(done.stdout)
    assert result["engine"] == ledger
    assert result["honest_finished"] == 5
    assert result["honest_roots_equal"]
    assert result["ledger_verified"], result["problems"]

    run = load_run(out / "run.toml")
    assert [member.name for member in run.members if not member.validator] == ["peer-5"]
    counted = [ended.accepted for ended in load_run_view(out).rounds()]
    assert len(counted) == ROUNDS
    assert any("peer-5" in accepted for accepted in counted)
    if ledger == "cometbft":
        *_, newest = read_log(out / "peers" / "peer-5" / CHAIN_LOG)
        voters = {bytes.fromhex(member.voting) for member in run.members[:4]}
        assert {validator.public for validator in decode_record(newest).validators} == voters

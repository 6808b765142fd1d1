"""Four real nodes and training scripts: abstentions, a void round, and a stop by vote."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from msgspec.structs import replace

from thinning import further
from torchbft.cli.main import main
from torchbft.cli.status import status_data
from torchbft.local.swarm import SwarmPlan, create_local_run
from torchbft.primitives.runspec import Task, Timing, dump_run
from torchbft.report.run_view import load_run_view
from torchbft.verify.run import verify
from warm_python import warm_python

sys.path.insert(0, str(Path(__file__).parent / "cometbft"))

from comet_swarm import needs_cometbft

SCRIPT = Path(__file__).with_name("stopping_member.py")
SECONDS = 300.0
PATIENT = Timing(commit_floor=60.0, open_floor=60.0, attest_floor=60.0)
"""No member may miss a round because the machine is busy."""

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.xdist_group("features")]


def run_four_scripts(out: Path, engine: str) -> list[dict]:
    """Run the script at four members, and return each one's result."""
    local = create_local_run(SwarmPlan(out=out, peers=4, rounds=400, inner_steps=2, kind=engine))
    run = replace(local.run, timing=PATIENT, task=Task(), signatures=())
    for name, keys in local.keys.items():
        run = run.signed(name, keys.identity)
    run_file = out / "run.toml"
    run_file.write_text(dump_run(run))
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    members = [
        subprocess.Popen([*warm_python(), SCRIPT, run_file, n], **pipes) for n in local.names
    ]
    try:
        printed = [member.communicate(timeout=SECONDS) for member in members]
    finally:
        for name, member in zip(local.names, members, strict=True):
            member.kill()
            main(["leave", str(run_file), "--name", name])
    assert [member.returncode for member in members] == [0] * 4, printed
    return [json.loads(stdout) for stdout, _ in printed]


@pytest.mark.parametrize(
    "engine", [further("embedded"), pytest.param("cometbft", marks=needs_cometbft)]
)
def test_members_abstain_and_then_stop_the_run_by_vote(tmp_path: Path, engine: str) -> None:
    out = tmp_path / "run"
    results = run_four_scripts(out, engine)
    result_root = results[1]["roots"]["3"]
    assert [r["end"] for r in results] == [["finished", "stopped early by vote", result_root]] * 4
    view, verdict = load_run_view(out), verify(out)
    assert verdict.ok, verdict.problems
    assert [one.void for one in verdict.rounds] == [False, False, True, False, False]
    assert [view.matrix()["peer-3"][number].outcome for number in (1, 2)] == ["abstained"] * 2
    assert verdict.summaries["screening"].tried, "the last model has a trial"
    assert not verdict.summaries["screening"].lacks_final_trial
    status = status_data(view, 0.0)
    assert (status["rounds"], status["rounds_void"], status["unverified_reports"]) == (4, 1, [])

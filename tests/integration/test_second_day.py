"""Real nodes share metrics, keep their best round, stop by vote and continue in a new run."""

import json
import subprocess
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
from msgspec.structs import replace

from checks import wait_until
from dashboard_page import dashboard_page, needs_chromium
from torchbft.cli.main import main
from torchbft.local.swarm import SwarmPlan, create_local_run
from torchbft.primitives.runspec import Audit, Task, Timing, dump_run, load_run
from torchbft.report.run_view import load_run_view
from torchbft.storage.checkpoints import stored_rounds
from torchbft.verify.run import verify
from warm_python import warm_python

SCRIPT = Path(__file__).with_name("site_member.py")
COMMAND = ["-m", "torchbft.cli.main"]
SECONDS = 300.0
PATIENT = Timing(commit_floor=60.0, open_floor=60.0, attest_floor=60.0)

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.xdist_group("second-day")]


def create(plan, **changes):
    local = create_local_run(plan)
    run = replace(local.run, timing=PATIENT, signatures=(), **changes)
    for name, keys in local.keys.items():
        run = run.signed(name, keys.identity)
    (plan.out / "run.toml").write_text(dump_run(run))
    return plan.out / "run.toml", local.names


@contextmanager
def running(run_file, commands, code=0):
    """Start Python for each member. Yield a list that then gets what each has printed."""
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    members = [subprocess.Popen([*warm_python(), *words], **pipes) for words in commands.values()]
    outputs = []
    try:
        yield outputs
        printed = [member.communicate(timeout=SECONDS) for member in members]
    finally:
        for name, member in zip(commands, members, strict=True):
            member.kill()
            main(["leave", str(run_file), "--name", name])
    assert [member.returncode for member in members] == [code] * len(members), printed
    outputs += [json.loads(stdout) for stdout, _ in printed]


def run_all(run_file, commands):
    with running(run_file, commands) as outputs:
        return outputs


def continue_all(run_file, names, *options):
    base = [*COMMAND, "continue", run_file, "--yes", "--json", "--name"]
    commands = {name: [*base, name, "--from", names[0]] for name in names}
    return run_all(run_file, commands | {names[0]: [*base, names[0], *options]})


@pytest.fixture(scope="module")
def first_day(tmp_path_factory):
    out = tmp_path_factory.mktemp("sites") / "run"
    weights = {"peer-1": 1000, "peer-2": 10}
    plan = SwarmPlan(
        out=out, peers=4, rounds=6, inner_steps=2, share_metrics=True, screening=False,
        member_weights=weights, local=("2.bias",),
    )  # fmt: skip
    run_file, names = create(plan, task=Task())
    scripts = {name: [SCRIPT, run_file, name] for name in names}
    return run_file, scripts, run_all(run_file, scripts)


def test_every_site_sees_the_final_metrics_and_keeps_the_same_best_round(first_day):
    run_file, scripts, results = first_day
    assert [(x["sites"], x["score"]) for x in results] == [([*scripts], 0.5)] * 4
    for name in scripts:
        assert stored_rounds(run_file.parent / "peers" / name / "checkpoints") == [1, 2, 4, 5, 6]
    verdict = verify(run_file.parent)
    assert (verdict.ok, verdict.checked["signed metrics"]) == (True, 4 * 4 * 6), verdict.problems


def test_an_altered_metric_fails_verification(first_day):
    path = first_day[0].parent / "peers" / "peer-1" / "metrics.jsonl"
    text = path.read_text()
    path.write_text(text.replace("0.9", "0.8", 1))
    problems = verify(first_day[0].parent).problems
    path.write_text(text)
    assert [problem.where for problem in problems] == [str(path)]


@needs_chromium
def test_the_dashboard_shows_the_sites_and_their_names_as_text(first_day):
    from playwright.sync_api import expect

    with dashboard_page(first_day[0].parent) as page:
        panel = page.locator("[data-panel=metrics]")
        expect(panel.locator("tbody tr")).to_have_count(5)
        expect(panel.locator("thead")).to_contain_text("<b>peer-4")
        expect(panel.locator("svg.chart").first).to_be_visible()


def test_the_members_continue_from_the_best_round_with_their_local_tensors(first_day):
    run_file, scripts, before = first_day
    best = ("--best", "--metric", "max:score")
    agreed = continue_all(run_file, [*scripts], *best, "--rounds", "1")
    assert {(x["parent"]["round"], len(x["signed_by"])) for x in agreed} == {(1, 4)}
    for old, new in zip(before, run_all(run_file, scripts), strict=True):
        assert new["start"] == old["sums"][1]
    verdict = verify(run_file.parent)
    assert (verdict.ok, verdict.checked["links to a parent run"]) == (True, 1), verdict.problems
    assert verify(Path(agreed[0]["parent_directory"])).ok


def test_an_audited_task_is_stopped_and_continued_with_a_rotated_key(tmp_path):
    plan = SwarmPlan(out=tmp_path / "run", peers=2, rounds=10_000, inner_steps=2, audit=Audit(1.0))
    run_file, names = create(plan)
    joins = {name: [*COMMAND, "join", run_file, "--json", "--name", name] for name in names}
    rotate = ["members", str(run_file), "rotate"]
    assert main([*rotate, "peer-1", "--name", "peer-1"]) == 0
    assert main([*rotate, str(plan.out / "peer-1.key.toml"), "--name", "peer-2"]) == 0
    with running(run_file, joins) as ends:
        wait_until(lambda: load_run_view(plan.out).last_round >= 3)
        assert main(["continue", str(run_file), "--rounds", "2", "--name", "peer-1"]) == 4
        assert [main(["stop", str(run_file), "--name", name]) for name in names] == [0, 0]
    assert {(end["status"], end["reason"]) for end in ends} == {
        ("finished", "stopped early by vote")
    }

    parent = load_run(run_file)
    continue_all(run_file, names, "--rounds", "3")
    assert load_run(run_file).member("peer-1").voting != parent.member("peer-1").voting
    assert {end["status"] for end in run_all(run_file, joins)} == {"finished"}
    verdict = verify(plan.out)
    assert (verdict.ok, verdict.summaries["parent"].unchecked) == (True, ""), verdict.problems
    outcomes = {audit.outcome for audit in verdict.audits.audits}
    assert "passed" in outcomes
    assert outcomes <= {"passed", "open"}


def test_a_continued_run_that_is_stopped_in_its_first_round_can_be_replaced(tmp_path, capsys):
    plan = SwarmPlan(out=tmp_path / "run", peers=2, rounds=1, inner_steps=2)
    run_file, names = create(plan)
    joins = {name: [*COMMAND, "join", run_file, "--json", "--name", name] for name in names}
    run_all(run_file, joins)
    endless = ("--set", "training.inner_steps=100000", "--set", "training.batch_size=1")
    stopped, _ = continue_all(run_file, names, *endless)

    def all_report(**wanted):
        with suppress(FileNotFoundError):
            files = (plan.out / "peers" / name / "status.json" for name in names)
            return all(wanted.items() <= json.loads(file.read_text()).items() for file in files)
        return False

    with running(run_file, joins, code=3):
        wait_until(lambda: all_report(phase="commit"))
        assert [main(["stop", str(run_file), "--name", name]) for name in names] == [0, 0]
        wait_until(lambda: all_report(phase="halted", late=[]))

    equal, _ = continue_all(run_file, names, *endless)
    assert equal["run_id"] != stopped["run_id"]
    assert main(["export", str(plan.out)]) == 2
    assert "not-started" in capsys.readouterr().err
    corrected, _ = continue_all(run_file, names, "--rounds", "1")
    assert corrected["parent"] == stopped["parent"]
    assert {end["status"] for end in run_all(run_file, joins)} == {"finished"}
    verdict = verify(plan.out)
    assert (verdict.ok, verdict.checked["links to a parent run"]) == (True, 1), verdict.problems

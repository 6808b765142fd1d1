"""The systemd unit and the Dockerfile. No service manager or container engine runs here."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from contextlib import chdir, suppress
from pathlib import Path
from unittest.mock import Mock

import psutil
import pytest

from torchbft.cli.main import main
from torchbft.cli.output import ExitCode
from torchbft.cometbft.binary import COMETBFT_VERSION
from torchbft.errors import UnfinishedError
from torchbft.net.ports import free_ports
from torchbft.primitives.runspec import load_run
from torchbft.report.run_view import load_run_view
from torchbft.storage.lock import lock_holder
from torchbft.verify.run import verify

ROOT = Path(__file__).resolve().parents[2]
UNIT = (ROOT / "deploy" / "torchbft@.service").read_text().replace("/opt/torchbft", sys.prefix)
SERVER_UNIT = (ROOT / "deploy" / "torchbft-serve@.service").read_text()
SERVER_UNIT = SERVER_UNIT.replace("/opt/torchbft", sys.prefix)
SETTINGS = dict(re.findall(r"(?m)^(\w+)=(.*)$", UNIT))
COMMAND = SETTINGS["ExecStart"].removesuffix("$JOIN_OPTIONS").split()
DOCKERFILE = (ROOT / "Dockerfile").read_text()
ROUNDS, SECONDS = 16, 240


def test_the_image_runs_the_units_command_with_the_pinned_cometbft():
    (command,) = re.findall(r"(?m)^CMD (.*)$", DOCKERFILE)
    assert json.loads(command) == ["torchbft", *COMMAND[1:]]
    assert f"cometbft@{COMETBFT_VERSION}\n" in DOCKERFILE


def test_an_interrupted_start_is_not_a_failure_of_the_unit():
    assert SETTINGS["SuccessExitStatus"] == f"{ExitCode.INTERRUPTED:d}"


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="needs systemd, as in .ci/run")
@pytest.mark.parametrize(("key", "is_valid"), [("RestartSec=", True), ("RestartSeconds=", False)])
@pytest.mark.parametrize("unit", [UNIT, SERVER_UNIT], ids=["member", "server"])
def test_systemd_accepts_the_unit(tmp_path, unit, key, is_valid):
    path = tmp_path / "torchbft@trial.service"
    path.write_text(unit.replace("RestartSec=", key))
    done = subprocess.run(["systemd-analyze", "verify", path], capture_output=True, text=True)
    assert (done.returncode == 0 and path.name not in done.stderr) == is_valid, done.stderr


@pytest.mark.slow
@pytest.mark.integration
@pytest.mark.xdist_group("features")
def test_a_member_resumes_after_either_stop_and_outlives_its_node(tmp_path):
    def start_and_train():
        before, end = load_run_view(tmp_path).last_round, time.monotonic() + SECONDS
        member = psutil.Popen(COMMAND, cwd=tmp_path, stdin=subprocess.DEVNULL)
        while load_run_view(tmp_path).last_round < before + 2:
            assert member.poll() is None
            assert time.monotonic() < end
            time.sleep(0.05)
        return member, member.children(recursive=True)

    def stop(processes, number):
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                process.send_signal(number)
        assert psutil.wait_procs(processes, SECONDS)[1] == []

    options = (
        f"--name a --port {free_ports(1)[0]} --task digits --rounds {ROUNDS} --inner-steps 100"
    )
    with chdir(tmp_path):
        assert main(["init", *options.split()]) == 0
    try:
        member, children = start_and_train()
        stop([member, *children], signal.SIGTERM)  # systemd signals the whole control group
        member, children = start_and_train()
        stop([member], signal.SIGINT)  # a container ends with its first process
        stop(children, signal.SIGKILL)
        member, _ = start_and_train()
        assert member.wait(SECONDS) == 0
        assert lock_holder(tmp_path / "peers" / "a") is None
    finally:
        main(["leave", str(tmp_path / "run.toml")])
    verdict = verify(tmp_path)
    assert verdict.ok, verdict.problems
    assert sum(bool(each.root) for each in verdict.rounds) == ROUNDS


def test_kubernetes_gives_up_only_on_exit_codes_that_a_restart_cannot_fix():
    import yaml

    documents = yaml.safe_load_all((ROOT / "deploy" / "member.kubernetes.yaml").read_text())
    (job,) = (each["spec"] for each in documents if each["kind"] == "Job")
    (rule,) = (
        x["onExitCodes"] for x in job["podFailurePolicy"]["rules"] if x["action"] == "FailJob"
    )
    assert rule["values"] == [ExitCode.USAGE, ExitCode.HALTED]
    guide = (ROOT / "docs/guides/sites.md").read_text().partition("## Your own script")[2]
    ending = guide.partition("```python")[2].partition("```")[0]

    def exit_code(train):
        with pytest.raises(SystemExit) as caught:
            exec(ending, {"train": train, "sys": sys})
        return caught.value.code

    def exit_code_after(code):
        return exit_code(Mock(side_effect=UnfinishedError("ended", code=code)))

    assert SETTINGS["RestartPreventExitStatus"].split() == [f"{code}" for code in rule["values"]]
    assert exit_code(lambda: load_run(ROOT / "absent.toml")) in rule["values"]
    for code in ("halted", "voted-out", "too-few-epochs"):
        assert exit_code_after(code) in rule["values"]
    for code in ("node-exited", "disk-error", "rank-lost"):
        assert exit_code_after(code) not in (0, ExitCode.INTERRUPTED, *rule["values"])
    pod = job["template"]["spec"]
    assert rule["containerName"] in [container["name"] for container in pod["containers"]]
    assert pod["restartPolicy"] == "Never"


@pytest.mark.parametrize(("is_stopped", "code"), [(True, 143), (False, 4)])
def test_the_pods_shell_passes_on_sigterm_and_the_scripts_exit_code(tmp_path, is_stopped, code):
    import yaml

    job = yaml.safe_load((ROOT / "deploy" / "member.kubernetes.yaml").read_text())
    (container,) = job["spec"]["template"]["spec"]["containers"]
    programs = {
        "python": "trap 'echo handled; exit 0' TERM; echo started\n"
        + ("while :; do sleep 0.05; done" if is_stopped else "exit 4"),
        "torchbft": 'echo "$1"',
    }
    for name, text in programs.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    environment = {"PATH": f"{tmp_path}:{os.defpath}"}
    shell = subprocess.Popen(container["command"], env=environment, stdout=subprocess.PIPE)
    assert shell.stdout.readline() == b"started\n"
    if is_stopped:
        shell.terminate()
    printed = shell.communicate(timeout=SECONDS)[0].split()
    assert (printed, shell.returncode) == ([b"handled", b"leave"] if is_stopped else [], code)

"""The framework integrations with real nodes, and as DDP jobs."""

from __future__ import annotations

import json
import re
import subprocess
from contextlib import ExitStack
from pathlib import Path
from subprocess import PIPE
from typing import Any

import pytest
from ranks import SECONDS, Ranks

from torchbft.cli.main import main
from torchbft.net.ports import free_ports
from warm_python import WITH_FRAMEWORKS, warm_python

SCRIPT = Path(__file__).with_name("framework_member.py")
EXAMPLE = Path(__file__).parents[2] / "examples" / "accelerate_loop.py"
FRAMEWORKS = ("plain", "with_trainer", "with_lightning", "with_accelerate")

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.xdist_group("swarms")]


def results(output: str) -> list[dict[str, Any]]:
    return [json.loads(line) for line in re.findall(r"^RESULT (.*)$", output, re.MULTILINE)]


def cli(*words: object) -> None:
    assert main([str(word) for word in words]) == 0


def test_members_on_four_frameworks_train_one_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    names, ports = ["m0", "m1", "m2", "m3"], free_ports(4)
    shape = ("--rounds", 3, "--inner-steps", 2, "--batch-size", 4, "--samples", 20)
    cli("init", "--name", "m0", "--port", ports[0], *shape)
    for name, port in zip(names[1:], ports[1:], strict=True):
        cli("init", "--name", name, "--port", port)
        cli("request", "--name", name)
    cli("admit", "run.toml", *(f"{name}.request.toml" for name in names[1:]), "--name", "m0")
    for name in names[1:]:
        cli("admit", "--name", name)
    with ExitStack() as stack:
        processes = []
        for framework, name in zip(FRAMEWORKS, names, strict=True):
            command = [*warm_python(WITH_FRAMEWORKS), SCRIPT, framework, "run.toml", name]
            processes.append(subprocess.Popen(command, stdin=PIPE, stdout=PIPE, text=True))
            stack.callback(main, ["leave", "--name", name])
            stack.callback(processes[-1].kill)
        assert [process.stdout.readline() for process in processes] == ["ready\n"] * 4
        for process in processes:
            process.stdin.close()
            process.stdin = None
        found = [each for p in processes for each in results(p.communicate(timeout=SECONDS)[0])]
    assert [(each["status"], each["agreed"]) for each in found] == [("finished", True)] * 4
    assert len({each["root"] for each in found}) == 1
    assert sum(len(each["exchanges"]) for each in found) >= 3 * 3, "a round needs three members"
    cli("verify", ".")
    cli("export", ".")
    assert (tmp_path / "export" / "config.json").exists()
    # Lightning's module holds the same tensors, but its config is not the signed one.
    assert main(["export", ".", "--name", "m2", "--out", "wrapped"]) == 2
    assert "[config-unsigned]" in capsys.readouterr().err


@pytest.mark.parametrize("framework", ["with_trainer", "with_lightning"])
def test_a_ddp_job_trains_like_one_process(ranks: Ranks, framework: str) -> None:
    found = results(ranks.printed(2, SCRIPT, framework))
    assert [each["exchanges"] for each in found] == [[2, 4, 6]] * 4
    assert all(each["distance"] < 1e-5 for each in found)


def test_the_accelerate_example_runs_on_two_processes(ranks: Ranks, tmp_path: Path) -> None:
    script = tmp_path / "on_cpu.py"
    script.write_text(
        "import os, runpy\n"
        "os.environ['ACCELERATE_USE_CPU'] = 'true'\n"
        f"runpy.run_path({str(EXAMPLE)!r}, run_name='__main__')\n"
    )
    found = re.search(r"finished; accuracy (\S+);", ranks.printed(2, script))
    assert found
    assert float(found[1]) > 0.9

"""The commands of the multi-machine tutorial, with loopback addresses in place of the machines."""

import os
import re
import shlex
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import chdir, suppress
from pathlib import Path

import pytest

from dashboard_page import dashboard_page, needs_chromium
from torchbft.cli.main import main
from torchbft.net.ports import free_ports
from torchbft.primitives.runspec import load_run
from torchbft.storage.checkpoints import checkpoint_name
from torchbft.storage.lock import lock_holder
from torchbft.verify.run import verify
from warm_python import warm_python

pytestmark = [pytest.mark.slow, pytest.mark.integration, pytest.mark.xdist_group("features")]

PAGE = Path(__file__).resolve().parents[2] / "docs" / "tutorials" / "multi-machine.md"
FOUNDER, GUESTS, NEWCOMER = "clinic-a", ("bank-b", "lab-c", "shop-d"), "farm-e"
ROUNDS, PAUSE_AFTER = 14, 5
SECONDS = 240.0
TASK = """
import time
from pathlib import Path

import torch
import torchbft


class Digits(torchbft.Task):
    def __init__(self):
        x = torch.randn(256, 8, generator=torch.Generator().manual_seed(0))
        self.train_set = torch.utils.data.TensorDataset(x, (x[:, 0] > 0).long())

    def build_model(self):
        return torch.nn.Linear(8, 2)

    def build_optimizer(self, model):
        return torch.optim.SGD(model.parameters(), lr=0.1)

    def loss(self, model, batch, rng):
        for path in Path().glob("peers/*/trace.jsonl"):  # the test decides when the run goes on
            while path.read_text().count('"type":"round"') >= int(Path("../limit").read_text()):
                time.sleep(0.2)
        return torch.nn.functional.cross_entropy(model(batch[0]), batch[1])

    def evaluate(self, model):
        x, y = self.train_set.tensors
        return float(torch.nn.functional.cross_entropy(model(x), y)), None
"""


class Machines:
    """One directory per member, which starts with nothing but ``task.py``."""

    def __init__(self, root: Path) -> None:
        self.root, self.processes = root, {}
        for name in (FOUNDER, *GUESTS, NEWCOMER, "thief"):
            (root / name).mkdir()
            (root / name / "task.py").write_text(TASK)
        self.allow_rounds(PAUSE_AFTER)

    def allow_rounds(self, count: int) -> None:
        (self.root / "next").write_text(str(count))
        (self.root / "next").replace(self.root / "limit")

    def commands(self, block: str, token: str = "", address: str = "") -> list[list[str]]:
        (text,) = re.findall(rf"<!-- test: {block} -->\n```\w+\n(.*?)```", PAGE.read_text(), re.S)
        address = address or "--host 127.0.0.1 --port {} --ledger-port {}".format(*free_ports(2))
        text = re.sub(r"--host \S+ --port 7700", address, text).replace("TOKEN", token)
        return [shlex.split(line, comments=True)[1:] for line in text.splitlines()]

    def run(self, name: str, *commands: list[str]) -> int:
        with chdir(self.root / name):
            return max(main(words) for words in commands)

    def start(self, name: str, words: list[str]) -> None:
        with (self.root / f"{name}.out").open("w") as out:
            self.processes[name] = process = subprocess.Popen(
                [*warm_python(), "-m", "torchbft.cli.main", *words],
                cwd=self.root / name, stdin=subprocess.PIPE, stdout=out, stderr=out, text=True,
            )  # fmt: skip
        process.stdin.write("y\n")
        process.stdin.close()

    def output(self, name: str) -> str:
        return (self.root / f"{name}.out").read_text()

    def wait_until(self, condition: Callable[[], object]) -> None:
        end = time.monotonic() + SECONDS
        while not condition():
            has_failed = any(process.poll() for process in self.processes.values())
            outputs = "\n".join(map(self.output, self.processes))
            assert not has_failed, outputs
            assert time.monotonic() < end, outputs
            time.sleep(0.3)

    def close(self) -> None:
        for name, process in self.processes.items():
            process.kill()
            process.wait()
            if (pid := lock_holder(self.root / name / "peers" / name)) is not None:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    machines = Machines(tmp_path)
    yield machines
    machines.close()


@needs_chromium
def test_the_tutorial_starts_four_members_and_adds_a_fifth_behind_nat(
    machines: Machines, capsys: pytest.CaptureFixture[str]
) -> None:
    def tokens(text: str) -> list[str]:
        return re.findall(r"(?m)^tbft1\w+$", text)

    init, invite = machines.commands("found")
    options = ["--ledger", "cometbft", "--rounds", str(ROUNDS), "--inner-steps", "2"]
    assert machines.run(FOUNDER, [*init, *options]) == 0
    machines.start(FOUNDER, invite)
    machines.wait_until(lambda: len(tokens(machines.output(FOUNDER))) == len(GUESTS))
    for name, token in zip(GUESTS, tokens(machines.output(FOUNDER)), strict=True):
        machines.start(name, *machines.commands("join", token))
    founders = (FOUNDER, *GUESTS)
    machines.wait_until(
        lambda: all(f"({PAUSE_AFTER}/{ROUNDS})" in machines.output(name) for name in founders)
    )
    (run,) = {load_run(machines.root / name / "run.toml") for name in founders}
    assert all(run.run_id.hex() in machines.output(name) for name in founders)
    assert machines.run("lab-c", *machines.commands("watch")) == 0

    capsys.readouterr()
    assert machines.run("thief", *machines.commands("join", token)) == 2
    assert "[token-used]" in capsys.readouterr().err, "the founder's node still knows the token"
    assert machines.run("bank-b", *machines.commands("invite")) == 0
    (token,) = tokens(capsys.readouterr().out)
    machines.start(NEWCOMER, *machines.commands("join", token, "--behind-nat"))
    machines.wait_until(lambda: "waiting for votes (1 of 3" in machines.output(NEWCOMER))
    for name in ("lab-c", "shop-d"):
        machines.wait_until(lambda name=name: f"admit {NEWCOMER}@" in machines.output(name))
        assert machines.run(name, *machines.commands("vote")) == 0
    assert machines.commands("dashboard") == [["dashboard", "."]]
    with dashboard_page(machines.root / FOUNDER) as page:
        page.wait_for_selector(f".tiles :text('{PAUSE_AFTER} of {ROUNDS}')")
        page.wait_for_selector("#now :text('3 of 3 needed votes')")
        machines.allow_rounds(PAUSE_AFTER + 2)
        # The remaining rounds are so short that a newcomer which is still behind may miss them all.
        checkpoints = machines.root / NEWCOMER / "peers" / NEWCOMER / "checkpoints"
        machines.wait_until((checkpoints / checkpoint_name(PAUSE_AFTER + 2)).exists)
        machines.allow_rounds(2 * ROUNDS)
        machines.wait_until(lambda: all(p.poll() == 0 for p in machines.processes.values()))
        page.wait_for_selector("#now :text('The run finished')")
        page.wait_for_selector(f"#names :text('{NEWCOMER}')")
        assert f"{ROUNDS} of {ROUNDS}" in page.inner_text(".tiles")
        assert page.locator(".plot:not(.empty) canvas").count() == 3

    roots = {re.findall(r"model root (\w+)", machines.output(n))[-1] for n in machines.processes}
    assert len(roots) == 1
    assert machines.run(NEWCOMER, machines.commands("finish")[0]) == 0
    assert machines.run(FOUNDER, *machines.commands("finish")) == 0
    assert any(NEWCOMER in ended.accepted for ended in verify(machines.root / FOUNDER).rounds)
    log = machines.output(NEWCOMER)
    assert log.count("caught up on rounds 0 to") == 1, log
    assert not re.search(rf"(?m)^round [0-{PAUSE_AFTER - 1}] ", log), log
    assert "not measured" not in log

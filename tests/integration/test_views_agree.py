"""Real members get into trouble, and every view gives the same answers."""

import io
import json
import os
import re
import signal
import subprocess
import time
import urllib.request
from contextlib import ExitStack, redirect_stdout, suppress
from typing import NamedTuple

import pytest
from prometheus_client.parser import text_string_to_metric_families

from checks import wait_until
from dashboard_page import dashboard_page, needs_chromium
from torchbft.cli.main import main
from torchbft.local.swarm import SwarmPlan, create_script_run
from torchbft.net.ports import free_ports
from torchbft.primitives.runspec import Data
from torchbft.report.answers import time_shares
from torchbft.report.run_view import load_run_view
from torchbft.report.throughput import measure_throughput
from torchbft.storage.lock import lock_holder
from warm_python import warm_python

pytestmark = [pytest.mark.integration, pytest.mark.slow, needs_chromium]

SCRIPT = """
import os, sys, time
from pathlib import Path
import torch, torchbft
from torch.nn.functional import cross_entropy
from torchbft.node import launch

run, name, port, mode = sys.argv[1:]
spawn = launch.spawn
launch.spawn = lambda *given: spawn(*given[:-1], int(port))
Path(run).with_name(f"{name}.pid").write_text(str(os.getpid()))
torch.manual_seed(0)
model = torch.nn.Linear(20, 4)
inputs = torch.randn(4000, 20)
labels = inputs[:, :4].argmax(1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.02)
swarm = torchbft.join(run, model, optimizer, name=name)
swarm.score_with(lambda model, batch: cross_entropy(model(batch[0]), batch[1]))
sign = -1 if (mode, name) == ("reversed", "peer-4") else 1

def report(number):
    time.sleep(0.2)
    if mode == "reversed":
        return {"loss": 0.205 + 0.0075 * min(abs(number - 3), 10)}
    return {"accuracy": 1 - 1 / (number + 2)}

swarm.on_round(report)
for x, y in swarm.batches(torch.utils.data.TensorDataset(inputs, labels)):
    optimizer.zero_grad()
    scale = torch.nan if mode == "nan" and swarm.round else sign
    (scale * cross_entropy(model(x), y)).backward()
    optimizer.step()
"""
REHEARSED = """
import torch, torchbft
from torch.nn.functional import cross_entropy

torch.manual_seed(0)
x = torch.randn(1500, 10)
y = x.argmax(1)
model = torch.nn.Linear(10, 10)
optimizer = torch.optim.SGD(model.parameters(), lr=0.3)
swarm = torchbft.join("run.toml", model, optimizer)
swarm.score_with(lambda model, batch: cross_entropy(model(batch[0]), batch[1]))
swarm.on_round(lambda _: {"loss": cross_entropy(model(x[1000:]), y[1000:]).item()})
for inputs, labels in swarm.batches(torch.utils.data.TensorDataset(x[:1000], y[:1000])):
    optimizer.zero_grad()
    cross_entropy(model(inputs), labels).backward()
    optimizer.step()
"""
ANSWERS = ("run", "learning", "protected", "action")


class Answers(NamedTuple):
    run: str
    learning: str
    protected: str
    action: str


RUNNING = Answers("running", "yes", "yes", "no")
STALLED = Answers("stalled", "no", "unknown", "yes")
DEAD = STALLED._replace(run="dead")


def output_of(*arguments):
    with redirect_stdout(io.StringIO()) as output:
        main([*map(str, arguments)])
    return output.getvalue()


def answers_on(page):
    read = "all => all.map(one => one.querySelector('b').textContent)"
    return Answers(*page.locator("#health [data-answer]").evaluate_all(read))


class Views:
    """Reads one run directory in every way."""

    def __init__(self, directory, dashboard):
        self.directory = directory
        self.dashboard = dashboard
        self.report = dashboard.context.browser.new_page()
        self.metrics_port = 0

    def status(self):
        return " ".join(output_of("status", self.directory).split())

    def health(self):
        return json.loads(output_of("status", self.directory, "--json"))["health"]

    def warnings(self):
        return {(x["code"], x["member"]) for x in self.health()["findings"] if x["needs_action"]}

    def from_json(self):
        health = self.health()
        action = any(finding["needs_action"] for finding in health["findings"])
        return Answers(*(health[key]["state"] for key in ANSWERS[:3]), "yes" if action else "no")

    def from_text(self):
        labels = ("run", "learning", "protected", "action needed")
        text = self.status()
        return Answers(*(re.search(rf"\b{label}: (\w+)", text)[1] for label in labels))

    def from_prometheus(self):
        with urllib.request.urlopen(f"http://127.0.0.1:{self.metrics_port}/metrics") as reply:
            families = text_string_to_metric_families(reply.read().decode())
        first = {x.name.removeprefix("torchbft_"): x.samples[0] for x in families if x.samples}
        action = "yes" if first["action_needed"].value else "no"
        return Answers(*(first[key].labels["state"] for key in ANSWERS[:3]), action)

    def from_report(self):
        output_of("report", self.directory)
        self.report.goto((self.directory / "report.html").as_uri())
        return answers_on(self.report)

    def expect(self, expected, *, has_node=True):
        readers = [self.from_json, self.from_text, lambda: answers_on(self.dashboard)]
        for read in (*readers, *[self.from_prometheus] * has_node, self.from_report):
            end = time.monotonic() + 60
            while (found := read()) != expected:
                assert time.monotonic() < end, f"{read.__name__}: {found}; {self.status()}"
                time.sleep(0.5)

    def has_forecast(self):
        tiles = self.dashboard.inner_text("main")
        return [x in tiles for x in ("time left", "samples per second")] + [
            bool(re.search(r"about \S+ \w+ left", self.status()))
        ]


class Members:
    """Four scripts with their nodes."""

    def __init__(self, directory, mode):
        self.directory, self.mode = directory, mode
        plan = SwarmPlan(directory, "script", peers=4, rounds=2000, inner_steps=4)
        self.names = create_script_run(plan, Data(samples=4000)).names
        (directory / "train.py").write_text(SCRIPT)
        self.ports = dict(zip(self.names, free_ports(4), strict=True))
        self.started = []

    def start(self, *names):
        for name in names or self.names:
            files = self.directory / "train.py", self.directory / "run.toml"
            command = [*warm_python(), *files, name, str(self.ports[name]), self.mode]
            self.started.append(subprocess.Popen(command))

    def signal_scripts(self, number, *names):
        for path in (self.directory / f"{name}.pid" for name in names or self.names):
            with suppress(FileNotFoundError, ProcessLookupError):
                os.kill(int(path.read_text()), number)
                path.unlink()

    def signal_nodes(self, number, *names):
        for name in names or self.names:
            if pid := lock_holder(self.directory / "peers" / name):
                os.kill(pid, number)

    def kill(self, *names):
        self.signal_scripts(signal.SIGKILL, *names)
        self.signal_nodes(signal.SIGKILL, *names)

    def play(self, rounds):
        last = load_run_view(self.directory).last_round + rounds
        wait_until(
            lambda: time.sleep(0.5) or load_run_view(self.directory).last_round >= last, seconds=150
        )


@pytest.fixture
def run_of(tmp_path):
    with ExitStack() as stack:

        def create(mode):
            members = Members(tmp_path / "run", mode)
            stack.callback(lambda: [process.wait() for process in members.started])
            stack.callback(members.kill)
            views = Views(members.directory, stack.enter_context(dashboard_page(members.directory)))
            views.metrics_port = members.ports["peer-1"]
            return members, views

        yield create


def test_members_die_and_return(run_of):
    members, views = run_of("honest")
    members.start("peer-1")
    wait_until((members.directory / "peers" / "peer-1" / "status.json").exists)
    assert "1 of 4 members is up" in views.health()["run"]["reason"]
    members.kill()
    views.expect(DEAD, has_node=False)

    members.start()
    members.play(10)
    views.expect(RUNNING)
    assert all(views.has_forecast())
    assert "accuracy" in views.dashboard.inner_text("[data-panel=tiles] .tile")
    assert "accuracy" in views.dashboard.inner_text("#loss-title")
    assert views.report.locator("#progress svg[aria-label='accuracy per round']").is_visible()

    members.kill("peer-3", "peer-4")
    views.expect(STALLED)
    assert "2 of 4 members are up, and 3 are needed; missing: peer-3, peer-4" in views.status()
    assert not any(views.has_forecast())
    assert views.dashboard.locator("[data-panel=members] .pill", has_text="down").count() == 2

    members.signal_nodes(signal.SIGSTOP, "peer-1", "peer-2")
    views.expect(DEAD, has_node=False)
    assert not any(views.has_forecast())
    assert "connected" not in views.dashboard.inner_text("[data-panel=members]")

    members.signal_nodes(signal.SIGCONT, "peer-1", "peer-2")
    members.start("peer-3", "peer-4")
    members.play(8)
    views.expect(RUNNING)
    view = load_run_view(members.directory)
    assert "stalled" in time_shares(view)
    assert measure_throughput(view, 0).rounds < min(view.last_round, 20)

    members.signal_scripts(signal.SIGKILL, "peer-1")
    views.expect(RUNNING._replace(action="yes"))
    assert views.warnings() == {("no-script", "peer-1")}

    members.kill()
    views.expect(DEAD, has_node=False)


def test_a_reversed_member_stays_named_and_a_rising_loss_has_its_best_round(run_of):
    members, views = run_of("reversed")
    members.start()
    members.play(25)
    views.expect(RUNNING._replace(learning="no", action="yes"))
    assert {("opposed", "peer-4"), ("not-learning", "")} <= views.warnings()
    assert {member for _, member in views.warnings()} == {"", "peer-4"}
    for text in (views.status(), views.dashboard.inner_text("main")):
        assert "the loss went from 0.205 to 0.28, and round 3 was best" in text
    assert "Who was left out?\npeer-4\n" in views.report.inner_text("#answers")
    assert re.search(r"peer-4\s+\d+ %\s+-\S+ opposed", views.report.inner_text("#contributions"))

    assert len(re.findall(rb"/Type /Page\b", views.report.pdf(format="A4"))) <= 2
    views.report.set_viewport_size({"width": 390, "height": 800})
    views.report.evaluate("document.querySelectorAll('details').forEach(x => x.open = true)")
    assert views.report.evaluate("document.documentElement.scrollWidth") <= 390
    assert views.report.locator("#progress .tick").first.bounding_box()["height"] >= 10


def test_a_halted_run_and_then_its_damaged_logs(run_of):
    members, views = run_of("nan")
    members.start()
    wait_until(lambda: all(process.poll() is not None for process in members.started))
    members.kill()
    views.expect(Answers("halted", "no", "yes", "yes"), has_node=False)

    for path in members.directory.glob("peers/*/blocks.log"):
        data = bytearray(path.read_bytes())
        data[len(data) // 2] ^= 1
        path.write_bytes(data)
    views.expect(Answers("halted", "unknown", "no", "yes"), has_node=False)


def test_an_interrupted_demo_names_its_cheat(tmp_path):
    out = tmp_path / "run"
    options = "--attack equivocator --peers 4 --byzantine 1 --rounds 2000 --inner-steps 2"
    command = [*warm_python(), "-m", "torchbft.cli.main", "demo", "--out", out, *options.split()]
    with subprocess.Popen(command) as demo:
        try:
            wait_until(lambda: (out / "demo.json").exists() and load_run_view(out).last_round > 8)
        finally:
            demo.send_signal(signal.SIGINT)
    with dashboard_page(out) as page:
        views = Views(out, page)
        views.expect(Answers("stopped", "yes", "no", "yes"), has_node=False)
        assert {code for code, _ in views.warnings()} == {"stopped", "convicted", "lost-tolerance"}
        first = views.report.inner_text("#health")
        assert all(text in first for text in ("cheated", "Admit another", "unfinished"))
        assert "SIGTERM" not in views.report.content()


def test_a_rehearsal_on_skewed_data_names_only_its_attacker(tmp_path):
    (tmp_path / "train.py").write_text(REHEARSED)
    options = "up train.py --out run --rounds 15 --alpha 0.3 --attack sign_flip"
    subprocess.run(
        [*warm_python(), "-m", "torchbft.cli.main", *options.split()], cwd=tmp_path, check=True
    )
    with dashboard_page(out := tmp_path / "run" / "attacked") as page:
        views = Views(out, page)
        views.expect(Answers("finished", "yes", "yes", "yes"), has_node=False)
        assert {member for _, member in views.warnings()} == {"peer-4"}
        first_screens = views.dashboard.inner_text("#health"), views.report.inner_text("#health")
        for text in first_screens:
            assert set(re.findall(r"peer-\d", text)) == {"peer-4"}
        assert views.health()["findings"][0]["text"][:40] in views.status()
        assert "Who was left out?\npeer-4\n" in views.report.inner_text("#answers")

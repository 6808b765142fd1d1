"""The forecast of host memory and disk, against real members. This file is also their script."""

import json
import os
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
import torch
from torch import nn

import torchbft
from torchbft.cli.main import main
from torchbft.primitives.runspec import load_run
from torchbft.report.resources import ModelSize, forecast
from torchbft.runfile.planner.codecs import COMPACT, TWO_BITS
from torchbft.storage import save_pace

NAMES, PORT, WIDTH, LAYERS = "abcd", 24340, 1024, 8
PARAMETERS = LAYERS * WIDTH * WIDTH
MEMORY_NOISE = 0.15
"""How much freed memory the allocator keeps differs from run to run."""

pytestmark = [
    pytest.mark.integration,
    pytest.mark.slow,
    pytest.mark.xdist_group("swarms"),
    pytest.mark.skipif(not Path("/proc/self/status").exists(), reason="reads Linux's /proc"),
]


class Peak:
    """The largest value of a function, sampled in the background."""

    def __init__(self, read, seconds=0.01):
        self.first = self.largest = read()
        threading.Thread(target=self._sample, args=[read, seconds], daemon=True).start()

    def _sample(self, read, seconds):
        while True:
            with suppress(OSError, IndexError):  # a file or a process has gone
                self.largest = max(self.largest, read())
            time.sleep(seconds)


def anonymous_bytes(pid):
    """Mapped files do not count, since the system can drop their pages."""
    return int(Path(f"/proc/{pid}/status").read_text().partition("RssAnon:")[2].split()[0]) * 1024


def disk_bytes(folder):
    paths = (f"{parent}/{name}" for parent, dirs, names in os.walk(folder) for name in dirs + names)
    files = {found.st_ino: found for found in map(os.stat, paths)}
    return sum(512 * found.st_blocks for found in files.values())


class Residual(nn.ModuleList):
    def forward(self, inputs):
        hidden = inputs
        for layer in self:
            hidden = hidden + 0.1 * layer(hidden)
        return (hidden + inputs).square().mean()


def train(name):
    save_pace.MIN_SECONDS, save_pace.SHARE = 0.0, 1.0  # a long run saves more than once
    torch.set_num_threads(1)
    torch.manual_seed(0)
    model = Residual(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(LAYERS))
    optimizer, data = torch.optim.AdamW(model.parameters(), 0.0), torch.randn(64, WIDTH)
    trainer = Peak(lambda: anonymous_bytes("self"))

    def step(batch):
        optimizer.zero_grad()
        model(batch).backward()
        optimizer.step()

    for _ in range(3):  # at a rate of 0, so that all members start alike
        step(data[:8])
    plain, folder = trainer.largest, Path("peers", name)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-4)
    disk = Peak(lambda: disk_bytes(folder), 0.05)
    swarm = torchbft.join("run.toml", model, optimizer, name=name, private=True, progress=False)
    swarm.score_with(lambda model, batch: model(batch))
    while not (folder / "status.json").exists():
        time.sleep(0.1)
    pid = json.loads((folder / "status.json").read_text())["pid"]
    node = Peak(lambda: anonymous_bytes(pid))
    for batch in swarm.batches(data):
        step(batch)
        swarm.record(1.0 + swarm.round)  # so that an early checkpoint is kept as the best
    assert swarm.over.status == "finished"
    peaks = {"trainer": trainer.largest - plain, "node": node.largest - node.first}
    print(json.dumps(peaks | {"disk": disk.largest}))


def measure(options):
    """Return the largest peaks of any member."""
    from warm_python import warm_python  # the members run this file, and would not find it

    def cli(line):
        assert main(line.split()) == 0

    cli(
        f"init --name a --port {PORT} --rounds 5 --inner-steps 2 --batch-size 8 --private {options}"
    )
    for port, name in enumerate(NAMES[1:], PORT + 1):
        cli(f"init --name {name} --port {port}")
        cli(f"request --name {name}")
        cli(f"admit run.toml {name}.request.toml --name a")
    for name in NAMES:
        cli(f"admit --name {name}")
    with ExitStack() as stack:
        members = []
        for name in NAMES:
            command = [*warm_python(), __file__, name]
            members.append(stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE)))
            stack.callback(main, ["leave", "--name", name])
            stack.callback(members[-1].kill)
        peaks = [json.loads(member.communicate(timeout=600)[0]) for member in members]
    return {key: max(each[key] for each in peaks) for key in peaks[0]}


@pytest.mark.parametrize(
    "options",
    [
        f"--codec {COMPACT.name} --no-overlap",
        pytest.param(f"--codec {TWO_BITS.name} --overlap", marks=pytest.mark.release),
    ],
    ids=["compact", "two bits with overlap"],
)
def test_the_forecast_is_near_the_peaks(options, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    found = measure(options)
    expected = forecast(load_run(Path("run.toml")), ModelSize(PARAMETERS, 4 * PARAMETERS, ""))
    memory = expected.host_memory_bytes / (found["trainer"] + found["node"])
    disk = expected.disk_bytes / found["disk"]
    print(f"the forecast is {memory:.2f} times the host memory, and {disk:.2f} times the disk")
    assert 1.0 - MEMORY_NOISE <= memory <= 1.3 + MEMORY_NOISE
    assert 1.0 <= disk <= 1.3


if __name__ == "__main__":
    train(*sys.argv[1:])

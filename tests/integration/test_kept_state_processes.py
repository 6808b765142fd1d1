"""Kept optimizer state survives SIGKILL, with real nodes. This file is also the members' script."""

import json
import os
import re
import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
import torch

import torchbft
from torchbft.cli.main import main

ROUNDS, STEPS, PORT = 4, 3, 24240

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.xdist_group("swarms")]


def train(name, crash_round):
    """Print how many steps AdamW has counted at the start of each round."""
    torch.manual_seed(0)
    model, data = torch.nn.Linear(4, 1), torch.utils.data.TensorDataset(torch.randn(64, 4))
    optimizer = torch.optim.AdamW(model.parameters())
    swarm, counts = torchbft.join("run.toml", model, optimizer, name=name), {}
    for (x,) in swarm.batches(data):
        counts.setdefault(swarm.round, int(optimizer.state[model.bias].get("step", 0)))
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
        if swarm.round == int(crash_round):
            os.kill(os.getpid(), signal.SIGKILL)
    print(json.dumps([swarm.over.status, [*counts.items()]]))


@pytest.mark.parametrize(
    ("names", "options"), [("a", ""), ("abc", "--topology complete")], ids=["ledger", "gossip"]
)
def test_a_killed_member_continues_with_its_optimizer_state(names, options, tmp_path, monkeypatch):
    from warm_python import warm_python  # the members run this file, and would not find it

    def cli(line):
        assert main(line.split()) == 0

    def start(name, crash_round=-1):
        command = [*warm_python(), __file__, name, str(crash_round)]
        process = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
        stack.callback(main, ["leave", "--name", name])
        stack.callback(process.kill)
        return process

    monkeypatch.chdir(tmp_path)
    shape = f"--rounds {ROUNDS} --inner-steps {STEPS} --batch-size 4 --samples 64 --rule mean"
    cli(f"init --name a --port {PORT} {shape} {options}")
    text = re.sub(r"inner_state = .*", 'inner_state = "keep"', Path("run.toml").read_text())
    Path("run.toml").write_text(re.sub(r"commit_floor = .*", "commit_floor = 120.0", text))
    for port, name in enumerate(names[1:], PORT + 1):
        cli(f"init --name {name} --port {port}")
        cli(f"request --name {name}")
        cli(f"admit run.toml {name}.request.toml --name a")
    for name in names:
        cli(f"admit --name {name}")
    with ExitStack() as stack:
        others = [start(name) for name in names[1:]]
        assert start("a", crash_round=2).wait(120) == -signal.SIGKILL
        status, counts = json.loads(start("a").communicate(timeout=120)[0])
        assert not any(process.wait(120) for process in others)
    assert (status, counts[0][1]) == ("finished", 2 * STEPS)
    assert not [*tmp_path.glob("peers/*/optimizer-*")]


if __name__ == "__main__":
    train(*sys.argv[1:])

"""Real members agree on a moving average, and export it. This file is also their script."""

import json
import os
import signal
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import pytest
import torch
from safetensors import safe_open
from safetensors.torch import load_file, save_file
from torch import nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

import torchbft
from torchbft.cli.main import main

ROUNDS, PORT, NAMES = 10, 24250, "abcd"
CRASH_ROUND, RETURN_ROUND = 1, 8

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.xdist_group("swarms")]


def loss(model, batch):
    return (model(batch[0]) - batch[0][:, :1]).square().mean()


def train(name, crash_round):
    """Save the average. The members wait in one round until the one that crashed is back."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Linear(8, 1))
    data = torch.utils.data.TensorDataset(torch.randn(64, 4) + NAMES.index(name) / 10)
    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    ema = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.9), use_buffers=True)
    keep = {"ema": ema, **{f"swa{i}": AveragedModel(model) for i in range(3)}}
    swarm = torchbft.join("run.toml", model, optimizer, name=name, keep=keep)
    swarm.score_with(loss)
    for batch in swarm.batches(data):
        optimizer.zero_grad()
        loss(model, batch).backward()
        optimizer.step()
        for average in keep.values():
            average.update_parameters(model)
        if swarm.round == int(crash_round):
            os.kill(os.getpid(), signal.SIGKILL)
        if swarm.round >= RETURN_ROUND:
            Path(f"{name}.late").touch()
            while not Path("d.back").exists():
                time.sleep(0.05)
    save_file(ema.module.state_dict(), f"{name}.safetensors")


def test_a_member_that_missed_rounds_and_export_have_the_same_average(
    tmp_path, monkeypatch, capsys
):
    from warm_python import warm_python  # the members run this file, and would not find it

    def cli(line, code=0):
        capsys.readouterr()
        assert bool(main(line.split())) == bool(code)
        return capsys.readouterr()

    def start(name, crash_round=-1):
        command = [*warm_python(), __file__, name, str(crash_round)]
        process = stack.enter_context(subprocess.Popen(command))
        stack.callback(main, ["leave", "--name", name])
        stack.callback(process.kill)
        return process

    def wait_for(condition):
        while not condition():
            assert all(process.poll() is None for process in members)
            time.sleep(0.05)

    monkeypatch.chdir(tmp_path)
    cli(f"init --name a --port {PORT} --rounds {ROUNDS} --inner-steps 3 --private --archive")
    for port, name in enumerate(NAMES[1:], PORT + 1):
        cli(f"init --name {name} --port {port}")
        cli(f"request --name {name}")
        cli(f"admit run.toml {name}.request.toml --name a")
    for name in NAMES:
        cli(f"admit --name {name}")
    with ExitStack() as stack:
        members = [start(name) for name in "abc"]
        assert start("d", CRASH_ROUND).wait(120) == -signal.SIGKILL
        main(["leave", "--name", "d"])
        wait_for(Path("a.late").exists)
        members.append(start("d"))
        wait_for(lambda: "fetching the agreed state" in Path("peers/d/node.log").read_text())
        Path("d.back").touch()
        assert not any(process.wait(120) for process in members)

    assert len({Path(f"{name}.safetensors").read_bytes() for name in NAMES}) == 1
    cli("verify .")
    assert "--average ema" in cli("export . --out model").out
    assert "choose one of: ema" in cli("export . --out other --average other", code=1).err
    for checkpoint in tmp_path.glob("peers/*/checkpoints/*"):
        checkpoint.unlink()  # so the average must follow from the updates
    result = json.loads(cli("export . --out ema --average ema --json").out)
    exported = load_file("ema/model.safetensors")
    torch.testing.assert_close(exported, load_file("a.safetensors"), rtol=0, atol=0)
    assert not torch.equal(exported["0.weight"], load_file("model/model.safetensors")["0.weight"])
    with safe_open("ema/model.safetensors", "pt") as file:
        assert file.metadata()["torchbft_root"] == result["root"]
        assert file.metadata()["torchbft_average"] == result["average"] == "ema"


if __name__ == "__main__":
    train(*sys.argv[1:])

"""``export`` and ``verify`` fail for a real member's directory that lacks what was asked for."""

import json

import pytest
import torch

import torchbft
from torchbft.cli.main import main
from torchbft.errors import UnfinishedError
from torchbft.net.ports import free_ports

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.xdist_group("features")]
DATA = torch.utils.data.TensorDataset(torch.ones(64, 2))


@pytest.fixture
def train(tmp_path, monkeypatch, warm_children):
    monkeypatch.chdir(tmp_path)

    def run(options, scale=lambda swarm: 1.0):
        init = f"init --name a --port {free_ports(1)[0]} --private --no-screening --inner-steps 1"
        assert main([*init.split(), *options.split()]) == 0
        model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, 1))
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        swarm = torchbft.join("run.toml", model, optimizer)
        try:
            for (x,) in swarm.batches(DATA):
                optimizer.zero_grad()
                model(x * scale(swarm)).square().mean().backward()
                optimizer.step()
        finally:
            swarm._driver.make_way()  # waits for the node

    return run


def test_a_halted_run_is_neither_verified_nor_exported_as_a_result(train, capsys):
    with pytest.raises(UnfinishedError):
        train("--rounds 4", lambda swarm: torch.nan if swarm.round else 1.0)
    capsys.readouterr()
    assert main(["verify", "--json"]) == 3
    printed = json.loads(capsys.readouterr().out)
    assert (printed["ledger_verified"], printed["finished"], printed["halted"]) == (
        True,
        False,
        True,
    )
    assert main(["verify", "--ledger-only"]) == 0
    assert main(["export"]) == 3
    assert "run-unfinished" in capsys.readouterr().err
    assert main(["export", "--round", "0"]) == 0


def test_local_tensors_of_another_round_are_never_exported(train, tmp_path, capsys):
    train("--rounds 8 --local 1 --archive")
    assert main(["export", "--out", "last"]) == 0
    assert main(["export", "--round", "0", "--out", "first"]) == 4
    assert "local-not-kept" in capsys.readouterr().err
    assert not (tmp_path / "first").exists()

"""A real member tunes its model, and the export says that the result is not signed."""

import json

import pytest
import torch
from safetensors import safe_open
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import TensorDataset

import torchbft
from plain_member import regression_loss, train
from torchbft.cli.main import main
from torchbft.local.swarm import SwarmPlan, create_script_run
from torchbft.primitives.runspec import Data

pytestmark = [pytest.mark.integration, pytest.mark.slow]


def test_the_tuned_model_is_exported_beside_the_signed_one(tmp_path, capsys):
    plan = SwarmPlan(tmp_path / "run", "script", peers=1, rounds=2, local=("1",))
    create_script_run(plan, Data(mode="private"))
    inputs = torch.randn(100, 4)

    def member():
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 1))
        optimizer = torch.optim.Adam(model.parameters(), 0.05)
        swarm = torchbft.join(plan.out / "run.toml", model, optimizer)
        swarm.score_with(regression_loss)
        train(swarm, model, optimizer, TensorDataset(inputs, inputs[:, :1]), loss=regression_loss)
        return swarm

    def export(name, *words):
        capsys.readouterr()
        path = tmp_path / name / "model.safetensors"
        code = main(["export", str(plan.out), "--out", str(path.parent), *words])
        return code, capsys.readouterr(), path

    member().leave()
    code, printed, _ = export("early", "--tuned")
    assert code
    assert "has not tuned" in printed.err

    swarm = member()  # a script that is started again after the run can still tune
    own = swarm.tune(TensorDataset(inputs, inputs[:, :1] + 3))
    _, printed, path = export("own", "--tuned")
    assert "NOT SIGNED" in printed.out
    torch.testing.assert_close(load_file(path), own.model.state_dict())
    with safe_open(path, "pt") as file:
        assert "torchbft_root" not in file.metadata()
    assert json.loads(export("json", "--tuned", "--json")[1].out)["root"] is None

    _, printed, path = export("signed")
    assert swarm.state.root().hex() in printed.out
    torch.testing.assert_close(load_file(path), swarm.model.state_dict())
    assert main(["verify", str(plan.out)]) == 0


@pytest.mark.parametrize("has_bias", [True, False])
def test_a_tuned_export_has_the_class_prior_or_fails(tmp_path, capsys, has_bias):
    plan = SwarmPlan(tmp_path / "run", "script", peers=1, rounds=2)
    create_script_run(plan, Data(mode="private"))
    torch.manual_seed(0)
    inputs = torch.randn(200, 4)
    labels = (inputs[:, 0] > 1).long()
    model, plain = (nn.Linear(4, 2, bias=has_bias) for _ in range(2))
    torchbft.ClassPrior(model, labels)

    def loss(model, batch):
        return nn.functional.cross_entropy(model(batch[0]), batch[1])

    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    swarm = torchbft.join(plan.out / "run.toml", model, optimizer)
    swarm.score_with(loss)
    train(swarm, model, optimizer, TensorDataset(inputs, labels), loss=loss)
    own = swarm.tune()
    code = main(["export", str(plan.out), "--out", str(tmp_path / "own"), "--tuned"])
    if not has_bias:
        assert code
        assert "[no-output-bias]" in capsys.readouterr().err
        assert not (tmp_path / "own").exists()
        return
    plain.load_state_dict(load_file(tmp_path / "own" / "model.safetensors"))
    torch.testing.assert_close(plain(inputs), own.model.eval()(inputs))

"""The names that ``import torchbft`` provides, and that it imports them lazily."""

from __future__ import annotations

import subprocess
import sys

import pytest

import torchbft


def test_importing_torchbft_loads_neither_torch_nor_numpy() -> None:
    check = "import sys, torchbft; print(sorted({'torch', 'numpy', 'sklearn'} & set(sys.modules)))"
    done = subprocess.run([sys.executable, "-c", check], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "[]"


def test_public_names_are_found_and_listed() -> None:
    for name in torchbft.__all__:
        assert getattr(torchbft, name) is not None
        assert name in dir(torchbft)
    assert torchbft.robust.get("arc+nnm+trimmed_mean").name == "arc+nnm+trimmed_mean"


def test_an_unknown_name_is_an_attribute_error() -> None:
    with pytest.raises(AttributeError, match="has no attribute 'joyn'"):
        torchbft.joyn  # type: ignore[attr-defined]  # noqa: B018


OPEN_LOOP = """
import torch, torchbft
from torchbft.pytorch.solo import SoloNode, local_run
run = local_run(training={"rounds": 2, "inner_steps": 3}, data={"samples": 64})
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
swarm = torchbft.join(run, model, optimizer, link=SoloNode(run))
batches = swarm.batches(torch.utils.data.TensorDataset(torch.randn(64, 4)))
model(next(batches)[0]).sum().backward()
optimizer.step()
"""


@pytest.mark.slow
def test_a_loop_that_is_still_open_at_exit_prints_no_error() -> None:
    command = [sys.executable, "-c", OPEN_LOOP]
    assert "Error" not in subprocess.run(command, capture_output=True, text=True, check=True).stderr

"""Members in real processes learn which site has a bug, and what it is."""

import json
import subprocess

import pytest

from torchbft.node.telemetry.faults import FAULT_CODES
from torchbft.verify.run import verify
from warm_python import warm_python

pytestmark = [pytest.mark.integration, pytest.mark.slow]

SCRIPT = """
import sys
import torch, torchbft
from torch.nn.functional import cross_entropy

site = sys.argv[1]
inputs = torch.randn(400, 8, generator=torch.Generator().manual_seed(len(site)))
labels = inputs[:, :3].argmax(1)
torch.manual_seed(0)
model = torch.nn.Linear(8, 3)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.03)
swarm = torchbft.join("run.toml", model, optimizer)
swarm.score_with(lambda model, batch: cross_entropy(model(batch[0]), batch[1]))
if site == "shifted":
    labels = (labels + 1) % 3
if site == "fast":
    optimizer.param_groups[0]["lr"] *= 30
for x, y in swarm.batches(torch.utils.data.TensorDataset(inputs, labels)):
    optimizer.zero_grad()
    cross_entropy(model(x), y).backward()
    optimizer.step()
"""


@pytest.mark.parametrize(
    ("last", "mode", "expected"),
    [
        ("shifted", (), [("labels", "peer-4")]),
        ("dddd", (), []),
        ("fast", ("--topology", "complete"), [("learning-rate", "peer-4")]),
    ],
)
def test_only_a_site_with_a_bug_is_named(tmp_path, last, mode, expected):
    def torchbft(*arguments):
        command = [*warm_python(), "-m", "torchbft.cli.main", *arguments]
        return subprocess.check_output(command, cwd=tmp_path, text=True, timeout=600)

    (tmp_path / "train.py").write_text(SCRIPT)
    sites = [word for site in ("a", "bb", "ccc", last) for word in ("--each", site)]
    options = ("--rounds", "7", "--inner-steps", "10", "--out", "run", *mode)
    torchbft("up", "train.py", *sites, *options, "--", "{each}")
    findings = json.loads(torchbft("status", "run", "--json"))["health"]["findings"]
    assert [(x["code"], x["member"]) for x in findings if x["code"] in FAULT_CODES] == expected
    for name in ("peer-1", "peer-4"):
        log = (tmp_path / "run" / "peers" / name / "trainer.log").read_text()
        assert ("The likely cause is" in log) == bool(expected)
    assert verify(tmp_path / "run").ok

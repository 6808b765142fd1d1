"""The memory that a node needs for a round does not grow with the number of members."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [
    pytest.mark.integration,
    pytest.mark.slow,
    pytest.mark.skipif(not Path("/proc/self/clear_refs").exists(), reason="reads Linux's /proc"),
]

SCRIPT = """
import sys
from pathlib import Path
import torch
from torchbft.node.model_store import ModelStore
from torchbft.storage.payloads import PayloadStore
from torchbft.pytorch.solo import local_run
from torchbft.pytorch.round.local_round import initial_state
from torchbft.tensors.advance import LedgerFields
from torchbft.tensors.pipeline import UpdatePipeline
from torchbft.tensors.update import Update

def status(key):
    lines = Path("/proc/self/status").read_text().splitlines()
    return next(int(line.split()[1]) * 1024 for line in lines if line.startswith(key))

def peak_of(work):
    Path("/proc/self/clear_refs").write_text("5")
    before = status("VmRSS")
    work()
    return (status("VmHWM") - before) / (4 * SIZE)

SIZE, MEMBERS = 3200 * 3200, 10
directory, run = Path(sys.argv[1]), local_run(MEMBERS)
pipeline, store = UpdatePipeline.from_run(run), PayloadStore(directory / "payloads")
model_store = ModelStore(run, pipeline, directory, store)
model_store.attach(initial_state(torch.nn.Linear(3200, 3200, bias=False), run))
update = Update(torch.randn(SIZE), torch.zeros(0), torch.zeros(0, dtype=torch.int64))
root = store.put(pipeline.codec.encode(update)[0], 0)
accepted = [(member.name, root) for member in run.members]
fields, state = LedgerFields(1, 1, 0, 0, bytes(32), bytes(32)), model_store.current()
print(peak_of(lambda: model_store.apply(0, state.root(), accepted, 3, fields)))
path = store.path(root)
print(peak_of(lambda: [pipeline.codec.decode(path.read_bytes(), state.layout) for _ in accepted]))
"""


def test_aggregating_ten_updates_needs_less_than_four_times_the_model(tmp_path):
    printed = subprocess.check_output([sys.executable, "-c", SCRIPT, tmp_path], timeout=300)
    from_files, decoded = map(float, printed.split())
    assert from_files < 4
    assert decoded > 8, "the measurement must see ten updates in memory"

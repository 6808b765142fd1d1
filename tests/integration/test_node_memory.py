"""A node needs memory for one aggregate, whatever the number of members, and an export less."""

import json
import os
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
from torchbft.pytorch.joining.start_state import initial_state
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


PATHS_SCRIPT = """
import json, sys
from pathlib import Path
import numpy as np
import torch
from torchbft.node.model_store import ModelStore
from torchbft.node.state_sync.protocol import StateOffered, StateSyncProtocol
from torchbft.primitives.wire import decode
from torchbft.pytorch.joining.start_state import initial_state
from torchbft.pytorch.solo import local_run
from torchbft.storage.payloads import PayloadStore
from torchbft.tensors import workspace
from torchbft.tensors.advance import LedgerFields
from torchbft.tensors.matrix.idle_rows import with_idle_rows
from torchbft.tensors.pipeline import UpdatePipeline
from torchbft.tensors.update import Update
from torchbft.verify.exported_model import ExportedModel
from torchbft.verify.signed_checkpoint import SignedCheckpoint
from torchbft.verify.signed_ledger import SignedLedger

def status(key):
    return int(Path("/proc/self/status").read_text().partition(key)[2].split()[0]) * 1024

def exercise(directory, side):
    peaks, size = {}, 4 * side * side

    def measure(name, work):
        workspace._free.clear()
        Path("/proc/self/clear_refs").write_text("5")
        before = status("VmRSS:")
        result = work()
        peaks[name] = (status("VmHWM:") - before) / size
        return result

    def member(name):
        return ModelStore(run, pipeline, directory / name, store)

    store = PayloadStore(directory / "payloads")
    model = torch.nn.Sequential(*(torch.nn.Linear(side, side, bias=False) for _ in range(4)))
    start, node, accepted = initial_state(model, run), member("a"), []
    measure("attach", lambda: node.attach(start))
    layout = with_idle_rows(start.layout, np.arange(start.layout.row_count) % 97 == 0)
    noise = torch.rand(size + 4) - 0.5
    for index, peer in enumerate(run.members):
        update = Update(noise[index:][:size], start.float_buffers_B, start.int_buffers_I, layout)
        accepted.append((peer.name, store.put(pipeline.codec.encode(update)[0], 0)))
    fields = LedgerFields(1, 1, 0, 0, bytes(32), bytes(32))
    root = measure("round", lambda: node.apply(0, start.root(), accepted, 1, fields)).root
    resumed, behind = member("a"), member("b")
    assert measure("resume", lambda: resumed.resume() and resumed.current().root()) == root
    behind.attach(start)
    server, client = StateSyncProtocol(node, store), StateSyncProtocol(behind, store)
    client.want(0, root, ["a"])
    offer = measure("serve", lambda: server.on_message("b", client.requests()[0][1]))
    measure("adopt", lambda: client.adopt(decode(offer, StateOffered).payload_root))
    assert behind.current().root() == root
    signed = type("Signed", (), {"round": 0, "root": root})
    ledger = type("Ledger", (), {"holders": [directory / "a"], "rounds": {0: signed}})
    folder, state = measure("find", lambda: next(SignedLedger.stored_after(ledger, 0)))
    exported = ExportedModel(SignedCheckpoint(run, state, folder, True, ()), None, {})
    measure("safetensors", lambda: exported.save_safetensors(directory / "model.safetensors"))
    measure("dcp", lambda: exported.save_dcp(directory))
    measure("control", lambda: state.parameters_D.sum())
    return peaks

from torchbft.storage import distributed_checkpoint
distributed_checkpoint.SHARD_VALUES //= 8  # in proportion to this small model
run = local_run(4, aggregation={"codec": "mask"}, training={"rounds": 40})
pipeline = UpdatePipeline.from_run(run)
exercise(Path(sys.argv[1]) / "warm-up", 128)  # libraries page in their code on first use
print(json.dumps(exercise(Path(sys.argv[1]) / "measured", 2048)))
"""


def test_no_path_of_a_node_or_an_export_makes_a_vector_resident(tmp_path):
    """In bytes per parameter, with ``mask``, orthogonalization and rare rows."""
    # Without a fixed threshold, glibc would serve large blocks from memory that the script freed.
    environment = os.environ | {"OMP_NUM_THREADS": "1", "MALLOC_MMAP_THRESHOLD_": str(2 << 20)}
    command = [sys.executable, "-c", PATHS_SCRIPT, tmp_path]
    peaks = json.loads(subprocess.check_output(command, env=environment, timeout=300))
    assert peaks.pop("control") > 3.5, "the measurement must see the mapped weights"
    assert peaks.pop("round") < 3, "1 is the aggregate; whole positions would add 2"
    assert max(peaks.values()) < 1, peaks

"""Rounds of versions 3 and 4 give the same roots on every CPU path. A difference changes a format.

They cover the agreement, orthogonalization, rare rows, followers and spectral norm. Run as a
script, this file prints the roots, and those of the latest version, which are not frozen yet.
"""

import json
import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

sys.path.insert(0, str(Path(__file__).parent))
from tensor_cases import numbers

from torchbft.primitives.formats import LATEST_VERSION
from torchbft.pytorch.joining.start_state import initial_state
from torchbft.pytorch.solo import local_run
from torchbft.tensors.advance import LedgerFields, advance
from torchbft.tensors.matrix.idle_rows import with_idle_rows
from torchbft.tensors.pipeline import UpdatePipeline
from torchbft.tensors.update import Update

ROOTS = {
    "float32": "00839d5ac81f4f2c",
    "mask": "98d0342619659807",
    "sparseloco": "83353e7272914c88",
}
VERSION_4_ROOTS = {
    "float32": "032a14f570762a62",
    "mask": "8a04ca8ca125ce02",
    "sparseloco": "0be8369cff405f89",
}


def root_after_two_rounds(codec, version=3):
    normalized = nn.utils.parametrizations.spectral_norm(nn.Linear(20, 30))
    model = nn.Sequential(nn.Embedding(4500, 9), nn.Linear(300, 70), normalized, nn.Linear(40, 8))
    for seed, tensor in enumerate(model.state_dict().values()):
        tensor.copy_(numbers(tensor.numel(), seed).view(tensor.shape))
    run = local_run(7, version=version, aggregation={"codec": codec})
    pipeline, state = UpdatePipeline.from_run(run), initial_state(model, run)
    for number in range(2):
        updates = []
        for peer in range(7):
            idle = np.zeros(state.layout.row_count, bool)
            idle[:4500] = numbers(4500, 50 + peer).numpy() > 0
            layout = with_idle_rows(replace(state.layout, followers=frozenset({"3.weight"})), idle)
            size = layout.parameter_count
            values = numbers(size, 20) + numbers(size, 21 + 7 * number + peer)
            update = Update(values, state.float_buffers_B, state.int_buffers_I, layout)
            payload, _ = pipeline.codec.encode(update, turn=number)
            updates.append((f"p{peer}", pipeline.codec.read(payload, state.layout)))
        ledger = LedgerFields(number + 1, 20 * (number + 1), 0, 0, bytes(32), bytes(32))
        options = {"rule": pipeline.rule, "f": 2, "outer": pipeline.outer, "ledger": ledger}
        state, _ = advance(state, updates, **options, bounds_tensors=version == LATEST_VERSION)
    return state.root().hex()[:16]


@pytest.mark.parametrize("codec", ROOTS)
def test_the_root_is_the_frozen_one(codec):
    assert root_after_two_rounds(codec) == ROOTS[codec]
    assert root_after_two_rounds(codec, version=4) == VERSION_4_ROOTS[codec]


@pytest.mark.slow
@pytest.mark.parametrize(
    "variables",
    [
        {"ATEN_CPU_CAPABILITY": "default", "MKL_CBWR": "COMPATIBLE", "TORCHBFT_KERNELS": "off"},
        {"ATEN_CPU_CAPABILITY": "avx2", "MKL_CBWR": "AVX2", "OMP_NUM_THREADS": "3"},
    ],
)
def test_other_cpu_paths_give_the_same_roots(variables):
    printed = subprocess.check_output([sys.executable, __file__], env=os.environ | variables)
    unfrozen = {codec: root_after_two_rounds(codec, version=LATEST_VERSION) for codec in ROOTS}
    assert json.loads(printed) == [ROOTS, VERSION_4_ROOTS, unfrozen]


if __name__ == "__main__":
    torch.set_num_threads(int(os.environ.get("OMP_NUM_THREADS", "1")))
    versions = (3, 4, LATEST_VERSION)
    print(
        json.dumps([{x: root_after_two_rounds(x, version) for x in ROOTS} for version in versions])
    )

"""ARM computes the bits of x86-64, with and without the C kernels. Run by ``make test-arm``.

The cases of a round have no frozen hashes, so the host prints them by running this as a script.
"""

import json
import os
import platform
from functools import partial
from hashlib import sha256
from pathlib import Path

import cases
import pytest
import test_frozen_compression
import torch

import aten_cases
import round_cases
from kernel_builds import built_level
from kernel_selection import use_kernels
from torchbft.exact import mode

CONFORMANCE = Path(cases.__file__).parent
FROZEN = {
    "frozen_bits.json": cases.CASES,
    "tensors/frozen.json": cases.TENSOR_CASES,
    "compression/frozen.json": test_frozen_compression.CASES,
}
ROUNDS = {
    f"{name}/{seed}": partial(case, seed)
    for name, (case, _) in round_cases.CASES.items()
    for seed in range(4)
}


def hashes(table):
    return {name: sha256(case()).hexdigest() for name, case in table.items()}


@pytest.fixture(params=["kernels", "reference"])
def implementation(request):
    with use_kernels(built_level(0) if request.param == "kernels" else None):
        yield


def test_the_interpreter_runs_on_arm():
    assert platform.machine() == "aarch64"


@pytest.mark.parametrize("file", FROZEN)
def test_every_case_has_its_frozen_hash(implementation, file):
    expected = json.loads((CONFORMANCE / file).read_text())
    assert hashes({name: FROZEN[file][name] for name in expected}) == expected


def test_a_round_has_the_hash_that_it_has_on_the_host(implementation):
    assert hashes(ROUNDS) == json.loads(Path(os.environ["HOST_HASHES"]).read_text())


@pytest.mark.parametrize("name", ["_adaptive_avg_pool2d", "_adaptive_avg_pool2d_backward"])
def test_the_hashes_notice_atens_own_pooling(name, monkeypatch):
    """Negative control: the emulated CPU does have another vector width."""
    op = getattr(torch.ops.aten, name).default
    monkeypatch.setitem(mode._handlers, id(op), op)
    frozen = json.loads((CONFORMANCE / "exact/frozen_operators.json").read_text())
    assert aten_cases.hashes({name: aten_cases.CALLS[name]})[name] != frozen[name]


if __name__ == "__main__":
    with use_kernels(None):
        print(json.dumps(hashes(ROUNDS)))

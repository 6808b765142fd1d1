"""Exact arithmetic gives one hash on every CPU path, where float32 gives several."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch

import aten_cases
import exact_cases
from torchbft import exact
from torchbft.exact import operators

FROZEN = {(1, "2.15"): "821387a919138511", (1, "2.16"): "821387a919138511"}
"""By ``exact.VERSION`` and torch release. A change of any bit needs a new version."""
FROZEN_OPERATORS = json.loads(Path(__file__).with_name("frozen_operators.json").read_text())

CPU_PATHS = [
    {
        "ATEN_CPU_CAPABILITY": "default",
        "MKL_CBWR": "COMPATIBLE",
        "ONEDNN_MAX_CPU_ISA": "SSE41",
        "OPENBLAS_CORETYPE": "Nehalem",
        "NPY_DISABLE_CPU_FEATURES": "X86_V3 X86_V4 AVX512_ICL AVX512_SPR",
        "GLIBC_TUNABLES": "glibc.cpu.hwcaps=-AVX2,-FMA,-AVX512F",
    },
    {
        "ATEN_CPU_CAPABILITY": "avx2",
        "MKL_CBWR": "AVX2",
        "ONEDNN_MAX_CPU_ISA": "AVX2",
        "OPENBLAS_CORETYPE": "Haswell",
        "NPY_DISABLE_CPU_FEATURES": "X86_V4 AVX512_ICL AVX512_SPR",
    },
    {"ATEN_CPU_CAPABILITY": "avx512"},
]


def test_results_are_frozen():
    key = exact.VERSION, ".".join(torch.__version__.split(".")[:2])
    assert exact.VERSION in {version for version, _ in FROZEN}
    if key not in FROZEN:
        pytest.skip(f"no hash is recorded for torch {key[1]}")
    joined = "".join(exact_cases.hashes(True).values()).encode()
    assert exact_cases.digest([torch.tensor(list(joined))]) == FROZEN[key]


def test_every_operator_left_to_aten_is_frozen_in_every_layout():
    assert aten_cases.CALLS.keys() >= operators.UNCHANGED | operators.ON_INTEGERS
    assert aten_cases.hashes() == FROZEN_OPERATORS


def test_the_hashes_notice_a_change_in_one_layout():
    name = "_adaptive_avg_pool2d"
    changed = {name: lambda x, y: aten_cases.CALLS[name](x.contiguous(), y)}
    assert aten_cases.hashes(changed)[name] != FROZEN_OPERATORS[name]


@pytest.mark.slow
def test_every_vector_width_and_thread_count_gives_the_same_bits():
    supported = {"AVX2": 2, "AVX512": 3}.get(torch.backends.cpu.get_cpu_capability())
    if supported is None:
        pytest.skip("needs an x86 CPU with AVX2")
    runs = []
    for settings in CPU_PATHS[:supported]:
        environment = os.environ | settings | {"OMP_NUM_THREADS": "2", "OMP_WAIT_POLICY": "passive"}
        command = [sys.executable, exact_cases.__file__]
        report = json.loads(subprocess.check_output(command, env=environment, timeout=1800))
        assert report["capability"].lower() == settings["ATEN_CPU_CAPABILITY"]
        runs += report["runs"]

    def varying(kind):
        return {name for name in runs[0][kind] if len({run[kind][name] for run in runs}) > 1}

    assert varying("exact") == set()
    assert varying("float32") >= set(exact_cases.MODELS)

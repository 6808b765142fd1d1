"""The kernels of a round give the reference's bytes, at every SIMD level and thread count."""

import json
import os
import subprocess
import sys
from functools import cache
from hashlib import sha256
from pathlib import Path

import numpy as np
import pytest
import torch

import round_cases
from kernel_builds import COMPILER, built, built_level
from kernel_selection import use_kernels
from round_cases import CASES, OUTER, mask_updates, model_of
from thinning import further
from torchbft import robust
from torchbft.tensors import kernels, threads
from torchbft.tensors.advance import LedgerFields, advance, aggregate_round
from torchbft.tensors.compression import get_codec
from torchbft.tensors.compression.mask_rows import MaskRows, part_rows
from torchbft.tensors.exact import blocks
from torchbft.tensors.state import AgreedState
from torchbft.tensors.step import tiled_step
from torchbft.tensors.update import Update

pytestmark = [
    pytest.mark.xdist_group("kernels"),
    pytest.mark.skipif(not kernels.built(), reason="the extension was not built"),
]
SEEDS = [(name, seed) for name, (_, count) in CASES.items() for seed in range(count)]
COVERING_SEEDS = {
    "outer_step": (0, 1, 2, 3, 4, 5, 6),
    "aggregation": (0, 1, 2, 3, 4, 5, 6, 8, 10),
    "training": (0, 2, 4, 6, 8, 10, 12),
    "adapters": (0, 1, 2, 3, 4),
}
"""Seeds that together make nearly all of a case's choices, such as its rule, parts and bits."""
COVERING = [(name, seed) for name, seed in SEEDS if seed in COVERING_SEEDS[name]]
OTHERS = [case for case in SEEDS if case not in COVERING]
each_set_of_seeds = pytest.mark.parametrize(
    "seeds", [COVERING, further(OTHERS)], ids=["covering", "others"]
)
LEDGER = LedgerFields(1, 1, 0, 0, bytes(32), bytes(32))


def digest(name, seed):
    return sha256(CASES[name][0](seed)).hexdigest()


@cache
def reference(name, seed):
    with use_kernels(None):
        return digest(name, seed)


@pytest.fixture
def small_jobs(monkeypatch):
    monkeypatch.setattr(threads, "JOB_VALUES", 1 << 10)
    monkeypatch.setattr(tiled_step, "SLAB_VALUES", 1 << 10)
    monkeypatch.setattr(blocks, "COMPILED_COLUMNS", 1 << 13)


@pytest.mark.parametrize(("name", "seed"), [*COVERING, *(further(*case) for case in OTHERS)])
def test_the_kernels_match_the_reference_on_any_threads(name, seed, request):
    expected = reference(name, seed)
    with threads.using_threads(lambda: 1):
        assert digest(name, seed) == expected
    request.getfixturevalue("small_jobs")
    with threads.using_threads(lambda: 3):
        assert digest(name, seed) == expected


@each_set_of_seeds
@pytest.mark.slow
@pytest.mark.parametrize("level", range(len(kernels.LEVELS)), ids=kernels.LEVELS)
def test_every_simd_level_matches_the_reference(level, seeds):
    expected = {case: reference(*case) for case in seeds[level::2]}
    with use_kernels(built_level(level)):
        assert {case: digest(*case) for case in expected} == expected


def test_the_comparison_notices_one_wrong_bit(monkeypatch):
    expected = reference("outer_step", 0)
    monkeypatch.setattr(round_cases, "OUTER", round_cases.replace(OUTER, lr=2.0 + 2**-22))
    assert digest("outer_step", 0) != expected


def ordinary_round(seed=0):
    state = AgreedState.initial(model_of(np.random.default_rng(0), [(600, 1000), (5,)]), version=4)
    return state, mask_updates(seed, state, get_codec("mask:parts=2"), 2)


def decoded_columns(monkeypatch, state, updates):
    """Return how many columns the rule and the agreement decode."""
    read, spans = MaskRows.__getitem__, []
    with monkeypatch.context() as patch:
        patch.setattr(MaskRows, "__getitem__", lambda x, at: spans.append(at[1]) or read(x, at))
        rule = robust.get("norm_scaling+min_covariance")
        aggregate_round(state, updates, rule=rule, f=1, outer=OUTER, ledger=LEDGER)
    return sum(span.stop - span.start for span in spans)


@pytest.mark.parametrize("bits", [1, 2])
@pytest.mark.parametrize("seed", range(4))
def test_an_accelerators_decoding_gives_the_same_bits(seed, bits):
    state, _ = ordinary_round()
    updates = mask_updates(seed, state, get_codec(f"mask:parts=2,bits={bits}"), 6)
    _, rows = part_rows([reader for _, reader in updates], state.layout, 0, 1)
    for span in (slice(0, rows.shape[1]), slice(3, 5), slice(251, rows.shape[1] - 3)):
        found = rows._on_accelerator(span, torch.device("cpu"))
        assert torch.equal(found.view(torch.int32), rows[:, span].view(torch.int32))


def test_only_the_blocks_with_unequal_scales_are_decoded(monkeypatch):
    state, two = ordinary_round()
    updates = [*two, *((peer + "x", update) for peer, update in ordinary_round(2)[1])]
    assert decoded_columns(monkeypatch, state, updates) == 0
    values, codec = torch.ones(state.layout.parameter_count), get_codec("mask:parts=2")
    values[:2000] = 1e-9
    odd = Update(values, state.float_buffers_B, state.int_buffers_I, state.layout)
    updates[0] = ("odd", codec.read(codec.encode(odd)[0], state.layout))
    one_span = 2 * blocks.COMPILED_COLUMNS
    assert 0 < decoded_columns(monkeypatch, state, updates) < 1.2 * one_span


@pytest.mark.parametrize("codec", ["float32", "int8", "compact", "sparseloco"])
@pytest.mark.usefixtures("small_jobs")
def test_a_huge_value_and_threads_leave_the_root_of_any_codec(codec):
    """Such a value is beyond the kernel for inner products."""
    random, codec = np.random.default_rng(1), get_codec(codec)
    state = AgreedState.initial(model_of(random, [(300, 700)]), version=4)
    rows = round_cases.normal(random, (4, state.layout.parameter_count))
    rows[0, 77] = 1e33
    buffers = state.float_buffers_B, state.int_buffers_I, state.layout
    payloads = [codec.encode(Update(row, *buffers))[0] for row in rows]

    def root(count):
        with threads.using_threads(lambda: count):
            updates = [(f"p{i}", codec.read(x, state.layout)) for i, x in enumerate(payloads)]
            rule = robust.get("norm_clipping+mean")
            return advance(state, updates, rule=rule, f=1, outer=OUTER, ledger=LEDGER)[0].root()

    with use_kernels(None):
        expected = root(1)
    assert root(1) == root(4) == expected


SANITIZED = """
import ctypes, json, sys
from pathlib import Path
import numpy as np
from round_cases import CASES
from torchbft.tensors import kernels
from torchbft.tensors.kernels import round

# Exact allocations, since a reused buffer would hide an overflow.
kernels.scratch = round.scratch = ctypes.create_string_buffer
levels = kernels.load(Path(sys.argv[1]))
for name, seed in json.loads(sys.argv[2]):
    kernels.built = lambda: levels[: 1 + seed % len(levels)]
    kernels.active.cache_clear()
    CASES[name][0](seed)
print("clean", flush=True)
edges, short, counts = np.array([0, 256]), np.zeros(1500, np.uint8), np.zeros(1, np.int64)
levels[0].round._count(0, short.ctypes.data + 1490, edges.ctypes.data, 1, counts.ctypes.data)
"""


@each_set_of_seeds
@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="preloads GCC's libasan")
def test_the_sanitizers_find_nothing_but_a_deliberate_overflow(seeds):
    library = built("-O0", "-fsanitize=address,undefined", "-fno-sanitize-recover=all")
    preloaded = [
        subprocess.check_output([COMPILER, f"-print-file-name={name}"], text=True).strip()
        for name in ("libasan.so", "libstdc++.so")
    ]
    environment = os.environ | {
        "LD_PRELOAD": " ".join(preloaded),
        "ASAN_OPTIONS": "detect_leaks=0:malloc_context_size=0",
        "PYTHONMALLOC": "malloc",
        "PYTHONPATH": os.pathsep.join([str(Path(round_cases.__file__).parent), *sys.path]),
    }
    command = [sys.executable, "-c", SANITIZED, library, json.dumps(seeds)]
    ran = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert ran.stdout == "clean\n", ran.stderr[-4000:]
    assert "heap-buffer-overflow" in ran.stderr
    assert "count_per_group" in ran.stderr

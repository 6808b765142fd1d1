"""Fuzz audit openings, together with the replays that consume them."""

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn

from audit_tasks import Plain
from forged_openings import EDITS, SETTINGS, Factored, Forger, bundle, empty_tensor, forger
from torchbft.features.audit.trainer.bundle import read_sections

seeded = settings(max_examples=30, derandomize=True, database=None)
every_setting = pytest.mark.parametrize("name", SETTINGS)
edits = st.tuples(st.integers(0, 2), st.integers(0, 40), st.integers(0, len(EDITS) - 1))


@every_setting
def test_the_unchanged_opening_passes(name):
    assert not forger(name).check(*forger(name).forged([]))


@pytest.mark.slow
@every_setting
@seeded
@given(st.lists(edits, min_size=1, max_size=3))
def test_no_committed_tensor_stops_a_judge(name, changes):
    forger(name).check_made_up(changes)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["tolerance", "exact"])
@seeded
@given(st.integers(0, 2**20), st.binary(min_size=1, max_size=4))
def test_no_changed_bytes_stop_a_judge(name, at, junk):
    one = forger(name)
    files = [*one.honest]
    changed, at = at % len(files), at // len(files) % len(files[at % len(files)])
    files[changed] = files[changed][:at] + junk + files[changed][at + len(junk) :]
    one.check(one.claim, files)


@pytest.mark.parametrize("name", ["tolerance", "exact"])
@pytest.mark.parametrize("shape", [[0], [0, 2**62, 4], [2**62, 0, 2**62]])
def test_an_empty_tensor_of_any_shape_fails_its_sender(name, shape):
    one = forger(name)
    files = [bundle([empty_tensor(shape), *read_sections(memoryview(x))[1:]]) for x in one.honest]
    assert one.check(one.claim, files)


def test_a_carry_that_the_exact_optimizer_rejects_fails_its_sender():
    one = forger("exact")
    doubled = [(0, at, 0) for at, name in enumerate(sorted(one.snapshots[0])) if "exp" in name]
    assert one.fails_replay(*one.forged(doubled))
    assert one.check(*one.forged(doubled))


@pytest.mark.parametrize(
    ("error", "is_local"),
    [
        (MemoryError(), True),
        (OSError(5, "Input/output error"), True),
        (torch.cuda.OutOfMemoryError("CUDA out of memory"), True),
        (RuntimeError("CUDA error: an illegal memory access was encountered"), True),
        (RuntimeError("Triton Error [CUDA]: out of memory"), True),
        (RuntimeError("FIND was unable to find an engine to execute this computation"), True),
        (RuntimeError("Unable to find a valid cuDNN algorithm to run convolution"), True),
        (lambda: torch.empty(2**60, dtype=torch.uint8), True),
        (KeyError("out of memory"), False),
        (RuntimeError("no state named 'CUDA error'"), False),
    ],
)
def test_only_a_local_cause_excuses_the_sender(error, is_local):
    class Failing(Plain):
        fails = False

        def loss(self, model, batch, rng):
            if Failing.fails:
                raise error() if callable(error) else error
            return super().loss(model, batch, rng)

    one = Forger(Failing, {})
    claim, files = one.forged([])
    assert not one.fails_replay(claim, files)
    Failing.fails = True
    if is_local:
        with pytest.raises((MemoryError, OSError, RuntimeError)):
            one.fails_replay(claim, files)
    else:
        assert one.fails_replay(claim, files)


def test_a_carry_that_would_exhaust_the_memory_fails_its_sender():
    class Wide(Factored):
        def build_model(self):
            return nn.Sequential(nn.Linear(6, 1000), nn.Linear(1000, 1000), nn.Linear(1000, 3))

    one = Forger(Wide, {})
    one.snapshots[0]["optimizer/row_var/1.weight"] = torch.ones(1000, 1, 1000, 1)
    one.snapshots[0]["optimizer/col_var/1.weight"] = torch.ones(1000, 1, 1000)
    assert one.fails_replay(*one.forged([]))


def test_an_honest_optimizer_may_drop_dimensions():
    transformers = pytest.importorskip("transformers")

    class Convolved(Plain):
        def build_model(self):
            layers = nn.Unflatten(1, (2, 1, 3)), nn.Conv2d(2, 3, (1, 3)), nn.Flatten()
            return nn.Sequential(*layers)

        def build_optimizer(self, model):
            return transformers.Adafactor(model.parameters(), lr=0.01, relative_step=False)

    one = Forger(Convolved, {})
    assert not one.check(*one.forged([]))

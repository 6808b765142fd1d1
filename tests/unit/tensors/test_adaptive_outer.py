"""The adaptive outer optimizer, its measure of agreement, and its orthogonalization."""

from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn

from checks import raises
from torchbft import robust
from torchbft.primitives.errors import ConfigError
from torchbft.pytorch.round.attacker import HookRunner
from torchbft.pytorch.solo import local_run
from torchbft.tensors.advance import LedgerFields, advance
from torchbft.tensors.layout import TensorSpec
from torchbft.tensors.outer import AdaptiveOuterSGD
from torchbft.tensors.pipeline import UpdatePipeline
from torchbft.tensors.state import AgreedState
from torchbft.tensors.step import agreement as agreement_module
from torchbft.tensors.step import orthogonalize
from torchbft.tensors.step.agreement import agreement, sampled_gram
from torchbft.tensors.step.orthogonalize import BLOCK_SIDE, EVEN_ENOUGH
from torchbft.tensors.update import Update

DIGESTS = bytes(32), bytes(32)


def normal(*shape, seed=0):
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed))


def cosines(rows):
    units = nn.functional.normalize(rows.double())
    return (units @ units.T)[tuple(torch.triu_indices(len(rows), len(rows), 1))]


def forgeries(honest, f):
    """What f attackers may send to raise or lower the agreement."""
    mean, size = honest.mean(0), honest.shape[1]
    same = (mean, -mean, honest[0], 0 * mean, 1e30 * mean, 1e-30 * normal(size, seed=7))
    return [*(row.repeat(f, 1) for row in same), normal(f, size, seed=8)]


@pytest.mark.parametrize(("n", "f"), [(4, 1), (6, 2), (7, 2), (10, 3), (5, 1)])
@pytest.mark.parametrize("seed", range(3))
def test_attackers_cannot_move_the_agreement_out_of_the_honest_range(n, f, seed):
    honest = normal(500, seed=seed) + normal(n - f, 500, seed=seed + 10)
    low, high = cosines(honest).aminmax()
    for forged in forgeries(honest, f):
        assert low - 1e-6 <= agreement(sampled_gram(torch.cat([forged, honest]))) <= high + 1e-6


def test_a_plain_median_of_the_cosines_can_be_moved():
    honest = normal(500) + normal(3, 500, seed=1)
    assert cosines(torch.cat([-honest[:1], honest])).median() < 0 < cosines(honest).min()


def test_with_the_fewest_updates_attackers_cannot_raise_the_momentum():
    honest = normal(500) + normal(3, 500, seed=1)
    for forged in forgeries(honest, 2):
        assert agreement(sampled_gram(torch.cat([forged, honest]))) >= cosines(honest).min() - 1e-6


def test_with_the_fewest_updates_attackers_cannot_erase_the_momentum():
    outer, ledger = UpdatePipeline.from_run(local_run(4)).outer, LedgerFields(3, 60, 0, 0, *DIGESTS)
    *_, (_, rows, state) = rounds_of(outer, 2)
    rows[0] = 0
    buffers = state.float_buffers_B, state.int_buffers_I
    updates = [(f"p{i}", Update(row, *buffers)) for i, row in enumerate(rows[:3])]
    after, _ = advance(state, updates, rule=robust.get("median"), f=1, outer=outer, ledger=ledger)
    assert (
        after.statistics.agreement == state.statistics.agreement < agreement(sampled_gram(rows[:3]))
    )


def test_the_agreement_of_long_updates_is_sampled_from_their_whole_length(monkeypatch):
    rows = torch.cat([normal(50_000).repeat(4, 1), normal(4, 50_000, seed=1)], dim=1)
    monkeypatch.setattr(agreement_module, "SAMPLED_VALUES", 4 * 4096 * 6)
    assert agreement(sampled_gram(rows)) == pytest.approx(0.5, abs=0.1)


def orthogonalized(matrix, skipped=()):
    spec = TensorSpec("w", tuple(matrix.shape), "float32", "parameter")
    if not orthogonalize.is_matrix(spec):
        return matrix
    is_skipped = np.isin(np.arange(spec.rows), skipped)
    return orthogonalize.orthogonalized(matrix.flatten(1), is_skipped).view(matrix.shape)


@pytest.mark.parametrize("shape", [(8, 300), (300, 8), (BLOCK_SIDE, 5000), (12, 3, 5, 5)])
@pytest.mark.parametrize("scale", [1e-30, 1.0, 1e30])
def test_singular_values_are_evened_out_and_the_vectors_and_the_norm_stay(shape, scale):
    flat = normal(*shape).flatten(1).double()
    left, _, right = torch.linalg.svd(flat, full_matrices=False)
    matrix = (left * torch.linspace(1, 6, len(right)).double() * scale) @ right
    result = orthogonalized(matrix.float().view(shape)).flatten(1).double() / scale
    singular = (left.T @ result @ right.T).diagonal()
    assert torch.allclose((left * singular) @ right, result, atol=1e-4)
    assert singular.min() / singular.max() > EVEN_ENOUGH
    assert torch.isclose(result.norm(), (matrix / scale).norm(), rtol=1e-5)


def test_each_block_of_a_large_matrix_keeps_its_own_norm():
    matrix = normal(2 * BLOCK_SIDE + 1, 200) * torch.arange(2 * BLOCK_SIDE + 1)[:, None]
    norms = [
        [float(b.norm()) for b in m.split(BLOCK_SIDE)] for m in (matrix, orthogonalized(matrix))
    ]
    assert norms[1] == pytest.approx(norms[0], rel=1e-5)


@pytest.mark.parametrize("shape", [(6, 40), (40, 6)])
def test_zero_rows_and_skipped_rows_stay_and_affect_no_other(shape):
    matrix = normal(*shape)
    matrix[1:3] = 0
    expected = orthogonalized(matrix)
    assert not expected[1:3].any()
    matrix[2] = expected[2] = 1000.0
    assert torch.equal(orthogonalized(matrix, skipped=[2]), expected)


@pytest.mark.parametrize("shape", [(), (5,), (1, 5), (5, 1), (0, 3)])
def test_what_is_not_a_matrix_is_not_orthogonalized(shape):
    assert torch.equal(orthogonalized(normal(shape)), normal(shape))


def rounds_of(outer, count):
    """Yield (state before, updates, state after) for four members that agree less and less."""
    state = AgreedState.initial(nn.Linear(30, 10), version=3)
    for number in range(count):
        rows = normal(310, seed=number) + number * normal(4, 310, seed=100 + number)
        buffers = state.float_buffers_B, state.int_buffers_I
        updates = [(f"p{i}", Update(row, *buffers)) for i, row in enumerate(rows)]
        ledger = LedgerFields(number + 1, 20 * (number + 1), 0, 0, *DIGESTS)
        after, _ = advance(state, updates, rule=robust.get("mean"), f=0, outer=outer, ledger=ledger)
        yield state, rows, after
        state = after


@pytest.mark.parametrize("nesterov", [True, False])
def test_the_step_matches_a_float64_oracle_and_the_last_one_is_a_plain_mean(nesterov):
    outer = AdaptiveOuterSGD(0.9, 0.8, nesterov, orthogonalize=False, rounds=6, inner_steps=20)
    momentum = torch.zeros(310).double()
    for (before, rows, after), fading in zip(rounds_of(outer, 6), (3, 3, 3, 2, 1, 0), strict=True):
        mean, decay = rows.double().mean(0), 0.8 * (1 - after.statistics.agreement)
        lowest, highest = cosines(rows).aminmax()
        assert lowest - 1e-6 <= after.statistics.agreement <= highest + 1e-6
        old, momentum = momentum, decay * momentum + mean
        step = 0.9 * (mean + fading / 3 * decay * (momentum if nesterov else old))
        assert torch.allclose(after.parameters_D.double(), before.parameters_D - step, atol=1e-5)


def test_the_statistics_are_stored_and_change_the_root():
    *_, (_, _, state) = rounds_of(UpdatePipeline.from_run(local_run(4)).outer, 2)
    copy = AgreedState.decode(state.encode())
    assert (copy.root(), copy.statistics) == (state.root(), state.statistics)
    assert [name for name, _ in state.statistics.norms] == ["p0", "p1", "p2", "p3"]
    assert replace(state, statistics=type(state.statistics)()).root() != state.root()


def test_a_simulated_attacker_recovers_the_aggregate():
    pipeline = UpdatePipeline.from_run(local_run(4))
    runner = HookRunner(SimpleNamespace(update=lambda *given: given[-1][-1].numpy()), pipeline)
    for before, rows, after in rounds_of(pipeline.outer, 3):
        runner.record(before, after)
        assert np.allclose(runner.alter(0, None, after.layout), rows.mean(0), atol=1e-5)


@pytest.mark.parametrize(
    ("tables", "code"),
    [
        ({"version": 2, "outer": {"adaptive": True}}, "needs-version-3"),
        ({"version": 2, "training": {"local": ["head"]}}, "needs-version-3"),
        ({"gossip": {}, "outer": {"adaptive": True}}, "gossip-unsupported"),
        ({"audit": {"rate": 0.5}, "training": {"local": ["head"]}}, "local-unsupported"),
        ({"rl": {}, "training": {"local": ["head"]}}, "local-unsupported"),
    ],
)
def test_settings_that_cannot_work_together_are_rejected(tables, code):
    with raises(ConfigError, code):
        local_run(4, **tables).check()

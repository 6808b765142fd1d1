"""Updates of fewer steps count, in proportion to their steps, without weakening the rule."""

from __future__ import annotations

import pytest
import torch
from torch import Tensor, nn

from torchbft.pytorch.joining.start_state import initial_state
from torchbft.pytorch.solo import local_run
from torchbft.tensors import aggregation
from torchbft.tensors.advance import LedgerFields, advance
from torchbft.tensors.pipeline import UpdatePipeline
from torchbft.tensors.step.short_updates import aggregate_by_steps
from torchbft.tensors.update import Update

DEFAULT, SIZE = "norm_scaling+min_covariance", 4096


def updates(*steps: int) -> Tensor:
    """Each step is a common signal plus independent noise."""
    generator = torch.Generator().manual_seed(0)
    signal_D = torch.randn(SIZE, generator=generator)
    noise_ND = 3 * torch.randn(len(steps), SIZE, generator=generator)
    counts_N1 = torch.tensor(steps)[:, None]
    return counts_N1 * signal_D + counts_N1.sqrt() * noise_ND


def weights(rule: str, rows_ND: Tensor, steps: list[int], f: int = 1) -> list[float]:
    return aggregate_by_steps(aggregation.get(rule), rows_ND, f, {}, steps)[2].weights_N


def test_the_result_matches_the_formula_in_float64() -> None:
    steps = [40, 40, 20, 4, 10]
    rows_ND = updates(*steps)
    result_D = aggregate_by_steps(aggregation.get("mean"), rows_ND, 0, {}, steps)[0]
    exact_ND, shares_N = rows_ND.double(), torch.tensor([1, 1, 1, 0.2, 0.5]).double()
    own_N = (shares_N * exact_ND.norm(dim=1).median() / exact_ND.norm(dim=1)).clamp(max=1)
    own_N[:3] = 1
    completed_ND = own_N[:, None] * exact_ND + (1 - shares_N)[:, None] * exact_ND.mean(0)
    assert torch.allclose(result_D.double(), completed_ND.mean(0), atol=1e-4)


@pytest.mark.parametrize("rule", [DEFAULT, "arc+nnm+trimmed_mean", "trimmed_mean"])
def test_a_tenth_of_the_steps_gets_some_weight_but_no_full_share(rule: str) -> None:
    found = weights(rule, updates(100, 100, 100, 10), [100, 100, 100, 10])
    assert 0 < found[3] < min(found[:3]) / 2
    assert sum(found) == pytest.approx(1)


def test_without_its_step_count_the_default_rule_drops_a_short_update() -> None:
    assert weights(DEFAULT, updates(100, 100, 100, 10), [])[3] == 0


def test_declaring_fewer_steps_never_gains_influence() -> None:
    rows_ND, rule = updates(100, 100, 100, 100), aggregation.get(DEFAULT)
    rows_ND[:, 0] = torch.tensor([0.0, 0.0, 0.0, 100.0])  # only the last member moves it
    moved = [
        float(aggregate_by_steps(rule, rows_ND, 1, {}, [100, 100, 100, count])[0][0])
        for count in (1, 10, 50, 100)
    ]
    assert moved[0] > 0
    assert moved == sorted(moved)


@pytest.mark.parametrize("declared", [1, 50, 100])
def test_an_attacker_cannot_use_a_slow_member_or_its_own_count(declared: int) -> None:
    rows_ND = updates(100, 100, 10, 100)
    honest_D, rows_ND[3] = rows_ND[:2].mean(0), -1e6 * rows_ND[3]
    steps = [100, 100, 10, declared]
    result_D, _, info = aggregate_by_steps(aggregation.get(DEFAULT), rows_ND, 1, {}, steps)
    assert torch.cosine_similarity(result_D, honest_D, dim=0) > 0.95
    assert info.weights_N[2] > 0
    assert info.weights_N[3] < 0.01


@pytest.mark.parametrize("codec", ["float32", "mask", "sparseloco"])
def test_advance_weights_by_steps_with_every_kind_of_codec(codec: str) -> None:
    run = local_run(4, aggregation={"codec": codec})
    pipeline, state = UpdatePipeline.from_run(run), initial_state(nn.Linear(SIZE, 1, False), run)
    steps = {"a": 100, "b": 100, "c": 100, "d": 10}
    buffers = state.float_buffers_B, state.int_buffers_I
    payloads = (
        pipeline.codec.encode(Update(row_D, *buffers, state.layout))[0]
        for row_D in updates(*steps.values())
    )
    readers = [pipeline.codec.read(payload, state.layout) for payload in payloads]
    ledger = LedgerFields(1, 100, 0, 0, bytes(32), bytes(32), steps)
    pairs = list(zip(steps, readers, strict=True))
    _, advanced = advance(
        state, pairs, rule=pipeline.rule, f=1, outer=pipeline.outer, ledger=ledger
    )
    assert 0 < advanced.weights["d"] < advanced.weights["a"] / 2

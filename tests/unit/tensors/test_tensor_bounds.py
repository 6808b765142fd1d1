"""With private data, no update can spend its norm on a few values."""

import numpy as np
import pytest
import torch
from torch import nn

from torchbft.features.screening.trainer.approximation import approximate
from torchbft.primitives.diversity import PRIVATE_RULE
from torchbft.pytorch.joining.start_state import initial_state
from torchbft.pytorch.solo import local_run
from torchbft.tensors.advance import LedgerFields
from torchbft.tensors.candidates import RoundCandidates
from torchbft.tensors.matrix.columns import Columns
from torchbft.tensors.matrix.idle_rows import with_idle_rows
from torchbft.tensors.matrix.update_rows import UpdateRows
from torchbft.tensors.pipeline import UpdatePipeline
from torchbft.tensors.step.tensor_bounds import BoundedTensors
from torchbft.tensors.update import Update

CPU = torch.device("cpu")
PRIVATE = {"mode": "private"}


def start(codec="float32", rule=PRIVATE_RULE, **tables):
    outer = {"learning_rate": 1.0, "momentum": 0.0}
    run = local_run(4, aggregation={"codec": codec, "rule": rule}, outer=outer, **tables)
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(400, 200), nn.Linear(200, 10))
    return UpdatePipeline.from_run(run), initial_state(model, run)


def update_of(state, values, layout=None):
    return Update(values, state.float_buffers_B, state.int_buffers_I, layout or state.layout)


def round_of(pipeline, state, updates):
    payloads = (pipeline.codec.encode(update)[0] for update in updates)
    read = [pipeline.codec.read(bytes(payload), state.layout) for payload in payloads]
    ledger = LedgerFields(1, 20, 0, 0, bytes(32), bytes(32))
    return RoundCandidates(pipeline, state, dict(zip("abcd", read, strict=True)), 1, ledger)


def attacked_round(codec="float32", **tables):
    """Honest values are at most 0.01. The attacker has a fourth of its norm in the last weight."""
    pipeline, state = start(codec, **tables)
    values = torch.rand(4, state.layout.parameter_count) / 100
    values[3, -1] = -values[3].norm() / 4
    return round_of(pipeline, state, [update_of(state, own) for own in values])


def moved(candidates):
    after, _ = candidates.step()
    return float((after.value("1.weight") - candidates.base.value("1.weight")).abs().max())


@pytest.mark.parametrize("codec", ["float32", "compact", "mask"])
def test_one_value_moves_no_further_than_an_honest_one(codec):
    assert moved(attacked_round(codec, data=PRIVATE)) <= 0.011


def test_version_6_and_shared_data_keep_their_step():
    assert moved(attacked_round(version=6, data=PRIVATE)) > 0.05
    assert moved(attacked_round()) > 0.05


def test_a_rule_that_scales_updates_up_gets_them_unclipped():
    pipeline, _ = start(rule="norm_scaling+min_covariance", data=PRIVATE)
    assert not pipeline.bounds_tensors


def test_a_tensor_that_one_member_trains_keeps_its_change():
    pipeline, state = start(data=PRIVATE)
    values = torch.rand(4, state.layout.parameter_count) / 100
    values[1:, state.layout.slices["1.weight"]] /= 1000
    assert moved(round_of(pipeline, state, [update_of(state, own) for own in values])) > 0.002


def test_a_false_idle_mark_lifts_no_bound():
    pipeline, state = start(data=PRIVATE)
    values = torch.rand(4, state.layout.parameter_count) / 100
    values[2:] = 0
    values[3, -1] = values[0].norm()
    idle = with_idle_rows(state.layout, np.ones(state.layout.row_count, bool))
    layouts = [state.layout, state.layout, idle, idle]
    updates = [update_of(state, *pair) for pair in zip(values, layouts, strict=True)]
    assert moved(round_of(pipeline, state, updates)) < 0.04


def test_the_reported_norms_are_those_that_were_sent():
    pipeline, state = start(data=PRIVATE)
    values = torch.rand(4, state.layout.parameter_count)
    values[3] *= 1e6
    _, advanced = round_of(pipeline, state, [update_of(state, own) for own in values]).step()
    assert [*advanced.norms.values()] == pytest.approx(values.norm(dim=1).tolist(), rel=1e-3)


def test_judges_approximate_the_clipped_step():
    candidates = attacked_round(data=PRIVATE)
    real, _ = candidates.step()
    found = approximate(candidates, (), CPU).value("1.weight", CPU)
    torch.testing.assert_close(found, real.value("1.weight"), atol=1e-4, rtol=0)


def test_a_row_that_one_member_trains_is_not_clipped_to_the_others_values():
    pipeline, state = start(data=PRIVATE)
    idle = np.zeros(state.layout.row_count, bool)
    idle[state.layout.rows["0.weight"].start] = True
    first = state.layout.slices["0.weight"].start
    values = torch.rand(4, state.layout.parameter_count) / 100
    values[:, first : first + 400] = 0
    values[0, first] = 0.08
    layouts = [state.layout, *[with_idle_rows(state.layout, idle)] * 3]
    updates = [update_of(state, *pair) for pair in zip(values, layouts, strict=True)]
    after, _ = round_of(pipeline, state, updates).step()
    change = state.value("0.weight")[0] - after.value("0.weight")[0]
    assert change == pytest.approx(0.08 / 4, rel=0.02)


@pytest.mark.parametrize("f", [1, 2])
def test_any_block_equals_the_definition(f):
    _, state = start()
    values = torch.randn(7, state.layout.parameter_count) * torch.arange(1.0, 8.0)[:, None]
    values[f:, :200] = 0
    expected = values.clone()
    peak = values.abs().amax(1).sort().values[-f - 1]
    usual = values.norm(dim=1).sort().values[-f - 1] / values.shape[1] ** 0.5
    for spec, place in state.layout.group("parameter"):
        norm = max(values[:, place].norm(dim=1).sort().values[-f - 1], usual * spec.size**0.5)
        expected[:, place] = values[:, place].renorm(2, 0, norm).clamp(-peak, peak)
    rows = UpdateRows([(update_of(state, own), state.layout) for own in values], state.layout)
    bounded = BoundedTensors(rows, Columns(state.layout), f)
    assert not torch.equal(expected, values)
    for span in (slice(None), slice(190, 80_300), slice(0, 200), slice(5, 5)):
        torch.testing.assert_close(bounded[3:, span], expected[3:, span])
        torch.testing.assert_close(bounded._on_accelerator(span, CPU), expected[:, span])

"""The step without the updates that screening leaves out, against a naive oracle."""

import pytest
import torch
from torch import nn

from judging_node import candidates_of
from torchbft.pytorch.joining.start_state import initial_state
from torchbft.pytorch.solo import local_run
from torchbft.tensors import candidates
from torchbft.tensors.aggregation import rules_that_fit
from torchbft.tensors.pipeline import UpdatePipeline
from torchbft.tensors.update import Update

PLAIN = {"learning_rate": 1.0, "momentum": 0.0, "nesterov": False}


def round_of(sizes, rule=None, **tables):
    """Return a round whose updates and buffers have these sizes, and the updates."""
    run = local_run(4, **tables)
    model = nn.Linear(64, 64, bias=False)
    model.register_buffer("level", torch.zeros(1))
    state, codec = initial_state(model, run), UpdatePipeline.from_run(run).codec
    sizes_N = torch.tensor(sizes)[:, None]
    rows = sizes_N * torch.randn(len(sizes), 4096, generator=torch.Generator().manual_seed(0))
    payloads = {
        name: codec.encode(Update(row, size, state.int_buffers_I, state.layout))[0]
        for name, row, size in zip("abcdefg", rows, sizes_N, strict=False)
    }
    return candidates_of(run, state, payloads, rule), rows.double()


@pytest.mark.parametrize("sizes", [(1.0, 2.0, 1.5, 1e20), (1.0, 2.0, 1e20)], ids=["full", "short"])
def test_if_an_honest_member_is_left_out_the_attacker_stays_within_honest_sizes(sizes):
    found, rows = round_of(sizes, outer=PLAIN)
    state, advanced = found.step(["a"])
    clipped = rows[1:].renorm(2, 0, rows[1].norm())
    expected = found.base.parameters_D - clipped.mean(0)
    torch.testing.assert_close(state.parameters_D, expected.float())
    assert state.value("level") == 2.0
    assert [*advanced.weights] == [*"bcd"][: len(sizes) - 1]


def test_the_rule_still_rejects_as_many_updates_as_are_not_excluded():
    found, _ = round_of([1.0] * 7, "mda")
    assert [x > 0 for x in found.step(["a"])[1].weights.values()].count(False) == 1
    assert all(found.step(["a", "b"])[1].weights.values())


@pytest.mark.parametrize("rule", rules_that_fit(3, 1))
def test_every_rule_can_go_on_with_two_of_three_updates(rule):
    found, _ = round_of([1.0] * 3, aggregation={"rule": rule})
    state, advanced = found.step(["b"])
    assert [*advanced.weights] == ["a", "c"]
    assert state.parameters_D.isfinite().all()


@pytest.mark.parametrize("codec", ["float32", "int8", "compact", "mask", "sparseloco"])
@pytest.mark.parametrize("rounding", [{}, {"aggregate_bits": 4}], ids=["exact", "rounded"])
def test_without_any_update_the_model_stays_and_the_round_counts(codec, rounding):
    first, _ = round_of([1.0] * 4, aggregation={"codec": codec, **rounding})
    for before in (first.base, first.step()[0]):
        second = candidates.RoundCandidates(**vars(first) | {"base": before})
        after, _ = second.step("abcd")
        torch.testing.assert_close(after.state_dict(), before.state_dict(), rtol=0, atol=0)
        assert after.statistics == before.statistics
        assert not after.outer_momentum_D.any()
        assert after.inner_step == first.ledger.inner_step


def test_a_large_state_goes_through_a_file_that_does_not_stay(tmp_path, monkeypatch):
    monkeypatch.setattr(candidates, "MAX_BYTES_IN_MEMORY", 0)
    found, _ = round_of([1.0] * 4)
    mapped = candidates.RoundCandidates(**vars(found) | {"scratch": tmp_path / "scratch"})
    assert mapped.step("a")[0].root() == found.step("a")[0].root()
    assert not any(tmp_path.iterdir())

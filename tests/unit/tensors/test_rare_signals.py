"""Rows for which few members have a gradient get a clipped mean, and frozen ones stay."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from torch import nn

from torchbft import robust
from torchbft.tensors.advance import LedgerFields, advance
from torchbft.tensors.compression import get_codec
from torchbft.tensors.matrix.idle_rows import are_covered, covered_span, with_idle_rows
from torchbft.tensors.outer import DILOCO, OuterSGD
from torchbft.tensors.state import AgreedState
from torchbft.tensors.step import row_bounds
from torchbft.tensors.update import Update

ROWS, WIDTH, RARE = 8, 64, 5
RULES = ("norm_scaling+min_covariance", "median", "arc+nnm+trimmed_mean", "centred_clipping")


def start(rule=RULES[0], version=3):
    table = nn.Embedding.from_pretrained(torch.zeros(ROWS, WIDTH), freeze=False)
    return AgreedState.initial(table, rule=robust.get(rule), version=version)


def common(n):
    """Updates with a gradient for the rows below ``RARE``."""
    rows = torch.randn(n, ROWS, WIDTH, generator=torch.Generator().manual_seed(0)) + 1
    rows[:, RARE:] = 0
    return rows


def step(state, matrices, f, rule=RULES[0], codec="float32", frozen=()):
    """Return the next state and the aggregate. Members mark their rows of zeros as idle."""
    updates, codec = [], get_codec(codec)
    for index, matrix in enumerate(matrices):
        layout = state.layout.select({"weight"} if matrix.any() else ())
        if state.layout.version > 2 and index not in frozen:
            layout = with_idle_rows(layout, ~matrix.any(1).numpy())
        values = matrix.flatten()[: layout.parameter_count]
        update = Update(values, state.float_buffers_B, state.int_buffers_I, layout)
        payload, _ = codec.encode(update, turn=state.round)
        updates.append((f"p{index}", codec.read(payload, state.layout)))
    ledger = LedgerFields(state.round + 1, state.round + 1, 0, 0, bytes(32), bytes(32))
    after, _ = advance(state, updates, rule=robust.get(rule), f=f, outer=OuterSGD(1), ledger=ledger)
    return after, (state.value("weight") - after.value("weight")).view(ROWS, WIDTH)


@pytest.mark.parametrize("rule", RULES)
@pytest.mark.parametrize(("n", "f"), [(4, 1), (7, 2)])
def test_a_rare_row_gets_the_clipped_mean_and_leaves_the_others_alone(rule, n, f):
    rows = common(n)
    expected = step(start(rule), rows, f, rule)[1].double()
    rows[0, RARE], rows[1, RARE + 1] = 3.0, 0.01
    norms = rows.double().flatten(1).norm(dim=1)
    factors = (norms.sort().values[-1 - f] / norms).clamp(max=1)
    expected[RARE:] = (rows * factors[:, None, None]).mean(0)[RARE:]
    assert factors[0] < 1
    assert torch.allclose(step(start(rule), rows, f, rule)[1].double(), expected, atol=1e-6)


def bounded_mean(rows, f):
    """The rare rows' aggregate in version 4, naively."""
    rows = rows.double()
    whole, by_row = rows.flatten(1).norm(dim=1), rows.norm(dim=2)
    typical = sorted(float(sorted(own[own > 0])[int((own > 0).sum()) // 2]) for own in by_row)
    mean = torch.zeros(ROWS, WIDTH, dtype=torch.float64)
    for row in range(ROWS):
        bound = max(sorted(by_row[:, row])[-f - 1], typical[-f - 1])
        for own, norm, total in zip(rows[:, row], by_row[:, row], whole, strict=True):
            if norm:
                mean[row] += own * min(1, bound / norm, sorted(whole)[-f - 1] / total)
    return mean / len(rows)


@pytest.mark.parametrize("block", [48, 1 << 14])
@pytest.mark.parametrize(("n", "f"), [(4, 1), (7, 2)])
def test_version_4_clips_each_rare_row(n, f, block, monkeypatch):
    monkeypatch.setattr(row_bounds, "BLOCK_COLUMNS", block)
    rows = common(n)
    expected = step(start(version=4), rows, f)[1].double()
    rows[0, RARE], rows[1, RARE + 1], rows[:2, RARE + 2] = 3.0, 0.01, torch.tensor([[2.0], [-5.0]])
    expected[RARE:] = bounded_mean(rows, f)[RARE:]
    assert torch.allclose(step(start(version=4), rows, f)[1].double(), expected, atol=1e-6)


@pytest.mark.parametrize("codec", ["float32", "int8"])
@pytest.mark.parametrize(("version", "is_outweighed"), [(3, False), (4, True)])
def test_two_members_that_train_a_row_outweigh_an_attacker(codec, version, is_outweighed):
    rows = 2 * common(4)
    rows[:2, RARE] = 3.0
    rows[3] = 0
    rows[3, RARE] = -1e3
    state, updates, encoder = start(version=version), [], get_codec(codec)
    for index, matrix in enumerate(rows):
        is_idle = ~matrix.any(1).numpy() | (index == 3)  # the attacker claims no gradient
        layout = with_idle_rows(state.layout, is_idle & (np.arange(ROWS) > 0))
        update = Update(matrix.flatten(), state.float_buffers_B, state.int_buffers_I, layout)
        updates.append((f"p{index}", encoder.read(encoder.encode(update)[0], state.layout)))
    ledger = LedgerFields(1, 1, 0, 0, bytes(32), bytes(32))
    after, _ = advance(
        state, updates, rule=robust.get(RULES[0]), f=1, outer=OuterSGD(1), ledger=ledger
    )
    assert bool(after.value("weight").view(ROWS, WIDTH)[RARE].sum() < 0) == is_outweighed


@pytest.mark.parametrize("attackers_size", [0.0, 1e-20])
def test_an_attacker_cannot_erase_a_tensor_that_one_member_trains(attackers_size):
    model = nn.ParameterDict({name: torch.zeros(4, 8) for name in ("common", "expert")})
    state, updates = AgreedState.initial(model, version=4), []
    for index, size in enumerate([1.0, 0.0, 0.0, attackers_size]):
        values = torch.cat([torch.ones(32), torch.full((32,), size)])
        layout = with_idle_rows(state.layout, np.array([False] * 4 + [size == 0] * 4))
        update = Update(values, state.float_buffers_B, state.int_buffers_I, layout)
        updates.append((f"p{index}", update))
    ledger = LedgerFields(1, 1, 0, 0, bytes(32), bytes(32))
    after, _ = advance(
        state, updates, rule=robust.get("median"), f=1, outer=OuterSGD(1), ledger=ledger
    )
    assert torch.allclose(after.value("expert"), torch.tensor(-(0.5**0.5) / 4))


def test_a_version_2_run_still_erases_a_rare_row():
    rows = common(4)
    rows[0, RARE] = 3.0
    assert not step(start("median", version=2), rows, 1, "median")[1][RARE].any()


@pytest.mark.covering(pairs=True)
@pytest.mark.parametrize(
    "codec", ["float32", "int8", "compact", "mask:parts=2", "sparseloco:chunk=64,k=8"]
)
@pytest.mark.parametrize("size", [1.0, 1e6, 1e30])
@pytest.mark.parametrize("version", [3, 4])
def test_attackers_move_the_rare_rows_by_at_most_their_share_of_an_honest_norm(
    codec, size, version
):
    rows, rule = common(7), "norm_clipping+mean" if "sparse" in codec else RULES[0]
    rows[:2] = 0
    rows[:2, RARE] = size
    moved = step(start(rule, version), rows, 2, rule, codec)[1]
    largest = rows[2:].flatten(1).norm(dim=1).max() * (1 + 1 / 128)  # int8 rounds the honest ones
    assert 0 < moved[RARE].norm() <= 2 / 7 * largest
    assert not moved[RARE + 1 :].any()


def test_attackers_cannot_make_a_row_rare_on_their_own():
    rows = common(7)
    rows[0], rows[1] = 0, -100 * rows[1]
    moved = step(start("median"), rows, 2, "median")[1]
    assert torch.equal(moved, rows.median(0).values)


def test_a_lone_signal_counts_once_enough_members_have_had_one():
    state, signal, moved = start(), common(1)[0], []
    for sender, size in (0, 1.0), (0, 1.0), (1, 2.0), (2, 0.5), (3, 1000.0):
        rows = torch.zeros(4, ROWS, WIDTH)
        rows[sender] = size * signal
        state, aggregate = step(state, rows, 1)
        moved.append(float(aggregate.norm() / signal.norm()))
    assert moved == pytest.approx([0, 0, 1 / 4, 0.5 / 4, 2 / 4])


def test_a_tensor_that_the_honest_members_freeze_cannot_be_moved():
    trained, rows = step(start(), common(7), 2)[0], common(7)
    rows[1:] = 0
    assert not step(trained, rows, 2, frozen=range(2, 7))[1].any()
    trained = step(start(), common(7), 2)[0]
    assert step(trained, rows, 2, frozen=range(3, 7))[1].any(), "one honest member trains it"


def test_an_attacker_cannot_turn_a_follower_into_a_trained_tensor():
    state, ones = start(), torch.ones(ROWS * WIDTH)
    follower = replace(state.layout, followers=frozenset({"weight"}))
    unused = with_idle_rows(state.layout.select(()), np.ones(ROWS, bool))
    sent = (ones, follower), (ones, follower), (ones[:0], unused), (-9 * ones, state.layout)
    buffers = state.float_buffers_B, state.int_buffers_I
    updates = [(f"p{i}", Update(x, *buffers, layout)) for i, (x, layout) in enumerate(sent)]
    ledger = LedgerFields(1, 1, 0, 0, bytes(32), bytes(32))
    after, _ = advance(state, updates, rule=robust.get("median"), f=1, outer=DILOCO, ledger=ledger)
    assert torch.equal(after.parameters_D, -0.5 * ones)
    assert not after.outer_momentum_D.any()


def test_runs_of_values_are_found_in_any_span():
    edges = np.array([2, 5, 5, 6, 9, 12])
    expected = np.isin(np.arange(14), [2, 3, 4, 5, 9, 10, 11])
    assert np.array_equal(are_covered(edges, np.arange(14)), expected)
    for first in range(14):
        for stop in range(first + 1, 15):
            found = covered_span(edges, slice(first, stop))
            found = np.zeros(stop - first, bool) if found is None else found
            assert np.array_equal(found, expected[first:stop])

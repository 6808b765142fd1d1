"""Scoring updates with a real model, against a naive float64 oracle."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import TensorDataset

import torchbft
from checks import raises
from torchbft.features.credit.trainer.novelty import SKETCH_VALUES, novel_parts
from torchbft.features.credit.trainer.scorer import UpdateScorer
from torchbft.features.scoring.ledger import MAX_SCORE
from torchbft.features.scoring.trainer.batches import draw_positions
from torchbft.primitives.errors import MisuseError
from torchbft.protocols.round.ledger.assignment import Slice, sample_indices
from torchbft.pytorch.data import Feed
from torchbft.pytorch.joining.start_state import initial_state
from torchbft.pytorch.solo import SoloNode, local_run
from torchbft.tensors.compression import get_codec
from torchbft.tensors.update import Update

SIZE, SEED = 200, b"s" * 32
RUN = local_run(4, credit={"batches": 2}, data={"samples": 64})
GENERATOR = torch.Generator().manual_seed(0)
X = torch.randn(64, SIZE, generator=GENERATOR)
DATA = TensorDataset(X, X @ torch.randn(SIZE, 1, generator=GENERATOR))


def loss(model: nn.Module, batch: tuple) -> torch.Tensor:
    return functional.mse_loss(model(batch[0]), batch[1])


def score(
    updates: dict, previous: dict | None = None, model: nn.Module | None = None, reference: str = ""
) -> dict:
    """Score updates to the weights of a linear model that starts at zero, on all 64 samples."""
    model = model or nn.Linear(SIZE, 1, bias=False)
    for parameter in model.parameters():
        nn.init.zeros_(parameter)
    base, codec = initial_state(model, RUN), get_codec("float32")

    def read(rows: dict) -> dict:
        buffers = base.float_buffers_B, base.int_buffers_I
        payloads = {
            name: codec.encode(Update(row, *buffers, base.layout)) for name, row in rows.items()
        }
        return {name: codec.read(payload, base.layout) for name, (payload, _) in payloads.items()}

    scorer = UpdateScorer(RUN, model, loss, Feed(DATA, 32), base.initial_values)
    scores = scorer.score(
        base, read(updates), read(previous or {}), SEED, reference=tuple(reference)
    )
    return dict(zip(updates, scores, strict=True)) if scores else {}


def gradient(start: int) -> torch.Tensor:
    x, y = DATA[start : start + 16]
    return -0.1 * (x.T @ y).flatten() / 16


HONEST = {name: gradient(16 * index) for index, name in enumerate("abc")}


def test_scores_are_the_loss_reductions_of_clipped_updates_relative_to_the_typical_one() -> None:
    updates = HONEST | {"flipped": -gradient(48), "scaled": 50 * gradient(48)}
    x, y = (tensor.double().numpy() for tensor in DATA.tensors)
    rows = np.stack([row.double().numpy() for row in updates.values()])
    norms = np.linalg.norm(rows, axis=1, keepdims=True)
    weights = -0.15 * RUN.outer.learning_rate * rows * np.minimum(1, np.median(norms) / norms)
    gains = np.mean(y**2) - np.mean((x @ weights.T - y) ** 2, axis=0)
    expected = 1000 * gains / np.median(np.abs(gains))
    assert list(score(updates).values()) == pytest.approx(expected.tolist(), abs=2)
    assert expected[3] < 0 < expected[4] < 2000


def test_the_reference_updates_set_the_unit_of_the_scores() -> None:
    updates = HONEST | {"flipped": -gradient(48)}
    assert [score(updates, reference=name)[name] for name in "abc"] == [1000] * 3
    assert len({score(updates)[name] for name in "abc"}) == 3


def test_zeros_and_any_update_of_the_previous_round_score_nothing() -> None:
    updates = HONEST | {"zeros": torch.zeros(SIZE), "stale": 3 * gradient(48)}
    scores = score(updates, previous={"gone": gradient(48)})
    assert (scores["zeros"], scores["stale"]) == (0, 0)
    assert score(updates)["stale"] > 500


def test_copies_share_one_score() -> None:
    scores = score(HONEST | {"d": gradient(48), "copy": HONEST["a"] * 1.0001})
    alone = score(HONEST | {"d": gradient(48), "other": gradient(8)})
    assert scores["copy"] == pytest.approx(scores["a"], abs=2)
    assert scores["a"] / scores["b"] == pytest.approx(alone["a"] / alone["b"] / 2, rel=0.1)


def test_an_update_at_the_float32_limit_changes_no_other_score_much() -> None:
    scores = score(HONEST | {"huge": torch.full((SIZE,), 3e38)})
    assert abs(scores["huge"]) < MAX_SCORE
    assert all(scores[name] > 500 for name in HONEST)


def test_a_scorer_declines_if_most_updates_change_nothing() -> None:
    assert score({name: torch.zeros(SIZE) for name in "abc"}) == {}


def test_scoring_leaves_parameters_buffers_and_gradients_as_they_were() -> None:
    model = nn.Sequential(nn.BatchNorm1d(SIZE, affine=False), nn.Linear(SIZE, 1, bias=False))
    assert all(value > 0 for value in score(HONEST, model=model).values())
    assert not model[0].running_mean.any()
    assert not model[0].num_batches_tracked
    assert not model[1].weight.any()
    assert model[1].weight.grad is None


def test_large_updates_are_compared_on_a_sample_of_their_coordinates() -> None:
    old_D, new_D = torch.randn(2, 2 * SKETCH_VALUES, generator=GENERATOR)
    updates = {"a": lambda: new_D, "copy": lambda: new_D, "stale": lambda: -old_D}
    a, _, stale = novel_parts(
        updates, {"x": lambda: new_D.flip(0), "y": lambda: old_D}, [], GENERATOR
    )
    assert (a.copies, stale.copies, stale.values_D) == (2, 1, None)


def test_the_batch_avoids_the_samples_of_the_round_and_depends_on_the_seed() -> None:
    trained = [Slice(bytes(32), 0, 1000, start, 200) for start in (0, 200, 400)]
    used = {index for part in trained for index in sample_indices(part)}
    drawn = draw_positions(1000, 64, SEED, trained)
    assert len(set(drawn) - used) == 64
    assert used.intersection(draw_positions(1000, 64, SEED, ()))
    assert drawn != draw_positions(1000, 64, b"t" * 32, trained)
    assert sorted(draw_positions(5, 64, SEED, ())) == [0, 1, 2, 3, 4]


def test_a_criterion_is_not_mistaken_for_a_loss_function() -> None:
    run, model = local_run(credit={}, data={"samples": 64}), nn.Linear(SIZE, 1)
    swarm = torchbft.join(run, model, torch.optim.SGD(model.parameters()), link=SoloNode(run))
    with raises(MisuseError, "bad-loss-function"):
        swarm.score_with(nn.MSELoss(), DATA)

"""A judge's approximations are close to the real step, and a trial knows when they are not."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from torch import nn

from judging_node import candidates_of
from torchbft.features.screening.trainer import trial
from torchbft.features.screening.trainer.approximation import approximate
from torchbft.pytorch.joining.start_state import initial_state
from torchbft.pytorch.links.jobs import run_to_end
from torchbft.pytorch.solo import local_run
from torchbft.tensors import aggregation
from torchbft.tensors.matrix.idle_rows import with_idle_rows
from torchbft.tensors.pipeline import UpdatePipeline
from torchbft.tensors.update import Update

CPU = torch.device("cpu")
CODECS = ["float32", "compact", "mask", "mask:parts=1,bits=2", "sparseloco"]


def random_round(n=4, rule=None, forge=lambda update: update, followers=(), **tables):
    """Return a round with momentum. ``forge`` changes the first member's update."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(70, 130), nn.BatchNorm1d(130), nn.Linear(130, 66))
    if rule:
        tables["aggregation"] = tables.get("aggregation", {}) | {"rule": rule}
    run = local_run(n, screening={}, training={"rounds": 20}, **tables)
    state = initial_state(model, run)
    state = replace(state, outer_momentum_D=0.01 * torch.randn(state.layout.parameter_count))
    layout = replace(state.layout, followers=frozenset(followers))
    common = torch.randn(layout.parameter_count)
    payloads = {}
    for index in range(n):
        values = 0.01 * (1 + index / n) * (common + torch.randn(len(common)))
        buffers = state.float_buffers_B + torch.rand(layout.float_buffer_count)
        update = Update(values, buffers, state.int_buffers_I + index, layout)
        sent = update if index else forge(update)
        payloads[f"m{index}"] = UpdatePipeline.from_run(run).codec.encode(sent)[0]
    return candidates_of(run, state, payloads)


def flat(candidates, value):
    return torch.cat([value(name).double() for name in candidates.base.layout.slices])


def approximated(candidates, left_out):
    model = approximate(candidates, left_out, CPU)
    return flat(candidates, lambda name: model.value(name, CPU))


def error(candidates, left_out, real_without=None):
    """Return the largest distance to a real tensor, as a share of that tensor's step."""
    model = approximate(candidates, left_out, CPU)
    real, _ = candidates.step(left_out if real_without is None else real_without)

    def distance(name, values):
        return float((values.double() - real.value(name)).norm())

    return max(
        distance(name, model.value(name, CPU)) / distance(name, candidates.base.value(name))
        for name in real.layout.slices
    )


@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize(("n", "left_out"), [(4, ()), (4, ("m0",)), (3, ("m0",)), (7, ("m2",))])
def test_an_approximation_is_the_real_step_in_float32(codec, n, left_out):
    rule = "norm_clipping+mean" if codec == "sparseloco" else None
    assert error(random_round(n, rule, aggregation={"codec": codec}), left_out) < 1e-3


def test_another_alternative_is_far_off():
    assert error(random_round(), ("m0",), real_without=("m1",)) > 0.2


@pytest.mark.parametrize(
    "settings",
    [
        {"version": 4},
        {"rule": "multi_krum", "n": 7, "f": 1},
        {"rule": "geometric_median", "n": 7},
        {"outer": {"momentum": 0.5}},
        {"outer": {"momentum": 0.0, "nesterov": False}},
        {"outer": {"momentum": 0.8, "adaptive": True, "orthogonalize": True, "nesterov": False}},
        {"followers": ["2.weight"]},
    ],
    ids=str,
)
def test_other_rules_and_outer_optimizers_are_followed(settings):
    assert error(random_round(**settings), ("m1",)) < 1e-3


def test_unequal_steps_and_member_weights_are_followed():
    candidates = random_round(7)
    steps = dict.fromkeys(candidates.updates, 20) | {"m1": 2}
    weights = dict.fromkeys(candidates.updates, 2) | {"m3": 3}
    ledger = replace(candidates.ledger, steps=steps, weights=weights)
    assert error(replace(candidates, ledger=ledger), ("m0",)) < 1e-3


RUNNABLE = [name for name in aggregation.known() if not aggregation.describe(name).inputs]


@pytest.mark.parametrize("part", sorted({*RUNNABLE} - {"mean", "weighted_mean"}))
def test_every_robust_rule_and_pre_aggregation_can_be_approximated(part):
    is_stage = part in aggregation.compose._PRE_AGGREGATIONS
    name = part + "(threshold=1.0)" * (part == "static_clipping")
    candidates = replace(random_round(9, name + "+median" * is_stage, f=1), f=1)
    assert approximated(candidates, ()).isfinite().all()
    assert approximated(candidates, ("m0",)).isfinite().all()


def test_a_coordinate_rule_is_approximated_by_a_weighted_sum():
    assert 1e-3 < error(random_round(7, "trimmed_mean"), ("m0",)) < 0.4


def scaled(update):
    return replace(update, parameters_D=-1e30 * update.parameters_D)


def marked_idle(update):
    layout = with_idle_rows(update.layout, np.ones(update.layout.row_count, np.bool_))
    return replace(update, parameters_D=0 * update.parameters_D, layout=layout)


@pytest.mark.parametrize("codec", ["compact", "mask"])
@pytest.mark.parametrize("forge", [scaled, marked_idle])
def test_an_alternative_does_not_depend_on_an_update_that_it_leaves_out(codec, forge):
    honest = random_round(aggregation={"codec": codec})
    forged = random_round(forge=forge, aggregation={"codec": codec})
    assert torch.equal(approximated(forged, ("m0",)), approximated(honest, ("m0",)))
    if forge is scaled:
        assert codec == "mask" or approximate(forged, ("m1",), CPU) is None
    else:
        assert not torch.equal(approximated(forged, ("m1",)), approximated(honest, ("m1",)))


# --- When a trial builds the real model -----------------------------------------------------------


def losses(mean, noise=0.0, drawn=None):
    def measure(count):
        yield
        if drawn is not None:
            drawn.append(count)
        return [mean + noise * (-1) ** batch for batch in range(count)]

    return measure


def final_trial(real, approximation, noise, candidates_error=0.0):
    """Return the regret of a candidate of loss 10, and the real alternative's batches."""
    drawn = []
    other = trial.Alternative(losses(approximation, noise), losses(real, noise, drawn), False)
    models = losses(11.0), losses(10.0), losses(10.0 + candidates_error)
    passes = trial.passes_of(4, is_final=True)
    result = run_to_end(trial.hold_trial(*models, [other], passes, margin=0.5, is_final=True))
    return result.regrets[0], drawn


@pytest.mark.parametrize(("loss", "is_regretted"), [(10.5, False), (9.0, True)])
def test_a_plain_answer_needs_no_real_alternative(loss, is_regretted):
    regret, drawn = final_trial(loss, loss, noise=0.1)
    assert (regret > 0, drawn) == (is_regretted, [])


def test_a_narrow_objection_rests_on_the_real_alternative():
    regret, drawn = final_trial(real=10.1, approximation=9.95, noise=0.1)
    assert regret < 0
    assert drawn


def test_harm_does_not_hide_in_the_error_of_the_approximations(monkeypatch):
    biased = {"real": 9.8, "approximation": 10.1, "noise": 0.01, "candidates_error": 0.3}
    assert final_trial(**biased)[0] > 0.1
    monkeypatch.setattr(trial, "DOUBT", 0.0)
    assert final_trial(**biased)[0] < 0


@pytest.mark.parametrize("failed", [{"approximation": np.inf}, {"candidates_error": np.inf}])
def test_an_approximation_without_a_loss_gives_way_to_the_real_model(failed):
    assert final_trial(**{"real": 9.0, "approximation": 12.0, "noise": 0.01} | failed)[0] > 0.9


def test_a_real_alternative_that_matches_its_approximation_is_not_measured_in_full():
    regret, drawn = final_trial(real=9.96, approximation=9.96, noise=0.1)
    assert regret > 0
    assert drawn == [2]


# --- When a last trial ends early -----------------------------------------------------------------


def routine_trial(gain, *, negligible=1.0, is_suspected=False, dilution=0.0, usual_gain=1.0):
    """Three honest updates move a batch's loss by 0.1. Return the fourth's regret and batches."""
    drawn = []
    honest = trial.Alternative(losses(10.0, 0.1), losses(10.0, 0.1), False, dilution)
    fourth = losses(10.0 - gain, 0.02, drawn)
    others = [*[honest] * 3, trial.Alternative(fourth, fourth, is_suspected, dilution)]
    held = trial.hold_trial(
        *(losses(11.0), losses(10.0), losses(10.0)),
        others,
        trial.passes_of(4, is_final=True),
        margin=0.5,
        is_final=True,
        usual_gain=usual_gain,
        negligible_at=lambda loss: negligible,
    )
    return run_to_end(held).regrets[-1], max(drawn)


@pytest.mark.parametrize("case", [{"gain": 0.05}, {"gain": 0.2, "dilution": 0.25}])
def test_an_ordinary_gain_or_mere_dilution_takes_two_batches(case):
    regret, batches = routine_trial(**case)
    assert (regret <= 0, batches) == (True, 2)


@pytest.mark.parametrize(
    "doubt", [{"gain": 0.2}, {"negligible": 0.001}, {"is_suspected": True}, {"usual_gain": 0.01}]
)
def test_any_doubt_gets_the_full_comparison(doubt):
    regret, batches = routine_trial(**{"gain": 0.05} | doubt)
    assert regret > 0
    assert batches >= 8

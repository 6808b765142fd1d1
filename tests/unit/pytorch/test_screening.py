"""A judge finds the updates that raise its loss, and leaves its model as it was."""

import copy
import math
from dataclasses import replace

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

from torchbft.bench.in_process import next_state
from torchbft.protocols.round.features.credit.scores import MAX_SCORE, encode_scores
from torchbft.protocols.round.features.screening.ledger import harmful_updates
from torchbft.pytorch.data import Feed
from torchbft.pytorch.features.screening import trial
from torchbft.pytorch.features.screening.judge import UpdateJudge
from torchbft.pytorch.features.screening.trial import MAX_RANKED
from torchbft.pytorch.joining.start_state import initial_state
from torchbft.pytorch.links.jobs import JobRunner, run_to_end
from torchbft.pytorch.solo import local_run
from torchbft.tensors.aggregation import Mean
from torchbft.tensors.aggregation import get as get_rule
from torchbft.tensors.matrix.idle_rows import with_idle_rows
from torchbft.tensors.pipeline import UpdatePipeline, outer_optimizer_for
from torchbft.tensors.preview import StepPreview
from torchbft.tensors.update import Update

MARGIN = 500


def harm_scores(measure, *arguments):
    def steps(mixtures, count):
        yield
        return measure(mixtures, count)

    return run_to_end(trial.harm_scores(steps, *arguments))


def quadratic(updates):
    """Return a ``Measure`` for updates whose first coordinate is sharp, and the counts it drew."""
    random, counts = torch.Generator().manual_seed(0), []
    curvature = torch.tensor([100.0] + [1.0] * (updates.shape[1] - 1))

    def measure(mixtures, count):
        counts.append(count)
        targets = 0.02 * torch.randn(count, updates.shape[1], generator=random)
        points = torch.tensor(mixtures) @ updates
        return (curvature * (points[:, None] - targets) ** 2).sum(2).tolist()

    return measure, counts


def noisy_updates(n):
    updates = torch.randn(n, 200, generator=torch.Generator().manual_seed(1)) / 14
    updates[:, 0] = 0
    return updates


def dropped(scores):
    return [index for index, score in enumerate(scores) if score > MARGIN]


@pytest.mark.parametrize(("n", "f"), [(4, 1), (10, 3)])
def test_updates_with_uncorrelated_noise_are_not_dropped(n, f):
    measure = quadratic(torch.eye(200)[1 : n + 1])[0]
    rows = [harm_scores(measure, n, f, 4) for _ in range(n)]
    assert harmful_updates(rows, f, f, MARGIN) == []


@pytest.mark.parametrize("pushes", [(0.7, 0.7, 0.7), (0.35, 0.35, -0.7)], ids=["alike", "cancel"])
def test_colluders_are_found_even_if_they_cancel_in_the_mean(pushes):
    updates = noisy_updates(10)
    updates[[1, 4, 8], 0] = torch.tensor(pushes)
    measure, counts = quadratic(updates)
    assert dropped(harm_scores(measure, 10, 3, 4)) == [1, 4, 8]
    assert sum(counts) < 4 + 32, "a clear case ends early"


def test_many_suspects_that_are_harmful_only_together_are_dropped():
    def measure(mixtures, count):
        shares = [sum(mixture[:8]) for mixture in mixtures]
        return [
            [max(share - 0.25, 0.0) * (1 + batch) for batch in range(count)] for share in shares
        ]

    assert dropped(harm_scores(measure, 25, 8, 4)) == [*range(8)]


def test_a_close_decision_draws_more_batches():
    counts = []

    def measure(mixtures, count):
        counts.append(count)
        signs = [(-1) ** batch + 0.01 for batch in range(count)]
        return [[mixture[0] * sign for sign in signs] for mixture in mixtures]

    harm_scores(lambda mixtures, count: measure([m[::-1] for m in mixtures], count), 4, 1, 4)
    assert counts == [4, 4, 4, 8, 16]


def test_a_judge_abstains_if_no_loss_is_finite():
    assert (
        harm_scores(lambda mixtures, count: [[math.nan] * count] * len(mixtures), 4, 1, 2) is None
    )


INPUTS = torch.randn(512, 64, generator=torch.Generator().manual_seed(0))
DATA = TensorDataset(INPUTS, INPUTS @ torch.ones(64, 64))


def loss(model, batch):
    return nn.functional.mse_loss(model(batch[0]), batch[1])


def round_of(directions, **tables):
    """Return a run, a model at zero, its state, and updates that move it in these directions."""
    run = local_run(4, screening={}, **tables)
    model = nn.Linear(64, 64, bias=False)
    nn.init.zeros_(model.weight)
    state, codec = initial_state(model, run), UpdatePipeline.from_run(run).codec
    updates = {}
    for index, direction in enumerate(directions):
        noise = torch.randn(4096, generator=torch.Generator().manual_seed(index))
        values = -direction * (0.2 + 0.05 * noise)
        update = Update(values, state.float_buffers_B, state.int_buffers_I, state.layout)
        updates[f"p{index}"] = codec.read(codec.encode(update)[0], state.layout)
    return run, model, state, updates


@pytest.mark.parametrize("codec", ["float32", "int8", "mask", "sparseloco"])
@pytest.mark.parametrize("size", [0.1, 1.0, 1e6])
def test_a_harmful_update_is_found_at_any_size_with_any_codec(codec, size):
    run, model, state, updates = round_of([1, 1, -size, 1], aggregation={"codec": codec})
    nn.init.ones_(model.weight)
    judge = UpdateJudge(run, model, loss, Feed(DATA, 16), state.initial_values)
    assert dropped(judge.judge(state, updates, 1, b"seed")) == [2]
    assert model.weight.eq(1).all()


def judged_among(n, pushes, padding=0.0, **tables):
    """Return the dropped updates of n, and the losses that it took. The first ones push."""
    run, model, state, _ = round_of([], **tables)
    codec, random = UpdatePipeline.from_run(run).codec, torch.Generator().manual_seed(n)
    updates, calls = {}, []
    for index in range(n):
        values = 0.05 * torch.randn(4096, generator=random)
        if index < len(pushes):
            values += 0.03 * pushes[index]
            values[-64:] += padding
        update = Update(values, state.float_buffers_B, state.int_buffers_I, state.layout)
        updates[f"p{index:03}"] = codec.read(codec.encode(update)[0], state.layout)

    def sharp_along_the_push(model, batch):
        calls.append(1)
        return (model.weight[:-1].sum() + 0.01 * batch[0].mean()) ** 2

    judge = UpdateJudge(run, model, sharp_along_the_push, Feed(DATA, 16), state.initial_values)
    return dropped(judge.judge(state, updates, (n - 1) // 3, b"seed")), len(calls)


@pytest.mark.parametrize("n", [40, 100])
@pytest.mark.parametrize("signs", [(1,), (1, 1, -1)], ids=["alike", "opposed"])
def test_among_many_updates_a_judge_finds_the_colluders_with_a_bounded_number_of_losses(n, signs):
    f = (n - 1) // 3
    found, calls = judged_among(n, (signs * f)[:f])
    assert set(found) <= set(range(f))
    assert len(found) >= 2 * f // 3
    assert calls <= 4 * (MAX_RANKED + (trial.MAX_GROUPS + 2) * sum(trial.TEST_PASSES))


def test_one_attacker_among_many_updates_is_found():
    assert judged_among(MAX_RANKED, [3])[0][0] == 0


@pytest.mark.parametrize("rule", ["trimmed_mean", "norm_scaling+trimmed_mean"])
def test_padding_that_the_rule_would_trim_does_not_hide_an_update(rule):
    is_shrunk_by_the_rule = rule != "trimmed_mean"
    found, _ = judged_among(4, [3], padding=1e6, aggregation={"rule": rule})
    assert (0 in found) != is_shrunk_by_the_rule


def test_a_judge_leaves_out_a_last_batch_of_one_sample_and_keeps_the_gradients():
    def with_statistics(model, batch):
        nn.functional.batch_norm(batch[0], None, None, training=True)
        with torch.enable_grad():
            (value := loss(model, batch)).backward()
        return value.detach()

    run, model, state, updates = round_of([1, 1, -1, 1])
    model.weight.grad = torch.ones(64, 64)
    feed = Feed(TensorDataset(*DATA[:49]), 16)
    judge = UpdateJudge(run, model, with_statistics, feed, state.initial_values)
    assert dropped(judge.judge(state, updates, 1, b"seed")) == [2]
    assert model.weight.grad.eq(1).all()


USELESS_LOSSES = {
    "needs_gradients": lambda model, batch: loss(model, batch).backward(),
    "constant": lambda model, batch: 0.7,
}


@pytest.mark.parametrize("kind", USELESS_LOSSES)
def test_a_judge_that_cannot_evaluate_its_loss_warns_once(kind, caplog):
    run, model, state, updates = round_of([1] * 4)
    judge = UpdateJudge(run, model, USELESS_LOSSES[kind], Feed(DATA, 16), state.initial_values)
    assert [judge.judge(state, updates, 1, b"seed") for _ in range(2)] == [None, None]
    assert caplog.text.count("could not judge") == 1


def test_a_job_pauses_with_the_model_restored_and_ends_with_its_round():
    run, model, state, updates = round_of([1, 1, -1, 1])
    nn.init.ones_(model.weight)
    judge = UpdateJudge(run, model, loss, Feed(DATA, 16), state.initial_values)
    replies = []
    runner = JobRunner(lambda *reply: replies.append(reply))

    def job(request):
        return encode_scores((yield from judge._judge(state, updates, 1, 1, b"seed")))

    def take_one_step():
        answers = iter([False, True])
        runner.run_until(lambda: next(answers))
        assert model.weight.eq(1).all()

    runner.register("screen", job, judge.lending, expires=True)
    runner.add("screen", b"", 0)
    while runner.has_jobs:
        take_one_step()
    assert replies == [("screen", encode_scores(judge.judge(state, updates, 1, b"seed")), "")]

    runner.add("screen", b"", 0)
    for _ in range(3):
        take_one_step()
    runner.on_round()
    assert not runner.has_jobs
    assert replies[1:] == [("screen", b"", "")]


def test_padding_in_an_unused_row_does_not_hide_an_update():
    run, _, state, updates = round_of([1, 1, -1, 1])
    codec, is_last = UpdatePipeline.from_run(run).codec, torch.arange(64) == 63

    def previewed(padding):
        marked = []
        for name, reader in updates.items():
            update = reader.update()
            update.parameters_D.view(64, 64)[63] = padding * (name == "p2")
            update = replace(update, layout=with_idle_rows(update.layout, is_last.numpy()))
            marked.append((name, codec.read(codec.encode(update)[0], state.layout)))
        preview = StepPreview(state, marked, 1, outer_optimizer_for(run), 1)
        return preview.weights([0, 0, 1, 0])("weight")

    assert previewed(0.0).any()
    assert torch.equal(previewed(1e3), previewed(0.0))


def test_an_update_on_which_the_loss_raises_gets_the_highest_score():
    def fragile(model, batch):
        if model.weight[0, 0] < 0:
            raise ValueError("out of range")
        return 0.0

    run, model, state, updates = round_of([1] * 4)
    spike = torch.zeros(4096)
    spike[0] = 12.0
    update = Update(spike, state.float_buffers_B, state.int_buffers_I, state.layout)
    codec = UpdatePipeline.from_run(run).codec
    updates["p1"] = codec.read(codec.encode(update)[0], state.layout)
    judge = UpdateJudge(run, model, fragile, Feed(DATA, 16), state.initial_values)
    assert judge.judge(state, updates, 1, b"seed") == (0, MAX_SCORE, 0, 0)


@pytest.mark.parametrize("codec", ["float32", "mask"])
def test_the_preview_is_the_outer_step_of_the_mean(codec):
    outer = {
        "learning_rate": 0.7,
        "momentum": 0.5 * (codec == "float32"),
        "nesterov": codec == "float32",
    }
    run, _, state, updates = round_of([1] * 4, aggregation={"codec": codec}, outer=outer)
    pipeline = UpdatePipeline.from_run(run)
    same = [(name, copy.copy(updates["p0"])) for name in updates]
    if codec == "float32":  # so that there is momentum
        state = next_state(run, state, same, Mean(), 0)
    preview = StepPreview(state, same, 1, pipeline.outer, run.training.inner_steps)
    expected = next_state(run, state, same, Mean(), 0).value("weight")
    assert expected.any()
    torch.testing.assert_close(preview.weights([0.25] * 4)("weight"), expected)


@pytest.mark.parametrize(("size", "count"), [(1.0, 1), (1.0, 5), (0.05, 19), (100.0, 10)])
def test_declaring_fewer_steps_hides_no_weight_from_the_judges(size, count):
    outer = {"learning_rate": 0.7, "momentum": 0.0, "nesterov": False}
    run, _, state, updates = round_of([1] * 4, outer=outer)
    codec, random = UpdatePipeline.from_run(run).codec, torch.Generator().manual_seed(9)
    for name, scale in zip(updates, (1.0, size, 1.0, 1.0), strict=True):
        values_D = scale * torch.nn.functional.normalize(torch.randn(4096, generator=random), dim=0)
        update = replace(updates[name].update(), parameters_D=values_D)
        updates[name] = codec.read(codec.encode(update)[0], state.layout)
    named, steps = [*updates.items()], dict.fromkeys(updates, 20) | {"p1": count}
    rule = get_rule("norm_scaling+norm_clipping+mean")  # stretches as the default, but keeps all
    expected = next_state(run, state, named, rule, 1, steps).value("weight")

    def error(counts):
        preview = StepPreview(state, named, 1, outer_optimizer_for(run), 20, counts)
        return (preview.weights([0.25] * 4)("weight") - expected).norm() / expected.norm()

    assert error([*steps.values()]) < 1e-4 < error(())


def test_a_slow_members_noise_does_not_shield_an_attacker():
    """Both updates are mostly noise. The slow member's is worse, but has far less weight."""
    run, model, state, updates = round_of([1] * 4)
    codec, random = UpdatePipeline.from_run(run).codec, torch.Generator().manual_seed(9)
    for name, signal in (("p1", 0.01), ("p2", 0.06)):
        values_D = 0.2 * torch.randn(4096, generator=random) - signal
        update = replace(updates[name].update(), parameters_D=values_D)
        updates[name] = codec.read(codec.encode(update)[0], state.layout)
    judge = UpdateJudge(run, model, loss, Feed(DATA, 16), state.initial_values)
    assert dropped(judge.judge(state, updates, 1, b"seed")) == [1]
    assert dropped(judge.judge(state, updates, 1, b"seed", (20, 1, 20, 20))) == [2]

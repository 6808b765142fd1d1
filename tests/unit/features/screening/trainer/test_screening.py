"""A judge finds the updates that raise the real next model's loss, and leaves its own as it was."""

import math
import random
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import TensorDataset

import torchbft
from judging_node import KEEPS_ALL, as_every_judge, candidates_of
from plain_member import train
from torchbft.features.scoring.ledger import encode_scores
from torchbft.features.screening.in_process import InProcessScreening, request_in
from torchbft.features.screening.ledger.attempts import Attempt, ScreeningQuestion
from torchbft.features.screening.trainer import slopes, trial
from torchbft.features.screening.trainer.evidence import JudgeMemory
from torchbft.features.screening.trainer.judge import UpdateJudge
from torchbft.pytorch.data import Feed
from torchbft.pytorch.extensions import training_state
from torchbft.pytorch.joining.start_state import initial_state
from torchbft.pytorch.links.jobs import JobRunner, run_to_end
from torchbft.pytorch.sharding.box import Box
from torchbft.pytorch.solo import LocalSwarm, local_run
from torchbft.tensors.matrix.idle_rows import with_idle_rows
from torchbft.tensors.pipeline import UpdatePipeline
from torchbft.tensors.update import Update

INPUTS = torch.randn(512, 64, generator=torch.Generator().manual_seed(0))
DATA = TensorDataset(INPUTS, INPUTS @ torch.ones(64, 64))
CHECK = ScreeningQuestion(0, Attempt(), 1, b"seed")
CODECS = ["float32", "int8", "mask", "sparseloco"]


def loss(model, batch):
    return nn.functional.mse_loss(model(batch[0]), batch[1])


def noise(n):
    return 0.05 * torch.randn(n, 4096, generator=torch.Generator().manual_seed(n))


def towards(*directions):
    """Return updates that move the model towards the data, or away from it."""
    return -torch.tensor(directions)[:, None] * (0.2 + noise(len(directions)))


class Round:
    """A model at zero, the updates in ``rows``, and one judge whose scores stand for all."""

    def __init__(
        self, rows, loss=loss, rule=KEEPS_ALL, data=DATA, model=None, idle=None, mode="", **tables
    ):
        tables |= {"data": {"mode": mode}} if mode else {}
        self.run = local_run(len(rows), **{"screening": {}} | tables)
        self.model = model or nn.Linear(64, 64, bias=False)
        nn.init.zeros_(next(self.model.parameters()))
        state = initial_state(self.model, self.run)
        layout = state.layout if idle is None else with_idle_rows(state.layout, idle)
        codec = UpdatePipeline.from_run(self.run).codec
        buffers = state.float_buffers_B, state.int_buffers_I
        self.payloads = {
            f"{index:03}": codec.encode(Update(row, *buffers, layout))[0]
            for index, row in enumerate(rows)
        }
        self.candidates = candidates_of(self.run, state, self.payloads, rule)
        self.judge = UpdateJudge(self.run, self.model, loss, Feed(data, 16), state.initial_values)

    def ask(self, question=CHECK):
        return self.judge.judge(self.candidates, self.candidates.step()[0], question)

    def dropped(self):
        screening = InProcessScreening(self.run)
        judges, _ = as_every_judge(self.judge.judge, self.payloads)
        self.signed, _ = screening.step(self.candidates, judges)
        return [int(name) for name in screening.latest.dropped]


# --- Whole rounds ---------------------------------------------------------------------------------


@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize(("size", "version"), [(0.1, 6), (1e30, 6), (1.0, 5), (1.0, 4)])
def test_a_harmful_update_is_found_at_any_size_with_any_codec(codec, size, version):
    found = Round(towards(1, 1, -size, 1), aggregation={"codec": codec}, version=version)
    nn.init.ones_(found.model.weight)
    assert found.dropped() == [2]
    assert found.model.weight.eq(1).all()


@pytest.mark.parametrize("n", [4, 10])
def test_updates_with_uncorrelated_noise_are_not_dropped(n):
    assert Round(towards(*[1] * n), rule=None).dropped() == []


def test_the_last_weights_that_a_judge_sees_are_bitwise_those_of_the_next_state():
    seen = []

    def recording(model, batch):
        seen.append(model.weight.flatten().tolist())
        return loss(model, batch)

    weights = {"000": 3, "001": 2, "002": 2, "003": 2}
    found = Round(towards(1, 1, -1, 1), recording, aggregation={"aggregate_bits": 4})
    ledger = replace(found.candidates.ledger, weights=weights, steps=weights)
    found.candidates = replace(found.candidates, ledger=ledger)
    assert found.dropped() == [2]
    assert seen[-1] == found.signed.parameters_D.tolist()


def sharp_along_the_push(model, batch):
    return 1 + (0.1 * model.weight[:-1].sum() + 0.01 * batch[0].mean()) ** 2


@pytest.mark.parametrize(("n", "attackers"), [(10, 3), (10, 1), (40, 13), (32, 1)])
def test_colluders_are_found_and_no_honest_member_with_them(n, attackers):
    rows = noise(n)
    rows -= rows[:, :-64].mean(1, keepdim=True)  # honest updates do not push
    rows[:attackers] += 0.05
    assert Round(rows, sharp_along_the_push).dropped() == [*range(attackers)]


def test_colluders_are_found_where_the_loss_has_no_slope_and_each_alone_does_the_harm():
    def plateau(model, batch):
        return 1 + 0.001 * model.weight[-1].sum() + (model.weight[:-1].sum().abs() > 5)

    rows = noise(10)
    rows[[1, 4, 8]] = rows[1] + 0.05
    assert Round(rows, plateau).dropped() == [1, 4, 8]


def test_padding_that_the_rule_would_trim_does_not_hide_an_update():
    rows = noise(4)
    rows[0] += 0.09
    rows[0, -64:] += 1e6
    found = Round(rows, sharp_along_the_push, "trimmed_mean")
    assert found.dropped()
    assert (
        abs(found.signed.parameters_D[:-64].sum())
        < 10
        < abs(found.candidates.step()[0].parameters_D.sum())
    )


def test_harm_in_a_rare_row_is_found():
    rows = noise(4)
    rows[:, -64:] = 0.0
    rows[2, -64:] = 1.0
    found = Round(rows, lambda model, _: 1 - model.weight[-1].sum(), idle=np.arange(64) == 63)
    assert found.dropped() == [2]


@pytest.mark.parametrize("uses_statistics", [True, False])
def test_a_shift_in_front_of_a_batchnorm_is_found_only_with_running_statistics(uses_statistics):
    model = nn.Sequential(nn.Linear(64, 64, bias=False), nn.BatchNorm1d(64, affine=False))
    rows = noise(4)
    rows -= rows.view(4, 64, 64).mean(2).repeat_interleave(64, 1)  # these shift nothing
    rows[1] += 0.1
    constant = TensorDataset(torch.ones(64, 64), torch.zeros(64, 64))
    found = Round(rows, lambda *both: 1 + loss(*both), data=constant, model=model)
    found.judge._call.uses_running_statistics = uses_statistics
    assert found.dropped() == [1] * uses_statistics
    assert model[1].training
    assert model[1].num_batches_tracked == 0


@pytest.mark.parametrize(("spiked", "dropped"), [([1], [1]), ([0, 1], [0, 1, 2, 3])])
def test_a_candidate_on_which_the_loss_raises_is_never_accepted(spiked, dropped):
    def fragile(model, batch):
        if model.weight[0, 0] < 0:
            raise ValueError("out of range")
        return loss(model, batch)

    rows = towards(1, 1, 1, 1)
    rows[spiked, 0] = 12.0
    assert Round(rows, fragile).dropped() == dropped


def test_a_slow_members_noise_does_not_shield_an_attacker():
    """Both updates are mostly noise. The slow member's is worse, but has far less weight."""
    rows = towards(1, 1, 1, 1)
    rows[1:3] = 4 * noise(2) - torch.tensor([[0.01], [0.06]])
    found = Round(rows, training={"rounds": 1})
    assert found.dropped() == [1]
    steps = dict.fromkeys(found.payloads, 20) | {"001": 1}
    ledger = replace(found.candidates.ledger, steps=steps)
    found.candidates = replace(found.candidates, ledger=ledger)
    assert found.dropped() == [2]


@pytest.mark.parametrize(
    ("direction", "is_excused", "dropped"), [(0, False, [2]), (0, True, []), (-1, True, [2])]
)
def test_excused_dilution_keeps_a_useless_update_but_no_harmful_one(direction, is_excused, dropped):
    tables = {"training": {"rounds": 1}, "screening": {"excuse_dilution": is_excused}}
    found = Round(towards(1, 1, direction, 1), **tables)
    assert found.dropped() == dropped


@pytest.mark.parametrize(
    ("first_loss", "harm", "rounds", "dropped"),
    [
        (2.0, 1e-3, 9, []),
        (2.0, 0.1, 9, [2]),
        (1e-3, 1e-3, 9, [2]),  # the run has made no progress
        (1e4, 0.1, 9, [2]),  # however much it has made
        (2.0, 1e-3, 1, [2]),  # no round can repair it
    ],
)
def test_only_negligible_harm_is_excused(first_loss, harm, rounds, dropped):
    def nearly_zero(model, batch):
        return 1e-3 + harm * model.weight.mean().abs() / 0.05 + 1e-6 * batch[0].mean()

    rows = noise(4)
    rows[2] += 0.2
    found = Round(rows, nearly_zero, training={"rounds": rounds})
    found.judge.memory.check(first_loss, first_loss, dict.fromkeys(found.payloads, 0.0), f=1)
    assert found.dropped() == dropped


def mostly_empty(empty):
    """Return a loss that has nothing to measure on three of four batches."""

    def masked(model, batch):
        return loss(model, batch) * (1.0 if batch[0][0, 0] > 0.67 else empty)

    return masked


@pytest.mark.parametrize("empty", [0.0, math.nan])
def test_batches_with_nothing_to_learn_from_are_skipped(empty):
    found = Round(towards(1, 1, -1, 1), mostly_empty(empty))
    trial_of_each = Attempt(1, (), tuple((x,) for x in found.payloads))
    for attempt in (Attempt(), trial_of_each):
        answers = [found.ask(replace(CHECK, attempt=attempt, seed=bytes([x]))) for x in range(12)]
        assert answers.count(None) <= 2
    assert found.dropped() == [2]


def test_a_loss_of_zero_at_the_old_model_hides_no_harm():
    def hinge(model, batch):
        return (model.weight.mean().abs() - 0.003).relu()

    rows = noise(4)
    assert Round(rows, hinge).ask() is None
    rows[2] += 0.5
    assert Round(rows, hinge).dropped() == [2]


def screen_with_idle_sites(mode, reversed_share=0.0):
    """Return who is dropped if two judges have nothing to learn, and two other members teach."""

    def idle(model, batch):  # it is 0.69 for a blank model, and 6e-6 for the old one
        logit = 100 * model.weight[0, 0] + 10 * model.weight[1:].mean()
        return nn.functional.softplus(logit + 1e-3 * batch[0].mean())

    def learning(model, batch):
        return 1 + (1 - model.weight[1:].mean()) ** 2 + 1e-3 * batch[0].mean()

    rows = torch.zeros(4, 4096)
    rows[1:, 64:] = 0.2 * torch.tensor([[reversed_share], [-1.0], [-1.0]])
    tables = {"screening": {"excuse_dilution": True}, "training": {"rounds": 1}}
    found = Round(rows, idle, "norm_clipping+mean", mode=mode, **tables)
    start = found.candidates.base.parameters_D.clone()
    start[0] = -0.12
    base = replace(found.candidates.base, parameters_D=start)
    judges = {}
    for name, own in zip(found.payloads, (idle, idle, learning, learning), strict=True):
        judge = UpdateJudge(found.run, found.model, own, Feed(DATA, 16), base.initial_values)
        judges[name] = judge.judge
    screening = InProcessScreening(found.run)
    screening.step(replace(found.candidates, base=base), judges)
    return [int(name) for name in screening.latest.dropped]


def test_sites_with_nothing_left_to_learn_do_not_outvote_the_others():
    assert screen_with_idle_sites("private") == []
    assert screen_with_idle_sites("assigned"), "without the floor, they do"


def test_the_floor_does_not_blind_the_judges_that_still_learn():
    assert screen_with_idle_sites("private", reversed_share=1.0) == [1]


@pytest.mark.parametrize("scale", [1e-6, 1.0, 1e6])
def test_harm_is_found_in_private_data_at_any_scale_of_the_loss(scale):
    found = Round(towards(1, 1, -1, 1), lambda *x: scale * loss(*x), mode="private")
    assert found.dropped() == [2]


@pytest.mark.parametrize(
    ("losses", "floor"),
    [([0.5, 0.0, math.inf, 0.7], 0.3), ([1e9], 1.0), ([0.0, math.inf], None)],
)
def test_a_huge_loss_of_the_blank_model_cannot_inflate_the_floor(losses, floor):
    memory = JudgeMemory()
    memory.note_blank_losses(losses)
    assert memory.loss_floor == pytest.approx(floor)


# --- The check ------------------------------------------------------------------------------------


@pytest.mark.parametrize("n", [4, 40])
def test_a_check_takes_one_forward_pass_and_one_gradient_for_any_number_of_members(n):
    with_gradients = []

    def counting(model, batch):
        with_gradients.append(torch.is_grad_enabled())
        return loss(model, batch)

    found = Round(towards(*[1] * n), counting)
    assert len(found.ask()) == 1 + n
    assert with_gradients == [False, True, False], "the first also measures a blank model"
    found.ask()
    assert with_gradients[3:] == [False, True]


@pytest.mark.parametrize(("rises", "is_alarm"), [([9, -9], 0), ([9, 9, -19], 0), ([9, -1, 1], 1)])
def test_an_alarm_must_hold_for_three_batches(rises, is_alarm):
    left = [*rises]

    def noisy(model, batch):
        rise = left.pop(0) if torch.is_grad_enabled() else 0
        return 100 + rise + 1e-9 * model.weight.sum()

    assert Round(towards(1, 1, 1, 1), noisy).ask()[0] == is_alarm
    assert left == []


@pytest.mark.parametrize("directions", [(1, 1, 1, 1), (1, 1, -1, 1)])
def test_a_trial_with_a_plain_answer_takes_no_real_outer_step(directions):
    found = Round(towards(*directions))
    found.candidates = replace(found.candidates, known={})
    question = replace(CHECK, attempt=Attempt(1, (), tuple((x,) for x in found.payloads)))
    _, _, regret, *_ = found.ask(question)
    assert (regret > 0) == (-1 in directions)
    assert [*found.candidates.known] == [frozenset()]


def test_an_array_that_views_the_weights_does_not_put_the_old_ones_back():
    found = Round(towards(1, 1, -1, 1), LOSSES["float"])
    found.model.view = found.model.weight.detach().numpy()
    assert np.argmax(found.ask()[1:]) == 2
    assert found.dropped() == [2]


def test_a_frozen_teacher_is_copied_once_and_put_back_if_the_loss_writes_to_it(monkeypatch):
    teacher = nn.Linear(64, 64, bias=False).requires_grad_(False)
    before = teacher.weight.clone()
    copied = []
    copy = training_state.host_copy
    monkeypatch.setattr(training_state, "host_copy", lambda x: copied.append(x) or copy(x))

    def distilling(model, batch):
        if found.judge.memory.usual_spread:
            teacher.weight.data.zero_()
        return loss(model, batch) + loss(teacher, batch)

    found = Round(towards(1, 1, 1, 1), distilling)
    for number in range(3):
        found.ask(replace(CHECK, round=number))
    assert torch.equal(teacher.weight, before)
    assert sum(x.data_ptr() == teacher.weight.data_ptr() for x in copied) == 1


@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize("shape", [(64, 64), (16, 64), (32, 16)], ids=str)
def test_the_products_of_all_boxes_add_up_to_the_naive_ones(codec, shape, monkeypatch):
    monkeypatch.setattr(slopes, "BLOCK_VALUES", 400)
    candidates = replace(Round(noise(4), aggregation={"codec": codec}).candidates, f=0)
    matrix = slopes.UpdateMatrix(candidates)
    gradient = INPUTS[:64]
    offsets = [(row, column) for row in range(0, 64, shape[0]) for column in range(0, 64, shape[1])]
    boxes = [Box((64, 64), offset, shape) for offset in offsets]
    found = sum(
        matrix.products("weight", x, gradient[x.index].flatten().__getitem__) for x in boxes
    )
    rows = torch.stack([x.update().parameters_D for x in candidates.updates.values()]).double()
    expected = [rows @ gradient.flatten().double(), rows.square().sum(1)]
    np.testing.assert_allclose(found, torch.stack(expected), rtol=1e-3)


def with_own_backward(model, batch):
    nn.functional.batch_norm(batch[0], None, None, training=True)  # needs two samples
    with torch.enable_grad():
        (value := loss(model, batch)).backward()
    return value.detach()


def with_reentrant_checkpoint(model, batch):
    output = checkpoint(model, batch[0].requires_grad_(), use_reentrant=True)
    return nn.functional.mse_loss(output, batch[1])


LOSSES = {
    "differentiable": loss,
    "float": lambda model, batch: loss(model, batch).item(),
    "numpy": lambda model, batch: float(loss(model, batch).numpy()),
    "own_backward": with_own_backward,
    "reentrant": with_reentrant_checkpoint,
}


@pytest.mark.covering
@pytest.mark.parametrize("kind", LOSSES)
@pytest.mark.parametrize("codec", ["float32", "mask"])
def test_a_loss_judges_with_or_without_a_gradient_and_the_trainings_stays(kind, codec):
    data = TensorDataset(*DATA[:49])
    found = Round(towards(1, 1, -1, 1), LOSSES[kind], data=data, aggregation={"codec": codec})
    found.model.weight.grad = torch.ones(64, 64)
    _, *suspicions = found.ask()
    assert np.argmax(suspicions) == 2
    assert found.dropped() == [2]
    assert found.model.weight.grad.eq(1).all()


USELESS_LOSSES = {
    "needs_gradients": lambda model, batch: loss(model, batch).backward(),
    "constant": lambda model, batch: 0.7,
    "nan": lambda model, batch: math.nan,
}


@pytest.mark.parametrize("kind", USELESS_LOSSES)
def test_a_judge_that_cannot_evaluate_its_loss_abstains(kind):
    found = Round(towards(1, 1, 1, 1), USELESS_LOSSES[kind])
    a_trial = replace(CHECK, attempt=Attempt(1, (), (("000",),)))
    assert [found.ask(), found.ask(a_trial)] == [None, None]
    assert found.judge.inability.cause == ("raises" if kind == "needs_gradients" else "no-signal")


def nan_without_labels(model, batch):
    return loss(model, batch) * (math.nan if batch[0][0, 0] > 0 else 1)


def raises_without_labels(model, batch):
    return loss(model, batch) * int(nan_without_labels(model, batch).detach() * 0 + 1)


@pytest.mark.covering
@pytest.mark.parametrize("partial_loss", [nan_without_labels, raises_without_labels])
@pytest.mark.parametrize("seed", range(4))
def test_batches_without_a_loss_at_the_old_weights_are_skipped(partial_loss, seed):
    assert Round(towards(1, 1, -1, 1), partial_loss, seed=seed).dropped() == [2]
    assert Round(towards(1, 1, 1, 1), partial_loss, seed=seed).dropped() == []


def alarms(rounds, lead=0.0, rise=lambda number: -1.0):
    """Return the rounds with an alarm, each of which leads to a trial that finds nothing."""
    memory, draw, found = JudgeMemory(), random.Random(0), []
    for number in range(rounds):
        memory.begin(number)
        values = dict(zip("abc", draw.sample([-1.0, 0.0, 1.0], 3), strict=True))
        if memory.check(10.0, 10.0 + rise(number), values | {"d": 1 + lead}, f=1)[0]:
            memory.note_trial(is_rejected=False)
            found.append(number)
    return found


def test_slopes_that_stand_out_only_a_little_add_up():
    assert 2 < alarms(20, lead=2.3)[0] < 12
    assert alarms(20, lead=0.2) == []


@pytest.mark.parametrize(
    "attack", [{"lead": 30.0}, {"rise": lambda x: 20.0 if x % 3 == 2 else -1.0}]
)
def test_alarms_that_trials_do_not_confirm_become_rare(attack):
    assert 3 < len(alarms(200, **attack)) < 20


@pytest.mark.parametrize(("after", "lead", "is_rejected"), [(9.0, 0, True), (0.99, 1e6, False)])
def test_neither_rejections_nor_harmless_suspects_dull_the_alarm(after, lead, is_rejected):
    memory = JudgeMemory()
    for number in range(8):
        memory.begin(number)
        assert memory.check(1.0, after, {"a": -1, "b": 0, "c": 1, "d": lead}, f=1)[0]
        memory.note_trial(is_rejected=is_rejected)
    assert memory.alarming_rise(1.0) < 0.1
    assert (memory.rejected_rise(1.0) > 8) == is_rejected, "a run is not stalled for good"


@pytest.mark.parametrize(
    ("slope", "is_excused", "is_suspect"), [(0, False, True), (0, True, False), (9, True, True)]
)
def test_excused_dilution_is_no_evidence(slope, is_excused, is_suspect):
    memory = JudgeMemory(excuses_dilution=is_excused)
    memory.check(1.0, 0.5, {"a": -11, "b": -10, "c": -9, "d": slope}, f=1)
    assert memory.suspects() == ({"d"} if is_suspect else set())


def test_great_harm_on_a_few_batches_does_not_hide_the_harm_on_all():
    assert trial.Gain.of([0.5] * 14 + [30.0] * 2).at_least(2) == 0.5


@pytest.mark.parametrize(
    ("gain", "counts"), [(-2.0, [2]), (0.0, [2, 4]), (0.5, [2, 4, 8, 16]), (9.0, [2, 4])]
)
def test_only_a_close_comparison_draws_more_batches(gain, counts):
    drawn = []

    def candidate(count):
        yield
        return [10.0] * count

    def other(count):
        yield drawn.append(count)
        return [10.0 - gain + (-1) ** batch for batch in range(count)]

    passes = trial.passes_of(4, is_final=False)
    assert run_to_end(trial.compare(candidate, other, passes, 0.0)).mean == gain
    assert drawn == counts


# --- In a trainer ---------------------------------------------------------------------------------


def test_a_job_pauses_with_the_model_restored_and_ends_with_its_round(tmp_path):
    found = Round(towards(1, 1, -1, 1), rule=None)
    nn.init.ones_(found.model.weight)
    for name, payload in found.payloads.items():
        (tmp_path / f"{name}.payload").write_bytes(payload)
    question = replace(CHECK, attempt=Attempt(1, (), (("001",), ("002",))))
    request = request_in(tmp_path, found.candidates, found.candidates.step()[0], question)
    replies = []
    runner = JobRunner(lambda *reply: replies.append(reply))

    def take_one_step():
        answers = iter([False, True])
        runner.run_until(lambda: next(answers))
        assert found.model.weight.eq(1).all()

    runner.register("screen", found.judge.run_job, found.judge.lending, expires=True)
    runner.add("screen", request.encode(), 0)
    while runner.has_jobs:
        take_one_step()
    assert replies == [("screen", encode_scores(found.ask(question)), "")]

    runner.add("screen", request.encode(), 0)
    for _ in range(3):
        take_one_step()
    runner.on_round()
    assert not runner.has_jobs
    assert replies[1:] == [("screen", b"", "")]


def train_in_threads(harmful="", judging=True, rows=None, **tables):
    """Train four members, and return their ``LocalSwarm`` and the final weights."""
    training = {"rounds": 3, "inner_steps": 4, "batch_size": 16}
    run = local_run(
        4, training=training, data={"samples": len(DATA)}, aggregation={"rule": KEEPS_ALL}, **tables
    )
    nodes = LocalSwarm(run)

    def member(name):
        model = nn.Linear(64, 64, bias=False)
        nn.init.zeros_(model.weight)
        optimizer = torch.optim.SGD(model.parameters(), 1.0, maximize=name in harmful)
        metrics = None if rows is None else rows.setdefault(name, []).append
        link = nodes.link(name)
        swarm = torchbft.join(run, model, optimizer, name=name, link=link, metrics=metrics)
        if judging:
            swarm.score_with(loss, DATA)
        train(swarm, model, optimizer, DATA, loss=loss)
        return model.weight

    with ThreadPoolExecutor(4) as pool:
        return nodes, [*pool.map(member, nodes.peers)][-1]


@pytest.mark.parametrize(
    ("harmful", "accepted", "warning"),
    [
        ("peer-01", [1, 0, 1, 1], "the update of peer-01 did not count in round 0"),
        ("peer-00 peer-01 peer-02 peer-03", [0] * 4, "screening rejected round 0"),
    ],
)
def test_the_script_learns_what_screening_has_dropped(harmful, accepted, warning, caplog):
    rows = {}
    train_in_threads(harmful, rows=rows, screening={})
    first = [rows[name][0] for name in sorted(rows)]
    assert [row["accepted"] for row in first] == accepted
    assert {row["accepted_members"] for row in first} == {sum(accepted)}
    assert warning in caplog.text


@pytest.mark.slow
def test_a_local_swarm_screens(caplog, monkeypatch):
    nodes, screened = train_in_threads("peer-01", screening={})
    assert nodes.screening.latest.dropped == ("peer-01",)
    monkeypatch.setenv("TORCHBFT_ACCEPT_DIFFERENCES", "judging")
    _, plain = train_in_threads("peer-01", judging=False, screening={})
    assert (screened - 1).norm() < (plain - 1).norm()
    assert caplog.text.count("runs without screening") == 1


@pytest.mark.parametrize(
    ("is_harmed", "leaves", "rounds"), [(False, False, 4), (True, False, 5), (True, True, 4)]
)
def test_a_local_swarm_that_is_stopped_tries_its_last_model(
    is_harmed, leaves, rounds, monkeypatch, caplog
):
    monkeypatch.setattr(Attempt, "is_objection", lambda *_: False)  # the harm passes its check
    training = {"rounds": 20, "inner_steps": 4, "batch_size": 16}
    tables = {"data": {"samples": len(DATA)}, "aggregation": {"rule": KEEPS_ALL}, "screening": {}}
    run = local_run(4, training=training, **tables)
    nodes = LocalSwarm(run)

    def member(name):
        model = nn.Linear(64, 64, bias=False)
        nn.init.zeros_(model.weight)
        optimizer = torch.optim.SGD(model.parameters(), 0.3)
        swarm = torchbft.join(run, model, optimizer, name=name, link=nodes.link(name))
        swarm.score_with(loss, DATA)
        swarm.on_round(lambda number: swarm.stop() if number == 3 else None)
        for batch in swarm.batches(DATA):
            if leaves and swarm.round == 4:
                break
            sign = -1 if is_harmed and name == "peer-01" and swarm.round >= 3 else 1
            optimizer.zero_grad()
            (sign * loss(model, batch)).backward()
            optimizer.step()
        assert torch.equal(model.weight.flatten(), swarm.state.parameters_D)
        return swarm.over.reason, swarm.state.round

    with ThreadPoolExecutor(4) as pool:
        assert {*pool.map(member, nodes.peers)} == {("stopped early by vote", rounds)}
    assert nodes.screening.history.was_tried
    assert ("failed its last trial" in caplog.text) == is_harmed


def test_a_local_swarm_names_the_features_that_it_does_not_run(caplog):
    LocalSwarm(local_run(4, screening={}, credit={}))
    assert ["[credit]" in message for message in caplog.messages] == [True]


def test_suspicions_disclose_only_the_order_of_the_slopes():
    for values in ((0.1, -3.0, 0.7, 0.2), (1.0, 0.5, 900.0, 2.0)):
        _, suspicions = JudgeMemory().check(1.0, 1.0, dict(zip("abcd", values, strict=True)), f=1)
        assert suspicions == {"a": -1, "b": -2, "c": 1, "d": 0}

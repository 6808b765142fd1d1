"""The seeded sampler, the checks of a batch, the GRPO loss and the task's errors."""

from __future__ import annotations

import math
import sys

import pytest
import torch
from msgspec.structs import replace

import tiny_models
import torchbft
from checks import raises
from torchbft import attacks
from torchbft.features.rollouts.bench import simulate_rl, train_rl_alone
from torchbft.features.rollouts.calibration import measure_drift, sample_group
from torchbft.features.rollouts.ledger.records import Order, Policy, Ticket
from torchbft.features.rollouts.trainer.batches import Rollouts
from torchbft.features.rollouts.trainer.grpo import MAX_RATIO, MIN_SPREAD
from torchbft.features.rollouts.trainer.member import try_rl_task
from torchbft.features.rollouts.trainer.sampling import Sampler, complete
from torchbft.primitives import wire
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.rl import Rl
from torchbft.pytorch.solo import SoloNode, local_run
from torchbft.pytorch.task import build_model, evaluate
from torchbft.pytorch.tasks import get_task
from torchbft.pytorch.tasks.rl import Characters, SmallTransformer
from torchbft.pytorch.train import train_with
from torchbft.runfile.runnable import run_warnings
from torchbft.signing.task_pin import pin_task

RUN = local_run(training={"inner_steps": 2, "batch_size": 4, "rounds": 4}, rl={})
ORDER = Order(Ticket(3, "w", b"\7" * 32, 0), Policy(0, bytes(32)))
TOLERANCE = Rl().tolerance


class Echo(torchbft.rl.Task):
    """Repeat the last character of prompts of several lengths."""

    prompts, tokenizer = ("a", "b", "ca", "abc", "cb"), Characters("abc")
    max_new_tokens, temperature, lr = 5, 0.8, 0.2

    def build_model(self):
        return SmallTransformer(4)

    def reward(self, prompt, completion):
        return float(completion[:1] == prompt[-1])


class Bigram(Echo):
    """A plain module without a key-value cache."""

    def build_model(self):
        return torch.nn.Embedding(4, 4)


def work_of(task=None, order=ORDER):
    task = task or Echo()
    return Rollouts(task, RUN, order, build_model(task, RUN))


def finding(work, batch):
    data = batch if isinstance(batch, bytes) else wire.encode(batch)
    return complete(work.verify(data, TOLERANCE)).finding


def test_tokens_follow_the_softmax_at_the_temperature():
    model, count = torch.nn.Embedding.from_pretrained(torch.tensor([[0.0, 1.0, 2.0, -1.0]])), 20_000
    drawn = complete(Sampler(count, 1, 2.0, frozenset(), 1).generate(model, [(0,)], b"seed"))
    shares, wanted = torch.tensor(drawn)[:, 0].bincount() / count, (model.weight[0] / 2).softmax(0)
    assert ((shares - wanted).abs() < 4 * (wanted * (1 - wanted) / count).sqrt()).all()


@pytest.mark.parametrize("kind", [Echo, Bigram])
def test_an_honest_batch_passes_however_it_is_split_into_passes(kind):
    one_by_one = kind()
    one_by_one.prompts_per_pass = 1
    batch = complete(work_of(one_by_one).generate())
    assert batch == complete(work_of(kind()).generate())
    assert finding(work_of(kind()), batch) == "pass"


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("wrong_model", "wrong-tokens"),
        ("forged_reward", "wrong-reward"),
        ("cherry_picked", "wrong-tokens"),
        ("truncated", "truncated"),
        ("copied_rollouts", "wrong-tokens"),
        ("empty_rollouts", "empty"),
        ("oversized_rollouts", "oversized"),
        ("malformed_rollouts", "malformed"),
        ("injected_tokens", "wrong-tokens"),
    ],
)
def test_a_forged_batch_is_rejected_with_its_reason(name, expected):
    task = Echo()
    if name == "injected_tokens":  # so that the replaced token cannot be an end token
        task.tokenizer = Characters("abcd")
    work = work_of(task)
    assert finding(work, attacks.get(name)().forge_rollouts(work)) == expected


def test_an_old_policy_claimed_as_the_new_one_is_rejected():
    work, attack = work_of(Bigram()), attacks.get("stale_policy")()
    assert finding(work, attack.forge_rollouts(work)) == "pass"
    work.model.weight.detach()[:, 0] += 0.5
    assert finding(work, attack.forge_rollouts(work)) == "wrong-tokens"


@pytest.mark.parametrize(("shift", "expected"), [(0.1, "pass"), (0.79, "wrong-tokens")])
def test_a_wide_tolerance_allows_rounding_but_no_steady_bias(shift, expected):
    work = work_of(Bigram())
    logits = work.model.weight.detach().zero_()
    biased = torch.nn.Embedding.from_pretrained(logits + torch.tensor([shift, shift, 0, 0]))
    batch = work.batch_of(work.sample(biased, ORDER.ticket.seed))
    checked = complete(work.verify(wire.encode(batch), 1.0))
    assert (checked.finding, 0 < checked.margin < 1.0) == (expected, True)


def test_a_byzantine_learner_accuses_and_shields_but_keeps_a_batch_to_train_on():
    judge = attacks.get("byzantine_learner")().judge_rollouts
    assert list(map(judge, ["pass", "empty", "pass"])) == ["wrong-tokens", "pass", "pass"]


def test_damaged_batches_are_rejected_without_an_exception():
    work = work_of()
    batch = complete(work.generate())
    rest, other = batch.completions[1:], replace(ORDER, ticket=replace(ORDER.ticket, worker="x"))
    cases = [
        ("empty", b""),
        ("empty", replace(batch, completions=((), *rest))),
        ("copied", replace(batch, order=other)),
        ("malformed", replace(batch, completions=rest)),
        ("malformed", replace(batch, completions=((2**40, 3), *rest))),
        ("malformed", replace(batch, completions=((3, 0, 3), *rest))),
        ("oversized", replace(batch, completions=((0,) * 6, *rest))),
        ("wrong-reward", replace(batch, rewards=(math.inf, *batch.rewards[1:]))),
    ]
    assert [finding(work, damaged) for _, damaged in cases] == [reason for reason, _ in cases]


def groups_of(work, batch=None):
    checked = complete(work.verify(wire.encode(batch or complete(work.generate())), TOLERANCE))
    assert checked.finding == "pass"
    return checked.groups


@pytest.mark.parametrize("fail", [lambda: 1 / 0, lambda: None, lambda: math.inf, str, sys.exit])
def test_a_failing_reward_costs_only_its_sample(fail, caplog):
    task = Bigram()
    task.eval_prompts = task.prompts * 8
    task.reward = lambda prompt, text: fail() if text[:2] == "ab" else torch.tensor(0.5)
    work, whole = work_of(task), [group.completions for group in groups_of(work_of(Bigram()))]
    kept = [tuple(tokens for tokens in group if tokens[:2] != (0, 1)) for group in whole]
    assert [group.completions for group in groups_of(work)] == kept != whole
    assert evaluate(task, work.model) == (-0.5, None)
    assert len(caplog.records) == 1
    task.reward = lambda prompt, text: fail()
    assert groups_of(work) == []
    assert math.isnan(evaluate(task, work.model)[0])


def test_a_worker_gains_no_choice_by_claiming_that_rewards_failed():
    work = work_of()
    batch = complete(work.generate())
    failed = replace(batch, rewards=(math.nan,) * len(batch.rewards))
    assert tuple(x for group in groups_of(work, failed) for x in group.rewards_G) == batch.rewards
    other = tuple(work.sample(work.model, b"other"))
    assert finding(work, replace(failed, completions=other)) == "wrong-tokens"


@pytest.mark.parametrize("unusable", ["a" * 12, "", "unknown letters", None])
def test_an_unusable_prompt_costs_only_its_group(unusable):
    task = Echo()
    task.prompts = (unusable, "a", "b", "c" * 10)
    work = work_of(task)
    assert sorted(len(group.prompt) for group in groups_of(work)) == [1, 1, 1, 1, 10, 10]
    assert task.loss(work.model, groups_of(work), None).isfinite()
    assert math.isfinite(evaluate(task, work.model)[0])
    batch = complete(work.generate())
    fewer = replace(batch, completions=batch.completions[:-8], rewards=batch.rewards[:-8])
    assert finding(work, fewer) == "malformed"


def naive_loss(old, new, groups, task):
    total, count, ratios = 0.0, 0, []
    for group in groups:
        rewards = group.rewards_G
        for tokens, reward in zip(group.completions, rewards, strict=True):
            advantage = (reward - rewards.mean()) / (rewards.std() + MIN_SPREAD)
            for before, token in zip((group.prompt[-1], *tokens), tokens, strict=False):
                p, q = (
                    (x[before].double() / task.temperature).softmax(0)[token] for x in (new, old)
                )
                ratios.append(float(p.detach() / q))
                clipped = (p / q).clamp(1 - task.clip, 1 + task.clip)
                gain = min((p / q).clamp(max=MAX_RATIO) * advantage, clipped * advantage)
                total = total + gain / len(tokens)
            count += 1
    assert min(ratios) < 1 - task.clip < MAX_RATIO < max(ratios)
    return -total / count


def test_the_loss_and_its_gradient_match_a_naive_float64_grpo():
    work = work_of(task := Bigram())
    groups = complete(work.verify(wire.encode(complete(work.generate())), TOLERANCE)).groups
    old = work.model.weight.detach().clone()
    work.model.weight.detach().mul_(-1)
    losses = task.loss(work.model, groups, None), naive_loss(old, work.model.weight, groups, task)
    assert float(losses[0].detach()) == pytest.approx(float(losses[1].detach()), abs=1e-5)
    gradients = [torch.autograd.grad(loss, work.model.weight)[0] for loss in losses]
    torch.testing.assert_close(*gradients, atol=1e-5, rtol=1e-4)


def test_forged_rewards_ruin_training_only_without_the_checks():
    task = Bigram()
    task.eval_prompts = task.prompts * 20
    workers = {"a": attacks.get("forged_reward")(), "b": None}
    before = -evaluate(task, build_model(task, RUN))[0]
    checked = simulate_rl(task, RUN, staleness=1, workers=workers)
    trusted = simulate_rl(task, RUN, staleness=1, workers=workers, checks=False)
    assert checked.suspended == ("a",)
    assert checked.reward > max(before, trusted.reward) + 0.2


def test_one_learner_alone_ends_like_a_run_of_one_with_a_plain_outer_step():
    task = Bigram()
    task.eval_prompts = task.prompts * 20
    training = {"inner_steps": 2, "batch_size": 4, "rounds": 4}
    run = local_run(training=training, rl={}, outer={"learning_rate": 1.0, "momentum": 0.0})
    alone, before = train_rl_alone(task, run), -evaluate(task, build_model(task, run))[0]
    assert alone == pytest.approx(simulate_rl(task, run).reward, abs=0.02)
    assert alone > before + 0.2


def test_calibration_sees_rounding_as_small_and_another_model_as_large():
    task = Echo()
    model = build_model(task, RUN)
    groups = [sample_group(task, model, index, bytes([index])) for index in range(3)]
    assert measure_drift(task, model, groups).error < TOLERANCE / 20
    assert measure_drift(task, task.build_model(), groups).margin > TOLERANCE


@pytest.mark.parametrize(
    ("code", "fields"),
    [
        ("bad-rl-task", {"group_size": 1}),
        ("bad-rl-task", {"temperature": 0}),
        ("bad-rl-task", {"max_total_tokens": 0}),
        ("bad-rl-task", {"max_total_tokens": 2, "prompts": ["ab"]}),
        ("bad-rl-task", {"prompts": []}),
        ("bad-rl-task", {"prompts": [""]}),
        ("bad-rl-task", {"prompts": [{"question": "a"}]}),
        ("bad-rl-task", {"tokenizer": None}),
        ("bad-rl-task", {"reward": lambda prompt, completion: math.nan}),
        ("bad-rl-task", {"reward": lambda prompt, completion: None}),
        ("bad-policy-output", {"build_model": lambda: torch.nn.EmbeddingBag(4, 4)}),
        ("rollouts-not-reproducible", {"reward": lambda prompt, text: float(torch.rand(()))}),
        ("rollouts-too-large", {"max_new_tokens": 10**6}),
    ],
)
def test_a_broken_task_is_rejected_before_a_run_starts(code, fields):
    task = Bigram()
    try_rl_task(task, RUN)
    vars(task).update(fields)
    with raises(ConfigError, code):
        pin_task(RUN, "task.py:Bigram", task)


def test_rollouts_need_their_task_their_table_and_a_node():
    model, plain = torch.nn.Linear(1, 1), local_run()
    with raises(ConfigError, "rl-needs-task"):
        torchbft.join(RUN, model, torch.optim.SGD(model.parameters()), link=SoloNode(RUN))
    with raises(ConfigError, "rl-task-mismatch"):
        train_with(Bigram(), SoloNode(plain), plain, peer="peer-00")
    with raises(ConfigError, "rl-needs-node"):
        train_with(Bigram(), SoloNode(RUN), RUN, peer="peer-00")


@pytest.mark.parametrize(
    ("code", "tables"),
    [
        ("needs-version-2", {"version": 1}),
        ("rl-unsupported", {"audit": {"rate": 0.1}}),
        ("rl-unsupported", {"gossip": {}}),
        ("rl-unsupported", {"data": {"mode": "private"}}),
        ("rl-unsupported", {"training": {"overlap": True}}),
        ("rl-unsupported", {"training": {"adaptive_steps": True}}),
        ("rl-batches", {"rl": {"batches_per_round": 7}}),
    ],
)
def test_a_run_file_rejects_what_does_not_work_with_rollouts(code, tables):
    with raises(ConfigError, code):
        local_run(**{"rl": {}, **tables}).check()


@pytest.mark.slow
def test_with_an_accelerator_the_warm_start_runs_in_another_process(monkeypatch):
    monkeypatch.setattr(torch.backends.mps, "is_available", lambda: True)
    monkeypatch.setattr(torch.Tensor, "backward", None)
    task = get_task("rl")
    assert 0.2 < -evaluate(task, build_model(task, RUN))[0] < 0.5


def test_a_run_without_a_worker_gets_a_warning():
    idle = replace(RUN, members=(replace(RUN.members[0], rollouts=False),))
    assert (len(run_warnings(RUN)), len(run_warnings(idle))) == (0, 1)


@pytest.mark.slow
@pytest.mark.filterwarnings("error:.*past_key_values")
@pytest.mark.parametrize("kind", ["GPT2", "Llama"])
def test_a_hugging_face_model_generates_from_its_cache_and_passes_the_check(kind):
    pytest.importorskip("transformers")
    task, model, widths = Echo(), tiny_models.build(kind), []
    task.tokenizer, task.prompts = tiny_models.tokenizer(), ["abc"]
    work = Rollouts(task, RUN, ORDER, model)
    with model.get_input_embeddings().register_forward_pre_hook(
        lambda _, inputs: widths.append(inputs[0].shape[1])
    ):
        batch = complete(work.generate())
    assert widths[:5] == [3, 1, 1, 1, 1]
    assert finding(work, batch) == "pass"
    assert finding(work, attacks.get("wrong_model")().forge(work)) == "wrong-tokens"

"""Audits, scoring, reinforcement learning and inference with a model on an accelerator."""

from contextlib import nullcontext

import pytest
import torch
from msgspec import UNSET
from msgspec.structs import replace
from torch import nn

import simulated_device
import torchbft
from checks import raises
from device_tasks import CPU, DATA, Classify, Wide, loss_of, small_model, small_run
from torchbft.features.audit.bench import SoloMember, audit
from torchbft.features.audit.trainer import generators
from torchbft.features.audit.trainer.task_audits import MemberAudits
from torchbft.features.credit.trainer.scorer import UpdateScorer
from torchbft.features.rollouts.ledger.records import Order, Policy, Ticket
from torchbft.features.rollouts.trainer.batches import Rollouts, copy_policy
from torchbft.features.rollouts.trainer.sampling import complete
from torchbft.inference.decoding import Continuation, Decoding, Sampling
from torchbft.inference.models import CharacterModel
from torchbft.primitives import wire
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.runspec import dump_run, parse_run
from torchbft.pytorch.data import Feed
from torchbft.pytorch.joining.start_state import initial_state
from torchbft.pytorch.links.jobs import JobRunner
from torchbft.pytorch.solo import SoloNode, local_run
from torchbft.pytorch.task import build_model
from torchbft.pytorch.tasks.rl import Characters, SmallTransformer
from torchbft.pytorch.train import train_with
from torchbft.signing.task_pin import pin_task
from torchbft.tensors.compression import get_codec
from torchbft.tensors.update import Update

pytestmark = pytest.mark.gpu


@pytest.fixture(params=["as it is", "without float64", "as the default device"])
def setting(request, device, probes):
    contexts = {"without float64": probes.without_float64, "as the default device": lambda: device}
    return contexts.get(request.param, nullcontext)()


@pytest.fixture(autouse=True)
def short_probe(is_simulated, monkeypatch):
    if is_simulated:
        monkeypatch.setattr(generators, "PROBE_VALUES", 1024)


# --- Audits ---------------------------------------------------------------------------------------


def audited_run(codec="float32", version=3, **training):
    return small_run(codec, {"audit": {"rate": 1.0}, "version": version}, **training)


def pinned(task, **settings):
    return pin_task(audited_run(rounds=1, **settings), "task.py:Task", task)


def verdict(member_task, auditor_task, run, folder, setting=None):
    """Audit a member's second round, which begins with what the first one left behind."""
    member = SoloMember(member_task, run, folder)
    member.train()
    claim = member.train()
    with setting or nullcontext():
        presented = member.present(claim)
        return audit(MemberAudits(auditor_task, run, "auditor", folder), folder, presented)


def join(task, run, folder):
    node = SoloNode(run)
    node.jobs = JobRunner(lambda *reply: None)
    return train_with(task, node, run, peer="peer-00", folder=folder).status


def test_an_honest_member_with_dropout_passes_its_audit(device, setting, tmp_path):
    run = pinned(task := Classify(device, 0.25), codec="mask")
    assert not verdict(task, task, run, tmp_path, setting).is_disputed


def test_a_member_that_trains_otherwise_fails_its_audit(device, setting, tmp_path):
    run = pinned(task := Classify(device, 0.25), inner_state="reset")
    assert verdict(Classify(device, 0.5), task, run, tmp_path, setting).wrong_step


def test_a_member_with_dropout_joins_and_trains(device, setting, tmp_path):
    with setting:
        run = pinned(task := Classify(device, 0.25), codec="mask")
        assert join(task, run, tmp_path) == "finished"


@pytest.mark.parametrize("is_member_on_cpu", [True, False])
def test_without_dropout_devices_audit_each_other(device, is_member_on_cpu, tmp_path):
    run, tasks = pinned(Classify(device)), [Classify(device), Classify(CPU)]
    assert run.audit.generator is UNSET
    assert verdict(*tasks[:: -1 if is_member_on_cpu else 1], run, tmp_path).wrong_step is None


def test_unchecked_dropout_on_two_devices_would_fail_an_honest_member(device, tmp_path):
    assert verdict(Classify(device, 0.25), Classify(CPU, 0.25), audited_run(), tmp_path).wrong_step


@pytest.mark.parametrize("is_pinned_on_cpu", [True, False])
def test_a_member_on_another_type_of_device_is_rejected(device, is_pinned_on_cpu, tmp_path):
    own, other = (CPU, device) if is_pinned_on_cpu else (device, CPU)
    run = parse_run(dump_run(pinned(Classify(own, 0.25))))
    assert (run.audit.generator is UNSET) == is_pinned_on_cpu
    with raises(ConfigError, "generator-mismatch"):
        join(Classify(other, 0.25), run, tmp_path)


def test_another_model_of_the_accelerator_is_rejected(device, is_simulated, monkeypatch, tmp_path):
    run = pinned(task := Classify(device, 0.25))
    if is_simulated:
        monkeypatch.setattr(simulated_device.settings, "seed_offset", 2)
    else:
        run = replace(run, audit=replace(run.audit, generator=f"{device.type}/{'0' * 16}"))
    with raises(ConfigError, "generator-mismatch"):
        join(task, run, tmp_path)
    assert pin_task(run, "task.py:Task", task).audit == run.audit, "a pin is never replaced"


class LateDropout(Classify):
    """Begins to draw after the steps that pinning and joining try."""

    def loss(self, model, batch, rng):
        model[2].p = 0.25 * (int(model[1].num_batches_tracked) >= 2)
        return super().loss(model, batch, rng)


def test_a_late_draw_gives_neither_an_update_nor_a_verdict(device, tmp_path_factory):
    run = pinned(LateDropout(device))
    member = SoloMember(LateDropout(device), run, tmp_path_factory.mktemp("member"))
    member.train()
    with raises(ConfigError, "generator-mismatch"):
        member.train()
    with raises(ConfigError, "generator-mismatch"):
        verdict(LateDropout(CPU), LateDropout(device), run, tmp_path_factory.mktemp("auditor"))


class NoisyData(torch.utils.data.Dataset):
    def __init__(self, device):
        self._device = device

    def __len__(self):
        return len(DATA)

    def __getitem__(self, index):
        return DATA[index][0] + torch.rand((), device=self._device).item(), DATA[index][1]


def test_a_dataset_may_draw_only_on_the_pinned_accelerator(device, tmp_path):
    task = Classify(device)
    task.train_set, run = NoisyData(device), pinned(Classify(device))
    with raises(ConfigError, "generator-mismatch"):
        verdict(task, task, run, tmp_path)
    run = generators.pin_generator(run, {device.type})
    assert not verdict(task, task, run, tmp_path).is_disputed


def test_a_version_2_run_keeps_only_its_cuda_members(device, monkeypatch, caplog, tmp_path):
    run = pinned(task := Classify(device, 0.25), version=2)
    assert run.audit.generator is UNSET
    monkeypatch.setattr(generators, "VERSION_2_TYPE", "other")
    with raises(ConfigError, "generator-mismatch"):
        join(task, run, tmp_path)
    monkeypatch.setattr(generators, "VERSION_2_TYPE", device.type)
    assert join(task, run, tmp_path) == "finished"
    assert [record.name for record in caplog.records].count(generators.__name__) == 1


@pytest.mark.parametrize(
    ("version", "optimizer", "copies"),
    [(2, torch.optim.SGD, 2), (2, torch.optim.AdamW, 4), (3, torch.optim.AdamW, 0)],
)
def test_an_audited_step_copies_its_gradient_and_state_only_in_version_2(
    device, probes, version, optimizer, copies, tmp_path_factory
):
    task = Wide(device)
    task.build_optimizer = lambda model: optimizer(model.parameters(), lr=0.01)

    def to_host(steps):
        run = audited_run(version=version, inner_steps=steps)
        member = SoloMember(task, run, tmp_path_factory.mktemp("member"))
        with probes.counting() as traffic:
            member.train()
        return traffic.to_host / member.state.layout.parameter_count

    assert to_host(3) - to_host(2) == pytest.approx(4 * copies, abs=0.01)


# --- Scoring --------------------------------------------------------------------------------------


def scorer_of(device, dropout):
    """Return a function that scores the gradients of four parts of the data."""
    torch.manual_seed(0)
    run, model = local_run(4, credit={"batches": 2}, data={"samples": len(DATA)}), small_model()
    base, codec, updates = initial_state(model, run), get_codec("float32"), {}
    for part, author in enumerate("abcd"):
        model.zero_grad()
        loss_of(model, DATA[part::4]).backward()
        buffers = base.float_buffers_B, base.int_buffers_I
        update = Update(0.1 * base.layout.gradients(model), *buffers, base.layout)
        updates[author] = codec.read(codec.encode(update)[0], base.layout)
    model[2].p = dropout
    scorer = UpdateScorer(run, model.to(device), loss_of, Feed(DATA, 16), base.initial_values)
    return lambda: scorer.score(base, updates, {}, bytes(32))


def test_scores_match_the_cpus(device, is_simulated, setting):
    score, expected = scorer_of(device, 0.0), scorer_of(CPU, 0.0)()
    with setting:
        assert score() == pytest.approx(expected, rel=0 if is_simulated else 0.05)


def test_scores_do_not_depend_on_the_state_of_the_generator(device):
    score = scorer_of(device, 0.25)
    assert score() == score() != scorer_of(device, 0.0)()


# --- Reinforcement learning -----------------------------------------------------------------------


class Echo(torchbft.rl.Task):
    prompts, tokenizer = ("ab", "bc", "ca", "abc"), Characters("abc")
    max_new_tokens, group_size = 2, 4

    def __init__(self, device):
        self.device = device

    def build_model(self):
        with CPU:
            return SmallTransformer(4).to(self.device)

    def reward(self, prompt, completion):
        return float(completion.count("a"))


def test_rollouts_of_a_device_pass_on_the_cpu_and_train_alike(device, setting):
    run = small_run(tables={"rl": {"batches_per_round": 1}}, inner_steps=1, batch_size=2)
    order = Order(Ticket(0, "worker", bytes(32), 0), Policy(0, bytes(32)))

    def learn(where, data=None):
        model = build_model(task := Echo(where), run)
        work = Rollouts(task, run, order, copy_policy(model))
        data = data or wire.encode(complete(work.generate()))
        checked = complete(work.verify(data, run.rl.tolerance))
        assert checked.finding == "pass"
        task.loss(model, checked.groups, torch.Generator()).backward()
        return data, [weight.grad.cpu() for weight in model.parameters()]

    with setting:
        data, found = learn(device)
    assert any(gradient.any() for gradient in found)
    torch.testing.assert_close(found, learn(CPU, data)[1], atol=1e-4, rtol=1e-3)


# --- Inference ------------------------------------------------------------------------------------


def test_a_vote_outvotes_a_wrong_answer(device, setting):
    x = torch.arange(1.0, 9.0).to(device)
    workers = {"a": lambda _: 2 * x, "b": lambda _: (2 * x + 1e-6).cpu(), "bad": lambda _: -x}
    with setting:
        result = torchbft.vote(workers, None, distance="relative_l2", last=["b"])
    assert result.outliers == ("bad",)
    torch.testing.assert_close(result.answer.cpu(), 2 * x.cpu())


def test_answers_from_several_devices_are_combined(device):
    answers = [torch.ones(2, device=device), torch.full((2,), 2.0), torch.full((2,), 9.0)]
    workers = [lambda _, answer=answer: answer for answer in answers]
    assert torchbft.vote(workers, None, combine="median").answer.tolist() == [2.0, 2.0]


def test_generated_text_is_the_cpus(device, probes):
    def generate(model):
        rows = [Continuation(prompt, 4, Sampling(temperature=1.0)) for prompt in ([1, 2], [3])]
        return Decoding(CharacterModel(model, "abcd", 8), rows).draft(model, 4).tolist()

    torch.manual_seed(0)
    expected = generate(model := nn.Sequential(nn.Embedding(4, 8), nn.Linear(8, 4)))
    with probes.without_float64():
        assert generate(model.to(device)) == expected

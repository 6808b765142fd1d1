"""The Trainer's and Lightning's callbacks judge updates without a further line."""

import pytest
import torch
import torchmetrics
from msgspec.structs import replace

import framework_members as members
import torchbft
from judging_node import JudgingNode, MovingAverage, exactly
from torchbft.primitives.configuration import ACCEPT_VARIABLE
from torchbft.primitives.screening import Screening
from torchbft.pytorch.solo import SoloNode

FRAMEWORKS = ["trainer", "lightning"]


@pytest.fixture(autouse=True)
def own_average(monkeypatch):
    """Let ``Counting`` average its own steps, which judging must put back."""
    monkeypatch.setenv(ACCEPT_VARIABLE, "average")


class Counting(members.Module):
    def __init__(self, member):
        super().__init__(member)
        self.outputs, self.mean = [], torchmetrics.MeanMetric()
        self.average = MovingAverage(self)

    def training_step(self, batch, index):
        self.average.update(self)
        loss = self.model(**batch).loss
        self.log("loss", loss, on_epoch=True)
        self.outputs.append(float(loss.detach()))
        self.mean.update(loss.detach())
        return {"loss": loss}


def screened_run(**options):
    return replace(members.make_run(**options), screening=Screening())


def fit(framework, run, link, prepare=lambda callback: None, class_prior=None, **settings):
    """Return the final root and all that the framework has recorded."""
    options = {"link": link, "class_prior": class_prior}
    member = members.FrameworkMember(run, options=options, **settings)
    if framework == "trainer":
        trainer = members.hf_trainer(member, logging_steps=1)
        prepare(member.callback)
        trainer.train()
        logs = trainer.state.log_history[:-1], exactly(trainer.optimizer)
    else:
        trainer = members.lightning_trainer(member)
        prepare(member.callback)
        trainer.fit(module := Counting(member))
        logs = module.outputs, module.mean.compute(), trainer.callback_metrics, trainer.global_step
        logs += exactly(module.average, *trainer.optimizers)
    return member.callback.swarm.state.root(), logs


@pytest.mark.covering
@pytest.mark.parametrize("framework", FRAMEWORKS)
@pytest.mark.parametrize("private", [False, True])
def test_a_callback_finds_a_harmful_update_and_leaves_no_trace(framework, private, tmp_path):
    run = screened_run(private=private)
    found = fit(framework, run, node := JudgingNode(run))
    assert node.accuses_the_reversed_update()
    assert found == fit(framework, run, SoloNode(run))


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_a_member_that_trains_from_a_stream_judges_on_its_batches(framework, tmp_path):
    run = screened_run(private=True)
    found = fit(framework, run, node := JudgingNode(run), data=members.Stream())
    assert node.accuses_the_reversed_update()
    assert found == fit(framework, run, SoloNode(run), data=members.Stream())


@pytest.mark.covering
@pytest.mark.slow
@pytest.mark.parametrize("framework", FRAMEWORKS)
@pytest.mark.parametrize("private", [False, True])
def test_a_judges_batches_are_no_larger_than_the_frameworks(framework, private, tmp_path):
    sizes = set()
    model = members.tiny_gpt2()
    model.lm_head.register_forward_pre_hook(lambda _, inputs: sizes.add(len(inputs[0])))
    run = screened_run(private=private)
    fit(framework, run, node := JudgingNode(run), model=model, batch_size=2, accumulate=2)
    assert all(node.scores)
    assert sizes == {2}


def trl_trainer(kind, link, run, rewards=None):
    import datasets
    import tokenizers
    import transformers
    import trl

    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({str(x): x for x in range(50)}, "1"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    tokenizer = transformers.PreTrainedTokenizerFast(
        tokenizer_object=words, eos_token="0", pad_token="0"
    )
    numbers = range(2, 22)
    rows, settings, parts = {
        "SFT": ([{"text": f"{x} 30 31 "} for x in numbers], {}, {}),
        "DPO": (
            [{"prompt": f"{x} ", "chosen": "31 ", "rejected": "32 "} for x in numbers],
            {},
            {"ref_model": members.tiny_gpt2()},
        ),
        "GRPO": (
            [{"prompt": f"{x} "} for x in numbers],
            {"num_generations": 2, "max_completion_length": 2},
            {"reward_funcs": rewards},
        ),
    }[kind]
    arguments = getattr(trl, f"{kind}Config")(
        "out",
        per_device_train_batch_size=members.BATCH,
        learning_rate=1e-2,
        logging_steps=3,
        save_strategy="no",
        use_cpu=True,
        bf16=False,
        disable_tqdm=True,
        **settings,
    )
    return getattr(trl, f"{kind}Trainer")(
        members.tiny_gpt2(),
        args=arguments,
        train_dataset=datasets.Dataset.from_list(rows),
        processing_class=tokenizer,
        callbacks=[members.huggingface.SwarmCallback(run, link=link)],
        **parts,
    )


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["SFT", "DPO"])
def test_judging_leaves_no_trace_in_trl(kind, tmp_path):
    def result(link):
        trainer = trl_trainer(kind, link, run)
        trainer.train()
        states = exactly(trainer.model, trainer.optimizer)
        return states, trainer.state.log_history[:-1]

    run = screened_run(private=True)
    assert result(node := JudgingNode(run)) == result(SoloNode(run))
    assert node.accuses_the_reversed_update()


@pytest.mark.slow
def test_a_trainer_that_generates_abstains_and_calls_no_reward_to_judge(tmp_path, caplog):
    calls = []

    def rewards(completions, **_):
        calls.append(completions)
        return [float(len(text)) for text in completions]

    run = screened_run(private=True)
    trl_trainer("GRPO", node := JudgingNode(run), run, rewards).train()
    assert len(calls) == members.ROUNDS * members.STEPS
    assert not any(node.scores)
    assert "GRPOTrainer" in caplog.text


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_the_users_own_loss_replaces_the_training_loss(framework, tmp_path):
    def use_constant_loss(callback):
        callback.score_with(lambda model, batch: torch.ones(()), members.SAMPLES)

    run = screened_run()
    fit(framework, run, node := JudgingNode(run), use_constant_loss)
    assert node.scores == [()] * members.ROUNDS


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_a_callbacks_class_prior_equals_one_on_the_model(framework, tmp_path):
    run = screened_run(private=True)
    labels = [sample["labels"] for sample in members.SAMPLES]
    model = members.tiny_gpt2()
    torchbft.ClassPrior(model, labels)
    expected, _ = fit(framework, run, SoloNode(run), model=model)
    found, _ = fit(framework, run, node := JudgingNode(run), class_prior=labels)
    assert all(node.scores)
    assert found == expected != fit(framework, run, SoloNode(run))[0]

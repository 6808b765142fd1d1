"""What is particular to the Hugging Face Trainer."""

from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import Any

import datasets
import peft
import pytest
import torch
import transformers

from checks import raises
from framework_members import (
    LABELS,
    ROUNDS,
    SAMPLES,
    STEPS,
    TOKENS,
    FrameworkMember,
    hf_trainer,
    make_run,
    plain,
    tiny_gpt2,
    with_trainer,
)
from torchbft.integrations.huggingface import SwarmCallback
from torchbft.primitives.errors import ConfigError, MisuseError
from torchbft.pytorch.solo import SoloNode

pytestmark = pytest.mark.slow


def lora() -> torch.nn.Module:
    return peft.get_peft_model(
        tiny_gpt2(), peft.LoraConfig(task_type="CAUSAL_LM", r=2, fan_in_fan_out=True)
    )


def test_lora_reaches_the_plain_loops_adapter_and_leaves_the_base_model() -> None:
    member, reference = (
        with_trainer(FrameworkMember(model=lora())),
        plain(FrameworkMember(model=lora())),
    )
    torch.testing.assert_close(member.weights(), reference.weights())
    start = dict(lora().named_parameters())
    for name, parameter in member.model.named_parameters():
        assert torch.equal(parameter, start[name]) == ("lora_" not in name)


@pytest.mark.parametrize("streaming", [False, True])
def test_a_datasets_table_with_unused_columns_trains(streaming: bool) -> None:
    columns = {"input_ids": TOKENS.tolist(), "labels": LABELS.tolist(), "text": ["a"] * 20}
    table = datasets.Dataset.from_dict(columns)
    run = make_run(private=streaming)
    data = table.to_iterable_dataset() if streaming else table
    member = with_trainer(FrameworkMember(run, model=tiny_gpt2(dropout=0.0), data=data))
    reference = plain(FrameworkMember(run, model=tiny_gpt2(dropout=0.0)))
    torch.testing.assert_close(member.weights(), reference.weights())


def test_default_arguments_need_only_the_callback() -> None:
    """AdamW, gradient clipping, shuffling and the final checkpoint are the Trainer's own."""
    run, model = make_run(), tiny_gpt2()
    callback = SwarmCallback(run, link=SoloNode(run))
    args = transformers.TrainingArguments("out", use_cpu=True)
    trainer = transformers.Trainer(model, args, train_dataset=SAMPLES, callbacks=[callback])
    assert trainer.train().global_step == ROUNDS * STEPS
    assert callback.swarm.over.status == "finished"
    saved = transformers.GPT2LMHeadModel.from_pretrained(f"out/checkpoint-{ROUNDS * STEPS}")
    callback.swarm.state.load_into(model)
    assert torch.equal(saved.lm_head.weight, model.lm_head.weight)


def test_evaluation_by_epoch_sees_each_agreed_model() -> None:
    member, losses = FrameworkMember(), []
    trainer = hf_trainer(member, eval_strategy="epoch")

    @member.callback.on_round
    def evaluate(round: int) -> None:
        losses.append(member.model.eval()(input_ids=TOKENS, labels=TOKENS).loss.item())

    trainer.train()
    logged = [row for row in trainer.state.log_history if "eval_loss" in row]
    assert [row["epoch"] for row in logged] == [1, 2, 3]
    assert [row["eval_loss"] for row in logged] == pytest.approx(losses)


def test_logs_continue_from_the_agreed_step_after_a_restart() -> None:
    first, rounds = with_trainer(FrameworkMember()), []
    state = dataclasses.replace(first.callback.swarm.state, round=2, inner_step=2 * STEPS)
    options = {"link": SoloNode(first.run, resume=state), "metrics": rounds.append}
    trainer = hf_trainer(FrameworkMember(first.run, options=options), logging_steps=STEPS)
    result = trainer.train()
    logged = trainer.state.log_history[0]
    assert logged["step"] == ROUNDS * STEPS
    assert [logged["loss"], result.training_loss] == pytest.approx([rounds[0]["train_loss"]] * 2)


@pytest.mark.parametrize("setting", [{"max_steps": 1}, {"num_train_epochs": 0.1}])
def test_the_run_sets_the_length_of_training(
    setting: dict[str, Any], caplog: pytest.LogCaptureFixture
) -> None:
    member = FrameworkMember()
    hf_trainer(member, **setting).train()
    assert member.exchanges == [2, 4, 6]
    assert f"{next(iter(setting))}=" in caplog.text


def test_checkpoints_are_moved_to_the_end_of_a_round() -> None:
    hf_trainer(FrameworkMember(), save_strategy="steps", save_steps=STEPS + 1).train()
    saved = {path.name for path in Path("out").glob("checkpoint-*")}
    assert saved == {f"checkpoint-{2 * STEPS}", f"checkpoint-{ROUNDS * STEPS}"}


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("auto_find_batch_size", True),
        ("deepspeed", "zero3.json"),
        ("train_sampling_strategy", "group_by_length"),
    ],
)
def test_a_conflicting_setting_is_rejected_before_joining(name: str, value: object) -> None:
    member = FrameworkMember()
    trainer = hf_trainer(member)
    setattr(trainer.args, name, value)
    code = "loader-not-assignable" if name == "train_sampling_strategy" else "conflicting-setting"
    with raises(ConfigError, code) as caught:
        trainer.train()
    assert caught.value.hint
    assert member.callback.swarm is None


def test_resuming_from_another_runs_checkpoint_is_rejected() -> None:
    hf_trainer(FrameworkMember(), save_strategy="epoch").train(resume_from_checkpoint=True)
    for checkpoint in (True, f"out/checkpoint-{STEPS}", "missing"):
        with raises(ConfigError, "conflicting-setting"):
            hf_trainer(FrameworkMember()).train(checkpoint)


def test_a_callback_added_later_must_be_attached() -> None:
    member = FrameworkMember()
    trainer = hf_trainer(member)
    trainer.remove_callback(member.callback)
    late = SwarmCallback(member.run, **member.options)
    trainer.add_callback(late)
    with raises(MisuseError, "callback-not-attached") as caught:
        trainer.train()
    assert "attach" in caught.value.hint
    late.attach(trainer)
    trainer.train()
    assert late.swarm.over.status == "finished"


def test_early_stopping_votes_to_end_the_run() -> None:
    member = FrameworkMember(make_run(rounds=9))
    stopper = transformers.EarlyStoppingCallback(early_stopping_threshold=100.0)
    settings = {"eval_strategy": "epoch", "metric_for_best_model": "loss"}
    hf_trainer(member, others=[stopper], **settings).train()
    assert member.exchanges == [2, 4]
    assert member.callback.swarm.over.status == "finished"


class Interrupt(transformers.TrainerCallback):
    def __init__(self, flag: str) -> None:
        self.flag = flag

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if state.global_step == STEPS + 1:
            setattr(control, self.flag, True)


def test_any_other_stop_leaves_without_a_vote() -> None:
    member = FrameworkMember()
    hf_trainer(member, others=[Interrupt("should_training_stop")]).train()
    node = member.options["link"].swarm
    assert (node.active, node.stop_votes) == (set(), set())
    assert member.holds_agreed_model()


def test_an_epoch_that_is_cut_short_is_an_error() -> None:
    with raises(MisuseError, "epoch-cut-short"):
        hf_trainer(FrameworkMember(), others=[Interrupt("should_epoch_stop")]).train()

"""TRL's trainers reach the same model and logs in a run as they do by themselves."""

import functools

import datasets
import peft
import pytest
import torch
import trl

import tiny_models
from judging_node import JudgingNode
from small_runs import run_of
from torchbft.integrations.huggingface import SwarmCallback
from torchbft.pytorch.solo import SoloNode

pytestmark = pytest.mark.slow

ROWS = {
    "SFT": [{"prompt": f"{n}+1=", "completion": f"{n + 1}"} for n in range(7, 11)],
    "DPO": [{"prompt": f"{n}+1=", "chosen": f"{n + 1}", "rejected": "no"} for n in range(7, 11)],
}


def full_batch_run(outer_rate=1.0, **tables):
    """Each step takes all rows, so their order does not matter."""
    training = {"rounds": 2, "inner_steps": 2, "batch_size": 2, "accumulate": 2}
    outer = {"learning_rate": outer_rate, "momentum": 0.0}
    return run_of(samples=4, outer=outer, **training, **tables)


def train_with_trl(kind, link=None, *, lora=True):
    settings = {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 2, "max_steps": 4}
    settings |= {"optim": "sgd", "learning_rate": 0.1, "logging_steps": 1, "eval_strategy": "steps"}
    settings |= {"eval_steps": 2, "save_strategy": "no", "use_cpu": True, "bf16": False}
    data = datasets.Dataset.from_list(ROWS[kind])
    trainer = getattr(trl, f"{kind}Trainer")(
        tiny_models.build("Llama", num_hidden_layers=1),
        args=getattr(trl, f"{kind}Config")("out", disable_tqdm=True, **settings),
        train_dataset=data,
        eval_dataset=data,
        processing_class=tiny_models.tokenizer(),
        peft_config=peft.LoraConfig(task_type="CAUSAL_LM", r=2) if lora else None,
        callbacks=[SwarmCallback(link.swarm.run, link=link)] if link else [],
    )
    trainer.train()
    rows, keys = trainer.state.log_history, ("loss", "eval_loss", "num_tokens", "learning_rate")
    logs = {key: [row[key] for row in rows if key in row] for key in keys}
    return logs, dict(trainer.model.state_dict())


plain = functools.cache(train_with_trl)


def assert_same(found, expected):
    torch.testing.assert_close(found, expected, atol=1e-4, rtol=1e-4)


@pytest.mark.parametrize(("kind", "lora"), [("SFT", False), ("DPO", True)])
def test_a_member_trains_as_the_plain_trainer_does(kind, lora, caplog):
    run = (
        full_batch_run(audit={"rate": 1.0}) if lora else full_batch_run()
    )  # the member replays its own steps
    found = train_with_trl(kind, node := SoloNode(run), lora=lora)
    assert_same(found, plain(kind, lora=lora))
    assert [report[2] for report in node.swarm.reports] == found[0]["eval_loss"]
    assert not [record for record in caplog.records if record.name.startswith("torchbft")]


@pytest.mark.parametrize(("kind", "lora"), [("SFT", False), ("DPO", True)])
def test_a_member_judges_with_its_trainers_loss_and_logs_as_before(kind, lora, tmp_path):
    found = train_with_trl(kind, node := JudgingNode(full_batch_run(screening={})), lora=lora)
    assert node.accuses_the_reversed_update()
    assert_same(found, plain(kind, lora=lora))


def test_the_comparison_notices_another_outer_step():
    with pytest.raises(AssertionError, match="not close"):
        assert_same(
            train_with_trl("SFT", SoloNode(full_batch_run(0.5)), lora=False),
            plain("SFT", lora=False),
        )

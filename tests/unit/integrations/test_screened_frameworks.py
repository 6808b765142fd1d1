"""The Trainer's and Lightning's callbacks judge updates without a further line."""

import pytest
import torch
import torchmetrics
from msgspec.structs import replace

import framework_members as members
from judging_node import JudgingNode
from torchbft.primitives.screening import Screening
from torchbft.pytorch.solo import SoloNode

FRAMEWORKS = ["trainer", "lightning"]


class Counting(members.Module):
    def __init__(self, member):
        super().__init__(member)
        self.outputs, self.mean = [], torchmetrics.MeanMetric()

    def training_step(self, batch, index):
        loss = self.model(**batch).loss
        self.log("loss", loss, on_epoch=True)
        self.outputs.append(float(loss.detach()))
        self.mean.update(loss.detach())
        return {"loss": loss}


def screened_run(**options):
    return replace(members.make_run(**options), screening=Screening())


def train(framework, run, link, prepare=lambda callback: None, **settings):
    """Return the final root and all that the framework has recorded."""
    member = members.Member(run, options={"link": link}, **settings)
    if framework == "trainer":
        trainer = members.hf_trainer(member, logging_steps=1)
        prepare(member.callback)
        trainer.train()
        logs = trainer.state.log_history[:-1]
    else:
        trainer = members.lightning_trainer(member)
        prepare(member.callback)
        trainer.fit(module := Counting(member))
        logs = module.outputs, module.mean.compute(), trainer.callback_metrics, trainer.global_step
    return member.callback.swarm.state.root(), logs


@pytest.mark.parametrize("framework", FRAMEWORKS)
@pytest.mark.parametrize("private", [False, True])
def test_a_callback_finds_a_harmful_update_and_leaves_no_trace(framework, private, tmp_path):
    run = screened_run(private=private)
    found = train(framework, run, node := JudgingNode(run))
    assert node.accuses_the_reversed_update()
    assert found == train(framework, run, SoloNode(run))


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_a_member_that_trains_from_a_stream_abstains_and_is_told(framework, tmp_path, caplog):
    run = screened_run(private=True)
    train(framework, run, node := JudgingNode(run), data=members.Stream())
    assert node.scores == [()] * members.ROUNDS
    assert "score_with" in caplog.text


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_the_users_own_loss_replaces_the_training_loss(framework, tmp_path):
    def use_constant_loss(callback):
        callback.score_with(lambda model, batch: torch.ones(()), members.SAMPLES)

    run = screened_run()
    train(framework, run, node := JudgingNode(run), use_constant_loss)
    assert node.scores == [()] * members.ROUNDS

"""The Trainer's and Lightning's callbacks take part in audits without a further line."""

import pytest
import torch
from msgspec.structs import replace

import framework_members as members
from audited_loops import AuditedNode, all_pass, cross_audit
from checks import raises
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.runspec import Audit

OTHER_DATA = members.SAMPLES[::-1]


def audited_run(accumulate=2, **training):
    run = members.make_run(accumulate=accumulate, rounds=2)
    training = replace(run.training, inner_state="keep", **training)
    return replace(run, audit=Audit(rate=1.0), training=training)


class Logging(members.Module):
    def __init__(self, member):
        super().__init__(member)
        self.losses = {"all": []}

    def training_step(self, batch):
        loss = super().training_step(batch) * (1 + self.global_step / 10 + self.current_epoch)
        loss = loss * (1 + self.trainer.is_last_batch)
        self.log("loss", loss, on_epoch=True)
        self.losses["all"].append(float(loss.detach()))
        return loss


def script(framework, run, found=None, **settings):
    def train(link):
        member = members.FrameworkMember(run, accumulate=2, options={"link": link}, **settings)
        if framework == "trainer":
            trainer = members.hf_trainer(member, max_grad_norm=0.5, logging_steps=1)
            trainer.train()
            logs = trainer.state.log_history[:-1]
        else:
            trainer = members.lightning_trainer(member, gradient_clip_val=0.5)
            trainer.fit(module := Logging(member))
            logs = module.losses, trainer.callback_metrics, trainer.global_step
        if found is not None:
            found.append((member.callback.swarm.state.root(), logs))

    return train


@pytest.mark.covering
@pytest.mark.parametrize("framework", ["trainer", "lightning"])
@pytest.mark.parametrize("overlap", [False, True])
def test_an_honest_script_passes_and_its_replays_leave_no_trace(framework, overlap, tmp_path):
    run, found = audited_run(overlap=overlap), []
    member = script(framework, run, found, workers=int(overlap))
    assert all_pass(cross_audit(member, script(framework, run, found), run, tmp_path))
    assert found[0] == found[1]


@pytest.mark.slow
@pytest.mark.parametrize(
    "framework", ["trainer", pytest.param("lightning", marks=pytest.mark.slow)]
)
def test_a_script_with_other_data_fails(framework, tmp_path):
    run = audited_run()
    cheater = script(framework, run, data=OTHER_DATA)
    verdicts = cross_audit(cheater, script(framework, run), run, tmp_path)
    assert [found[:2] for found in verdicts] == [[True, True]] * 2


def test_a_callback_that_changes_the_gradients_is_rejected(tmp_path):
    class Scaling(members.transformers.TrainerCallback):
        def on_pre_optimizer_step(self, *_, model, **__):
            torch._foreach_mul_([each.grad for each in model.parameters()], 0.5)

    run = audited_run(accumulate=1)
    member = members.FrameworkMember(run, options={"link": AuditedNode(run, tmp_path)})
    with raises(ConfigError, "loop-not-replayable"):
        members.hf_trainer(member, others=[Scaling()]).train()

"""With a prior and tuning, the returned, saved and exported models agree in every kind of loop."""

from contextlib import nullcontext

import datasets
import lightning
import peft
import pytest
import torch
import transformers
import trl
from accelerate.state import AcceleratorState, GradientState
from safetensors.torch import load_file
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader

import tiny_models
import torchbft
from checks import raises
from torchbft.cli.main import main
from torchbft.integrations import huggingface
from torchbft.integrations import lightning as lightning_integration
from torchbft.local.swarm import SwarmPlan, create_script_run
from torchbft.primitives.errors import MisuseError
from torchbft.primitives.runspec import Data

pytestmark = [pytest.mark.integration, pytest.mark.slow]

TOKENS = torch.randint(8, (16, 6), generator=torch.Generator().manual_seed(0))
SAMPLES = [{"input_ids": row, "labels": row} for row in TOKENS]
OWN = [SAMPLES[0]] * 16
BATCH, RATE = 4, 0.02


@pytest.fixture(autouse=True)
def isolated(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    yield
    AcceleratorState._reset_state(reset_partial_state=True)
    GradientState._reset_state()


def base_model():
    """Its output layer has a bias, and it has dropout."""
    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2}
    config = transformers.PhiConfig(
        vocab_size=257, num_hidden_layers=1, resid_pdrop=0.1, **sizes, **tiny_models.ENDS
    )
    return transformers.PhiForCausalLM(config)


def with_lora(model):
    config = peft.LoraConfig(
        task_type="CAUSAL_LM", r=2, target_modules=["q_proj"], modules_to_save=["lm_head"]
    )
    return peft.get_peft_model(model, config)


def loss(model, batch):
    return model(**batch).loss


def adam(model):
    return torch.optim.Adam([each for each in model.parameters() if each.requires_grad], RATE)


def by_batches(swarm, step):
    for batch in swarm.batches(SAMPLES):
        step(batch)


def by_epoch(swarm, step):
    loader = DataLoader(SAMPLES, BATCH, shuffle=True)
    while not swarm.over:
        for batch in swarm.epoch(loader):
            step(batch)


def by_step(swarm, step):
    while swarm.begin():
        for batch in DataLoader(SAMPLES, BATCH):
            step(batch)
            if not swarm.step():
                break


def by_steps(swarm, step):
    for _ in swarm.steps():
        step(next(iter(DataLoader(SAMPLES, BATCH, shuffle=True))))


def in_loop(loop):
    def train(run, model):
        prior = torchbft.ClassPrior(model, TOKENS)
        optimizer = adam(model)
        swarm = torchbft.join(run, model, optimizer)
        swarm.score_with(loss, SAMPLES)

        def step(batch):
            optimizer.zero_grad()
            loss(model, batch).backward()
            optimizer.step()

        loop(swarm, step)
        return prior, swarm.tune(OWN, OWN, max_steps=10)

    train.__name__ = loop.__name__
    return train


SETTINGS = {"per_device_train_batch_size": BATCH, "learning_rate": RATE, "save_strategy": "no"}
SETTINGS |= {"use_cpu": True, "disable_tqdm": True, "bf16": False}


def in_trainer(run, model):
    callback = huggingface.SwarmCallback(run, class_prior=TOKENS)
    settings = transformers.TrainingArguments("out", **SETTINGS)
    transformers.Trainer(model, settings, train_dataset=SAMPLES, callbacks=[callback]).train()
    return callback.prior, callback.tune(OWN, OWN, max_steps=10)


def loss_of_logits(outputs, labels, num_items_in_batch=None):
    return cross_entropy(outputs.logits[:, :-1].mT, labels[:, 1:])


def in_trl(run, model, class_prior=TOKENS, compute_loss_func=loss_of_logits):
    callback = huggingface.SwarmCallback(run, class_prior=class_prior)
    trainer = trl.SFTTrainer(
        model,
        trl.SFTConfig("out", **SETTINGS),
        train_dataset=datasets.Dataset.from_dict({"input_ids": TOKENS.tolist()}),
        processing_class=tiny_models.tokenizer(),
        compute_loss_func=compute_loss_func,
        callbacks=[callback],
    )
    trainer.train()
    own = trainer.train_dataset.select([0] * 16)
    return callback.prior, callback.tune(own, own, max_steps=10)


def in_fused_trl(run, model):
    return in_trl(run, model, class_prior=None, compute_loss_func=None)


class Module(lightning.LightningModule):
    def __init__(self, network):
        super().__init__()
        self.network = network

    def training_step(self, batch):
        return loss(self.network, batch)

    def configure_optimizers(self):
        return adam(self)


def in_lightning(run, model):
    callback = lightning_integration.SwarmCallback(run, class_prior=TOKENS)
    off = ("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary")
    trainer = lightning.Trainer(
        accelerator="cpu", callbacks=[callback], max_epochs=-1, **dict.fromkeys(off, False)
    )
    trainer.fit(Module(model), DataLoader(SAMPLES, BATCH))
    return callback.prior, callback.tune(OWN, OWN, max_steps=10)


LOOPS = [in_loop(each) for each in (by_batches, by_epoch, by_step, by_steps)]


def network(model):
    return model.network if isinstance(model, Module) else model


@torch.no_grad()
def logits(model):
    return network(model)(input_ids=TOKENS).logits


@pytest.fixture
def run(tmp_path):
    plan = SwarmPlan(tmp_path / "run", "script", peers=1, rounds=2, inner_steps=2, batch_size=BATCH)
    create_script_run(plan, Data(mode="private"))
    return plan.out / "run.toml"


@pytest.mark.covering
@pytest.mark.parametrize("has_lora", [False, True], ids=["full", "lora"])
@pytest.mark.parametrize("train", [*LOOPS, in_trainer, in_trl, in_fused_trl, in_lightning])
def test_the_returned_saved_and_exported_models_predict_alike(run, train, has_lora):
    def build():
        return with_lora(base_model()) if has_lora else base_model()

    def load(directory):
        if train is in_lightning and directory == "exported":
            module = Module(build())
            assert not module.load_state_dict(load_file("exported/model.safetensors"), False)[1]
            return module.eval()
        if has_lora:
            return peft.PeftModel.from_pretrained(base_model(), directory)
        return transformers.AutoModelForCausalLM.from_pretrained(directory)

    prior, own = train(run, agreed := build().train())
    returned = logits(own.model)
    assert (returned - logits(agreed.eval())).abs().max() > 0.01
    measured = cross_entropy(returned[0, :-1], TOKENS[0, 1:])
    assert float(measured) == pytest.approx(own.tuned_loss, rel=1e-3)

    with prior.folded() if prior else nullcontext():
        network(own.model).save_pretrained("saved")
    assert main(["export", str(run.parent), "--tuned", "--out", "exported"]) == 0
    found = {directory: logits(load(directory)) for directory in ("saved", "exported")}
    torch.testing.assert_close(found, dict.fromkeys(found, returned), atol=1e-4, rtol=1e-4)


def test_a_fused_loss_allows_no_prior(run):
    with raises(MisuseError, "no-output-layer"):
        in_trl(run, base_model(), compute_loss_func=None)

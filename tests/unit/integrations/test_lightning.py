"""What is particular to Lightning."""

from __future__ import annotations

import dataclasses
from typing import Any

import pytest
import torch
from lightning.pytorch import LightningDataModule, callbacks
from lightning.pytorch.strategies import FSDPStrategy
from torch.utils.data import DataLoader, SubsetRandomSampler

from checks import raises
from framework_members import (
    BATCH,
    RATE,
    ROUNDS,
    SAMPLES,
    STEPS,
    FrameworkMember,
    Module,
    lightning_trainer,
    make_run,
    plain,
    tiny_gpt2,
    with_lightning,
)
from torchbft.primitives.errors import ConfigError
from torchbft.pytorch.solo import SoloNode

pytestmark = pytest.mark.slow


class Validating(Module):
    def val_dataloader(self) -> DataLoader:
        return DataLoader(SAMPLES, 20)

    def validation_step(self, batch: Any) -> None:
        self.log("val_loss", self.model(**batch).loss, batch_size=20)


class Data(LightningDataModule):
    def setup(self, stage: str) -> None:
        self.samples = SAMPLES

    def train_dataloader(self) -> DataLoader:
        return DataLoader(self.samples, BATCH, shuffle=True, num_workers=1, persistent_workers=True)


@pytest.mark.parametrize("source", ["loader", "data module"])
def test_data_that_is_passed_to_fit_is_assigned_too(source: str) -> None:
    member = FrameworkMember()
    data = Data() if source == "data module" else DataLoader(SAMPLES, BATCH, shuffle=True)
    lightning_trainer(member).fit(Validating(member), data)
    assert torch.equal(member.weights(), plain(FrameworkMember()).weights())


def test_the_checkpoint_of_each_epoch_holds_the_agreed_model() -> None:
    member, agreed = FrameworkMember(), []
    saver = callbacks.ModelCheckpoint("saved", "{epoch}", save_top_k=-1)
    trainer = lightning_trainer(member, others=[saver], enable_checkpointing=True)
    member.callback.on_round(lambda _: agreed.append(member.model.lm_head.weight.clone()))
    module = Validating(member)
    trainer.fit(module)
    for epoch in range(ROUNDS):
        trainer.validate(module, ckpt_path=f"saved/epoch={epoch}.ckpt", verbose=False)
        assert torch.equal(member.model.lm_head.weight, agreed[epoch])
    with raises(ConfigError, "conflicting-setting") as caught:
        lightning_trainer(FrameworkMember()).fit(module, ckpt_path="saved/epoch=0.ckpt")
    assert "ckpt_path" in str(caught.value)


def test_a_scheduler_with_interval_epoch_steps_once_a_round() -> None:
    class ByEpoch(Module):
        def configure_optimizers(self) -> Any:
            optimizer = self.member.optimizer()
            return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)]

    run = make_run()
    member = FrameworkMember(run, options={"link": SoloNode(run, void={1})})
    lightning_trainer(member).fit(ByEpoch(member))
    assert member.rates[::STEPS] == [RATE, RATE / 2, RATE / 2, RATE / 4]


def test_manual_optimization_accumulates_as_the_run_file_says() -> None:
    class Manual(Module):
        def __init__(self, member: FrameworkMember) -> None:
            super().__init__(member)
            self.automatic_optimization = False

        def training_step(self, batch: Any, index: int) -> None:
            self.manual_backward(self.model(**batch).loss / 2)
            if index % 2:
                self.optimizers().step()
                self.optimizers().zero_grad()
                self.lr_schedulers().step()

        def configure_optimizers(self) -> Any:
            optimizer = self.member.optimizer()
            decay = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda n: 1 - n / ROUNDS / STEPS)
            return [optimizer], [decay]

    member = FrameworkMember(make_run(accumulate=2))
    lightning_trainer(member).fit(Manual(member))
    torch.testing.assert_close(member.weights(), plain(FrameworkMember(member.run)).weights())


def test_several_private_loaders_are_combined_as_usual() -> None:
    class Paired(Module):
        def train_dataloader(self) -> Any:
            return {"text": self.member.loader(), "other": DataLoader(range(2))}

        def training_step(self, batch: Any) -> torch.Tensor:
            return super().training_step(batch["text"])

    member, reference = (
        FrameworkMember(make_run(private=True), tiny_gpt2(dropout=0.0)) for _ in "ab"
    )
    lightning_trainer(member).fit(Paired(member))
    assert torch.equal(member.weights(), plain(reference).weights())


def test_counters_continue_from_the_agreed_step_after_a_restart() -> None:
    first, seen = with_lightning(FrameworkMember()), []
    state = dataclasses.replace(first.callback.swarm.state, round=1, inner_step=STEPS)
    member = FrameworkMember(first.run, options={"link": SoloNode(first.run, resume=state)})
    trainer = lightning_trainer(member)
    member.callback.on_round(lambda n: seen.append((n, trainer.current_epoch, trainer.global_step)))
    trainer.fit(Module(member))
    assert seen == [(1, 1, 2 * STEPS), (2, 2, 3 * STEPS)]


@pytest.mark.parametrize(
    "setting", [{"max_steps": 1}, {"max_epochs": 1}, {"max_epochs": 50, "min_epochs": 40}]
)
def test_the_run_sets_the_length_of_training(
    setting: dict[str, int], caplog: pytest.LogCaptureFixture
) -> None:
    member = FrameworkMember()
    lightning_trainer(member, **setting).fit(Module(member))
    assert (member.exchanges, len(member.rates)) == ([2, 4, 6], 6)
    assert "is ignored" in caplog.text


@pytest.mark.parametrize(
    "setting",
    [
        {"limit_train_batches": 1},
        {"limit_train_batches": 0.5},
        {"overfit_batches": 1},
        {"fast_dev_run": True},
        {"reload_dataloaders_every_n_epochs": 1},
        {"others": [callbacks.StochasticWeightAveraging(0.1)], "max_epochs": 3},
        {"others": [callbacks.GradientAccumulationScheduler({1: 2})]},
    ],
)
def test_a_conflicting_setting_is_rejected_before_joining(setting: dict[str, Any]) -> None:
    member = FrameworkMember()
    with raises(ConfigError, "conflicting-setting") as caught:
        lightning_trainer(member, **setting).fit(Module(member))
    assert caught.value.hint
    assert member.callback.swarm is None


def test_fsdp1_is_rejected_with_a_hint_at_fsdp2() -> None:
    member = FrameworkMember()
    trainer = lightning_trainer(member)
    trainer._accelerator_connector.strategy = FSDPStrategy()  # Lightning accepts it only on a GPU
    with raises(ConfigError, "conflicting-setting") as caught:
        member.callback.setup(trainer, Module(member), "fit")
    assert "FSDP2" in caught.value.hint


def test_a_sampler_that_selects_samples_is_not_silently_replaced() -> None:
    member = FrameworkMember()
    loader = DataLoader(SAMPLES, BATCH, sampler=SubsetRandomSampler(range(8)))
    with raises(ConfigError, "loader-not-assignable") as caught:
        lightning_trainer(member).fit(Module(member), loader)
    assert "SubsetRandomSampler" in str(caught.value)


def test_early_stopping_votes_to_end_the_run() -> None:
    member = FrameworkMember(make_run(rounds=9))
    stopper = callbacks.EarlyStopping("val_loss", min_delta=100.0, patience=1)
    lightning_trainer(member, others=[stopper]).fit(Validating(member))
    assert member.exchanges == [2, 4]
    assert member.callback.swarm.over.status == "finished"

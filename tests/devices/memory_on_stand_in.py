"""A member's peak of device memory, against that of the same script alone."""

from dataclasses import replace
from functools import partial

import lightning
import pytest
import torch
import torch.distributed as dist
import transformers
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

import torchbft
from torchbft.calibration.device import MAX_EXTRA_BYTES
from torchbft.calibration.planned_run import (
    TOKENS,
    PeakMemory,
    TiedModel,
    planned_run,
    small_blocks,
)
from torchbft.features.screening.calibration import ScreeningNode
from torchbft.integrations import huggingface
from torchbft.integrations import lightning as lightning_integration
from torchbft.pytorch.sharding import box
from torchbft.report import resources
from torchbft.runfile.planner.codecs import COMPACT, TWO_BITS

CUDA = torch.device("cuda", 0)
PARAMETERS = sum(each.numel() for each in TiedModel().parameters())
MASK = replace(COMPACT, name="mask:parts=4")
BATCH, PLAIN_STEPS = 16, 3
torch.cuda.init()


def adamw(model):
    """A fused step needs no temporary memory, in which a copy of the model could hide."""
    return torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)


def loop(run, node, model=None, *, discards=True):
    model = TiedModel().to(CUDA) if model is None else model
    optimizer = adamw(model)
    batches = [torch.stack(TOKENS[:BATCH])] * PLAIN_STEPS
    if run:
        swarm = torchbft.join(run, model, optimizer, link=node, private=True)
        swarm.score_with(lambda model, batch: model(batch))
        batches = swarm.batches(TOKENS)
    for batch in batches:
        optimizer.zero_grad(set_to_none=discards)
        model(batch).backward()
        optimizer.step()


def fsdp2(run, node):
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        model, mesh = TiedModel().to(CUDA), init_device_mesh("cuda", (1,))
        for module in (*model.blocks, model):
            fully_shard(module, mesh=mesh)
        loop(run, node, model)
    finally:
        dist.destroy_process_group()


class ForTrainer(TiedModel):
    def forward(self, tokens):
        return {"loss": super().forward(tokens)}


def trainer(run, node):
    model = ForTrainer().to(CUDA)
    arguments = transformers.TrainingArguments(
        "out",
        per_device_train_batch_size=BATCH,
        max_steps=PLAIN_STEPS,
        save_strategy="no",
        dataloader_pin_memory=False,
        disable_tqdm=True,
    )
    transformers.Trainer(
        model,
        arguments,
        train_dataset=[{"tokens": token} for token in TOKENS],
        optimizers=(adamw(model), None),
        callbacks=[huggingface.SwarmCallback(run, link=node)] if run else [],
    ).train()


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.model = TiedModel()

    def training_step(self, batch):
        return self.model(batch)

    def configure_optimizers(self):
        return adamw(self)


def with_lightning(run, node):
    off = ("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary")
    callbacks = [lightning_integration.SwarmCallback(run, link=node)] if run else []
    lightning.Trainer(
        **dict.fromkeys(off, False),
        accelerator="cuda",
        devices=1,
        max_epochs=1,
        callbacks=callbacks,
    ).fit(Module(), DataLoader(TOKENS, BATCH))


class Wide(nn.Sequential):
    """Its tensors are larger than a block, and its steps need almost no temporary memory."""

    def __init__(self):
        torch.manual_seed(0)
        super().__init__(*(nn.Linear(1024, 1024, bias=False) for _ in range(2)))

    def forward(self, tokens):
        inputs = nn.functional.one_hot(tokens, 1024).to(CUDA, torch.float32)
        return (super().forward(inputs) - inputs).square().sum(1).mean()


def hoarding(run, node):
    """The negative control: as a member, it keeps one more copy of the model."""
    copy = TiedModel().to(CUDA) if run else None
    loop(run, node)
    del copy


def extra_bytes(script, run):
    """Return by how much a run raises the script's peak."""
    with PeakMemory(CUDA) as alone:
        script(None, None)
    node = ScreeningNode(run)
    with PeakMemory(CUDA) as member:
        script(run, node)
    assert node.trials, "the peak includes a trial"
    assert not node.abstentions
    return member.bytes - alone.bytes


@pytest.mark.parametrize(
    ("script", "codec", "overlap"),
    [
        pytest.param(loop, COMPACT, False, id="loop, compact"),
        pytest.param(fsdp2, COMPACT, True, id="FSDP2, compact, overlap"),
        pytest.param(
            partial(loop, discards=False),
            TWO_BITS,
            False,
            id="kept gradients, two bits",
            marks=pytest.mark.release,
        ),
        pytest.param(trainer, TWO_BITS, True, id="Trainer, two bits, overlap"),
        pytest.param(loop, MASK, False, id="loop, mask", marks=pytest.mark.release),
        pytest.param(with_lightning, MASK, True, id="Lightning, mask, overlap"),
    ],
)
def test_the_device_holds_no_copy_of_the_model(script, codec, overlap, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    run = planned_run(codec.name, overlap=overlap, rounds=2)
    with small_blocks():
        extra = extra_bytes(script, run) / PARAMETERS
    print(f"{extra:+.2f} bytes per parameter")
    assert extra <= MAX_EXTRA_BYTES


def test_a_copy_would_be_found():
    run = planned_run(COMPACT.name, overlap=False, rounds=1)
    assert extra_bytes(hoarding, run) >= 4 * PARAMETERS


@pytest.mark.parametrize("codec", [COMPACT, TWO_BITS, MASK], ids=["compact", "two bits", "mask"])
def test_the_forecast_is_a_little_above_the_peak(codec, monkeypatch):
    assert resources.DEVICE_BLOCK_VALUES == box.DEVICE_BLOCK_VALUES
    monkeypatch.setattr(box, "DEVICE_BLOCK_VALUES", 1 << 18)
    monkeypatch.setattr(resources, "DEVICE_BLOCK_VALUES", 1 << 18)
    run = planned_run(codec.name, overlap=True, rounds=2)
    measured = extra_bytes(lambda run, node: loop(run, node, Wide().to(CUDA)), run)
    count = sum(each.numel() for each in Wide().parameters())
    expected = resources.forecast(run, resources.ModelSize(count, 4 * count, "the test"))
    print(f"the forecast is {expected.device_memory_bytes / measured:.2f} times the peak")
    assert 1.0 <= expected.device_memory_bytes / measured <= 1.3

"""The same training of a tiny GPT-2, written as a plain loop and for each framework."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import lightning
import torch
import transformers
from accelerate import Accelerator
from torch import Tensor, nn
from torch.utils.data import DataLoader, IterableDataset

import torchbft
from torchbft.integrations import huggingface
from torchbft.integrations import lightning as lightning_integration
from torchbft.primitives.runspec import RunSpec
from torchbft.pytorch.solo import SoloNode, local_run

STEPS, ROUNDS, BATCH, RATE = 2, 3, 4, 0.5
TOKENS = torch.randint(50, (20, 8), generator=torch.Generator().manual_seed(0))
LABELS = TOKENS.index_fill(1, torch.tensor([0]), -100)
"""The first token is never predicted, but the Trainer would count it when it averages the loss."""
SAMPLES = [{"input_ids": x, "labels": y} for x, y in zip(TOKENS, LABELS, strict=True)]
"""Five batches: a pass over them ends inside a round, and inside an accumulation window."""


class Stream(IterableDataset):
    def __iter__(self) -> Any:
        return iter(SAMPLES)


def tiny_gpt2(dropout: float = 0.1) -> nn.Module:
    torch.manual_seed(0)
    config = transformers.GPT2Config(
        **{"vocab_size": 50, "n_embd": 16, "n_head": 2, "n_layer": 1, "n_positions": 8},
        **dict.fromkeys(("resid_pdrop", "embd_pdrop", "attn_pdrop"), dropout),
        **dict.fromkeys(("bos_token_id", "eos_token_id"), 0),
    )
    return transformers.GPT2LMHeadModel(config)


def make_run(*, private: bool = False, accumulate: int = 1, rounds: int = ROUNDS) -> RunSpec:
    training = {"rounds": rounds, "inner_steps": STEPS, "batch_size": BATCH}
    data = {"mode": "private"} if private else {"samples": len(SAMPLES)}
    return local_run(training={**training, "accumulate": accumulate}, data=data)


@dataclass
class FrameworkMember:
    """The settings of one member's script, and what was observed while it ran."""

    run: Any = field(default_factory=make_run)
    model: nn.Module = field(default_factory=tiny_gpt2)
    data: Any = field(default_factory=lambda: SAMPLES)
    batch_size: int = BATCH
    accumulate: int = 1
    workers: int = 0
    options: dict[str, Any] = field(default_factory=dict)
    """Keyword arguments of ``join``; by default a ``SoloNode`` is the link."""
    run_file: str = ""
    after_step: Callable[[FrameworkMember], object] = lambda member: None
    swarm: Any = None
    callback: Any = None
    rates: list[float] = field(default_factory=list)
    """The learning rate of every optimizer step."""
    exchanges: list[int] = field(default_factory=list)
    """How many optimizer steps had been taken at each ``on_round``."""

    def __post_init__(self) -> None:
        self.options = self.options or {"link": SoloNode(self.run)}

    @property
    def source(self) -> Any:
        return self.run_file or self.run

    def optimizer(self) -> torch.optim.Optimizer:
        trainable = [parameter for parameter in self.model.parameters() if parameter.requires_grad]
        optimizer = torch.optim.SGD(trainable, lr=RATE, momentum=0.5)
        optimizer.register_step_post_hook(self._stepped)
        return optimizer

    def loader(self) -> DataLoader:
        return DataLoader(self.data, self.batch_size, num_workers=self.workers)

    def on_round(self, round: int) -> None:
        self.exchanges.append(len(self.rates))

    def weights(self) -> Tensor:
        return nn.utils.parameters_to_vector(self.model.parameters()).detach()

    def holds_agreed_model(self) -> bool:
        state = (self.swarm or self.callback.swarm).state
        held = self.weights()
        state.load_into((self.swarm or self.callback.swarm).model)
        return torch.equal(held, self.weights())

    def _stepped(self, optimizer: torch.optim.Optimizer, *_: Any) -> None:
        self.rates.append(optimizer.param_groups[0]["lr"])
        self.after_step(self)


def linear_decay(optimizer: torch.optim.Optimizer, steps: int) -> Any:
    return transformers.get_linear_schedule_with_warmup(optimizer, 0, steps)


def language_loss(model: torch.nn.Module, batch: dict[str, torch.Tensor]) -> torch.Tensor:
    return model(**batch).loss


def plain(member: FrameworkMember) -> FrameworkMember:
    """The reference: ``swarm.batches`` for assigned data, its own loader for private data."""
    model, optimizer, training = member.model, member.optimizer(), member.run.training
    scheduler = linear_decay(optimizer, training.rounds * STEPS)
    private = member.run.data.mode == "private"
    swarm = torchbft.join(
        member.source, model, optimizer, scheduler, private=private, **member.options
    )
    member.swarm = swarm
    swarm.on_round(member.on_round)
    if member.run.screening:
        swarm.score_with(language_loss, member.data)

    def own_batches() -> Any:
        while swarm.begin():
            for batch in member.loader():
                yield batch
                if swarm.over:
                    return

    for count, batch in enumerate(own_batches() if private else swarm.batches(member.data), 1):
        loss = model(**batch).loss
        swarm.record(loss)
        (loss / training.accumulate).backward()
        if count % training.accumulate == 0:
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
            if private:
                swarm.step()
    return member


def hf_trainer(
    member: FrameworkMember, *, others: Any = (), **settings: Any
) -> transformers.Trainer:
    member.callback = huggingface.SwarmCallback(member.source, **member.options)
    member.callback.on_round(member.on_round)
    defaults = {
        "per_device_train_batch_size": member.batch_size,
        "gradient_accumulation_steps": member.accumulate,
        "dataloader_num_workers": member.workers,
        "train_sampling_strategy": "sequential",
        "max_steps": 1 if isinstance(member.data, IterableDataset) else -1,
        "max_grad_norm": 0,
        "save_strategy": "no",
        "use_cpu": True,
        "disable_tqdm": True,
    }
    return transformers.Trainer(
        member.model,
        transformers.TrainingArguments("out", **{**defaults, **settings}),
        train_dataset=member.data,
        eval_dataset=SAMPLES,
        optimizers=(member.optimizer(), None),  # the Trainer adds a linear decay
        callbacks=[member.callback, *others],
    )


def with_trainer(member: FrameworkMember) -> FrameworkMember:
    hf_trainer(member).train()
    return member


class Module(lightning.LightningModule):
    def __init__(self, member: FrameworkMember) -> None:
        super().__init__()
        self.member = member
        # Without a prefix in its tensor names, it can share a run with the other scripts.
        self.transformer, self.lm_head = member.model.transformer, member.model.lm_head

    @property
    def model(self) -> nn.Module:
        return self.member.model

    def train_dataloader(self) -> Any:
        return self.member.loader()

    def training_step(self, batch: Any) -> Tensor:
        return self.model(**batch).loss

    def configure_optimizers(self) -> Any:
        optimizer = self.member.optimizer()
        scheduler = linear_decay(optimizer, self.trainer.estimated_stepping_batches)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


def lightning_trainer(
    member: FrameworkMember, *, others: Any = (), **settings: Any
) -> lightning.Trainer:
    member.callback = lightning_integration.SwarmCallback(member.source, **member.options)
    member.callback.on_round(member.on_round)
    off = ("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary")
    return lightning.Trainer(
        accelerator="cpu",
        callbacks=[member.callback, *others],
        accumulate_grad_batches=member.accumulate,
        **{**dict.fromkeys(off, False), "max_epochs": -1, **settings},
    )


def with_lightning(member: FrameworkMember) -> FrameworkMember:
    lightning_trainer(member).fit(Module(member))
    return member


def with_accelerate(member: FrameworkMember) -> FrameworkMember:
    """Everything is prepared, so ``join`` gets Accelerate's optimizer and scheduler wrappers."""
    from accelerate.utils import GradientAccumulationPlugin

    plugin = GradientAccumulationPlugin(member.accumulate, sync_with_dataloader=False)
    accelerator = Accelerator(cpu=True, gradient_accumulation_plugin=plugin)
    optimizer = member.optimizer()
    scheduler = linear_decay(optimizer, member.run.training.rounds * STEPS)
    model, optimizer, scheduler = accelerator.prepare(member.model, optimizer, scheduler)
    private = member.run.data.mode == "private"
    swarm = torchbft.join(
        member.source, model, optimizer, scheduler, private=private, **member.options
    )
    member.swarm, loader = swarm, member.loader()
    swarm.on_round(member.on_round)
    if member.run.screening:
        swarm.score_with(language_loss, member.data)
    if not private:
        sampler = swarm.batch_sampler(member.data)
        loader = DataLoader(member.data, batch_sampler=sampler, num_workers=member.workers)
    loader = accelerator.prepare(loader)
    with swarm:
        while swarm.begin():
            for batch in loader:
                with accelerator.accumulate(model):
                    loss = model(**batch).loss
                    swarm.record(loss)
                    accelerator.backward(loss)
                    optimizer.step()
                    scheduler.step()
                    optimizer.zero_grad()
                if accelerator.sync_gradients and not swarm.step():
                    break
    return member

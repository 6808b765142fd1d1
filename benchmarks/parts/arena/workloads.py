"""The arena's models, each with its data.

Shape suffixes: S samples, T tokens, N members, G groups, W features.
"""

from __future__ import annotations

import copy
import sysconfig
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import TensorDataset

from torchbft.pytorch.tasks import get_task

CONTEXT = 32
HELD_OUT_WINDOWS = 384
PRETRAINING_STEPS = 150
VOCABULARY = 128
IMAGE_MODELS = ("mlp", "cnn", "bn", "digits")
TEXT_MODELS = ("trigram", "llama", "llama64", "lora")


Batch = tuple[Tensor, ...]
"""The inputs, the targets, and whatever else the loss needs."""
Model = Callable[[Tensor], Tensor]


@dataclass(frozen=True)
class Workload:
    """A model, its data and its schedule.

    Attributes:
        groups_S: Each training sample's class or source file, by which data is skewed.
        is_accuracy: Quality is an accuracy in percent, and otherwise a loss.
    """

    build_model: Callable[[], nn.Module]
    train_set: TensorDataset
    groups_S: Tensor
    held_out: tuple[Tensor, Tensor]
    is_accuracy: bool
    rounds: int
    inner_steps: int
    batch_size: int
    learning_rate: float

    def loss(self, model: Model, batch: Batch) -> Tensor:
        """Return the mean loss of a batch."""
        return loss(model, batch)

    def sample_losses(self, model: Model, batch: Batch) -> Tensor:
        """Return the loss of each sample."""
        return sample_losses(model, batch)

    @torch.no_grad()
    def quality(self, model: nn.Module) -> float:
        """Return the accuracy or the loss on the held-out data."""
        inputs, targets = self.held_out
        if self.is_accuracy:
            return 100 * float((model(inputs).argmax(1) == targets).float().mean())
        return float(loss(model, self.held_out))

    def shards(self, members: int, alpha: float | None, seed: int) -> list[TensorDataset]:
        """Return each member's data: all of it, or a Dirichlet share of each group."""
        if alpha is None:
            return [self.train_set] * members
        return [TensorDataset(*self.train_set[x]) for x in self.holdings(members, alpha, seed)]

    def group_shares(self, members: int, alpha: float | None, seed: int) -> Tensor:
        """Return the share of each group in each member's data."""
        holdings_NS = self.holdings(members, alpha, seed)
        count = int(self.groups_S.max()) + 1
        counts_NG = torch.stack([self.groups_S[x].bincount(minlength=count) for x in holdings_NS])
        return counts_NG / counts_NG.sum(1, keepdim=True)

    def holdings(self, members: int, alpha: float | None, seed: int) -> Tensor:
        """Return whether each member has each sample."""
        if alpha is None:
            return torch.ones(members, len(self.groups_S), dtype=torch.bool)
        random = np.random.default_rng(seed)
        groups_S = self.groups_S.numpy()
        owners_S = np.zeros(len(groups_S), np.int64)
        for group in np.unique(groups_S):
            chosen = np.flatnonzero(groups_S == group)
            owners_S[chosen] = random.choice(
                members, len(chosen), p=random.dirichlet([alpha] * members)
            )
        return torch.from_numpy(owners_S) == torch.arange(members)[:, None]


def loss(model: Model, batch: Batch) -> Tensor:
    """Return the mean cross-entropy of a batch of images or of text."""
    return _cross_entropy(model, batch, "mean")


def sample_losses(model: Model, batch: Batch) -> Tensor:
    """Return the loss of each sample."""
    return _cross_entropy(model, batch, "none").view(len(batch[0]), -1).mean(1)


def _cross_entropy(model: Model, batch: Batch, reduction: str) -> Tensor:
    inputs, targets = batch
    output = model(inputs)
    logits = getattr(output, "logits", output).float()
    return functional.cross_entropy(logits.flatten(0, -2), targets.flatten(), reduction=reduction)


@cache
def load(name: str) -> Workload:
    """Return ``digits``, another image model on Fashion-MNIST, or a language model on Python."""
    if name == "digits":
        return _digits()
    image_models = {"mlp": _mlp, "cnn": build_cnn, "bn": _cnn_with_batchnorm}
    if name in image_models:
        task = get_task("fashion_mnist")
        images, labels = task.train_set[:20_000]
        test_images, test_labels = task.test_set[:2_000]
        return Workload(
            image_models[name],
            TensorDataset(images.reshape(-1, 1, 28, 28) / 255, labels),
            labels,
            (test_images.reshape(-1, 1, 28, 28) / 255, test_labels),
            is_accuracy=True,
            rounds=12,
            inner_steps=20,
            batch_size=16,
            learning_rate=1e-3 if name == "mlp" else 2e-3,
        )
    build_model, rounds, inner_steps, learning_rate = {
        "trigram": (_Trigram, 16, 20, 5e-3),
        "llama": (partial(_llama, 256), 12, 10, 1e-3),
        "llama64": (partial(_llama, 64), 12, 10, 2e-3),
        "lora": (_lora, 12, 10, 5e-3),
    }[name]
    windows_ST, files_S = _python_source()
    held_ST, train_ST = windows_ST[:HELD_OUT_WINDOWS], windows_ST[HELD_OUT_WINDOWS:]
    return Workload(
        build_model,
        TensorDataset(train_ST[:, :-1], train_ST[:, 1:]),
        files_S[HELD_OUT_WINDOWS:],
        (held_ST[:, :-1], held_ST[:, 1:]),
        is_accuracy=False,
        rounds=rounds,
        inner_steps=inner_steps,
        batch_size=4,
        learning_rate=learning_rate,
    )


def _digits() -> Workload:
    """Return the built-in task. Its model memorizes the data, so the loss falls towards 0."""
    task = get_task("digits")
    images, labels = task.train_set.tensors
    return Workload(
        task.build_model,
        TensorDataset(images, labels),
        labels,
        task.test_set.tensors,
        is_accuracy=True,
        rounds=12,
        inner_steps=20,
        batch_size=32,
        learning_rate=1e-2,
    )


def _mlp() -> nn.Module:
    hidden = (nn.Linear(784, 512), nn.GELU(), nn.Linear(512, 512), nn.GELU())
    return nn.Sequential(nn.Flatten(), *hidden, nn.Linear(512, 10))


def build_cnn() -> nn.Module:
    """Return a small CNN for Fashion-MNIST."""
    return nn.Sequential(
        nn.Conv2d(1, 16, 5, stride=2),
        nn.ReLU(),
        nn.Conv2d(16, 32, 3, stride=2),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(32 * 5 * 5, 192),
        nn.ReLU(),
        nn.Linear(192, 10),
    )


def _cnn_with_batchnorm() -> nn.Module:
    layers = []
    for layer in build_cnn():
        layers.append(layer)
        if isinstance(layer, nn.Conv2d):
            layers.append(nn.BatchNorm2d(layer.out_channels))
    return nn.Sequential(*layers)


class _Trigram(nn.Module):
    """Predicts each token from the three before it."""

    def __init__(self, width: int = 32) -> None:
        super().__init__()
        self.embed = nn.Embedding(VOCABULARY, width)
        self.mix = nn.Linear(3 * width, width, bias=False)
        self.norm = nn.LayerNorm(width)
        self.head = nn.Linear(width, VOCABULARY, bias=False)
        nn.init.normal_(self.embed.weight, std=0.1)

    def forward(self, tokens_ST: Tensor) -> Tensor:
        padded_STW = functional.pad(self.embed(tokens_ST), (0, 0, 2, 0))
        contexts_STW = padded_STW.unfold(1, 3, 1).flatten(2)
        return self.head(self.norm(self.mix(contexts_STW).relu()))


def _llama(width: int) -> nn.Module:
    import transformers

    config = transformers.LlamaConfig(
        vocab_size=VOCABULARY,
        hidden_size=width,
        intermediate_size=2 * width,
        num_hidden_layers=2,
        num_attention_heads=4,
        use_cache=False,
    )
    return transformers.LlamaForCausalLM(config)


def _lora() -> nn.Module:
    import peft

    config = peft.LoraConfig(r=8, lora_alpha=16, target_modules="all-linear")
    return peft.get_peft_model(copy.deepcopy(_english_llama()), config)


@cache
def _english_llama() -> nn.Module:
    """Return a small Llama that has been trained briefly on English, for LoRA to adapt."""
    windows_ST = english()
    with torch.random.fork_rng(devices=()):
        torch.manual_seed(0)
        model = _llama(96)
        optimizer = torch.optim.AdamW(model.parameters(), 3e-3)
        for _ in range(PRETRAINING_STEPS):
            batch_ST = windows_ST[torch.randint(len(windows_ST), (8,))]
            optimizer.zero_grad()
            loss(model, (batch_ST[:, :-1], batch_ST[:, 1:])).backward()
            optimizer.step()
    optimizer.zero_grad()
    return model


def english() -> Tensor:
    """Return windows of the characters of Python's language reference."""
    from pydoc_data.topics import topics

    return _windows("".join(topics.values()).encode())


def _python_source() -> tuple[Tensor, Tensor]:
    """Return shuffled windows of the standard library's characters, and the file of each."""
    files = sorted(Path(sysconfig.get_path("stdlib")).glob("[a-z]*.py"))
    parts = [_windows(file.read_bytes()) for file in files if file.stat().st_size > 20_000]
    files_S = torch.cat([torch.full((len(part),), index) for index, part in enumerate(parts)])
    order_S = torch.randperm(len(files_S), generator=torch.Generator().manual_seed(0))
    return torch.cat(parts)[order_S], files_S[order_S]


def _windows(text: bytes) -> Tensor:
    characters = torch.frombuffer(bytearray(text), dtype=torch.uint8).clamp(max=127).long()
    return characters.unfold(0, CONTEXT + 1, CONTEXT + 1)

"""The small models on which the benchmarks measure learning, each with its data.

Shape suffixes: W windows of text or other samples, B batch, T positions, E embedding, V vocabulary,
C pairs of a head's channels.
"""

from __future__ import annotations

import copy
import sysconfig
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path

import torch
from parts.arena.workloads import build_cnn
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import TensorDataset

from torchbft.pytorch.loading.partition import dirichlet_shards
from torchbft.pytorch.tasks import get_task
from torchbft.pytorch.tasks.kjv import KingJamesBible

LEARNING_RATES = {"gpt": (5e-3, 2.5e-3, 1e-2), "llama": (4e-3, 2e-3, 8e-3)}
"""The peak learning rates among which one machine is tuned, by model. The first wins a tie."""
HEAD_WIDTH, LAYERS, CONTEXT, ASCII = 16, 2, 16, 128
HELD_OUT_EVERY = 100
PRETRAINING_STEPS = 600
HELD_OUT_IMAGES = 4000
SKEW = 0.5
"""The concentration of the Dirichlet split."""


def text_loss(model: nn.Module, windows_BT: Tensor) -> Tensor:
    """Return the mean cross-entropy of predicting each character from those before it."""
    text_BT = windows_BT.long()
    return functional.cross_entropy(model(text_BT[:, :-1]).flatten(0, 1), text_BT[:, 1:].flatten())


def image_loss(model: nn.Module, samples_BT: Tensor) -> Tensor:
    """Return the mean cross-entropy of images. A sample is its pixels, and then its class."""
    images = samples_BT[:, :-1].view(-1, 1, 28, 28) / 255
    return functional.cross_entropy(model(images), samples_BT[:, -1].long())


@dataclass(frozen=True)
class Workload:
    """A model and its data. A window has one character more than the model reads.

    Attributes:
        is_skewed: Members get unequal shares of each class, which is a sample's last value.
    """

    build_model: Callable[[], nn.Module]
    training_WT: Tensor
    validation_WT: Tensor
    loss: Callable[[nn.Module, Tensor], Tensor] = text_loss
    is_skewed: bool = False

    @torch.no_grad()
    def validation_loss(self, model: nn.Module) -> float:
        """Return the cross-entropy on the held-out samples, in nats per character or image."""
        parts = self.validation_WT.chunk(16)  # small enough for the CPU's cache
        total = sum(len(part) * float(self.loss(model, part)) for part in parts)
        return total / len(self.validation_WT)

    def data_of(self, member: int, members: int, seed: int) -> Tensor:
        """Return the samples that one of several members trains on."""
        if not self.is_skewed or members == 1:
            return self.training_WT
        shards = dirichlet_shards(self.training_WT[:, -1].long(), members, SKEW, seed=seed)
        return self.training_WT[shards[member]]


class LlamaBlock(nn.Module):
    """Causal attention with rotary positions and a SwiGLU layer, each behind an RMSNorm."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.before, self.between = nn.RMSNorm(width), nn.RMSNorm(width)
        self.attention = nn.Linear(width, 3 * width, bias=False)
        self.out = nn.Linear(width, width, bias=False)
        self.gate_and_up = nn.Linear(width, 6 * width, bias=False)
        self.down = nn.Linear(3 * width, width, bias=False)

    def forward(self, x_BTE: Tensor) -> Tensor:
        """Return the block's output (B, T, E)."""
        parts = self.attention(self.before(x_BTE)).unflatten(2, (3, -1, HEAD_WIDTH // 2, 2))
        rotated = torch.view_as_real(torch.view_as_complex(parts) * _rotations())
        query, key, value = rotated.flatten(4).permute(2, 0, 3, 1, 4)
        mixed = functional.scaled_dot_product_attention(query, key, value, is_causal=True)
        x_BTE = x_BTE + self.out(mixed.transpose(1, 2).flatten(2))
        gate, up = self.gate_and_up(self.between(x_BTE)).chunk(2, dim=2)
        output_BTE: Tensor = x_BTE + self.down(functional.silu(gate) * up)
        return output_BTE


class Llama(nn.Module):
    """A small Llama-style model with an untied head. It reads exactly ``CONTEXT`` characters."""

    def __init__(self, vocabulary: int, width: int = 32) -> None:
        super().__init__()
        self.characters = nn.Embedding(vocabulary, width)
        self.blocks = nn.Sequential(*(LlamaBlock(width) for _ in range(LAYERS)))
        self.norm, self.head = nn.RMSNorm(width), nn.Linear(width, vocabulary, bias=False)
        for parameter in self.parameters():
            if parameter.dim() == 2:
                nn.init.normal_(parameter, std=0.02)

    def forward(self, text_BT: Tensor) -> Tensor:
        """Return the logits (B, T, V)."""
        logits_BTV: Tensor = self.head(self.norm(self.blocks(self.characters(text_BT))))
        return logits_BTV


@cache
def load_workload(name: str) -> Workload:
    """Return a workload by name.

    * ``gpt``: the built-in task ``kjv``.
    * ``llama``: a Llama of width 32 on Python's standard library.
    * ``llama64``, or any other width: a Llama on the Bible.
    * ``finetuning``: ``llama64`` after some training, on Python's standard library.
    * ``skewed``: a CNN on Fashion-MNIST, whose classes are split unevenly.
    """
    if name == "gpt":
        task = KingJamesBible()
        assert isinstance(task.train_set, TensorDataset)
        return Workload(task.build_model, task.train_set.tensors[0], task.test_set.tensors[0])
    if name == "skewed":
        images = get_task("fashion_mnist")
        training_WT = _labelled(*images.train_set[:])
        validation_WT = _labelled(*images.test_set[:HELD_OUT_IMAGES])
        return Workload(build_cnn, training_WT, validation_WT, image_loss, is_skewed=True)
    if name == "llama":
        alphabet, text = torch.unique(_python_source(), return_inverse=True)
        return _text_workload(partial(Llama, len(alphabet)), text.to(torch.uint8))
    if name == "finetuning":
        return _text_workload(partial(copy.deepcopy, _pretrained_llama()), _python_source())
    bible = load_workload("gpt").training_WT[:, :-1].flatten()
    return _text_workload(partial(Llama, ASCII, int(name.removeprefix("llama"))), bible)


def _text_workload(build: Callable[[], nn.Module], text: Tensor) -> Workload:
    windows_WT = text.unfold(0, CONTEXT + 1, CONTEXT)
    is_held_out_W = torch.arange(len(windows_WT)) % HELD_OUT_EVERY == 0
    return Workload(build, windows_WT[~is_held_out_W], windows_WT[is_held_out_W])


def _labelled(images: Tensor, labels_W: Tensor) -> Tensor:
    return torch.cat([images.flatten(1), labels_W[:, None]], dim=1).to(torch.uint8)


def _python_source() -> Tensor:
    files = sorted(Path(sysconfig.get_path("stdlib")).glob("[a-z]*.py"))
    source = bytearray(byte for file in files for byte in file.read_bytes() if byte < ASCII)
    return torch.frombuffer(source, dtype=torch.uint8)


def _pretrained_llama() -> nn.Module:
    """Train briefly on the Bible, in ASCII so that the characters carry over to other text."""
    task = KingJamesBible()
    codes = torch.tensor([*task.alphabet.encode("ascii")])
    windows_WT = codes[load_workload("llama64").training_WT.long()]
    with torch.random.fork_rng(devices=()):
        torch.manual_seed(0)
        model = Llama(ASCII, 64)
        optimizer = torch.optim.AdamW(model.parameters(), 2e-3)
        for _ in range(PRETRAINING_STEPS):
            text_loss(model, windows_WT[torch.randint(len(windows_WT), (32,))]).backward()
            optimizer.step()
            optimizer.zero_grad()
    return model


@cache
def _rotations() -> Tensor:
    """Return complex factors (T, 3, 1, C) that rotate queries and keys, and leave values alone."""
    pairs = HEAD_WIDTH // 2
    angles_TC = torch.arange(CONTEXT)[:, None] * 10_000.0 ** (-torch.arange(pairs) / pairs)
    angles = torch.stack([angles_TC, angles_TC, torch.zeros_like(angles_TC)], dim=1)[:, :, None]
    return torch.polar(torch.ones_like(angles), angles)

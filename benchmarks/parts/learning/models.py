"""The two character-level language models of the learning benchmark, each with its text.

Shape suffixes: W windows of text, B batch, T positions, E embedding, V vocabulary, C pairs of a
head's channels.
"""

from __future__ import annotations

import sysconfig
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import TensorDataset

from torchbft.pytorch.tasks.kjv import KingJamesBible

LEARNING_RATES = {"gpt": (5e-3, 2.5e-3, 1e-2), "llama": (4e-3, 2e-3, 8e-3)}
"""The peak learning rates among which one machine is tuned, by model. The first wins a tie."""
WIDTH, HIDDEN, HEADS, LAYERS, CONTEXT = 32, 96, 2, 2, 16
HELD_OUT_EVERY = 100


@dataclass(frozen=True)
class Workload:
    """A model and its text. A window has one character more than the model reads."""

    build_model: Callable[[], nn.Module]
    training_WT: Tensor
    validation_WT: Tensor

    @torch.no_grad()
    def validation_loss(self, model: nn.Module) -> float:
        """Return the cross-entropy on the held-out windows, in nats per character."""
        parts = self.validation_WT.chunk(16)  # small enough for the CPU's cache
        total = sum(len(part) * float(text_loss(model, part)) for part in parts)
        return total / len(self.validation_WT)


class LlamaBlock(nn.Module):
    """Causal attention with rotary positions and a SwiGLU layer, each behind an RMSNorm."""

    def __init__(self) -> None:
        super().__init__()
        self.before, self.between = nn.RMSNorm(WIDTH), nn.RMSNorm(WIDTH)
        self.attention = nn.Linear(WIDTH, 3 * WIDTH, bias=False)
        self.out = nn.Linear(WIDTH, WIDTH, bias=False)
        self.gate_and_up = nn.Linear(WIDTH, 2 * HIDDEN, bias=False)
        self.down = nn.Linear(HIDDEN, WIDTH, bias=False)

    def forward(self, x_BTE: Tensor) -> Tensor:
        """Return the block's output (B, T, E)."""
        parts = self.attention(self.before(x_BTE)).unflatten(2, (3, HEADS, -1, 2))
        rotated = torch.view_as_real(torch.view_as_complex(parts) * _rotations())
        query, key, value = rotated.flatten(4).permute(2, 0, 3, 1, 4)
        mixed = functional.scaled_dot_product_attention(query, key, value, is_causal=True)
        x_BTE = x_BTE + self.out(mixed.transpose(1, 2).flatten(2))
        gate, up = self.gate_and_up(self.between(x_BTE)).chunk(2, dim=2)
        output_BTE: Tensor = x_BTE + self.down(functional.silu(gate) * up)
        return output_BTE


class Llama(nn.Module):
    """A small Llama-style model with an untied head. It reads exactly ``CONTEXT`` characters."""

    def __init__(self, vocabulary: int) -> None:
        super().__init__()
        self.characters = nn.Embedding(vocabulary, WIDTH)
        self.blocks = nn.Sequential(*(LlamaBlock() for _ in range(LAYERS)))
        self.norm, self.head = nn.RMSNorm(WIDTH), nn.Linear(WIDTH, vocabulary, bias=False)
        for parameter in self.parameters():
            if parameter.dim() == 2:
                nn.init.normal_(parameter, std=0.02)

    def forward(self, text_BT: Tensor) -> Tensor:
        """Return the logits (B, T, V)."""
        logits_BTV: Tensor = self.head(self.norm(self.blocks(self.characters(text_BT))))
        return logits_BTV


def text_loss(model: nn.Module, windows_BT: Tensor) -> Tensor:
    """Return the mean cross-entropy of predicting each character from those before it."""
    text_BT = windows_BT.long()
    return functional.cross_entropy(model(text_BT[:, :-1]).flatten(0, 1), text_BT[:, 1:].flatten())


@cache
def load_workload(name: str) -> Workload:
    """Return ``gpt``, the built-in task ``kjv``, or ``llama`` on Python's standard library."""
    if name == "gpt":
        task = KingJamesBible()
        assert isinstance(task.train_set, TensorDataset)
        return Workload(task.build_model, task.train_set.tensors[0], task.test_set.tensors[0])
    files = sorted(Path(sysconfig.get_path("stdlib")).glob("[a-z]*.py"))
    source = bytearray(byte for file in files for byte in file.read_bytes() if byte < 128)
    alphabet, text = torch.unique(torch.frombuffer(source, dtype=torch.uint8), return_inverse=True)
    windows_WT = text.to(torch.uint8).unfold(0, CONTEXT + 1, CONTEXT)
    is_held_out_W = torch.arange(len(windows_WT)) % HELD_OUT_EVERY == 0
    build = partial(Llama, len(alphabet))
    return Workload(build, windows_WT[~is_held_out_W], windows_WT[is_held_out_W])


@cache
def _rotations() -> Tensor:
    """Return complex factors (T, 3, 1, C) that rotate queries and keys, and leave values alone."""
    pairs = WIDTH // HEADS // 2
    angles_TC = torch.arange(CONTEXT)[:, None] * 10_000.0 ** (-torch.arange(pairs) / pairs)
    angles = torch.stack([angles_TC, angles_TC, torch.zeros_like(angles_TC)], dim=1)[:, :, None]
    return torch.polar(torch.ones_like(angles), angles)

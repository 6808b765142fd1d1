"""The tasks of ``network.py``: GPTs that predict the next character of the Book of Genesis.

Shape suffixes: B batch, T position, E embedding, V vocabulary.
"""

from __future__ import annotations

from importlib.resources import files

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import TensorDataset

import torchbft
from torchbft.pytorch.data import Batch

CONTEXT, HEAD_WIDTH, LEARNING_RATE = 32, 16, 3e-3
STRIDE = 3
"""Training windows start this many characters apart."""
PAGE, HELD_OUT_EVERY = 1024, 10
"""Every tenth page of this many characters is held out. No window crosses a page."""


class Block(nn.Module):
    """Causal attention and an MLP, each behind a layer norm."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.attention = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 3 * width, bias=False))
        self.out = nn.Linear(width, width, bias=False)
        up, down = nn.Linear(width, 4 * width), nn.Linear(4 * width, width)
        self.mlp = nn.Sequential(nn.LayerNorm(width), up, nn.GELU(), down)

    def forward(self, x_BTE: Tensor) -> Tensor:
        """Return the block's output."""
        heads = self.attention(x_BTE).unflatten(2, (3, -1, HEAD_WIDTH)).permute(2, 0, 3, 1, 4)
        mixed = functional.scaled_dot_product_attention(*heads, is_causal=True)
        x_BTE = x_BTE + self.out(mixed.transpose(1, 2).flatten(2))
        return x_BTE + self.mlp(x_BTE)


class Gpt(nn.Module):
    """A decoder-only transformer with learned positions and a tied output layer."""

    def __init__(self, vocabulary: int, width: int, layers: int) -> None:
        super().__init__()
        self.characters = nn.Embedding(vocabulary, width)
        self.positions = nn.Embedding(CONTEXT, width)
        self.blocks = nn.Sequential(*(Block(width) for _ in range(layers)), nn.LayerNorm(width))
        for parameter in self.parameters():
            if parameter.dim() == 2:
                nn.init.normal_(parameter, std=0.02)

    def forward(self, text_BT: Tensor) -> Tensor:
        """Return the logits (B, T, V)."""
        x_BTE = self.blocks(self.characters(text_BT) + self.positions.weight)
        return functional.linear(x_BTE, self.characters.weight)


class SmallGpt(torchbft.Task):
    """Two layers of width 48."""

    width, layers = 48, 2

    def __init__(self) -> None:
        data = (files("torchbft.pytorch.tasks") / "genesis.txt").read_bytes()
        alphabet, text = torch.tensor(list(data)).unique(return_inverse=True)
        pages = text.to(torch.uint8).unfold(0, PAGE, PAGE)
        is_held_out = torch.arange(len(pages)) % HELD_OUT_EVERY == HELD_OUT_EVERY - 1
        self.vocabulary = len(alphabet)
        self.train_set = TensorDataset(_windows(pages[~is_held_out], STRIDE))
        self.held_out = _windows(pages[is_held_out], CONTEXT)

    def build_model(self) -> nn.Module:
        """See ``Task``."""
        return Gpt(self.vocabulary, self.width, self.layers)

    def build_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        """See ``Task``."""
        return torch.optim.AdamW(model.parameters(), lr=LEARNING_RATE, betas=(0.9, 0.95))

    def loss(self, model: nn.Module, batch: Batch, rng: torch.Generator) -> Tensor:
        """See ``Task``."""
        return _loss(model, batch[0])

    def evaluate(self, model: nn.Module) -> tuple[float, float | None]:
        """See ``Task``."""
        return float(_loss(model, self.held_out)), None


class TinyGpt(SmallGpt):
    """One layer of width 32, with which twelve members fit on two cores."""

    width, layers = 32, 1


def _windows(pages: Tensor, stride: int) -> Tensor:
    return pages.unfold(1, CONTEXT + 1, stride).flatten(0, 1)


def _loss(model: nn.Module, windows: Tensor) -> Tensor:
    text = windows.long()
    return functional.cross_entropy(model(text[:, :-1]).flatten(0, 1), text[:, 1:].flatten())

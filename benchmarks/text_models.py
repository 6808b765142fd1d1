"""Character-level language models for the compression benchmark, evaluated for all members at once.

A model is a function of a matrix with one row of weights per member. At this size, one batched pass
is several times cheaper than a pass per member. There are no biases or gains.

Shape suffixes: N members, D weights, B windows of text, T characters of a window, S positions of a
batch, E embedding, V vocabulary.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod

import torch
from torch import Tensor
from torch.nn import functional

VOCABULARY = 64


class TextModel(ABC):
    """Predicts the next character.

    Attributes:
        shapes: The shapes of its weight matrices.
        context: The characters that it reads.
        predicted: The characters of a window that it predicts.
        batch_size: Windows per step and member.
        learning_rate: The peak inner learning rate.
    """

    shapes: list[tuple[int, int]]
    context: int
    predicted: int
    batch_size: int
    learning_rate: float

    def initial_weights(self, generator: torch.Generator) -> Tensor:
        """Return random weights (D,)."""
        matrices = [torch.randn(each, generator=generator) for each in self.shapes]
        return torch.cat([each.flatten() * 0.5 / math.sqrt(len(each)) for each in matrices])

    def losses(self, weights_ND: Tensor, text_NBT: Tensor) -> Tensor:
        """Return each member's cross-entropy (N,), for windows of ``context`` + 1 characters."""
        flat = weights_ND.split([math.prod(shape) for shape in self.shapes], dim=1)
        matrices = [each.unflatten(1, shape) for each, shape in zip(flat, self.shapes, strict=True)]
        logits_NSV, targets_NS = self.predict(matrices, text_NBT.long())
        picked_NS = logits_NSV.log_softmax(2).gather(2, targets_NS[..., None])[..., 0]
        return -picked_NS.mean(dim=1)

    @abstractmethod
    def predict(self, matrices: list[Tensor], text_NBT: Tensor) -> tuple[Tensor, Tensor]:
        """Return the logits (N, S, V) and their targets (N, S)."""


class Gpt(TextModel):
    """Two pre-norm transformer blocks of width 48, with learned positions."""

    width, heads = 48, 2
    context, predicted, batch_size, learning_rate = 16, 16, 8, 4e-3
    block = ((width, 3 * width), (width, width), (width, 2 * width), (2 * width, width))
    shapes = [(VOCABULARY, width), (context, width), (width, VOCABULARY), *block, *block]  # noqa: RUF012

    def predict(self, matrices: list[Tensor], text_NBT: Tensor) -> tuple[Tensor, Tensor]:
        """Predict every character of a window but the first."""
        characters, positions, head, *blocks = matrices
        x_NSE = (_embed(characters, text_NBT[..., :-1]) + positions[:, None]).flatten(1, 2)
        for first in range(0, len(blocks), len(self.block)):
            qkv, out, up, down = blocks[first : first + len(self.block)]
            x_NSE = x_NSE.baddbmm(self._attend(_normalize(x_NSE).bmm(qkv)), out)
            x_NSE = x_NSE.baddbmm(_normalize(x_NSE).bmm(up).relu(), down)
        return _normalize(x_NSE).bmm(head), text_NBT[..., 1:].flatten(1)

    def _attend(self, qkv: Tensor) -> Tensor:
        parts = qkv.view(-1, self.context, 3, self.heads, self.width // self.heads)
        query, key, value = parts.permute(2, 0, 3, 1, 4).flatten(1, 2)
        future = torch.full((self.context, self.context), -math.inf).triu(1)
        scores = future.baddbmm(query, key.mT, alpha=query.shape[-1] ** -0.5)
        mixed = scores.softmax(2).bmm(value).unflatten(0, (-1, self.heads))
        return mixed.transpose(1, 2).reshape(len(qkv), -1, self.width)


class Mlp(TextModel):
    """A smaller model for long runs: one hidden layer over the last 8 characters."""

    context, predicted, batch_size, learning_rate = 8, 1, 64, 4e-3
    shapes = [(VOCABULARY, 16), (context * 16, 128), (128, VOCABULARY)]  # noqa: RUF012

    def predict(self, matrices: list[Tensor], text_NBT: Tensor) -> tuple[Tensor, Tensor]:
        """Predict the last character of a window."""
        characters, hidden, head = matrices
        x_NSE = _normalize(_embed(characters, text_NBT[..., :-1]).flatten(2))
        return x_NSE.bmm(hidden).relu().bmm(head), text_NBT[..., -1]


MODELS: dict[str, TextModel] = {"gpt": Gpt(), "mlp": Mlp()}


def _embed(table_NVE: Tensor, text_NBT: Tensor) -> Tensor:
    offsets_N11 = VOCABULARY * torch.arange(len(table_NVE))[:, None, None]
    return functional.embedding(text_NBT + offsets_N11, table_NVE.flatten(0, 1))


def _normalize(x_NSE: Tensor) -> Tensor:
    return functional.layer_norm(x_NSE, x_NSE.shape[-1:])

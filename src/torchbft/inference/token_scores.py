"""Read finished texts in teacher-forced passes, as a learner reads a rollout, or embed them.

Shapes: B texts, T tokens, V vocabulary, K most likely tokens.
"""

from __future__ import annotations

import copy
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from torchbft.features.rollouts.trainer.sampling import forward, padded
from torchbft.inference.decoding import PREFILL_TOKENS, Continuation
from torchbft.inference.models import Generator, LanguageModel, Served, joined_tokens
from torchbft.inference.tensor_parallel.sharding import StoredLinear
from torchbft.inference.user_code import call_user_code
from torchbft.inference.widened import widen_
from torchbft.primitives.errors import UserCodeError
from torchbft.primitives.wire import Count, Wire

MIN_LOG_PROB = -9999.0
"""What the OpenAI API reports for an impossible token."""
MAX_PADDING, FREE_PADDING = 1.5, 16
"""Texts share a pass if the longest has at most MAX_PADDING * shortest + FREE_PADDING tokens."""
HOLD_SECONDS = 60.0
"""How long a rank that also has shards keeps the whole model after using it."""


class TokenScore(Wire, frozen=True):
    """The log probability of a token, and the most likely tokens in its place with theirs."""

    value: float
    top: tuple[tuple[Count, float], ...]

    @staticmethod
    def of(logits_V: Tensor, token: int, count: int) -> TokenScore:
        """Return the model's own scores, before any temperature, penalty or bias."""
        values_V = _log_probs(logits_V)
        values_K, tokens_K = values_V.topk(min(count, len(values_V)))
        top = zip(tokens_K.tolist(), values_K.tolist(), strict=True)
        return TokenScore(float(values_V[token]), tuple(top))

    def is_close(self, logits_V: Tensor, token: int, count: int, tolerance: float) -> bool:
        """Return whether rounding can explain the difference from ``TokenScore.of``."""
        values_V, listed = _log_probs(logits_V), dict(self.top)
        if max(listed, default=0) >= len(values_V):
            return False
        best, values = values_V.topk(min(count, len(values_V)))[0].tolist(), [*listed.values()]
        pairs = [
            (value, float(values_V[entry])) for entry, value in (*self.top, (token, self.value))
        ]
        return (
            len(self.top) == len(listed) == len(best)
            and values == sorted(values, reverse=True)
            and listed.get(token, self.value) == self.value
            and all(abs(x - y) <= tolerance for x, y in (*pairs, *zip(values, best, strict=True)))
        )


def _log_probs(logits_V: Tensor) -> Tensor:
    return logits_V.cpu().float().log_softmax(0).clamp(min=MIN_LOG_PROB)


class WholeModel:
    """The model for a thread beside the sessions. It shares their weights, but no other state.

    It computes in float32, whatever their dtype.

    Args:
        served: The model.
        shards_only: Always read one layer at a time.
    """

    def __init__(self, served: Served, *, shards_only: bool = False) -> None:
        stored = [module for module in served.model.modules() if isinstance(module, StoredLinear)]
        shared = {id(x): x for x in (*served.model.parameters(), *served.model.buffers(), *stored)}
        self._model, self._served = copy.deepcopy(served.model, shared), served
        if served.dtype != "float32":
            widen_(self._model)
        self._stored, self._users = [] if shards_only else stored, 0

    @contextmanager
    def using(self, *, holds: bool) -> Iterator[nn.Module]:
        """Yield the model, with all its weights in memory if it ``holds`` them."""
        if not holds:
            yield self._model
            return
        self._users, self._served.held_until = self._users + 1, float("inf")
        try:
            for layer in self._stored:
                layer.hold()
            yield self._model
        finally:
            self._users -= 1
            if not self._users:
                self._served.held_until = time.monotonic() + HOLD_SECONDS


@torch.no_grad()
def forced_logits(
    generator: Generator, model: nn.Module, tokens: list[int], start: int
) -> Iterator[Tensor]:
    """Yield the logits (V,) that predict each of ``tokens[start:]``, for a start of at least 1."""
    if not isinstance(generator, LanguageModel):
        for end in range(start, len(tokens)):
            yield forward(model, torch.tensor([tokens[:end][-generator.context :]]), 1)[0][0, 0]
        return
    cache: dict[str, Any] = {}
    for first in range(0, len(tokens) - 1, PREFILL_TOKENS):
        end = min(first + PREFILL_TOKENS, len(tokens) - 1)
        keep, new = end - max(first, start - 1), tokens[first if cache else 0 : end]
        logits, cache = forward(model, torch.tensor([new]), max(keep, 1), use_cache=True, **cache)
        yield from logits[0, : max(keep, 0)].cpu()


Reading = Iterator[tuple[int, int, Tensor]]
"""Each token's position, id and logits. Positions in the prompt are negative."""


def _read_alone(
    generator: Generator, model: nn.Module, row: Continuation, with_prompt: bool
) -> Reading:
    """Read one text. Raises ValueError if the logits contain NaN or Inf."""
    start = _first_scored(row, with_prompt)
    return _reading(row, start, forced_logits(generator, model, row.prompt + row.tokens, start))


def read_texts(
    generator: Generator, model: nn.Module, texts: Sequence[tuple[Continuation, bool]]
) -> Iterator[tuple[int, Reading]]:
    """Yield the index and the reading of each text, the shortest first. Short ones share a pass.

    An error is raised only by the reading of the text that causes it.
    """
    for group in _similar([(1, row.length) for row, _ in texts]):
        own = [texts[index] for index in group]
        shares = len(own) > 1 and isinstance(generator, LanguageModel)
        readings = _read_together(model, own) if shares else None
        yield from zip(
            group, readings or (_read_alone(generator, model, *x) for x in own), strict=True
        )


def _similar(shapes: Sequence[tuple[int, ...]]) -> list[list[int]]:
    """Group the indices of some shapes (B, T) that can share a pass, the shortest first."""
    groups: list[list[int]] = []
    for index in sorted(range(len(shapes)), key=lambda index: shapes[index][1]):
        length, last = shapes[index][1], groups[-1] if groups else []
        fits = last and sum(shapes[x][0] for x in (*last, index)) * length <= PREFILL_TOKENS
        if fits and length <= MAX_PADDING * shapes[last[0]][1] + FREE_PADDING:
            last.append(index)
        else:
            groups.append([index])
    return groups


@torch.no_grad()
def embed_together(encoder: Any, model: nn.Module, parts: Sequence[Tensor]) -> list[Tensor | None]:
    """Embed the ids and masks (2, B, T) of several requests in shared passes.

    Return None for a request that the caller must embed alone.
    """
    found: dict[int, Tensor] = {}
    for group in _similar([part.shape[1:] for part in parts]):
        own = [parts[index] for index in group]
        with suppress(UserCodeError):
            if len(own) > 1:
                vectors_BE = call_user_code(partial(encoder.embed, model, joined_tokens(own)))
                found |= zip(group, vectors_BE.split([x.shape[1] for x in own]), strict=True)
    return [found.get(index) for index in range(len(parts))]


@torch.no_grad()
def _read_together(
    model: nn.Module, texts: Sequence[tuple[Continuation, bool]]
) -> list[Reading] | None:
    """Return None if the pass fails, which any of the texts may have caused."""
    starts = [_first_scored(*text) for text in texts]
    tokens_BT, first = padded([(*row.prompt, *row.tokens) for row, _ in texts]), min(starts)
    try:
        keep = max(1, tokens_BT.shape[1] - first)
        logits_BTV = call_user_code(lambda: forward(model, tokens_BT[:, :-1], keep)[0].cpu())
    except UserCodeError:
        return None
    if not logits_BTV.amax(2).isfinite().all():
        return None
    return [
        _reading(row, start, logits_TV[start - first : row.length - first])
        for (row, _), start, logits_TV in zip(texts, starts, logits_BTV, strict=True)
    ]


def _first_scored(row: Continuation, with_prompt: bool) -> int:
    return 1 if with_prompt else len(row.prompt)


def _reading(row: Continuation, start: int, logits: Iterable[Tensor]) -> Reading:
    tokens = row.prompt + row.tokens
    for index, logits_V in enumerate(logits, start):
        if not logits_V.max().isfinite():
            raise ValueError("the model's logits contain NaN or Inf")
        yield index - len(row.prompt), tokens[index], logits_V

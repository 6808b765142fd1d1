"""Sample completions from a seed, and check them with one teacher-forced forward pass.

A token is the argmax of its logits over the temperature plus Gumbel noise, which is an exact sample
of the softmax (the Gumbel-max trick). The noise depends only on the seed and on the token's place,
so a checker can compute by how much a claimed token falls short of the best score: its *margin*.
Rounding causes margins no larger than twice the error of a logit.

Shape suffixes: B sequences, T tokens, L completion tokens, V vocabulary.
"""

from __future__ import annotations

import inspect
import sys
from bisect import bisect_left
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from torchbft.features.rollouts.trainer.model_settings import logits_processors
from torchbft.primitives.errors import ConfigError
from torchbft.pytorch.extensions.attribution import is_local
from torchbft.pytorch.extensions.checked_indices import checking_indices
from torchbft.tensors.exact import Array
from torchbft.tensors.gumbel import NoisyLogits

Tokens = tuple[int, ...]
type Steps[T] = Generator[None, None, T]
"""Work that yields after each forward pass, so that it can run as a side job."""

CACHE_NAMES = ("cache", "past_key_values")
"""What current and earlier versions of ``transformers`` call the key-value cache."""
MAX_LOGIT = 1e9
"""Replaces a processor's infinities, whose difference would be NaN and pass any tolerance."""


def complete[T](steps: Steps[T]) -> T:
    """Take all steps, and return their result."""
    while True:
        try:
            next(steps)
        except StopIteration as finished:
            result: T = finished.value
            return result


def _is_hugging_face(model: nn.Module) -> bool:
    has_cache = any(name in inspect.signature(model.forward).parameters for name in CACHE_NAMES)
    return has_cache or hasattr(model, "prepare_inputs_for_generation")


def forward(
    model: nn.Module, tokens_BT: Tensor, keep: int, **options: Any
) -> tuple[Tensor, dict[str, Any]]:
    """Return the logits of the last ``keep`` tokens, and the keyword argument for a cache, if any.

    The model is called as in ``transformers`` if it takes a cache, and otherwise with only the
    tokens.
    """
    tokens_BT = tokens_BT.to(next(model.parameters()).device)
    if _is_hugging_face(model):
        base = getattr(model, "get_base_model", lambda: model)()
        if "logits_to_keep" in inspect.signature(base.forward).parameters:
            options["logits_to_keep"] = keep
        output = model(input_ids=tokens_BT, **{"use_cache": False, **options})
    else:
        output = model(tokens_BT)
    logits_BTV = getattr(output, "logits", output)
    expected = len(tokens_BT), options.get("logits_to_keep", tokens_BT.shape[1])
    if not isinstance(logits_BTV, Tensor) or logits_BTV.shape[:-1] != expected:
        shape = tuple(logits_BTV.shape) if isinstance(logits_BTV, Tensor) else type(output).__name__
        raise ConfigError(
            f"returned {shape} for tokens of shape {tuple(tokens_BT.shape)}",
            where="the policy",
            hint="return logits of shape (batch, tokens, vocabulary), or an object with .logits",
            code="bad-policy-output",
        )
    name = next((name for name in CACHE_NAMES if hasattr(output, name)), "")
    cache = getattr(output, name, None)
    return logits_BTV[:, -keep:], {} if cache is None else {name: cache}


def forward_error(model: nn.Module, tokens: Tokens) -> Exception | None:
    """Return what the model raises on a sequence. An error of this machine is raised instead."""
    is_on_cpu = next(model.parameters()).is_cpu
    checking: Any = nullcontext if is_on_cpu else checking_indices
    try:
        with torch.no_grad(), checking():
            forward(model, padded([tokens]), 1)
    except Exception as error:
        if is_local(error):
            raise
        return error
    return None


def count_logits(model: nn.Module) -> int:
    """Return the size of the model's vocabulary."""
    with torch.no_grad():
        return forward(model, padded([(0,)]), 1)[0].shape[2]


def probe_context(model: nn.Module, wanted: int) -> int:
    """Return the longest sequence, up to ``wanted`` tokens, on which the model does not raise."""

    def is_too_long(length: int) -> bool:
        return forward_error(model, (0,) * length) is not None

    return bisect_left(range(1, wanted), True, key=is_too_long) if is_too_long(wanted) else wanted


def padded(rows: Sequence[Tokens]) -> Tensor:
    """Pad on the right with token 0. A causal model needs no mask for that."""
    width = max(map(len, rows))
    return torch.from_numpy(np.array([row + (0,) * (width - len(row)) for row in rows], np.int64))


@dataclass(frozen=True)
class Sampler:
    """How completions are drawn. Most fields are attributes of ``torchbft.rl.Task``.

    Completions are listed prompt by prompt, ``group_size`` for each.

    Attributes:
        uses_processors: Apply the logits processors of the model's ``generation_config``.
    """

    group_size: int
    max_new_tokens: int
    temperature: float
    end_tokens: frozenset[int]
    prompts_per_pass: int
    max_total_tokens: int = sys.maxsize
    uses_processors: bool = False

    def limit(self, prompt: Tokens) -> int:
        """Return the length at which a completion without an end token stops."""
        return min(self.max_new_tokens, self.max_total_tokens - len(prompt))

    def generate(
        self, model: nn.Module, prompts: Sequence[Tokens], seed: bytes
    ) -> Steps[list[Tokens]]:
        """Sample the completions. Each has an end token, or else ``limit`` tokens."""
        completions: dict[int, Tokens] = {}
        for chunk in self._chunks(prompts):
            rows, cache = self._rows(chunk), dict[str, Any]()
            tokens_BT = padded([prompts[row // self.group_size] for row in rows])
            start, is_over_B = tokens_BT.shape[1], tokens_BT.new_zeros(len(rows), dtype=torch.bool)
            score = self._scorer(model, prompts[chunk[0]], seed, chunk)
            for _ in range(self.limit(prompts[chunk[0]])):
                with torch.no_grad():
                    new_BT = tokens_BT[:, -1:] if cache else tokens_BT
                    logits_BTV, cache = forward(model, new_BT, 1, use_cache=True, **cache)
                chosen_B = score(tokens_BT, logits_BTV[:, -1]).best().tokens_B
                tokens_BT = torch.cat([tokens_BT, chosen_B[:, None]], dim=1)
                is_over_B |= torch.isin(chosen_B, chosen_B.new_tensor(list(self.end_tokens)))
                yield
                if is_over_B.all():
                    break
            for row, tokens in zip(rows, tokens_BT[:, start:].tolist(), strict=True):
                end = next((at for at, x in enumerate(tokens, 1) if x in self.end_tokens), None)
                completions[row] = tuple(tokens[:end])
        return [completions[row] for row in range(len(completions))]

    def check(
        self, model: nn.Module, prompts: Sequence[Tokens], seed: bytes, claimed: Sequence[Tokens]
    ) -> Steps[tuple[Tensor, Tensor]]:
        """Return the margin and the log-probability of each claimed token, padded with zeros."""
        margins_BL = torch.zeros(len(claimed), max(map(len, claimed), default=0), device="cpu")
        log_probs_BL = torch.zeros_like(margins_BL)
        for chunk in self._chunks(prompts):
            rows, start = self._rows(chunk), len(prompts[chunk[0]])
            tokens_BT = padded([prompts[row // self.group_size] + claimed[row] for row in rows])
            with torch.no_grad():
                logits_BLV = forward(model, tokens_BT[:, :-1], tokens_BT.shape[1] - start)[0]
            score = self._scorer(model, prompts[chunk[0]], seed, chunk)
            targets_BL, margins = tokens_BT[:, start:], []
            rows_B = torch.arange(len(rows), device="cpu")
            for position, targets_B in enumerate(targets_BL.unbind(1)):
                noisy = score(tokens_BT[:, : start + position], logits_BLV[:, position])
                shortfall_B = noisy.best().scores_B - noisy.scores(rows_B, targets_B)
                margins.append(shortfall_B / self.temperature)
            place = rows, slice(len(margins))
            margins_BL[place] = torch.stack(margins, dim=1).float()
            log_probs_BL[place] = log_probs(logits_BLV, targets_BL, self.temperature).cpu()
            yield
        lengths_B = torch.tensor([len(tokens) for tokens in claimed], device="cpu")
        is_padding_BL = torch.arange(margins_BL.shape[1], device="cpu") >= lengths_B[:, None]
        return margins_BL.masked_fill(is_padding_BL, 0), log_probs_BL.masked_fill(is_padding_BL, 0)

    def _chunks(self, prompts: Sequence[Tokens]) -> Iterator[list[int]]:
        """Yield the indices of prompts of equal length, which any model takes without a mask."""
        by_length: dict[int, list[int]] = {}
        for index, prompt in enumerate(prompts):
            by_length.setdefault(len(prompt), []).append(index)
        for indices in by_length.values():
            for first in range(0, len(indices), self.prompts_per_pass):
                yield indices[first : first + self.prompts_per_pass]

    def _rows(self, chunk: Sequence[int]) -> list[int]:
        size = self.group_size
        return [index * size + sample for index in chunk for sample in range(size)]

    def _scorer(
        self, model: nn.Module, prompt: Tokens, seed: bytes, chunk: Sequence[int]
    ) -> Callable[[Tensor, Tensor], NoisyLogits]:
        """Return a function from a chunk's tokens so far and its next logits to their scores."""
        ends, start, stop = sorted(self.end_tokens), len(prompt), len(prompt) + self.limit(prompt)
        processors = logits_processors(model, ends, start, stop) if self.uses_processors else []

        def score(tokens_BT: Tensor, logits_BV: Tensor) -> NoisyLogits:
            # The words come first, while the device still computes the logits.
            blocks = [index * self.max_new_tokens + tokens_BT.shape[1] - start for index in chunk]
            words = noise_words(seed, blocks, self.group_size * logits_BV.shape[1])
            if not logits_BV.amax(-1).isfinite().all():  # NaN margins would pass any tolerance
                what, hint = "its logits contain NaN or Inf", "lower the learning rate"
                raise ConfigError(what, where="the policy", hint=hint, code="bad-policy-output")
            if processors:  # they hold tensors on the CPU
                logits_BV = logits_BV.cpu().double()
                for process in processors:
                    logits_BV = process(tokens_BT, logits_BV)
                logits_BV = logits_BV.nan_to_num(-MAX_LOGIT, MAX_LOGIT, -MAX_LOGIT)
            return NoisyLogits(logits_BV, words.reshape(logits_BV.shape), self.temperature)

        return score


def noise_words(seed: bytes, blocks: Sequence[int], size: int) -> Array:
    """Return some blocks of ``size`` words from the seed's stream, for ``tensors.gumbel``.

    The stream is PCG64's raw output, which NumPy keeps the same across versions and platforms. The
    last of the 53 bits that count is set, so that no uniform number is 0.

    Args:
        seed: Selects the stream.
        blocks: The blocks' numbers, ascending.
        size: The words per block.
    """
    bits, after = np.random.PCG64(int.from_bytes(seed, "big")), 0
    words = np.empty((len(blocks), size), np.uint64)
    for block, row in zip(blocks, words, strict=True):
        bits.advance((block - after) * size)
        np.bitwise_or(bits.random_raw(size), np.uint64(1 << 11), out=row)
        after = block + 1
    return words


def log_probs(logits_BTV: Tensor, targets_BT: Tensor, temperature: float) -> Tensor:
    """Return the log-probability of each target under the sampling distribution."""
    scaled_BTV = logits_BTV.float() / temperature
    chosen_BT = scaled_BTV.gather(2, targets_BT.to(scaled_BTV.device)[..., None])[..., 0]
    return chosen_BT - scaled_BTV.logsumexp(-1)

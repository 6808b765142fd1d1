"""Generate a batch of texts step by step, with sampling that all ranks reproduce.

A token is a function of its logits, the seed and its position, so a text does not depend on the
batch that it is in or on the rank that computes it. Sampling uses the Gumbel-max trick: rounding
changes the token only if the two best scores are almost equal.

Shapes: B sequences, T tokens, S steps, W proposed tokens, V vocabulary, N selected tokens.
"""

from __future__ import annotations

import math
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import pairwise
from typing import Annotated, Any

import msgspec
import numpy as np
import torch
from torch import Tensor, nn

from torchbft.inference.constraints import MAX_GRAMMAR_BYTES, NoTokenError
from torchbft.inference.models import Generator, LanguageModel
from torchbft.inference.tensor_parallel import kv_cache
from torchbft.inference.user_code import call_user_code
from torchbft.primitives.errors import UserCodeError
from torchbft.tensors.exact import Array
from torchbft.tensors.gumbel import NoisyLogits, gumbel

MAX_NEW_TOKENS = 1024
"""Tokens to generate per text, for a model without a context length."""

PREFILL_TOKENS = 512
"""Prompt tokens per pass. This bounds the time between calls, and the partial sums to keep."""

Model = Callable[..., Any]


class Sampling(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """How tokens are chosen, by the rules of the OpenAI API and of ``transformers``.

    Temperature 0 is greedy, and a ``top_k`` of 0 is no limit.
    """

    temperature: float = 0.0
    top_p: float = 1.0
    seed: int = 0
    presence_penalty: float = 0.0
    frequency_penalty: float = 0.0
    logit_bias: dict[int, float] = {}
    top_k: int = 0
    min_p: float = 0.0
    repetition_penalty: float = 1.0

    @property
    def truncates(self) -> bool:
        """Whether only the most likely tokens can be sampled."""
        return self.top_p < 1 or self.top_k > 0 or self.min_p > 0

    @property
    def floor(self) -> float:
        """The lowest logit that ``min_p`` keeps, if the largest is 0."""
        return self.temperature * math.log(self.min_p) if self.min_p > 0 else -math.inf


class Continuation(msgspec.Struct, forbid_unknown_fields=True):
    """A text that is being generated.

    Attributes:
        prompt: Its prompt.
        limit: The number of tokens after which it ends.
        sampling: How tokens are chosen.
        variant: Distinguishes several samples for one prompt and seed.
        tokens: The tokens so far.
        grammar: If not empty, the tokens must follow it.
    """

    prompt: Annotated[list[int], msgspec.Meta(min_length=1)]
    limit: Annotated[int, msgspec.Meta(ge=0)]
    sampling: Sampling = Sampling()
    variant: int = 0
    tokens: list[int] = []
    grammar: Annotated[str, msgspec.Meta(max_length=MAX_GRAMMAR_BYTES)] = ""

    @property
    def length(self) -> int:
        """The number of tokens, including the prompt."""
        return len(self.prompt) + len(self.tokens)

    def constrain(self, logits_V: Tensor, generator: Any) -> Tensor:
        """Return the logits for ``choose`` and ``candidates``, masked by the grammar."""
        if not self.grammar or not generator.end_tokens.isdisjoint(self.tokens):
            return logits_V
        allowed_V: Tensor = generator.constraints.apply(self.grammar, self.tokens, logits_V)
        return allowed_V

    def choose(self, logits_V: Tensor) -> int:
        """Return the next token. Raises ValueError if the logits contain NaN or Inf."""
        how, shifted_V = self.sampling, self._shift(logits_V)
        if how.temperature == 0:
            return int(shifted_V.argmax())
        words_V = self._words(len(shifted_V))
        allowed_V = shifted_V
        while True:  # each attempt rules out a random share of the probability
            token = int(self._noisy(allowed_V, words_V).best().tokens_B)
            if not how.truncates:
                return token
            is_ahead_V = _ranked_before(shifted_V, token)
            if _is_kept(shifted_V, token, is_ahead_V, how):
                return token
            allowed_V = shifted_V.where(is_ahead_V, -torch.inf)

    def candidates(self, logits_V: Tensor, error: float) -> list[int]:
        """Return the tokens that ``choose`` could give if differences of logits had this error."""
        how, shifted_V = self.sampling, self._shift(logits_V)
        if how.temperature == 0:
            return (shifted_V >= -error).nonzero()[:, 0].tolist()
        words_V = self._words(len(shifted_V))
        if not how.truncates:
            _, tokens_N, scores_N = self._noisy(shifted_V, words_V).near_best(error)
            return tokens_N[scores_N >= scores_N.max() - error].tolist()
        shifted_V = shifted_V.cpu().double()  # the edge of the nucleus needs this precision
        scores_V = shifted_V + how.temperature * gumbel(words_V)
        is_certain_V, is_possible_V = _nuclei(shifted_V, how, error)
        rival = scores_V.where(is_certain_V, -torch.inf).max()
        is_possible_V &= (scores_V >= rival - error) & scores_V.isfinite()
        return is_possible_V.nonzero()[:, 0].tolist()

    def _shift(self, logits_V: Tensor) -> Tensor:
        """Apply the penalties and biases on the logits' device, and make the largest logit 0."""
        how = self.sampling
        scores_V = logits_V.to(torch.float64 if logits_V.is_cpu else torch.float32, copy=True)
        if (penalty := how.repetition_penalty) != 1:
            seen_N = scores_V[seen := [*{*self.prompt, *self.tokens}]]
            scores_V[seen] = torch.where(seen_N < 0, seen_N * penalty, seen_N / penalty)
        changes = defaultdict(float, how.logit_bias)
        if how.presence_penalty or how.frequency_penalty:
            for token, count in Counter(self.tokens).items():
                changes[token] -= how.frequency_penalty * count + how.presence_penalty
        if changes:
            scores_V[[*changes]] += scores_V.new_tensor([*changes.values()])
        if not (largest := scores_V.max()).isfinite():
            raise ValueError("the model's logits contain NaN or Inf")
        return scores_V.sub_(largest)

    def _words(self, size: int) -> Array:
        place = [self.sampling.seed % 2**64, self.variant, len(self.tokens)]
        return np.random.PCG64(place).random_raw(size)

    def _noisy(self, logits_V: Tensor, words_V: Array) -> NoisyLogits:
        return NoisyLogits(logits_V[None], words_V[None], self.sampling.temperature)


def _ranked_before(logits_V: Tensor, token: int) -> Tensor:
    """Return which tokens precede one in a stable sort by descending logit."""
    is_ahead_V = logits_V > logits_V[token]
    is_ahead_V[:token] = logits_V[:token] >= logits_V[token]
    return is_ahead_V


def _is_kept(shifted_V: Tensor, token: int, is_ahead_V: Tensor, how: Sampling) -> bool:
    """Return whether a token passes ``top_k``, then ``top_p``, and ``min_p``. The best does."""
    if not (rank := int(is_ahead_V.sum())):
        return True
    if 0 < how.top_k <= rank or shifted_V[token] < how.floor:
        return False
    if 0 < how.top_k < len(shifted_V):
        shifted_V = shifted_V.topk(how.top_k).values
        is_ahead_V = torch.arange(how.top_k, device=shifted_V.device) < rank
    return how.top_p >= 1 or _is_in_nucleus(shifted_V, is_ahead_V, how)


def _is_in_nucleus(shifted_V: Tensor, is_ahead_V: Tensor, how: Sampling) -> bool:
    """Return whether the tokens ahead of one have less than ``top_p`` of the probability."""
    temperature = max(how.temperature, torch.finfo(shifted_V.dtype).tiny)
    weights_V = (shifted_V / temperature).exp_()
    # Both sums are needed to full precision, since either may be tiny beside the other.
    ahead, rest = (float(weights_V.where(side, 0).sum()) for side in (is_ahead_V, ~is_ahead_V))
    return ahead == 0 or ahead * (1 - how.top_p) < rest * how.top_p


def _nuclei(logits_V: Tensor, how: Sampling, error: float) -> tuple[Tensor, Tensor]:
    """Return which tokens are certainly kept despite an error, and which may be kept."""
    is_few = 0 < how.top_k < len(logits_V)
    sorted_V = (logits_V.topk(how.top_k + 1) if is_few else logits_V.sort(descending=True)).values
    first_N = sorted_V[: how.top_k or None]
    odds_N = (first_N / how.temperature).softmax(0).cumsum(0)[:-1].clamp(max=1).logit()
    limit = odds_N.new_tensor(how.top_p).logit()

    def count_kept(slack: float) -> int:
        is_kept_N = (odds_N < limit + slack / how.temperature) | (how.top_p >= 1)
        return 1 + int((is_kept_N & (first_N[1:] >= how.floor - slack)).sum())

    fewest, most = count_kept(-error), count_kept(error)
    outside = sorted_V[fewest] if fewest < len(sorted_V) else -torch.inf
    return logits_V > outside + error, logits_V >= sorted_V[most - 1] - error


def common_prefix(first_BS: Tensor, second_BS: Tensor) -> Tensor:
    """Return how many tokens (B,) at the start of each row are equal."""
    width = min(first_BS.shape[1], second_BS.shape[1])
    return (first_BS[:, :width] == second_BS[:, :width]).cumprod(1).sum(1)


def read_draft(read: Callable[[Tensor], Tensor], drafted_BW: Tensor) -> tuple[Tensor, Tensor]:
    """Return the draft that ``read`` has taken, and its logits (B, S, V). All ranks decide alike.

    A token that the model would never choose can make it raise, or give NaN, which masked attention
    spreads to every position. The pass is then repeated without the draft.
    """
    if drafted_BW.shape[1]:
        with suppress(UserCodeError):
            logits_BSV = call_user_code(partial(read, drafted_BW))
            if logits_BSV[:, -1].amax(1).isfinite().all():
                return drafted_BW, logits_BSV
    return drafted_BW[:, :0], read(drafted_BW[:, :0])


class Decoding:
    """One rank's state of a batch. Every rank calls ``advance`` with the same arguments.

    A rank that computes calls ``draft`` or ``correct`` before it. One that did not compute in
    earlier rounds, or was outvoted, catches up in its next draft.

    Args:
        generator: The model.
        rows: The texts.
        keeps_all: Cache the positions that leave a sliding window too. ``correct`` needs that.

    Attributes:
        rows: The unfinished texts.
        logits_BV: The logits of the last drafted tokens.
        corrected_BSV: Those of all tokens that ``correct`` has chosen last.
    """

    def __init__(
        self, generator: Generator, rows: list[Continuation], *, keeps_all: bool = False
    ) -> None:
        self._generator, self._keeps_all, self.rows = generator, keeps_all, _copies(rows)
        self._columns = max(row.length for row in rows)  # including the padding on the left
        self._prefilled, self.corrected_BSV = 0, torch.empty(0)
        self._cache: Any = None
        self._draft: tuple[Tensor, Any] | None = None
        """The tokens that the model has read beyond the texts, and the cache that has them."""

    @property
    def _slice(self) -> int:
        return max(1, PREFILL_TOKENS // len(self.rows))

    @property
    def is_prefilling(self) -> bool:
        """Whether the next round only reads a part of the prompts, and yields no tokens."""
        has_cache = isinstance(self._generator, LanguageModel)
        return has_cache and self._prefilled + self._slice < self._columns

    @torch.no_grad()
    def draft(self, model: Model, steps: int, until: float = torch.inf) -> Tensor:
        """Return up to ``steps`` next tokens (B, S) of all rows. ``advance`` makes them final.

        No step begins after the monotonic time ``until``.
        """
        rows, cache, drafted = _copies(self.rows), self._fork_cache(), 0
        if self.is_prefilling:
            self._logits(model, rows, cache, self._columns, self._prefilled + self._slice)
            steps = 0
        while drafted < steps and time.monotonic() < until and not all(map(self._has_ended, rows)):
            columns, drafted = self._columns + drafted, drafted + 1
            self.logits_BV = self._logits(model, rows, cache, columns, columns)[:, -1]
            for row, logits_V in zip(rows, self.logits_BV, strict=True):
                row.tokens.append(self._choose(row, logits_V))
        new = [row.tokens[len(row.tokens) - drafted :] for row in rows]
        tokens_BS = torch.tensor(new, dtype=torch.int64)
        self._draft = tokens_BS[:, :-1], cache
        return tokens_BS

    @torch.no_grad()
    def correct(self, model: Model, proposed_BW: Tensor, *, chooses: bool = True) -> Tensor:
        """Read proposed tokens in one pass, and return what ``draft`` would, as far as they agree.

        The result (B, W + 1) has each row's right proposals and one more token, and then -1. It has
        only -1 unless this rank ``chooses``, which costs the logits of all positions.
        """
        if self.is_prefilling:
            return self.draft(model, 0)

        def read(proposed_BW: Tensor) -> Tensor:
            rows, cache, size = _copies(self.rows), self._fork_cache(), proposed_BW.shape[1]
            for row, proposed in zip(rows, proposed_BW.tolist(), strict=True):
                row.tokens += proposed
            self._draft, end = (proposed_BW, cache), self._columns + size
            return self._logits(model, rows, cache, end, end, size + 1, needs_all=chooses)

        tokens_BS = torch.full((len(self.rows), proposed_BW.shape[1] + 1), -1)
        read_BW, logits_BSV = read_draft(read, proposed_BW)
        proposals, self.corrected_BSV = read_BW.tolist(), logits_BSV
        for index, row in enumerate(_copies(self.rows) if chooses else ()):
            for step, proposal in enumerate([*proposals[index], None]):
                token = self._choose(row, logits_BSV[index, step])
                row.tokens.append(token)
                tokens_BS[index, step] = token
                if token != proposal or self._has_ended(row):
                    break
        return tokens_BS

    def is_valid(self, tokens_BS: object, steps: int) -> bool:
        """Return whether another rank's draft has a possible shape and possible values."""
        if not isinstance(tokens_BS, Tensor) or tokens_BS.dtype != torch.int64:
            return False
        lengths = [0] if self.is_prefilling else range(1, steps + 1)
        fits = tokens_BS.shape in [(len(self.rows), length) for length in lengths]
        return fits and bool(((tokens_BS >= 0) & (tokens_BS < self._generator.vocabulary)).all())

    def advance(self, tokens_BS: Tensor, keep_B: Tensor) -> None:
        """Append the agreed tokens, apart from -1, and drop the rows that ``keep_B`` has as 0."""
        (read_BS, cache), self._draft = self._draft or (tokens_BS[:, :0], self._cache), None
        counts_B, kept = (tokens_BS >= 0).sum(1), keep_B.nonzero()[:, 0]
        for row, tokens in zip(self.rows, tokens_BS.tolist(), strict=True):
            row.tokens += [token for token in tokens if token >= 0]
        is_editable = cache is None or kv_cache.is_whole(cache)
        if is_editable or torch.equal(read_BS, tokens_BS[:, :-1]):
            self._cache = cache
        if self._cache is not None and len(kept) < len(self.rows):
            self._cache.reorder_cache(kept)  # unlike batch_select_indices, every layer has it
        self._prefilled += self._slice
        self.rows = [self.rows[index] for index in kept.tolist()]
        if not (tokens_BS.shape[1] and self.rows):
            return
        if is_editable:
            ends_B = self._columns + counts_B[kept]
            self._align(ends_B, self._columns + common_prefix(read_BS, tokens_BS)[kept])
        else:
            self._columns += tokens_BS.shape[1]
        self._prefilled = self._columns

    def join(self, other: Decoding) -> bool:
        """Take over the rows of another batch if both lack only a last token in their caches."""
        for batch in (self, other):
            cache = batch._cache
            if not (kv_cache.is_whole(cache) and cache.get_seq_length() == batch._columns - 1 > 0):
                return False
        length = max(self._columns, other._columns) - 1
        first, second = (
            kv_cache.aligned(batch._cache, [batch._columns - 1] * len(batch.rows), length)
            for batch in (self, other)
        )
        self._cache, self.rows = kv_cache.concatenated(first, second), self.rows + other.rows
        self._columns = self._prefilled = length + 1
        return True

    def _align(self, ends_B: Tensor, valid_B: Tensor) -> None:
        """Make the texts end in one column again, with no more padding than that needs.

        Args:
            ends_B: The column at which each text ends.
            valid_B: The column up to which the cache, if it is that long, has that text.
        """
        self._columns = max(row.length for row in self.rows)
        if self._cache is not None:
            unread = max(1, int((ends_B - valid_B.clamp(max=self._cache.get_seq_length())).max()))
            length = max(0, self._columns - unread)
            self._cache = kv_cache.aligned(self._cache, (ends_B - unread).tolist(), length)

    def _fork_cache(self) -> Any:
        if self._cache is not None or not isinstance(self._generator, LanguageModel):
            return kv_cache.fork(self._cache)
        cache = kv_cache.new_cache(self._generator.model)
        return kv_cache.keep_all(cache) if self._keeps_all else cache

    def _choose(self, row: Continuation, logits_V: Tensor) -> int:
        """A text that cannot go on ends, since raising would fail the batch at only some ranks."""
        try:
            return row.choose(row.constrain(logits_V, self._generator))
        except NoTokenError:
            return min(self._generator.end_tokens)

    def _has_ended(self, row: Continuation) -> bool:
        return len(row.tokens) >= row.limit or not self._generator.end_tokens.isdisjoint(row.tokens)

    def _logits(
        self,
        model: Model,
        rows: list[Continuation],
        cache: Any,
        columns: int,
        end: int,
        last: int = 1,
        *,
        needs_all: bool = True,
    ) -> Tensor:
        """Fill the cache up to column ``end`` of ``columns``, the ``last`` ones in one pass.

        Return their logits (B, S, V), or at least the final one's.
        """
        generator, texts = self._generator, [row.prompt + row.tokens for row in rows]
        device = next((weight.device for weight in generator.model.parameters()), "cpu")
        if not isinstance(generator, LanguageModel):
            windows = [torch.tensor(text[-generator.context :]) for text in texts]
            padded_BT = nn.utils.rnn.pad_sequence(windows, batch_first=True)
            logits_BTV: Tensor = model(padded_BT.to(device))
            return logits_BTV[range(len(rows)), [len(window) - 1 for window in windows], None]
        ids_BT = torch.tensor(
            [[-1] * (columns - len(text)) + text for text in texts], device=device
        )
        mask_BT = (ids_BT >= 0).long()
        # A row that has ended may run past the context until the others in its draft end.
        positions_BT = (mask_BT.cumsum(1) - 1).clamp(0, generator.context - 1)
        starts = range(cache.get_seq_length(), end - last + 1, self._slice)
        options = generator.options
        if needs_all and "logits_to_keep" in options:
            options = options | {"logits_to_keep": last}
        for start, stop in pairwise([*starts, end]):
            logits_BTV = model(
                input_ids=ids_BT[:, start:stop].clamp(min=0),
                attention_mask=mask_BT[:, :stop],
                position_ids=positions_BT[:, start:stop],
                **{generator.cache_argument: cache},
                **options,
            ).logits
        return logits_BTV[:, -last:]


def _copies(rows: list[Continuation]) -> list[Continuation]:
    return [msgspec.structs.replace(row, tokens=[*row.tokens]) for row in rows]

"""Draft tokens with a cheap model, so that one checked pass can confirm many.

A checked pass over 32 tokens costs about as much as two over one token each. So rank 0 guesses a
*window* of tokens, with the noise that the sampler will use. The checked pass reads them, and its
logits choose each token as they would have without a draft, up to the first wrong guess. A bad
draft therefore costs only time.

Shapes: B texts, W drafted tokens, S kept tokens.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial

import torch
from torch import Tensor

from torchbft.inference.checkpoint import ModelFiles, locate
from torchbft.inference.decoding import Continuation, Decoding, common_prefix
from torchbft.inference.eight_bits import eight_bit_copy
from torchbft.inference.models import LanguageModel, Served
from torchbft.inference.tensor_parallel import kv_cache
from torchbft.inference.user_code import call_user_code
from torchbft.primitives.errors import ConfigError, UserCodeError

MAX_WINDOW = 31
MAX_WINDOW_TOKENS = 256
"""Drafted tokens of all texts together, each of which needs logits."""

TIMEOUT_SHARE = 0.25
"""Drafting stops after this part of the time for which the other ranks would wait. A server gives
up on a drafter whose last step takes as long again."""

DECAY = 0.9
"""The weight that earlier drafts keep after each window."""

_log = logging.getLogger(__name__)


def largest_window(texts: int) -> int:
    """Return the most tokens that are drafted for each text of a batch."""
    return max(1, min(MAX_WINDOW, MAX_WINDOW_TOKENS // texts))


class Window:
    """Chooses how many tokens to draft: twice as many as have been right per wrong one."""

    def __init__(self) -> None:
        self._right, self._wrong = 4.0, 1.0

    def size(self, texts: int) -> int:
        """Return the size for a batch. With more texts, wasted tokens outweigh a pass sooner."""
        wanted = round(2 * self._right / max(self._wrong, 1e-3) / texts**0.5)
        return max(1, min(wanted, largest_window(texts)))

    def update(self, right: float, wrong: float) -> None:
        """Count a window's right tokens per text, and the share of texts that had a wrong one."""
        self._right, self._wrong = DECAY * self._right + right, DECAY * self._wrong + wrong


def valid_draft(drafted_BW: Tensor, vocabulary: int) -> Tensor:
    """Return an untrusted draft up to the first position at which an id is not a token."""
    is_valid_W = ((drafted_BW >= 0) & (drafted_BW < vocabulary)).all(0)
    return drafted_BW[:, : int(is_valid_W.cumprod(0).sum())]


def try_draft[T](draft: Callable[[], T]) -> T | None:
    """Return a drafter's result, or None if it fails, which must not fail the text."""
    try:
        return call_user_code(draft)
    except UserCodeError as error:
        _log.warning("generating without drafts, because the drafter failed: %s", error)
        return None


def load_drafter(served: Served, name: str, *, shards_only: bool) -> LanguageModel | None:
    """Return the model with this name, or else the served one, in 8 bits if there is memory.

    Raises:
        ConfigError: The named model cannot draft for the served one.
    """
    own = served.generator if isinstance(served.generator, LanguageModel) else None
    if not name:
        if own is None or served.sharding_error or shards_only:
            return None
        model = try_draft(partial(eight_bit_copy, own.model))
        return None if model is None else LanguageModel(model, own.tokenizer)
    reject = partial(ConfigError, where=f"--draft {name}", code="unusable-model")
    if own is None or served.sharding_error:
        what = "drafts are for a language model that is served with tensor parallelism"
        raise reject(what, hint="omit --draft")
    small = Served.load(ModelFiles(name, locate(name), b"", device=str(own.model.device))).generator
    if not (
        isinstance(small, LanguageModel)
        and small.tokenizer.get_vocab() == own.tokenizer.get_vocab()
        and kv_cache.is_whole(kv_cache.keep_all(kv_cache.new_cache(small.model)))
    ):
        what = "must be a language model with the served one's tokenizer and a key-value cache"
        raise reject(what, hint="name a smaller model of the same family")
    return LanguageModel(eight_bit_copy(small.model) or small.model, small.tokenizer)


def _knows_tokens(drafter: LanguageModel, rows: list[Continuation]) -> bool:
    """A drafter may have fewer embeddings, and an index beyond them makes a GPU unusable."""
    ids = (max(*row.prompt, *row.tokens, *row.sampling.logit_bias, 0) for row in rows)
    return max(ids) < drafter.vocabulary


class BatchDrafter:
    """Rank 0's drafts for one batch of a server.

    Args:
        drafter: The cheap model, if there is one.
        rows: The texts.
        timeout: The seconds for which the other ranks wait.
    """

    def __init__(
        self, drafter: LanguageModel | None, rows: list[Continuation], timeout: float
    ) -> None:
        self._drafter, self._window, self._seconds = drafter, Window(), TIMEOUT_SHARE * timeout
        self._decoding = Decoding(drafter, rows, keeps_all=True) if drafter else None
        self._drafted_BW = torch.empty(0)

    def propose(self, rows: list[Continuation]) -> Tensor:
        """Return the next tokens (B, W) of the unfinished texts. There may be none."""
        drafted_BW, left = None, max(row.limit - len(row.tokens) for row in rows) - 1
        if self._decoding and self._drafter and left > 0 and _knows_tokens(self._drafter, rows):
            steps, until = min(self._window.size(len(rows)), left), time.monotonic() + self._seconds
            drafted_BW = try_draft(
                partial(self._in_time, self._decoding.draft, self._drafter.model, steps, until)
            )
        if drafted_BW is None:
            drafted_BW, self._decoding = torch.empty(len(rows), 0, dtype=torch.int64), None
        self._drafted_BW = drafted_BW
        return drafted_BW

    def _in_time(self, draft: Callable[..., Tensor], *arguments: object) -> Tensor:
        """Leave behind a drafter that is slow, as with a long prompt, before the ranks time out."""
        pool = ThreadPoolExecutor(1, "drafter")
        future = pool.submit(draft, *arguments)
        pool.shutdown(wait=False)
        if not wait([future], 2 * self._seconds).done:
            raise TimeoutError(f"it took over {2 * self._seconds:g} s; raise --timeout")
        return future.result()

    def advance(self, tokens_BS: Tensor, keep_B: Tensor) -> None:
        """Learn which tokens were kept. The arguments are those of ``Decoding.advance``."""
        if self._decoding is None:
            return
        if size := self._drafted_BW.shape[1]:
            right_B = common_prefix(self._drafted_BW, tokens_BS).float()
            is_wrong_B = (right_B < size) & keep_B.bool()
            self._window.update(float(right_B.mean()), float(is_wrong_B.float().mean()))
        self._decoding.advance(tokens_BS, keep_B)

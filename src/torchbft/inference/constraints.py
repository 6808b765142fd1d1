"""Keep generated text within a grammar, by masking logits with llguidance.

A mask is a function of the grammar and the tokens so far, so a rank can join a text at any token.
Only whether the library reaches its limit on work depends on what a rank has computed before.

Shapes: V vocabulary.
"""

from __future__ import annotations

import operator
import re
import threading
from collections.abc import Collection
from dataclasses import dataclass
from itertools import takewhile
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor

MAX_GRAMMAR_BYTES = 1 << 17
MAX_ITEMS = 8000
"""The parser's alternatives at one place. Each optional property adds four."""
MAX_MATCHERS = 96
"""Enough for a full batch each of a session, of receipts and of drafts that were discarded."""


class NoTokenError(ValueError):
    """No token can continue a text, or finding out is beyond the library's limits."""


@dataclass(eq=False)
class _Progress:
    """A matcher, and the tokens that it has consumed."""

    grammar: str
    tokens: list[int]
    matcher: Any


class Constraints:
    """The grammars of one model. Thread-safe.

    Args:
        tokenizer: A ``transformers`` tokenizer.
        vocabulary: The number of logits.
        end_tokens: The ids that end a text.
    """

    def __init__(self, tokenizer: Any, vocabulary: int, end_tokens: Collection[int]) -> None:
        self._ends, self._lock, self._recent = (
            sorted(end_tokens),
            threading.Lock(),
            list[_Progress](),
        )
        self._tokenizer = _convert(tokenizer, max(vocabulary, len(tokenizer)), self._ends)
        added = tokenizer.get_added_vocab().items()
        self._special: dict[str, int] = {
            text: x for text, x in added if self._tokenizer.is_special_token(x)
        }

    def split(self, marker: str) -> list[str | int]:
        """Split a text into the ids of its special tokens, and what lies between them."""
        found = sorted((text for text in self._special if text in marker), key=len, reverse=True)
        pieces = re.split(f"({'|'.join(map(re.escape, found))})", marker) if found else [marker]
        return [self._special[x] if x in found else x for x in pieces if x]

    def grammar_error(self, grammar: str) -> str:
        """Return why a grammar cannot be enforced, or an empty string."""
        if (size := len(grammar.encode())) > MAX_GRAMMAR_BYTES:
            return f"the schemas take {size:,} bytes, but the limit is {MAX_GRAMMAR_BYTES:,}"
        matcher = self._new_matcher(grammar)
        matcher.compute_bitmask()
        error = re.sub(r"^at \d+\(\d+\): ", "", str(matcher.get_error()).partition("\n")[0])
        return "no text fits it" if error == "NoExtensionBias" else error[:300]

    def apply(self, grammar: str, tokens: list[int], logits_V: Tensor) -> Tensor:
        """Return the logits, with minus infinity for the tokens that cannot come next.

        Raises:
            NoTokenError: None can.
        """
        with self._lock:
            matcher = self._matcher(grammar, tokens)
            mask, has_failed = bytearray(matcher.compute_logit_bias()), matcher.is_error()
        is_allowed_V = torch.frombuffer(mask, dtype=torch.uint8)[: len(logits_V)].bool()
        if has_failed or not is_allowed_V.any():
            raise NoTokenError("the text cannot be kept within its schema; simplify that")
        return logits_V.where(is_allowed_V.to(logits_V.device), -torch.inf)

    def is_complete(self, grammar: str, tokens: list[int]) -> bool:
        """Return whether a text, without its end token, is one of the grammar."""
        with self._lock:
            matcher = self._matcher(grammar, tokens)
            return bool(matcher.is_accepting() and not matcher.is_error())

    def _matcher(self, grammar: str, tokens: list[int]) -> Any:
        """Return a matcher that has consumed the tokens, from the one that is closest to that."""

        def shared(other: _Progress) -> int:
            return sum(takewhile(bool, map(operator.eq, other.tokens, tokens, strict=False)))

        self._recent = [x for x in self._recent[-MAX_MATCHERS:] if not x.matcher.is_error()]
        usable = [x for x in self._recent if x.grammar == grammar and not x.matcher.is_stopped()]
        if not usable:
            found = _Progress(grammar, [], self._new_matcher(grammar))
        elif (known := shared(found := max(usable, key=shared))) == len(found.tokens):
            self._recent.remove(found)
        else:  # another text may still continue it
            matcher = found.matcher.deep_copy()
            matcher.rollback(len(found.tokens) - known)
            found = _Progress(grammar, tokens[:known], matcher)
        found.matcher.consume_tokens(tokens[len(found.tokens) :])
        found.tokens = [*tokens]
        self._recent.append(found)
        return found.matcher

    def _new_matcher(self, grammar: str) -> Any:
        import llguidance

        limits = llguidance.LLParserLimits(max_items_in_row=MAX_ITEMS, verbose_errors=False)
        return llguidance.LLMatcher(self._tokenizer, grammar, log_level=0, limits=limits)


def _convert(tokenizer: Any, size: int, ends: list[int]) -> Any:
    """Tell llguidance the bytes of each token."""
    import llguidance
    import llguidance.hf

    try:
        return llguidance.hf.from_tokenizer(tokenizer, size, ends)
    except ValueError:  # it knows only tokenizers that can spell any byte; here each token is text
        pass

    class Plain(SimpleNamespace):
        def __call__(self, text: str) -> Any:
            return tokenizer.encode(text, add_special_tokens=False)

    tokens = [tokenizer.decode([token]).encode() for token in range(len(tokenizer))]
    plain = Plain(
        tokens=tokens + [b""] * (size - len(tokens)), eos_token_id=ends[0], bos_token_id=None
    )
    plain.special_token_ids = tokenizer.all_special_ids
    return llguidance.LLTokenizer(llguidance.TokenizerWrapper(plain), eos_token=ends)

"""Decide whether two valid receipts prove that their signers are not all honest."""

from __future__ import annotations

import math
from typing import Any

from torchbft.inference.receipts.client import VerifiedAnswer
from torchbft.inference.receipts.format import IGNORED, request_digest

APART = 4
"""Tolerances between two honest values: each is one from its signer's, which are one apart."""

_LABELS = ("nonce", "model", "redundancy", "seed", *IGNORED)


def is_same_question(first: VerifiedAnswer, second: VerifiedAnswer) -> bool:
    """Return whether two answers must be equal up to rounding."""
    return _question(first) == _question(second)


def find_contradiction(first: VerifiedAnswer, second: VerifiedAnswer) -> str | None:
    """Return how two answers to the same question differ by more than rounding, or None."""
    if not is_same_question(first, second):
        return None
    a, b = first.receipt, second.receipt
    if len({*map(len, (a.tokens, a.ties, b.tokens, b.ties))}) > 1:
        return "they have different numbers of choices"
    if len(first.output) != len(second.output):
        return "they have different numbers of results"
    for index, outputs in enumerate(zip(first.output, second.output, strict=True)):
        pairs = zip(a.tokens[index], b.tokens[index], strict=False) if a.tokens[index:] else ()
        place = next((at for at, (x, y) in enumerate(pairs) if x != y), None)
        if place is None and not _is_close(*outputs, APART * max(a.tolerance, b.tolerance)):
            return f"result {index} differs by more than rounding"
        if place is not None and not (place in a.ties[index] and place in b.ties[index]):
            return f"choice {index} differs at token {place}, which was signed as certain"
    return None


def _question(answer: VerifiedAnswer) -> object:
    receipt, request = answer.receipt, answer.request
    is_greedy = not receipt.sampling.get("temperature")
    setup = receipt.run_id, receipt.model, receipt.dtype, receipt.tolerance, receipt.date
    asked = request_digest(request | dict.fromkeys(_LABELS)), receipt.kind
    # A derived seed numbers the texts of several prompts in another way than a given one.
    seed = (receipt.seed,) if request.get("seed") is None else str(request["seed"])
    return receipt.version, setup, asked, is_greedy or seed


def _is_close(x: Any, y: Any, limit: float, key: str = "") -> bool:
    if isinstance(x, dict) and isinstance(y, dict):
        # Rounding may change which tokens are listed, and ids follow from the nonce.
        keys = {*x, *y} - {"top_logprobs", "id", "call_id"}
        return all(_is_close(x.get(key), y.get(key), limit, key) for key in keys)
    if isinstance(x, list) and isinstance(y, list) and len(x) == len(y):
        if key == "embedding" and all(isinstance(item, int | float) for item in x + y):
            # Normalizing a shortened vector can double its relative error.
            return math.dist(x, y) <= 2 * limit * max(math.hypot(*x), math.hypot(*y))
        return all(_is_close(*pair, limit, key) for pair in zip(x, y, strict=True))
    if "logprob" in key and isinstance(x, int | float) and isinstance(y, int | float):
        return abs(x - y) <= limit
    return bool(x == y)

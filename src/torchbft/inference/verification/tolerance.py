"""A named distance between model outputs, with the bound up to which they count as equal."""

from __future__ import annotations

import math
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Any

import msgspec
import numpy as np
from torch import Tensor

from torchbft.inference.verification.distance import (
    ALPHA,
    cosine,
    edit,
    exact,
    kl,
    max_abs,
    relative_l2,
    text_and_logits,
    top_k,
)
from torchbft.primitives.errors import ConfigError, PreconditionError, StorageError
from torchbft.primitives.nesting import decode_json

NUMERIC: dict[str, Callable[[Tensor, Tensor], float]] = {
    "relative_l2": relative_l2,
    "max_abs": max_abs,
    "cosine": cosine,
    "kl": kl,
    "top_k": top_k,
}
"""The distances that compare two tensors, by name."""

KNOWN = ("exact", "edit", "text_and_logits", *NUMERIC)
"""The names of all distances."""


class Tolerance(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A distance between model outputs, and the bound ``epsilon`` up to which they count as equal.

    Call the object with two outputs to get their distance. An output of the wrong type for the
    distance is infinitely far from everything.

    Attributes:
        distance: ``"exact"`` compares any outputs, ``"edit"`` strings or lists of tokens, and
            ``"text_and_logits"`` pairs of a text and its logits (T, V). The names in ``NUMERIC``
            compare tensors of equal shape.
        epsilon: The largest distance between outputs that count as equal.
        alpha: The weight of the text in ``"text_and_logits"``.
        measured: The measurements that ``torchbft calibrate distance`` recorded.

    Raises:
        PreconditionError: ``distance`` is not in ``KNOWN``.

    Example:
        >>> Tolerance("edit", epsilon=0.1)("abcd", "abed")
        0.25
    """

    distance: str = "exact"
    epsilon: Annotated[float, msgspec.Meta(ge=0)] = 0.0
    alpha: Annotated[float, msgspec.Meta(ge=0, le=1)] = ALPHA
    measured: dict[str, Any] = {}

    def __post_init__(self) -> None:
        if self.distance not in KNOWN:
            raise PreconditionError(
                f"unknown distance {self.distance[:40]!r}",
                code="unknown-distance",
                hint=f"use one of {', '.join(KNOWN)}",
            )

    def __call__(self, one: Any, other: Any) -> float:
        """Return the distance between two outputs. No input raises."""
        if self.distance == "exact":
            return float(not same(one, other))
        if self.distance == "edit":
            return edit(one, other) if is_text(one) and is_text(other) else math.inf
        if self.distance == "text_and_logits":
            pairs = is_text_with_logits(one) and is_text_with_logits(other)
            return text_and_logits(one, other, self.alpha) if pairs else math.inf
        tensors = isinstance(one, Tensor) and isinstance(other, Tensor)
        return NUMERIC[self.distance](one, other) if tensors else math.inf

    def save(self, path: Path) -> None:
        """Write the tolerance to ``path`` as JSON, creating its directory if needed.

        Raises:
            StorageError: The file cannot be written.
        """
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(msgspec.json.format(msgspec.json.encode(self)) + b"\n")
        except OSError as error:
            raise StorageError(
                f"cannot write the tolerance: {error.strerror}",
                where=str(path),
                code="tolerance-write-failed",
            ) from None

    @classmethod
    def load(cls, path: str | Path) -> Tolerance:
        """Read the tolerance that ``save`` or ``torchbft calibrate distance`` wrote to ``path``.

        Raises:
            ConfigError: The file is missing or invalid.
        """
        try:
            return decode_json(Path(path).read_bytes(), cls)
        except (OSError, msgspec.DecodeError, PreconditionError) as error:
            raise ConfigError(
                f"cannot read a tolerance: {error}",
                where=str(path),
                code="invalid-tolerance",
                hint=f"create one with: torchbft calibrate distance --out {path}",
            ) from None


EPSILONS = {
    "text_and_logits": 1.5e-10,
    "relative_l2": 9.3e-6,
    "max_abs": 1.3e-4,
    "cosine": 4.1e-11,
    "kl": 2.9e-10,
}
"""Default bounds, measured with ``torchbft calibrate distance --task kjv`` (a small GPT) on two
x86-64 cores with AVX-512. Each is at least 60 times the difference between honest outputs, and as
far below the difference that cheating causes. The digits task gives the same values within a factor
of 5. A model on a GPU needs its own calibration."""


def default(name: str) -> Tolerance:
    """Return the distance called ``name`` with its bound from ``EPSILONS``, or 0 if it has none.

    Raises:
        PreconditionError: ``name`` is not in ``KNOWN``.
    """
    return Tolerance(name, EPSILONS.get(name, 0.0))


def same(one: Any, other: Any) -> bool:
    """Return whether two outputs have the same type and value. Tensors are compared bitwise."""
    if type(one) is not type(other):
        return False
    if isinstance(one, Tensor):
        return exact(one, other) == 0.0
    if isinstance(one, np.ndarray):
        return np.array_equal(one, other)
    if isinstance(one, list | tuple):
        return len(one) == len(other) and all(map(same, one, other, strict=True))
    return bool(one == other)


def is_text(answer: Any) -> bool:
    """Return whether ``answer`` is a string or a list of tokens."""
    tokens = isinstance(answer, list) and all(isinstance(token, int | str) for token in answer)
    return tokens or isinstance(answer, str)


def is_text_with_logits(answer: Any) -> bool:
    """Return whether ``answer`` is a (text, tensor) pair."""
    pair = isinstance(answer, tuple) and len(answer) == 2
    return pair and is_text(answer[0]) and isinstance(answer[1], Tensor)

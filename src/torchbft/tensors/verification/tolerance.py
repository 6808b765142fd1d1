"""Which distance answers are compared by, and how far apart honest ones may be."""

from __future__ import annotations

import math
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Any

import msgspec
import numpy as np
from torch import Tensor

from torchbft.primitives.errors import ConfigError, PreconditionError, StorageError
from torchbft.tensors.verification.distance import (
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

NUMERIC: dict[str, Callable[[Tensor, Tensor], float]] = {
    "relative_l2": relative_l2,
    "max_abs": max_abs,
    "cosine": cosine,
    "kl": kl,
    "top_k": top_k,
}
"""Distances of tensors, by name."""

KNOWN = ("exact", "edit", "text_and_logits", *NUMERIC)


class Tolerance(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A verification distance with its ε: ``tolerance(one, other)``, and the same if ≤ ``epsilon``.

    distance: *exact* takes any answers, *edit* texts or lists of tokens, *text_and_logits* pairs of
    a text and its logits (T, V), the others tensors of one shape; see ``tensors.distance``. Answers
    of another type are infinitely far from all. Raises PreconditionError for another name.
    """

    distance: str = "exact"
    epsilon: Annotated[float, msgspec.Meta(ge=0)] = 0.0
    alpha: Annotated[float, msgspec.Meta(ge=0, le=1)] = ALPHA
    """Share of the text in *text_and_logits*."""
    measured: dict[str, Any] = {}
    """What ``torchbft calibrate distance`` found, and where."""

    def __post_init__(self) -> None:
        if self.distance not in KNOWN:
            raise PreconditionError(
                f"unknown distance {self.distance[:40]!r}",
                code="unknown-distance",
                hint=f"use one of {', '.join(KNOWN)}",
            )

    def __call__(self, one: Any, other: Any) -> float:
        """How far apart two answers are. Total, whatever a liar answers."""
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
        """Write it as JSON, for ``load``: into the run's folder, say."""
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
        """Raises ConfigError if the file is missing or no tolerance."""
        try:
            return msgspec.json.decode(Path(path).read_bytes(), type=cls)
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
"""As ``torchbft calibrate distance --task kjv`` measured them, a small GPT on 2 cores of x86-64
with AVX-512: 60 times what honest answers differ by or more, and as far below what cheats do. The
task digits gives the same within a factor of 5. A model on a GPU needs its own calibration."""


def default(name: str) -> Tolerance:
    """The distance of this name with an ε that was measured; see ``EPSILONS``."""
    return Tolerance(name, EPSILONS.get(name, 0.0))


def same(one: Any, other: Any) -> bool:
    """Whether two answers are of one type and equal, tensors bit for bit."""
    if type(one) is not type(other):
        return False
    if isinstance(one, Tensor):
        return exact(one, other) == 0.0
    if isinstance(one, np.ndarray):
        return np.array_equal(one, other)
    if isinstance(one, list | tuple):
        return len(one) == len(other) and all(map(same, one, other))
    return bool(one == other)


def is_text(answer: Any) -> bool:
    """Whether it is a string, or a list of tokens."""
    tokens = isinstance(answer, list) and all(isinstance(token, int | str) for token in answer)
    return tokens or isinstance(answer, str)


def is_text_with_logits(answer: Any) -> bool:
    """Whether it is a pair of both."""
    pair = isinstance(answer, tuple) and len(answer) == 2
    return pair and is_text(answer[0]) and isinstance(answer[1], Tensor)

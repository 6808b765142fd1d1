"""Calls of code that is not ours: a model, a tokenizer, a user's worker."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from torchbft.primitives.errors import TorchbftError, UserCodeError

_T = TypeVar("_T")


def call_user_code(work: Callable[[], _T]) -> _T:
    """What it gives. Raises ForeignError for whatever it raises, but for our own errors."""
    try:
        return work()
    except TorchbftError:
        raise
    except Exception as error:
        raise UserCodeError(f"{type(error).__name__}: {error}") from error

"""Call user code, such as a model, a tokenizer or a worker, and wrap its exceptions."""

from __future__ import annotations

from collections.abc import Callable

from torchbft.primitives.errors import TorchbftError, UserCodeError


def call_user_code[T](work: Callable[[], T]) -> T:
    """Return ``work()``, wrapping any exception other than a ``TorchbftError``."""
    try:
        return work()
    except TorchbftError:
        raise
    except Exception as error:
        raise UserCodeError(f"{type(error).__name__}: {error}", code="user-code-failed") from error

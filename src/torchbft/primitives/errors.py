"""Every error that torchbft raises: what happened, where, and what to do next."""

from __future__ import annotations


class TorchbftError(Exception):
    """Base of all errors. ``str(error)`` is one line; ``hint`` says what to do next."""

    code = "error"

    def __init__(self, what: str, *, where: str = "", hint: str = "", code: str = "") -> None:
        self.what, self.where, self.hint = what, where, hint
        self.code = code or self.code
        super().__init__(f"{where}: {what}" if where else what)
        if hint:
            self.add_note(f"hint: {hint}")  # stands below a traceback


class MisuseError(TorchbftError):
    """Our own code, or the caller, broke an interface's contract."""

    code = "misuse"


class PreconditionError(TorchbftError, ValueError):
    """A rule, codec or protocol cannot work with these numbers; names the bound that fails."""

    code = "precondition"


class ConfigError(TorchbftError):
    """A run file, key file or option is wrong. Nothing was started or changed."""

    code = "config"


class DecodeError(TorchbftError):
    """The one remote error: bytes from outside are not a canonical value of the expected type."""

    code = "decode"


class UserCodeError(TorchbftError):
    """Code that is not ours broke down: a model, a tokenizer, a user's worker."""

    code = "user-code"


class StorageError(TorchbftError):
    """Something durable could not be read or written."""

    code = "storage"


class CorruptLogError(StorageError):
    """A record in the middle of a log is damaged; ``offset`` is its first byte."""

    code = "corrupt-log"

    def __init__(self, what: str, *, where: str, offset: int) -> None:
        self.offset = offset
        super().__init__(
            f"{what} at byte {offset}",
            where=where,
            hint="restore this file from a backup, or delete the peer's folder and join again",
        )


class HaltError(TorchbftError):
    """The run cannot go on safely (no quorum, no equal roots); nothing wrong was finalized."""

    code = "halted"


INPUT_ERRORS = (
    ArithmeticError,
    AttributeError,
    LookupError,
    MemoryError,
    RuntimeError,
    TypeError,
    ValueError,
)
"""What code that is not ours raises at input that it cannot take."""

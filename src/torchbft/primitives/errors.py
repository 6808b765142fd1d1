"""The exceptions that torchbft raises."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from torchbft.primitives.printable import printable_lines


class TorchbftError(Exception):
    """Base class of all torchbft errors. ``str(error)`` is the single line ``where: what``.

    Args:
        what: What went wrong, including the offending value.
        where: The file, option or component concerned.
        hint: What the user can do about it. It is also shown below a traceback.
        code: A stable identifier of the condition. The default is the class's code.

    Programs should match on the class and on ``code``, because the wording may change.

    Example:
        >>> error = ConfigError("must be at least 1, got 0", where="--rounds", code="out-of-range")
        >>> str(error), error.code
        ('--rounds: must be at least 1, got 0', 'out-of-range')
    """

    code = "error"

    def __init__(self, what: str, *, where: str = "", hint: str = "", code: str = "") -> None:
        self.what, self.where, self.hint = what, where, hint
        self.code = code or self.code
        super().__init__(printable_lines(f"{where}: {what}" if where else str(what)))
        if hint:
            self.add_note(printable_lines(f"hint: {hint}"))

    @property
    def exit_code(self) -> int:
        """The code with which a command exits on this error. A restart cannot fix 2 or 3."""
        return 2


class MisuseError(TorchbftError):
    """The caller violated an interface's contract."""

    code = "misuse"


class PreconditionError(TorchbftError, ValueError):
    """A rule, codec or protocol cannot work with the given sizes or values."""

    code = "precondition"


class ConfigError(TorchbftError):
    """A run file, key file, option, model or dataset is invalid."""

    code = "config"


class DecodeError(TorchbftError):
    """Untrusted bytes are not the canonical encoding of a value of the expected type."""

    code = "decode"


class UserCodeError(TorchbftError):
    """User code, such as a model, tokenizer or worker, raised an exception."""

    code = "user-code"


class ReceiptError(TorchbftError):
    """A served answer has no valid receipt."""

    code = "receipt"


class StorageError(TorchbftError):
    """A file could not be read or written."""

    code = "storage"

    @property
    def exit_code(self) -> int:
        """See ``TorchbftError.exit_code``."""
        return 4


class CorruptLogError(StorageError):
    """A record in the middle of a log is damaged. ``offset`` is its first byte."""

    code = "corrupt-log"

    def __init__(self, what: str, *, where: str, offset: int) -> None:
        self.offset = offset
        super().__init__(
            f"{what} at byte {offset}",
            where=where,
            hint="keep the keys and restore no backup; see docs/guides/troubleshooting.md",
        )


class HaltError(TorchbftError):
    """The run cannot continue safely, for example without a quorum. Finalized data is intact."""

    code = "halted"

    @property
    def exit_code(self) -> int:
        """See ``TorchbftError.exit_code``."""
        return _LOCAL_EXIT_CODES.get(self.code, 3)


_LOCAL_EXIT_CODES = {
    "clock-skew": 1,
    "cometbft-crash-loop": 1,
    "node-exited": 1,
    "node-start-failed": 1,
    "rank-lost": 1,
    "too-few-epochs": 2,
    "disk-error": 4,
    "node-stopped": 130,
}
"""The exit codes of a ``HaltError`` whose cause lies with this member, and not with the run."""


class UnfinishedError(HaltError):
    """The run has ended for this member without finishing. The model has the last agreed weights.

    Args:
        what: The cause, and the number of rounds that were completed.
        over: The ``RunOver``, which is also the attribute ``over``.
        **details: As for ``TorchbftError``.
    """

    def __init__(self, what: str, *, over: Any = None, **details: str) -> None:
        super().__init__(what, **details)
        self.over = over

    def __reduce__(self) -> tuple[Any, ...]:
        """Leave out the agreed state, which may be mapped memory, so a process pool can send it."""
        return type(self), self.args, vars(self) | {"over": None}


_DISK_ERRNOS = {errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EIO}


def as_storage_error(error: BaseException) -> StorageError | None:
    """Return ``error`` as a StorageError if it is one or reports a disk failure, else None."""
    if isinstance(error, OSError) and error.errno in _DISK_ERRNOS:
        hint = "free some space or check the disk; finalized rounds are not lost"
        where = str(error.filename or "disk")
        return StorageError(str(error.strerror), code="disk-error", where=where, hint=hint)
    return error if isinstance(error, StorageError) else None


@contextmanager
def temporary_space() -> Iterator[None]:
    """Raise StorageError if the block finds the temporary directory full, or finds none."""
    try:
        yield
    except OSError as error:
        if error.errno not in _DISK_ERRNOS and "temporary directory" not in str(error):
            raise
        raise StorageError(
            f"cannot write a temporary file ({error.strerror})",
            code="disk-full",
            where=os.environ.get("TMPDIR") or "the temporary directory",
            hint="free space there, or set TMPDIR to a larger directory, and start again",
        ) from error


INPUT_ERRORS = (
    ArithmeticError,
    AttributeError,
    LookupError,
    MemoryError,
    RuntimeError,
    TypeError,
    ValueError,
)
"""The exceptions with which third-party code rejects input that it cannot handle."""

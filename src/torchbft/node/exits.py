"""The exit codes of a node's process, and the log in which it says why it exited."""

from __future__ import annotations

import logging

from torchbft.primitives.errors import StorageError, TorchbftError
from torchbft.primitives.printable import printable_record

EXIT_FINISHED = 0
EXIT_FAILED = 1
EXIT_REJECTED = 2
EXIT_HALTED = 3

_log = logging.getLogger(__name__)


def configure_logging() -> None:
    """Log to stderr with timestamps and levels, replacing any inherited handlers."""
    logging.basicConfig(format="%(asctime)s %(levelname)s %(message)s", force=True)
    logging.getLogger().handlers[0].addFilter(printable_record)
    logging.getLogger("torchbft").setLevel(logging.INFO)


def failure_cause(error: BaseException) -> str:
    """Return the ``RunOver.code`` for a node's fatal error; empty if a restart cannot help."""
    if isinstance(error, StorageError):
        return StorageError.code
    is_local = not isinstance(error, TorchbftError) or error.exit_code == EXIT_FAILED
    return "node-exited" if is_local else ""


def log_error(error: BaseException) -> None:
    """Log a fatal error with its code and hint, or with its traceback if it is unexpected."""
    if isinstance(error, TorchbftError):
        hint = f"\nhint: {error.hint}" if error.hint else ""
        _log.error("%s [%s]%s", error, error.code, hint)
    else:
        _log.error("unexpected error: %s", error, exc_info=error)

"""A file that holds one checksummed value and is replaced atomically.

    file = magic (16) | sha256(value) (32) | value

The digest detects damage. A partly written file never appears under the final name.
"""

from __future__ import annotations

from pathlib import Path

from torchbft.primitives.digests import DIGEST_BYTES, sha256
from torchbft.primitives.errors import StorageError
from torchbft.storage.fsync import replace_file, storage_error

MAGIC = b"torchbft-value/1"
MAX_VALUE_BYTES = 128 * 1024 * 1024
"""Largest file that is read. The ledger state takes up to 64 MiB."""


def save_value(path: Path, value: bytes) -> None:
    """Replace the stored value durably.

    Raises:
        StorageError: The write failed. The old value is still there.
    """
    content = MAGIC + sha256("saved/value", value) + value

    replace_file(path, lambda temporary: temporary.write_bytes(content))


def load_value(path: Path, hint: str) -> bytes | None:
    """Return the stored value, or None if the file does not exist.

    Args:
        path: The file.
        hint: The remedy to put into the error if the file is damaged.

    Raises:
        StorageError: The file is unreadable or damaged.
    """
    try:
        with path.open("rb") as file:
            content = file.read(MAX_VALUE_BYTES + 1)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise storage_error(error, path, "reading a file") from error
    start = len(MAGIC) + DIGEST_BYTES
    value = content[start:]
    if len(content) > MAX_VALUE_BYTES or content[:start] != MAGIC + sha256("saved/value", value):
        raise StorageError("this file is damaged", where=str(path), hint=hint, code="corrupt-file")
    return value

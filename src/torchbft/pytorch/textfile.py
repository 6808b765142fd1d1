"""Read a user's text file, whichever editor or operating system saved it."""

from __future__ import annotations

import codecs
import re
import unicodedata
from pathlib import Path

from torchbft.primitives.errors import ConfigError

MAX_TEXT_BYTES = 16 * 1024 * 1024
"""The whole text is tokenized in memory before training starts."""

_BYTE_ORDER_MARKS = (
    (codecs.BOM_UTF32_LE, "utf-32"),  # before UTF-16, whose mark is a prefix of this one
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
_BINARY = re.compile(r"\A%PDF-|[\x00-\x08]")
_SAVE_AS_TEXT = "save it as plain text in UTF-8"


def read_text(path: Path) -> str:
    """Return the text of a file in NFC, with ``\\n`` line ends and no surrounding white space.

    Args:
        path: A file in UTF-8, or in UTF-16 or UTF-32 with a byte order mark. Legacy encodings
            cannot be told apart reliably, so they are rejected instead of guessed.

    Raises:
        ConfigError: The file is unreadable, larger than ``MAX_TEXT_BYTES`` or not text.
    """
    data = _read_bounded(path)
    encoding = next((name for mark, name in _BYTE_ORDER_MARKS if data.startswith(mark)), "utf-8")
    if _BINARY.search(data.decode(encoding, errors="replace")):
        raise _file_error(path, "is a binary file, or UTF-16 without a byte order mark")
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as error:
        line = data[: error.start].decode(encoding, errors="replace").count("\n") + 1
        raise _file_error(
            path,
            f"byte 0x{data[error.start]:02x} in line {line} is not valid {encoding.upper()}",
            f"{_SAVE_AS_TEXT}, for example: iconv -f WINDOWS-1252 -t UTF-8",
        ) from None
    text = re.sub(r"\r+\n|\r", "\n", text.replace("\ufeff", ""))
    return unicodedata.normalize("NFC", text).removesuffix("\x1a").strip()


def _file_error(path: Path, problem: str, hint: str = _SAVE_AS_TEXT) -> ConfigError:
    return ConfigError(problem, where=str(path), hint=hint, code="unusable-text-file")


def _read_bounded(path: Path) -> bytes:
    try:
        with path.open("rb") as file:
            data = file.read(MAX_TEXT_BYTES + 1)
    except OSError as error:
        raise _file_error(
            path, f"cannot be read ({error.strerror})", "name one text file"
        ) from None
    if len(data) > MAX_TEXT_BYTES:
        raise _file_error(
            path,
            f"is larger than {MAX_TEXT_BYTES // 2**20} MiB",
            "use an excerpt; a larger corpus needs your own loop (examples/finetune_lora.py)",
        )
    return data

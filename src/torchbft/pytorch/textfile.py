"""Read a user's text file, whichever editor or operating system saved it."""

from __future__ import annotations

import re
import unicodedata
from pathlib import Path

from torchbft.primitives import toml
from torchbft.primitives.errors import ConfigError, DecodeError

MAX_TEXT_BYTES = 16 * 1024 * 1024
"""The whole text is tokenized in memory before training starts."""

_BINARY = re.compile(r"\A%PDF-|[\x00-\x08]")
_SAVE_AS_TEXT = (
    "name one file that has text, in UTF-8; to convert one, run iconv -f WINDOWS-1252 -t UTF-8"
)
_USE_EXCERPT = "use an excerpt; a larger corpus needs your own loop (examples/finetune_lora.py)"


def read_text(path: Path) -> str:
    """Return the text of a file in NFC, with ``\\n`` line ends and no surrounding white space.

    Args:
        path: A file in UTF-8, UTF-16 or UTF-32. Legacy encodings cannot be told apart reliably,
            so they are rejected instead of guessed.

    Raises:
        ConfigError: The file is unreadable, empty, larger than ``MAX_TEXT_BYTES`` or not text.
    """
    try:
        text = toml.read_text(path, MAX_TEXT_BYTES)
    except DecodeError as error:
        hint = _USE_EXCERPT if error.code == "file-too-large" else _SAVE_AS_TEXT
        raise _file_error(path, error.what, hint) from None
    if _BINARY.search(text):
        raise _file_error(path, "is a binary file", "save it as plain text in UTF-8")
    text = re.sub(r"\r+\n|\r", "\n", text.replace("\ufeff", ""))
    return unicodedata.normalize("NFC", text).removesuffix("\x1a").strip()


def _file_error(path: Path, problem: str, hint: str) -> ConfigError:
    return ConfigError(problem, where=str(path), hint=hint, code="unusable-text-file")

"""Text files read the same however they were saved; other files are rejected."""

import codecs
import unicodedata

import pytest

from checks import raises
from torchbft.primitives.errors import ConfigError
from torchbft.pytorch.textfile import MAX_TEXT_BYTES, read_text

TEXT = "Café “déjà vu”\n\n\tsecond line 🙂"


@pytest.mark.parametrize(
    "data",
    [
        TEXT.encode(),
        TEXT.encode("utf-8-sig"),
        codecs.BOM_UTF16_LE + TEXT.replace("\n", "\r\n").encode("utf-16-le"),
        codecs.BOM_UTF16_BE + TEXT.encode("utf-16-be"),
        TEXT.encode("utf-16-le"),
        TEXT.encode("utf-32"),
        TEXT.replace("\n", "\r").encode(),
        TEXT.replace("\n", "\r\r\n").encode(),
        unicodedata.normalize("NFD", TEXT).encode(),
        f"\n{TEXT}\r\n\r\n\x1a".encode(),
    ],
    ids=[
        "utf-8",
        "bom",
        "utf-16-crlf",
        "utf-16-be",
        "no-bom",
        "utf-32",
        "cr",
        "crcrlf",
        "nfd",
        "padded",
    ],
)
def test_encoding_and_line_ends_do_not_change_the_text(tmp_path, data):
    (tmp_path / "text").write_bytes(data)
    assert read_text(tmp_path / "text") == TEXT


@pytest.mark.parametrize(
    "data",
    [
        b"\x89PNG\r\n\x1a\n\0\0",
        b"%PDF-1.7\nall ascii",
        b"\x0e\0\0\x01\x02\0",
        b"",
        TEXT.encode("utf-16")[:-1],
    ],
    ids=["png", "pdf", "uint16", "empty", "truncated"],
)
def test_a_file_that_is_not_text_is_rejected(tmp_path, data):
    (tmp_path / "text").write_bytes(data)
    with raises(ConfigError, "unusable-text-file") as error:
        read_text(tmp_path / "text")
    assert error.value.where == str(tmp_path / "text")


def test_a_legacy_encoding_is_rejected_with_the_line_of_the_first_bad_byte(tmp_path):
    (tmp_path / "text").write_bytes("one\ntwo\ncafé au lait".encode("cp1252"))
    with raises(ConfigError, "unusable-text-file") as caught:
        read_text(tmp_path / "text")
    assert "line 3" in str(caught.value)


def test_a_file_above_the_size_limit_is_rejected(tmp_path):
    (tmp_path / "text").write_bytes(b"a" * (MAX_TEXT_BYTES + 1))
    with raises(ConfigError, "unusable-text-file"):
        read_text(tmp_path / "text")


@pytest.mark.parametrize("name", ["missing.txt", "."])
def test_an_unreadable_path_is_rejected(tmp_path, name):
    with raises(ConfigError, "unusable-text-file"):
        read_text(tmp_path / name)

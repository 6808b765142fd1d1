"""Finding the CometBFT binary and checking its version."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from checks import raises
from torchbft.cometbft import binary
from torchbft.cometbft.binary import COMETBFT_VERSION, MODULE, find_binary, read_main_module
from torchbft.cometbft.protocol.varint import encode_varint
from torchbft.primitives.errors import ConfigError

ROOT = Path(__file__).resolve().parents[3]
UNREADABLE = "cometbft-unreadable"


def go_program(module: str = MODULE, version: str = COMETBFT_VERSION, flags: int = 2) -> bytes:
    """Return a file that embeds the build information of a Go program."""
    lines = f"path\tx/cmd\nmod\t{module}\t{version}\th1:abc=\ndep\tother/mod\tv1.0.0\th1:def=\n"
    text = b"\x30" * 16 + lines.encode() + b"\xf9" * 16
    head = b"\xff Go buildinf:" + bytes([8, flags]) + bytes(16)
    strings = encode_varint(7) + b"go1.26." + encode_varint(len(text)) + text
    return b"\x7fELF".ljust(4096, b"\0") + head + strings + bytes(100)


@pytest.fixture
def program(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    path = tmp_path / "cometbft"
    path.write_bytes(go_program())
    path.chmod(0o755)
    monkeypatch.setenv(binary.BINARY_ENV_VAR, str(path))
    return path


def test_the_version_is_read_from_the_build_information(program: Path) -> None:
    assert read_main_module(program) == (MODULE, "v0.40.1")
    assert find_binary() == program


def test_the_pinned_version_matches_the_makefile() -> None:
    found = re.search(r"^COMETBFT_VERSION := (.*)$", (ROOT / "Makefile").read_text(), re.M)
    assert found is not None
    assert found[1] == COMETBFT_VERSION


@pytest.mark.parametrize(
    ("content", "code", "value"),
    [
        (go_program(version="v0.38.17"), "cometbft-version", "v0.38.17"),
        (go_program(module="example.org/fork"), "cometbft-version", "example.org/fork"),
        (go_program(version="(devel)"), "cometbft-version", "(devel)"),
        (go_program(flags=0), UNREADABLE, ""),
        (b"#!/bin/sh\necho v0.40.1\n", UNREADABLE, ""),
        (b"", UNREADABLE, ""),
        (b"\0" + go_program(), UNREADABLE, ""),
        (go_program()[:4140], UNREADABLE, ""),
        (go_program().replace(b"\nmod\t", b"\nmad\t"), UNREADABLE, ""),
        (go_program().replace(encode_varint(7) + b"go1", b"\xff" * 6), UNREADABLE, ""),
        (go_program().replace(encode_varint(7) + b"go1", b"\xff\xff\xff\x7f"), UNREADABLE, ""),
    ],
)
def test_a_wrong_binary_is_rejected_with_an_install_hint(
    program: Path, content: bytes, code: str, value: str
) -> None:
    program.write_bytes(content)
    with raises(ConfigError, code) as caught:
        find_binary()
    assert "make cometbft" in caught.value.hint
    assert str(program) in str(caught.value)
    assert value in str(caught.value)


def test_a_missing_binary_is_reported_with_an_install_hint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv(binary.BINARY_ENV_VAR, raising=False)
    monkeypatch.setattr(binary, "TOOLS", tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path))
    with raises(ConfigError, "cometbft-missing") as caught:
        find_binary()
    assert "\n" not in f"{caught.value} {caught.value.hint}"
    assert "make cometbft" in caught.value.hint


def test_the_search_order_is_variable_tools_path(
    program: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tools, path = tmp_path / "tools", tmp_path / "bin"
    for directory in (tools, path):
        directory.mkdir()
        (directory / "cometbft").write_bytes(go_program())
        (directory / "cometbft").chmod(0o755)
    monkeypatch.setattr(binary, "TOOLS", tools)
    monkeypatch.setenv("PATH", str(path))
    assert find_binary() == program
    monkeypatch.delenv(binary.BINARY_ENV_VAR)
    assert find_binary() == tools / "cometbft"
    (tools / "cometbft").unlink()
    assert find_binary() == path / "cometbft"


def test_a_named_binary_must_exist_and_be_executable(program: Path) -> None:
    program.chmod(0o644)
    with raises(ConfigError, "cometbft-not-executable"):
        binary.check_version(program)
    program.unlink()
    with raises(ConfigError, "cometbft-unreadable"):
        find_binary()

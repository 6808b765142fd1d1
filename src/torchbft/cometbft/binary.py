"""Locates the CometBFT binary and checks its version.

``cometbft version`` is unreliable: v0.40.1 prints 0.39.0. The version is read instead from the
build information that the Go linker embeds in every binary (see Go's ``debug/buildinfo``).
"""

from __future__ import annotations

import mmap
import os
import shutil
from pathlib import Path

from torchbft.cometbft.protocol.varint import decode_varint
from torchbft.primitives.errors import ConfigError, DecodeError

COMETBFT_VERSION = "v0.40.1"
"""Pinned, because this package relies on behaviour of this version. The Makefile has it too."""
MODULE = "github.com/cometbft/cometbft"
BINARY_ENV_VAR = "TORCHBFT_COMETBFT"
TOOLS = Path(__file__).resolve().parents[3] / ".tools"
"""Where ``make cometbft`` installs the binary in a source checkout."""
INSTALL_HINT = "run `torchbft install cometbft` (or `make cometbft` in a checkout)"

_MAGIC = b"\xff Go buildinf:"
_ALIGNMENT = 16
_HEADER_BYTES = 32
_INLINE_FLAG = 2
"""Set when the strings directly follow the header (Go 1.18 and later)."""
_SENTINEL_BYTES = 16
"""Marker before and after the module list, by which older tools located it."""
MAX_TEXT_BYTES = 1 << 20
"""CometBFT's module list is about 20 KB."""


def install_path() -> Path:
    """Return where ``torchbft install cometbft`` puts the pinned version for this user."""
    data = os.environ.get("XDG_DATA_HOME") or os.path.expanduser("~/.local/share")
    return Path(data).absolute() / "torchbft" / f"cometbft-{COMETBFT_VERSION}" / "cometbft"


def find_binary() -> Path:
    """Return the binary from ``$TORCHBFT_COMETBFT``, ``TOOLS``, ``install_path`` or ``PATH``.

    Raises:
        ConfigError: There is none, or the first one found is not the pinned version.
    """
    local = next(filter(os.path.isfile, (TOOLS / "cometbft", install_path())), None)
    path = os.environ.get(BINARY_ENV_VAR) or local or shutil.which("cometbft")
    if path is None:
        raise ConfigError(
            "CometBFT is not installed; a run on it needs it at every validator",
            where="ledger",
            code="cometbft-missing",
            hint=f"{INSTALL_HINT}, or set {BINARY_ENV_VAR} to the binary's path",
        )
    check_version(Path(path))
    return Path(path)


def check_version(path: Path) -> None:
    """Raise ConfigError unless ``path`` is an executable CometBFT of the pinned version."""
    where = str(path)
    try:
        module, version = read_main_module(path)
    except (OSError, ValueError, DecodeError) as error:
        what = f"not a readable Go binary ({getattr(error, 'strerror', None) or error})"
        raise ConfigError(
            what, where=where, code="cometbft-unreadable", hint=INSTALL_HINT
        ) from None
    if (module, version) != (MODULE, COMETBFT_VERSION):
        what = f"expected {MODULE} {COMETBFT_VERSION}, got {module} {version}"
        raise ConfigError(what, where=where, code="cometbft-version", hint=INSTALL_HINT)
    if not os.access(path, os.X_OK):
        hint = f"run `chmod u+x {path}`"
        raise ConfigError("not executable", where=where, code="cometbft-not-executable", hint=hint)


def read_main_module(path: Path) -> tuple[str, str]:
    """Return a Go binary's main module and version. Raises OSError, ValueError, DecodeError."""
    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
        text = _module_list(data)
    for line in text.decode("utf-8", "replace").splitlines():
        fields = line.split("\t")
        if fields[0] == "mod" and len(fields) >= 3:
            return fields[1], fields[2]
    raise ValueError("the build information names no module")


def _module_list(data: mmap.mmap) -> bytes:
    offset = data.find(_MAGIC)
    while offset >= 0 and offset % _ALIGNMENT:
        offset = data.find(_MAGIC, offset + 1)
    if offset < 0 or offset + _HEADER_BYTES > len(data) or not data[offset + 15] & _INLINE_FLAG:
        raise ValueError("no build information")
    _, offset = _read_string(data, offset + _HEADER_BYTES)  # skip the Go version
    text, _ = _read_string(data, offset)
    return text[_SENTINEL_BYTES:-_SENTINEL_BYTES]


def _read_string(data: mmap.mmap, offset: int) -> tuple[bytes, int]:
    """Return the varint-prefixed string at ``offset``, and the offset after it."""
    if prefix := decode_varint(data[offset : offset + 5], max_bytes=5):
        length, start = prefix[0], offset + prefix[1]
        if length <= MAX_TEXT_BYTES and start + length <= len(data):
            return data[start : start + length], start + length
    raise ValueError("damaged build information")

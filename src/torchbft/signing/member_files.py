"""Locate the local member's directory (``peers/NAME`` next to the run file) and access files."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import msgspec

from torchbft.primitives.errors import ConfigError, DecodeError
from torchbft.primitives.ids import PeerId, parse_peer_id
from torchbft.primitives.nearby import wrong_directory_hint
from torchbft.primitives.toml import dump_toml, read_text
from torchbft.storage.fsync import swap_in
from torchbft.storage.lock import is_in_use
from torchbft.storage.peer_keys import KEY_FILES

DEFAULT_RUN_FILE = Path("run.toml")


def find_member(run_file: Path, name: str = "") -> tuple[PeerId, Path]:
    """Return the name and directory of the member that a command acts as.

    Args:
        run_file: Path of the run file.
        name: The value of ``--name``. If empty, exactly one member must have keys in ``peers/``.

    Raises:
        ConfigError: The name is invalid, or it is empty and there is no unique member.
    """
    peers = run_file.parent / "peers"
    if name:
        return parse_peer_id(name), peers / name
    names = sorted(path.parent.name for path in peers.glob(f"*/{KEY_FILES[0]}"))
    if not names:
        hint = "create keys with torchbft init --name NAME, or restore your identity.key"
        if not run_file.exists():
            hint = wrong_directory_hint(run_file.parent)
        raise ConfigError("no member keys found", code="no-keys", where=str(peers), hint=hint)
    if len(names) > 1:
        what, hint = f"found keys of several members: {', '.join(names)}", "select one with --name"
        raise ConfigError(what, code="ambiguous-member", where=str(peers), hint=hint)
    return PeerId(names[0]), peers / names[0]


def check_node_running(directory: Path) -> None:
    """Raise ConfigError unless a member's node is running, here or on another host."""
    if not is_in_use(directory):
        raise ConfigError(
            f"the node of {directory.name} is not running",
            code="node-not-running",
            where=str(directory),
            hint="torchbft status shows which peers are up",
        )


def read_untrusted(path: Path, max_bytes: int) -> str:
    """Read a text file that came from another member.

    Raises:
        ConfigError: The file is unreadable, not text, or larger than ``max_bytes``.
    """
    try:
        return read_text(path, max_bytes)
    except DecodeError as error:
        raise ConfigError(error.what, code=error.code, where=str(path), hint=error.hint) from None


def to_toml(struct: msgspec.Struct) -> str:
    """Serialize a struct as TOML."""
    return dump_toml(struct)


def write_atomic(path: Path, text: str) -> None:
    """Write a UTF-8 file atomically. Creates its directory, and keeps its mode and any symlink."""
    path = Path(os.path.realpath(path))
    path.parent.mkdir(parents=True, exist_ok=True)

    def fill(draft: Path) -> None:
        draft.write_bytes(text.encode())
        if path.exists():
            shutil.copymode(path, draft)

    swap_in(path, fill, is_durable=True, suffix=f".{os.getpid()}.part")

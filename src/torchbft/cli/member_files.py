"""Locate the local member's directory (``peers/NAME`` next to the run file) and access files."""

from __future__ import annotations

from pathlib import Path

import msgspec
import tomli_w

from torchbft.node.launch import KEY_FILES
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.filesync import sync_file
from torchbft.primitives.ids import PeerId, parse_peer_id
from torchbft.storage.lock import lock_holder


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
        raise ConfigError("no member keys found", code="no-keys", where=str(peers), hint=hint)
    if len(names) > 1:
        what, hint = f"found keys of several members: {', '.join(names)}", "select one with --name"
        raise ConfigError(what, code="ambiguous-member", where=str(peers), hint=hint)
    return PeerId(names[0]), peers / names[0]


def running_node_pid(directory: Path) -> int:
    """Return the process id of a member's node. Raises ConfigError if it is not running."""
    pid = lock_holder(directory)  # checks the lock, so a dead node's stale pid is never returned
    if pid is None:
        raise ConfigError(
            f"the node of {directory.name} is not running on this machine",
            code="node-not-running",
            where=str(directory),
            hint="torchbft status shows which peers are up",
        )
    return pid


def read_untrusted(path: Path, max_bytes: int) -> str:
    """Read a text file that came from another member.

    Raises:
        ConfigError: The file is unreadable, not UTF-8, or larger than ``max_bytes``.
    """
    try:
        with path.open("rb") as file:
            data = file.read(max_bytes + 1)
        if len(data) > max_bytes:
            what = f"file is larger than the limit of {max_bytes:,} bytes"
            raise ConfigError(what, code="file-too-large", where=str(path))
        return data.decode()
    except (OSError, UnicodeDecodeError) as error:
        what = f"cannot read the file: {getattr(error, 'strerror', None) or 'not UTF-8 text'}"
        raise ConfigError(what, code="unreadable-file", where=str(path)) from None


def to_toml(struct: msgspec.Struct) -> str:
    """Serialize a struct as TOML."""
    return tomli_w.dumps(msgspec.to_builtins(struct))


def write_atomic(path: Path, text: str) -> None:
    """Write a file atomically, creating its directory if needed."""
    path.parent.mkdir(parents=True, exist_ok=True)
    partial = path.with_name(path.name + ".part")
    with partial.open("w", encoding="utf-8") as file:
        file.write(text)
        file.flush()
        sync_file(file.fileno())
    partial.replace(path)

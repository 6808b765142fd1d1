"""What a member's folder holds beside its logs: its own entry, further voting keys, and the changes
of the membership that its operator is for.

Wishes are files, one per change, that ``torchbft vote`` writes and takes away; the node reads them
at its start and whenever it is told to look (``wish.py``).
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import cast

from torchbft.primitives.errors import ConfigError, DecodeError
from torchbft.primitives.keys import KeyRing, SigningKey, load_key, save_key
from torchbft.primitives.runspec import Member, RunSpec
from torchbft.primitives.toml import decode_toml
from torchbft.primitives.wire import MAX_ITEM_BYTES, decode, encode
from torchbft.protocols.round.changes import Change
from torchbft.storage.fsync import replace_file, storage_error, sync_directory

PROPOSALS_DIR = "wishes"
"""Folder of the changes that this member's operator is for."""
VOTING_KEY = "voting.key"
ROTATED = "voting-*.key"
"""Voting keys of after a rotation, beside the first one."""
MAX_ROTATED = 64
"""Voting keys of one member that are read."""
MAX_KEY_BYTES = 256
"""Of a key's file: 64 digits and a line's end; or the mark below and a public key."""
ERASED = b"# erased after its rotation: the voting key with the public half "
"""What takes the place of a voting key. Its first byte is in no file of a key."""


def own_entry(folder: Path) -> tuple[Member, ...]:
    """What ``torchbft init`` wrote of this folder's member: one entry, or none."""
    with suppress(OSError, UnicodeDecodeError, DecodeError):
        return (decode_toml((folder / "member.toml").read_text(), Member),)
    return ()


def member_entry(run: RunSpec, folder: Path, name: str) -> Member:
    """A member's entry: of the run file, or for one that is admitted during the run its own.
    Raises ConfigError if there is neither."""
    for member in (*run.members, *own_entry(folder)):
        if member.name == name:
            return member
    return run.member(name)


# --- keys -----------------------------------------------------------------------------------------


def _rotated_files(folder: Path) -> list[Path]:
    return sorted(folder.glob(ROTATED), key=lambda path: (len(path.name), path.name))


def rotated_keys(folder: Path) -> list[SigningKey]:
    """The voting keys made for rotations and not erased since, oldest first."""
    kept = [path for path in _rotated_files(folder) if not is_erased(path)]
    return [load_key(path) for path in kept[:MAX_ROTATED]]


def oldest_voting_key(folder: Path) -> SigningKey:
    """The first voting key, or the oldest after it that is not erased. Raises ConfigError."""
    first = folder / VOTING_KEY
    later = rotated_keys(folder) if is_erased(first) else []
    return later[0] if later else load_key(first)


def load_keyring(voting: SigningKey, folder: Path) -> SigningKey | KeyRing:
    """The voting key, unless it was erased, with those of rotations if there are any."""
    later = rotated_keys(folder)
    kept = [] if later and is_erased(folder / VOTING_KEY) else [voting]
    return KeyRing(*kept, *later) if later else voting


def create_rotated_key(folder: Path) -> SigningKey:
    """Make and save a further voting key. Raises ConfigError after too many."""
    count = len(_rotated_files(folder))
    if count >= MAX_ROTATED:
        raise ConfigError("has had too many voting keys", where=str(folder))
    key = SigningKey.generate()
    save_key(folder / f"voting-{count + 2}.key", key)
    sync_directory(folder)
    return key


def is_erased(path: Path) -> bool:
    """Whether a voting key's file holds no key any more. So it is from the first byte on that was
    overwritten, since a crash may come between any two."""
    with suppress(OSError), path.open("rb") as file:
        return ERASED[:1] in file.read(MAX_KEY_BYTES)
    return False


def erase_key(folder: Path, public: bytes) -> bool:
    """Erase the file of a voting key: overwrite it where it lies, durably, then put a line in its
    place that says so, since a file that is only missing could be lost. Whatever of it a crash
    leaves undone, the key is whole, or ``is_erased``. False if no file here holds it.

    Raises StorageError. Whether the disk itself forgets is beyond us: ``docs/guarantees.md``.
    """
    for path in (folder / VOTING_KEY, *_rotated_files(folder)):
        if path.exists() and not is_erased(path) and load_key(path).public == public:
            _erase(path, public)
            return True
    return False


def _erase(path: Path, public: bytes) -> None:
    def fill(temporary: Path) -> None:
        flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC
        with open(os.open(temporary, flags, 0o600), "wb") as file:
            file.write(ERASED + public.hex().encode() + b"\n")

    try:
        with path.open("r+b", buffering=0) as file:
            file.write(ERASED[:1] * os.fstat(file.fileno()).st_size)
            os.fsync(file.fileno())
    except OSError as error:
        raise storage_error(error, path, "erasing an old voting key") from error
    replace_file(path, fill)


# --- wishes ---------------------------------------------------------------------------------------


def _path(folder: Path, change: Change) -> Path:
    digest = hashlib.sha256(encode(change)).hexdigest()[:16]
    return folder / PROPOSALS_DIR / f"{change.name}-{digest}"


def save_proposal(folder: Path, change: Change) -> Path:
    """Write a change down as wanted."""
    path = _path(folder, change)
    path.parent.mkdir(parents=True, exist_ok=True)
    draft = path.with_suffix(".part")
    draft.write_bytes(encode(change))
    draft.replace(path)
    return path


def remove_proposal(folder: Path, change: Change) -> bool:
    """Want a change no more; whether it was wanted."""
    path = _path(folder, change)
    there = path.exists()
    path.unlink(missing_ok=True)
    return there


def load_proposals(folder: Path) -> tuple[Change, ...]:
    """All changes that are wanted; files that are none are passed over."""
    return tuple(_read(folder))


def _read(folder: Path) -> Iterator[Change]:
    for path in sorted((folder / PROPOSALS_DIR).glob("*-*")):
        with suppress(OSError, DecodeError), path.open("rb") as file:
            yield cast(Change, decode(file.read(MAX_ITEM_BYTES + 1), Change))  # type: ignore[arg-type]

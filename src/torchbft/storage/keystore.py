"""A member's own entry, voting keys and membership proposals in its peer directory.

Each proposal is a file that ``torchbft members`` creates or deletes. The node reads them when it
starts and whenever it receives the admin signal (``torchbft.node.admin``).
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import cast

from msgspec import Struct

from torchbft.primitives.errors import ConfigError, DecodeError
from torchbft.primitives.filesync import sync_file
from torchbft.primitives.keys import KeyRing, SigningKey, load_key, save_key
from torchbft.primitives.runspec import MAX_RUN_FILE_BYTES, Member, RunSpec
from torchbft.primitives.toml import decode_toml, dump_toml, read_text
from torchbft.primitives.wire import MAX_ITEM_BYTES, decode, encode
from torchbft.protocols.round.ledger.changes import Change
from torchbft.storage.fsync import replace_file, storage_error, swap_in, sync_directory

PROPOSALS_DIR = "wishes"
"""Directory of the membership changes that this member's operator votes for."""
CONTACTS_DIR = "contacts"
"""Directory of the entries of members that are not in the run file, to reach the run through."""
ENTRY_FILE = "entry.toml"
"""The entry of a member that has moved or is a successor. It overrides the run file's."""
VOTING_KEY = "voting.key"
ROTATED = "voting-*.key"
"""File names of the voting keys created by rotations."""
MAX_ROTATED = 64
"""Most rotated keys that one member can have."""
MAX_KEY_BYTES = 256
"""Longest key file: 64 hex digits and a newline, or ``ERASED`` and a public key."""
ERASED = b"# erased after its rotation: the voting key with the public half "
"""Replaces the content of an erased key file. No valid key file contains its first byte."""


def own_entry(folder: Path) -> tuple[Member, ...]:
    """Return the entry in ``member.toml`` as a 1-tuple, or an empty tuple if there is none."""
    return _read_entry(folder / "member.toml")


def _read_entry(path: Path) -> tuple[Member, ...]:
    with suppress(DecodeError):
        return (decode_toml(read_text(path, MAX_RUN_FILE_BYTES), Member),)
    return ()


class _ChangedEntry(Struct, frozen=True, forbid_unknown_fields=True):
    run_id: str
    member: Member


def save_changed_entry(run: RunSpec, folder: Path, member: Member) -> None:
    """Make ``member`` this peer's entry for the rest of one run. Raises StorageError."""
    text = dump_toml(_ChangedEntry(run.run_id.hex(), member))
    replace_file(folder / ENTRY_FILE, lambda temporary: temporary.write_text(text, "utf-8"))


def changed_entry(run: RunSpec, folder: Path) -> tuple[Member, ...]:
    """Return what ``save_changed_entry`` saved for this run as a 1-tuple, or an empty tuple."""
    with suppress(DecodeError):
        saved = decode_toml(read_text(folder / ENTRY_FILE, MAX_RUN_FILE_BYTES), _ChangedEntry)
        if saved.run_id == run.run_id.hex():
            return (saved.member,)
    return ()


def member_entry(run: RunSpec, folder: Path, name: str) -> Member:
    """Return a member's entry: a changed one, else the run file's, else that in ``member.toml``.

    Raises:
        ConfigError: No file has a member of that name.
    """
    for member in (*changed_entry(run, folder), *run.members, *own_entry(folder)):
        if member.name == name:
            return member
    return run.member(name)


def save_contact(folder: Path, member: Member) -> None:
    """Record a member to connect to until the ledger lists it. Raises StorageError."""
    path, text = folder / CONTACTS_DIR / f"{member.name}.toml", dump_toml(member)
    path.parent.mkdir(parents=True, exist_ok=True)
    replace_file(path, lambda temporary: temporary.write_text(text, encoding="utf-8"))


def load_contacts(folder: Path) -> tuple[Member, ...]:
    """Return the saved contacts. Unreadable and malformed files are skipped."""
    found = (_read_entry(path) for path in sorted((folder / CONTACTS_DIR).glob("*.toml")))
    return tuple(member for entry in found for member in entry)


# --- keys -----------------------------------------------------------------------------------------


def _rotated_files(folder: Path) -> list[Path]:
    return sorted(folder.glob(ROTATED), key=lambda path: (len(path.name), path.name))


def rotated_keys(folder: Path) -> list[SigningKey]:
    """Return the rotated voting keys that have not been erased, oldest first."""
    kept = [path for path in _rotated_files(folder) if not is_erased(path)]
    return [load_key(path) for path in kept[:MAX_ROTATED]]


def oldest_voting_key(folder: Path) -> SigningKey:
    """Return the oldest voting key that has not been erased.

    Raises:
        ConfigError: The key file is missing or invalid.
    """
    first = folder / VOTING_KEY
    later = rotated_keys(folder) if is_erased(first) else []
    return later[0] if later else load_key(first)


def load_keyring(voting: SigningKey, folder: Path) -> SigningKey | KeyRing:
    """Return ``voting`` together with the rotated keys, leaving it out if it has been erased."""
    later = rotated_keys(folder)
    kept = [] if later and is_erased(folder / VOTING_KEY) else [voting]
    return KeyRing(*kept, *later) if later else voting


def create_rotated_key(folder: Path) -> SigningKey:
    """Generate and save the next voting key.

    Raises:
        ConfigError: The member already has ``MAX_ROTATED`` rotated keys.
    """
    count = len(_rotated_files(folder))
    if count >= MAX_ROTATED:
        raise ConfigError(
            f"a member can rotate its voting key at most {MAX_ROTATED} times",
            where=str(folder),
            code="too-many-voting-keys",
        )
    key = SigningKey.generate()
    save_key(folder / f"voting-{count + 2}.key", key)
    sync_directory(folder)
    return key


def is_erased(path: Path) -> bool:
    """Return whether a voting key has been erased.

    One overwritten byte is enough, because a crash can interrupt the overwrite anywhere.
    """
    with suppress(OSError), path.open("rb") as file:
        return ERASED[:1] in file.read(MAX_KEY_BYTES)
    return False


def erase_key(folder: Path, public: bytes) -> bool:
    """Erase the voting key with this public key, and return whether a file held it.

    The file is overwritten in place and synced, then replaced by a marker, so that an erased key is
    not mistaken for a lost one. After a crash the key is either intact or ``is_erased``. The disk
    itself may retain old blocks; see ``docs/protocol/threat-model.md``.

    Raises:
        StorageError: The file could not be written.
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
            sync_file(file.fileno())
    except OSError as error:
        raise storage_error(error, path, "erasing an old voting key") from error
    replace_file(path, fill)


# --- membership proposals -------------------------------------------------------------------------


def _proposal_path(folder: Path, change: Change) -> Path:
    digest = hashlib.sha256(encode(change)).hexdigest()[:16]
    return folder / PROPOSALS_DIR / f"{change.name}-{digest}"


def save_proposal(folder: Path, change: Change) -> Path:
    """Record that the operator votes for ``change``, and return the path of the file."""
    path = _proposal_path(folder, change)
    path.parent.mkdir(parents=True, exist_ok=True)
    swap_in(path, lambda draft: draft.write_bytes(encode(change)), is_durable=False, suffix=".part")
    return path


def remove_proposal(folder: Path, change: Change) -> bool:
    """Withdraw a proposal, and return whether it existed."""
    path = _proposal_path(folder, change)
    existed = path.exists()
    path.unlink(missing_ok=True)
    return existed


def load_proposals(folder: Path) -> tuple[Change, ...]:
    """Return all saved proposals. Unreadable and malformed files are skipped."""
    return tuple(_read_proposals(folder))


def _read_proposals(folder: Path) -> Iterator[Change]:
    for path in sorted((folder / PROPOSALS_DIR).glob("*-*")):
        with suppress(OSError, DecodeError), path.open("rb") as file:
            yield cast(Change, decode(file.read(MAX_ITEM_BYTES + 1), Change))  # type: ignore[arg-type]

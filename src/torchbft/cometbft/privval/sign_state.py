"""The last message that a voting key signed, made durable before the signature is released.

::

    file = slot (4096) | slot (4096) | copy (4096) | copy (4096)
    slot = length u32 | sha256 of the body (32) | body

Writes alternate between the two slots, so a crash during a write leaves the previous record intact.
Each record also goes to its slot's copy, so later corruption cannot roll the state back. The file
size is constant, which makes one ``fdatasync`` sufficient.

The file is created once per key. Without it there is no record of what the key signed, so a lost
file is never recreated and the key must be rotated.
"""

from __future__ import annotations

import fcntl
import os
from pathlib import Path
from typing import Annotated

import msgspec

from torchbft.cometbft.home import write_private
from torchbft.primitives.digests import DIGEST_BYTES, sha256
from torchbft.primitives.errors import DecodeError, StorageError
from torchbft.primitives.filesync import sync_data, write_all
from torchbft.primitives.wire import Bytes32, Count, Wire, decode, encode
from torchbft.storage.fsync import storage_error

SLOT_BYTES = 4096
"""One disk sector, so a torn write damages only one slot."""
SLOTS, COPIES = 2, 2
"""An older file without copies is still readable, and gains them with the next two signatures."""
FILE_BYTES = SLOTS * COPIES * SLOT_BYTES
HEADER_BYTES = 4 + DIGEST_BYTES
MAX_SIGNED_BYTES = 512
"""Limit on the signed message. A proposal with all fields set is 220 bytes."""
_LOST_HINT = "this key could double-sign, also with a restored backup; ask the members to rotate it"


def state_path(home: Path, public: bytes) -> Path:
    """Return the path of a key's signing state file."""
    return home / f"signed-{public.hex()[:16]}.state"


class LastSigned(Wire, frozen=True):
    """The last signed message. ``step``: 0 none, 1 proposal, 2 prevote, 3 precommit."""

    public: Bytes32
    chain_id: Annotated[str, msgspec.Meta(max_length=50)]
    sequence: Count
    height: Count
    round: Count
    step: Annotated[int, msgspec.Meta(ge=0, le=3)]
    signed: Annotated[bytes, msgspec.Meta(max_length=MAX_SIGNED_BYTES)]
    signature: Annotated[bytes, msgspec.Meta(max_length=64)]

    @property
    def slot(self) -> tuple[int, int, int]:
        """Height, round and step. A key signs at most one message per slot."""
        return self.height, self.round, self.step


class SignState:
    """One key's signing state file, open and exclusively locked.

    Raises:
        StorageError: The file is missing, damaged, locked by another process, or belongs to another
            key or chain.
    """

    def __init__(self, path: Path, public: bytes, chain_id: str) -> None:
        self.path = path
        self._broken: StorageError | None = None
        try:
            self._descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        except FileNotFoundError:
            raise _unsafe(
                path, "the signing state file is missing", code="sign-state-lost"
            ) from None
        except OSError as error:
            raise storage_error(error, path, "opening the signing state") from error
        try:
            self._lock()
            self.last = self._read_newest()
            if (self.last.public, self.last.chain_id) != (public, chain_id):
                raise StorageError(
                    "the signing state belongs to another key or run",
                    where=str(path),
                    code="sign-state-mismatch",
                    hint="restore this key's own file",
                )
        except BaseException:
            self.close()
            raise

    @staticmethod
    def create(path: Path, public: bytes, chain_id: str, height: int = 0) -> None:
        """Create the file for a key that has never signed. The key will sign only above ``height``.

        Raises:
            StorageError: The file already exists.
        """
        if path.exists():
            raise _unsafe(path, "the signing state file already exists", code="sign-state-exists")
        first = LastSigned(public, chain_id, 0, height, 0, 3 if height else 0, b"", b"")
        write_private(path, COPIES * _encode_slot(first).ljust(SLOTS * SLOT_BYTES, b"\0"))

    def _lock(self) -> None:
        try:
            fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError, PermissionError:  # the second on SMB
            raise StorageError(
                "another process is signing with this key",
                where=str(self.path),
                code="sign-state-locked",
                hint="stop that process first; two signers could double-sign",
            ) from None

    def _read_newest(self) -> LastSigned:
        try:
            data = os.pread(self._descriptor, FILE_BYTES, 0)
        except OSError as error:
            raise storage_error(error, self.path, "reading the signing state") from error
        slots = [
            _decode_slot(data[offset : offset + SLOT_BYTES])
            for offset in range(0, len(data), SLOT_BYTES)
        ]
        intact = [last for last in slots if last is not None]
        if not intact:
            raise _unsafe(self.path, "the signing state file is damaged", code="sign-state-damaged")
        return max(intact, key=lambda last: last.sequence)

    def save(self, slot: tuple[int, int, int], signed: bytes, signature: bytes) -> None:
        """Durably record a signature.

        Raises:
            StorageError: The write failed. All later calls fail too, because the file's content is
                unknown until it is reopened.
        """
        if self._broken is not None:
            raise self._broken
        old = self.last
        last = LastSigned(old.public, old.chain_id, old.sequence + 1, *slot, signed, signature)
        try:
            for copy in range(COPIES):
                offset = (copy * SLOTS + last.sequence % SLOTS) * SLOT_BYTES
                write_all(self._descriptor, _encode_slot(last), offset)
            sync_data(self._descriptor)
        except OSError as error:
            self._broken = storage_error(error, self.path, "saving the signing state")
            raise self._broken from error
        self.last = last

    def raise_floor(self, height: int) -> None:
        """Forbid signing up to ``height`` if the key has never signed here.

        Such a key may have signed elsewhere. A key that has signed here is unaffected, because this
        file has its history.
        """
        if not self.last.signature and height > self.last.height:
            self.save((height, 0, 3), b"", b"")

    def close(self) -> None:
        """Close the file and release the lock. Idempotent."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1


def _encode_slot(last: LastSigned) -> bytes:
    body = encode(last)
    framed = len(body).to_bytes(4, "big") + sha256("signer/state", body) + body
    return framed.ljust(SLOT_BYTES, b"\0")


def _decode_slot(slot: bytes) -> LastSigned | None:
    length = int.from_bytes(slot[:4], "big")
    body = slot[HEADER_BYTES : HEADER_BYTES + length]
    if len(body) < length or slot[4:HEADER_BYTES] != sha256("signer/state", body):
        return None
    try:
        return decode(body, LastSigned)
    except DecodeError:
        return None


def _unsafe(path: Path, what: str, *, code: str) -> StorageError:
    return StorageError(what, where=str(path), code=code, hint=_LOST_HINT)

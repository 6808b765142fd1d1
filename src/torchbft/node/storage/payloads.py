"""Payloads on disk, named by their root: what the ledger's digests point at.

    folder/ROUND/ROOT       a whole, checked, durable payload of that round
    folder/passing/ROOT     one of use for a while only: a copy of the agreed state
    folder/incoming/ROOT-N  one that is still arriving

What is passing or incoming is removed when the store is opened.

A payload becomes visible under its root only by a rename after its bytes are durable, so ``has``
means: held, whole, and still there after a crash. That is what an attestation claims.

``release`` lets go of old rounds: they are neither found nor served any more, and cost no memory.
The *files* of contributions stay as long as the run folder, for a verifier aggregates every round
again from them, perhaps years later, and needs one peer that kept them; when audit windows exist
they may end with those. Copies of the state prove nothing, since checkpoints are kept, and go. So
does what a member pushed and the ledger never named, or liars would fill the disk; only what a
process finds when it begins stays.
"""

from __future__ import annotations

import itertools
import os
import shutil
import threading
from collections import OrderedDict
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO

from torchbft.node.storage.durable import storage_error, sync_folder, write_all
from torchbft.primitives.digests import (
    DIGEST_BYTES,
    Buffer,
    chunk_digests,
    payload_root,
    root_of_chunks,
)
from torchbft.primitives.errors import StorageError
from torchbft.primitives.ids import Round

INCOMING, PASSING = "incoming", "passing"
DIGEST_LISTS = 64
"""Chunk digest lists kept in memory: one round of a large run. 32 bytes per 64 KiB of payload."""

READ_BYTES = 1024 * 1024
"""Block in which a payload is read to be hashed or sent: whole chunks, and fits a core's cache."""

WRITE_BYTES = 1024 * READ_BYTES
"""Largest single write: macOS rejects writes of 2 GiB and more."""


class IncomingPayload:
    """The file of a payload that is arriving: each byte written once, then finished or dropped.

    Not visible in the store before ``finish``, which refuses if a write failed or is missing.
    Raises StorageError on disk faults.
    """

    def __init__(self, store: PayloadStore, root: bytes, length: int) -> None:
        self._store, self.root, self._length = store, root, length
        self._written = 0
        self._fault: OSError | None = None
        self.path = store.folder / INCOMING / f"{root.hex()}-{next(store._serial)}"
        try:
            self._descriptor = os.open(self.path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            os.ftruncate(self._descriptor, length)
        except OSError as error:
            raise storage_error(error, self.path, "receiving a payload") from error

    def write(self, offset: int, data: bytes | memoryview) -> None:
        """Write checked bytes at their offset; not yet durable."""
        try:
            write_all(self._descriptor, data, offset)
        except OSError as error:
            raise storage_error(error, self.path, "receiving a payload") from error
        self._written += memoryview(data).nbytes

    def flush(self) -> None:
        """Make durable what was written so far, so that little is left for the end. Raises nothing:
        a system tells a fault of its disk only once, and ``finish`` has to know it."""
        try:
            os.fdatasync(self._descriptor)
        except OSError as error:
            self._fault = error

    def finish(self, round: Round, chunks: list[bytes], *, passing: bool = False) -> None:
        """Make the payload durable and visible; its chunk digests, checked, are remembered."""
        if self._written != self._length:
            raise StorageError(
                f"{self._written} of {self._length} bytes were written", where=str(self.path)
            )
        self.flush()
        try:
            if self._fault is not None:
                raise self._fault
            self._close()
            with self._store._names:
                self._store._adopt(self.path, self.root, self._length, round, passing)
        except OSError as error:
            raise storage_error(error, self.path, "storing a payload") from error
        self._store._remember(self.root, chunks)

    def drop(self) -> None:
        """Give up: remove what has arrived."""
        self._close()
        self.path.unlink(missing_ok=True)

    def _close(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1


@dataclass(slots=True)
class _Held:
    path: Path
    length: int
    round: Round
    """The last one that it is kept for. Its file stays where it was put, for it may be open; after
    a restart it is kept for the round of its folder."""


class PayloadStore:
    """A folder of payloads. Calls block on the disk, and may come from several threads.

    All methods raise StorageError on disk faults; those that take
    a root raise it too when no such payload is held.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._held: dict[bytes, _Held] = {}
        self._chunks: OrderedDict[bytes, list[bytes]] = OrderedDict()
        self._named: dict[bytes, Round] = {}
        """Payloads that are of use to a verifier, held or on their way, with their last round."""
        self._serial = itertools.count()
        self._names = threading.Lock()
        """Held while files change their names, so that none is moved and removed at once."""
        self._lock = threading.Lock()
        """Held while what is known of them changes: never while the disk works."""
        try:
            for name in (INCOMING, PASSING):
                shutil.rmtree(folder / name, ignore_errors=True)
                (folder / name).mkdir(parents=True)
            self._index()
        except OSError as error:
            raise storage_error(error, folder, "opening the payload store") from error

    def _index(self) -> None:
        for path in self.folder.glob("*/*"):
            if path.parent.name.isdigit() and len(path.name) == 2 * DIGEST_BYTES:
                held = _Held(path, path.stat().st_size, Round(int(path.parent.name)))
                self._held[bytes.fromhex(path.name)] = held
                self._named[bytes.fromhex(path.name)] = held.round

    def _adopt(self, path: Path, root: bytes, length: int, round: Round, passing: bool) -> None:
        folder = self.folder / (PASSING if passing else str(round))
        if not folder.exists():
            folder.mkdir(exist_ok=True)
            sync_folder(self.folder)
        os.replace(path, folder / root.hex())
        sync_folder(folder)
        with self._lock:
            self._held[root] = _Held(folder / root.hex(), length, round)

    def _remember(self, root: bytes, chunks: list[bytes]) -> None:
        with self._lock:
            self._chunks[root] = chunks
            if len(self._chunks) > DIGEST_LISTS:
                self._chunks.popitem(last=False)

    def put(self, payload: Buffer, round: Round, *, passing: bool = False) -> bytes:
        """Store a payload durably and return its root. Storing it again writes nothing.

        Args:
            payload: Any contiguous buffer, such as a view of a memory map. It is not copied in
                memory, and must not change during the call.
            round: The round that the payload belongs to.
            passing: Delete the file when its round is released, as for a copy of the state.
        """
        view = memoryview(payload).cast("B")
        chunks = chunk_digests(view)
        root = root_of_chunks(view.nbytes, chunks)
        if self.keep(root, round):
            return root
        incoming = IncomingPayload(self, root, view.nbytes)
        try:
            for offset in range(0, view.nbytes, WRITE_BYTES):
                incoming.write(offset, view[offset : offset + WRITE_BYTES])
            incoming.finish(round, chunks, passing=passing)
        except StorageError:
            incoming.drop()
            raise
        return root

    def put_file(self, source: Path | BinaryIO, round: Round, *, passing: bool = False) -> bytes:
        """Store a copy of a file as a payload, block by block, and return its root.

        Args:
            source: A path, or an open file. An open file is read from its first byte; it stays
                open and keeps its position, so other threads may share it.
            round: The round that the payload belongs to.
            passing: As for ``put``.
        """
        try:
            if isinstance(source, Path):
                with source.open("rb") as file:
                    return self._copy_in(file.fileno(), round, passing)
            return self._copy_in(source.fileno(), round, passing)
        except OSError as error:
            path = source if isinstance(source, Path) else Path(str(source.name))
            raise storage_error(error, path, "reading a file to store it") from error

    def _copy_in(self, descriptor: int, round: Round, passing: bool) -> bytes:
        """Hash the very bytes that are written, so the root is right even if the source changes."""
        length, chunks = os.fstat(descriptor).st_size, list[bytes]()
        incoming = IncomingPayload(self, b"", length)
        try:
            for offset in range(0, length, READ_BYTES):
                block = os.pread(descriptor, min(READ_BYTES, length - offset), offset)
                chunks += chunk_digests(block)
                incoming.write(offset, block)
            incoming.root = root_of_chunks(length, chunks)
            if not self.keep(incoming.root, round):
                incoming.finish(round, chunks, passing=passing)
        finally:
            incoming.drop()  # nothing is left to drop after ``finish``
        return incoming.root

    def keep(self, root: bytes, round: Round, *, pushed: bool = False) -> bool:
        """Keep a held payload for a later round as well; False when it is not held. Never touches
        the disk.

        pushed: on a member's word alone. Else its file stays, held now or later.
        """
        with self._lock:
            if not pushed:
                self._named[root] = max(round, self._named.get(root, round))
            held = self._held.get(root)
            if held is not None:
                held.round = max(round, held.round)
            return held is not None

    def settle(self, root: bytes) -> None:
        """Let the file of a held payload stay, though it came as one that is of use for a while:
        whoever offers a model's copy chooses what it sends."""
        with self._names:
            held = self._held.get(root)
            if held is None or not self.passing(root):
                return
            try:
                self._adopt(held.path, root, held.length, held.round, False)
            except OSError as error:
                raise storage_error(error, held.path, "keeping a payload") from error

    def passing(self, root: bytes) -> bool:
        """Whether a held payload's file goes with its round. Never touches the disk."""
        held = self._held.get(root)
        return held is not None and held.path.parent.name == PASSING

    def receive(self, root: bytes, length: int) -> IncomingPayload:
        """Begin a payload that arrives in pieces."""
        return IncomingPayload(self, root, length)

    def known_chunks(self, root: bytes) -> list[bytes] | None:
        """The chunk digests, where they are in memory. Never touches the disk."""
        return self._chunks.get(root)

    def has(self, root: bytes) -> bool:
        """Whether the payload is held whole and durable. Never touches the disk."""
        return root in self._held

    def roots(self) -> dict[bytes, Round]:
        """Every payload held, with the last round it is kept for."""
        return {root: held.round for root, held in list(self._held.items())}

    def _found(self, root: bytes) -> _Held:
        held = self._held.get(root)
        if held is None:
            raise StorageError(f"payload {root.hex()[:16]}… is not held", where=str(self.folder))
        return held

    def path(self, root: bytes) -> Path:
        """The file that holds exactly the payload's bytes."""
        return self._found(root).path

    def length(self, root: bytes) -> int:
        """Bytes of a held payload."""
        return self._found(root).length

    def get(self, root: bytes) -> bytes:
        """The payload, checked against its root; a damaged file raises and is never returned."""
        path = self.path(root)
        try:
            payload = path.read_bytes()
        except OSError as error:
            raise storage_error(error, path, "reading a payload") from error
        if payload_root(payload) != root:
            raise _damaged(path)
        return payload

    def chunks(self, root: bytes) -> list[bytes]:
        """Digests of the payload's 64 KiB chunks; from memory, or from one pass over the file."""
        known = self._chunks.get(root)
        if known is not None:
            return known
        path = self.path(root)
        try:
            length, chunks = digests_of(path)
        except OSError as error:
            raise storage_error(error, path, "reading a payload") from error
        if root_of_chunks(length, chunks) != root:
            raise _damaged(path)
        self._remember(root, chunks)
        return chunks

    def release(self, before: Round) -> None:
        """Let go of payloads whose last round is earlier; the module says which files stay."""
        with self._names:
            with self._lock:
                old = {root: held for root, held in self._held.items() if held.round < before}
                for root in old:
                    del self._held[root]
                    self._chunks.pop(root, None)
                gone = [
                    held.path
                    for root, held in old.items()
                    if held.path.parent.name == PASSING or root not in self._named
                ]
                self._named = {
                    root: last
                    for root, last in self._named.items()
                    if last >= before or root in self._held
                }
            for path in gone:
                _remove(path)


def digests_of(path: Path) -> tuple[int, list[bytes]]:
    """Length and chunk digests of a payload's file, which is never in memory whole."""
    length, chunks = 0, list[bytes]()
    with path.open("rb") as file:
        while block := file.read(READ_BYTES):
            length += len(block)
            chunks += chunk_digests(block)
    return length, chunks


def _remove(path: Path) -> None:
    try:
        path.unlink(missing_ok=True)
    except OSError as error:
        raise storage_error(error, path, "removing an old payload") from error


def _damaged(path: Path) -> StorageError:
    return StorageError(
        "the payload's bytes do not match its root",
        where=str(path),
        hint="delete this file: the peer fetches the payload again from the others",
    )

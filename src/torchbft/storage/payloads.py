"""Payloads on disk, named by their root: what the ledger's digests point at.

    folder/ROUND/ROOT       a whole, checked, durable payload of that round
    folder/passing/ROOT     one of use for a while only: a copy of the agreed state
    folder/incoming/ROOT-N  one that is still arriving

What is passing or incoming is removed when the store is opened.

A payload becomes visible under its root only by a rename after its bytes are durable, so ``has``
means: held, whole, and still there after a crash. That is what an attestation claims.

``release`` evicts old rounds from memory: they are no longer found or served. The files of
contributions stay, because the verifier aggregates every round again from them. State copies are
deleted, and so is what a member pushed and the ledger never named, or a Byzantine member could fill
the disk. Files that the store finds when it opens count as contributions.

With a budget, ``prune`` also deletes contributions, oldest round first. It keeps no record: each
step is one unlink, so after a crash the directory itself shows where to continue.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import re
import shutil
import threading
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO

from torchbft.primitives.digests import (
    DIGEST_BYTES,
    Buffer,
    chunk_digests,
    payload_root,
    root_of_chunks,
)
from torchbft.primitives.errors import StorageError
from torchbft.primitives.ids import Round
from torchbft.storage.fsync import replace_file, storage_error, sync_directory, write_all

INCOMING, TRANSIENT = "incoming", "passing"
_STORED = re.compile(rf"(0|[1-9][0-9]*)/[0-9a-f]{{{2 * DIGEST_BYTES}}}")

ROUNDS_NEEDED = 2
"""The current and the previous round are never pruned. The ledger asks for no older payloads, and
every older round is signed or void: a round's commit window waits for the previous root."""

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
                self._store._remember(self.root, chunks)
                self._store._fit_budget()
        except OSError as error:
            raise storage_error(error, self.path, "storing a payload") from error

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

    Args:
        folder: The directory, created if it is missing.
        budget: Bytes of contributions above which old rounds are pruned. None keeps all.
    """

    def __init__(self, folder: Path, budget: int | None = None) -> None:
        self.folder, self.budget = folder, budget
        self._round_bytes: Counter[int] = Counter()
        """Bytes in each round's directory, evicted payloads included. Guarded by ``_names``."""
        self._needed_from = 0
        """First round that must not be pruned."""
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
            for name in (INCOMING, TRANSIENT):
                shutil.rmtree(folder / name, ignore_errors=True)
                (folder / name).mkdir(parents=True)
            self._index()
        except OSError as error:
            raise storage_error(error, folder, "opening the payload store") from error

    def _index(self) -> None:
        for round, root, length in sorted(stored_files(self.folder)):
            self._held[root] = _Held(self.folder / str(round) / root.hex(), length, round)
            self._named[root] = round
            self._round_bytes[round] += length

    def _adopt(self, path: Path, root: bytes, length: int, round: Round, passing: bool) -> None:
        folder = self.folder / (TRANSIENT if passing else str(round))
        if not folder.exists():
            folder.mkdir(exist_ok=True)
            sync_directory(self.folder)
        target = folder / root.hex()
        is_new = not passing and not target.exists()
        os.replace(path, target)
        if is_new:
            self._round_bytes[round] += length
        sync_directory(folder)
        with self._lock:
            known = self._held.get(root)
            self._held[root] = _Held(target, length, max(round, known.round) if known else round)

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

    def make_permanent(self, root: bytes) -> None:
        """Let the file of a held payload stay, though it came as one that is of use for a while:
        whoever offers a model's copy chooses what it sends."""
        with self._names:
            held = self._held.get(root)
            if held is None or not self.is_transient(root):
                return
            try:
                self._adopt(held.path, root, held.length, held.round, False)
            except OSError as error:
                raise storage_error(error, held.path, "keeping a payload") from error

    def is_transient(self, root: bytes) -> bool:
        """Whether a held payload's file goes with its round. Never touches the disk."""
        held = self._held.get(root)
        return held is not None and held.path.parent.name == TRANSIENT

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
        return self.check(root) if known is None else known

    def check(self, root: bytes) -> list[bytes]:
        """Hash the payload's file again and return its chunk digests; a damaged file raises."""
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
        """Evict payloads whose last round is earlier. See the module for which files stay."""
        with self._names:
            self._evict(lambda root, held: held.round < before)
            with self._lock:
                self._named = {
                    root: last
                    for root, last in self._named.items()
                    if last >= before or root in self._held
                }

    def _is_contribution(self, root: bytes, held: _Held) -> bool:
        return root in self._named and held.path.parent.name != TRANSIENT

    def _evict(self, chosen: Callable[[bytes, _Held], bool]) -> None:
        """Forget the chosen payloads, and delete those that are not contributions."""
        with self._lock:
            old = {root: held for root, held in self._held.items() if chosen(root, held)}
            for root in old:
                self._forget(root)
            gone = [held for root, held in old.items() if not self._is_contribution(root, held)]
        for held in gone:
            _remove(held.path)
            if held.path.parent.name != TRANSIENT:
                self._round_bytes[int(held.path.parent.name)] -= held.length

    def _forget(self, root: bytes) -> None:
        del self._held[root]
        self._chunks.pop(root, None)

    def prune(self, current: Round) -> None:
        """Delete the oldest rounds until the contributions fit the budget, if there is one.

        The last ``ROUNDS_NEEDED`` rounds and later ones stay, whatever their size. Older state
        copies and unrevealed pushes are deleted at once. From now on, each new payload also
        triggers pruning, so the budget holds during a round.

        Args:
            current: The round that the ledger opened last.
        """
        if self.budget is None:
            return
        with self._names:
            before = self._needed_from = max(self._needed_from, current - ROUNDS_NEEDED + 1)
            self._evict(lambda r, held: held.round < before and not self._is_contribution(r, held))
            self._fit_budget()
            for root, held in list(self._held.items()):
                if self._is_contribution(root, held) and held.round > int(held.path.parent.name):
                    self._link_to_last_round(root, held)

    def _fit_budget(self) -> None:
        if not self._over_budget():
            return
        for round in sorted(old for old in self._round_bytes if old < self._needed_from):
            self._delete_round(round)
            if not self._over_budget():
                return

    def _over_budget(self) -> bool:
        """Unrevealed pushes do not count: a Byzantine member could displace history with them."""
        if self.budget is None:
            return False
        with self._lock:
            unnamed = sum(
                held.length
                for root, held in self._held.items()
                if root not in self._named and held.path.parent.name != TRANSIENT
            )
        return self._round_bytes.total() - unnamed > self.budget

    def _delete_round(self, round: int) -> None:
        """Delete a round's files, except the only copy of a payload that a later round uses too."""
        directory, left = self.folder / str(round), 0
        for _, root, length in list(stored_files(self.folder, str(round))):
            path = directory / root.hex()
            with self._lock:
                held = self._held.get(root)
                if held is not None and held.path == path:
                    if held.round > round:
                        left += length
                        continue
                    self._forget(root)
            _remove(path)
        if left:
            self._round_bytes[round] = left
            return
        del self._round_bytes[round]
        with contextlib.suppress(OSError):  # files that are not ours keep the directory
            directory.rmdir()

    def _link_to_last_round(self, root: bytes, held: _Held) -> None:
        """Give a repeated payload a second name, under which it outlives its first round.

        A rename would break readers that hold the old path.
        """
        link = self.folder / INCOMING / f"{root.hex()}-{next(self._serial)}"
        try:
            try:
                os.link(held.path, link)
            except OSError:  # a file system without hard links
                replace_file(link, lambda copy: _copy(held.path, copy))
            self._adopt(link, root, held.length, held.round, False)
        except OSError as error:
            raise storage_error(error, held.path, "keeping a payload") from error


def stored_files(folder: Path, rounds: str = "*") -> Iterator[tuple[Round, bytes, int]]:
    """Yield round, root and length of a store's files, in the rounds that match a glob pattern."""
    for path in folder.glob(f"{rounds}/*"):
        if _STORED.fullmatch(f"{path.parent.name}/{path.name}") and path.is_file():
            with contextlib.suppress(FileNotFoundError):  # a running node pruned it
                length = path.stat().st_size
                yield Round(int(path.parent.name)), bytes.fromhex(path.name), length


def _copy(source: Path, target: Path) -> None:
    shutil.copyfile(source, target)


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

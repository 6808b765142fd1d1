"""Content-addressed store of payloads, which the ledger refers to by their Merkle root.

    ROUND/ROOT       a complete, verified, durable payload of that round
    passing/ROOT     a transient payload: a copy of the agreed state for state sync
    incoming/ROOT-N  a download in progress

Opening the store deletes transient and incoming files, and treats all others as contributions.

A payload is renamed to its root only after its bytes are durable. ``has`` therefore means that the
payload is complete and survives a crash, which is what an attestation claims.

``release`` evicts old rounds from the index, so they are no longer found or served. The files of
contributions stay on disk, because the verifier replays every round from them. State copies are
deleted. So are payloads that a member pushed but never revealed on the ledger, or a Byzantine
member could fill the disk.

With a budget, ``prune`` also deletes contributions, oldest round first. It keeps no journal: each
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

from torchbft.primitives.digests import (
    DIGEST_BYTES,
    Buffer,
    chunk_digests,
    root_of_chunks,
)
from torchbft.primitives.errors import StorageError
from torchbft.primitives.filemap import evicted_blocks
from torchbft.primitives.filesync import sync_data, write_all
from torchbft.primitives.ids import Round
from torchbft.storage.fsync import replace_file, storage_error, sync_directory

INCOMING, TRANSIENT = "incoming", "passing"
_STORED = re.compile(rf"(0|[1-9][0-9]*)/[0-9a-f]{{{2 * DIGEST_BYTES}}}")

ROUNDS_NEEDED = 2
"""The current and the previous round are never pruned. The ledger asks for no older payloads, and
every older round is signed or void: a round's commit window waits for the previous root."""

DIGEST_LISTS = 512
"""Chunk digest lists kept in memory: two large rounds. 32 bytes per 64 KiB of payload."""

READ_BYTES = 1024 * 1024
"""Block size for hashing and sending a payload: a multiple of the chunk size that fits a CPU cache.
"""

WRITE_BYTES = 4 * READ_BYTES
"""Largest single write, and so the most of a mapped payload that ``put`` keeps resident."""


class IncomingPayload:
    """The temporary file of a download. Write each byte once, then call ``finish`` or ``drop``.

    The payload is not visible in the store before ``finish``. Disk failures raise ``StorageError``.
    """

    def __init__(self, store: PayloadStore, root: bytes, length: int) -> None:
        self._store, self.root, self._length = store, root, length
        self._written = 0
        self._sync_error: OSError | None = None
        self.path = store.folder / INCOMING / f"{root.hex()}-{next(store._serial)}"
        try:
            self._descriptor = os.open(self.path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            os.ftruncate(self._descriptor, length)
        except OSError as error:
            raise storage_error(error, self.path, "receiving a payload") from error

    def write(self, offset: int, data: bytes | memoryview) -> None:
        """Write verified bytes at their offset, without syncing."""
        try:
            write_all(self._descriptor, data, offset)
        except OSError as error:
            raise storage_error(error, self.path, "receiving a payload") from error
        self._written += memoryview(data).nbytes

    def flush(self) -> None:
        """Sync what has been written so far, so that ``finish`` has little left to sync.

        A failure is saved for ``finish`` to raise, because the kernel reports it only once.
        """
        try:
            sync_data(self._descriptor)
        except OSError as error:
            self._sync_error = error

    def finish(self, round: Round, chunks: list[bytes], *, transient: bool = False) -> None:
        """Make the payload durable and add it to the store.

        Args:
            round: The round that the payload belongs to.
            chunks: Its verified chunk digests, which the store caches.
            transient: The payload is transient; see ``PayloadStore.put``.

        Raises:
            StorageError: Bytes are missing, or a write or sync failed.
        """
        if self._written != self._length:
            raise StorageError(
                f"only {self._written} of the payload's {self._length} bytes were written",
                where=str(self.path),
                code="payload-incomplete",
            )
        self.flush()
        try:
            if self._sync_error is not None:
                raise self._sync_error
            self._close()
            with self._store._file_lock:
                self._store._install(self.path, self.root, self._length, round, transient)
                self._store._cache_chunks(self.root, chunks)
                self._store._fit_budget()
        except OSError as error:
            raise storage_error(error, self.path, "storing a payload") from error

    def drop(self) -> None:
        """Abort the download and delete its file."""
        self._close()
        self.path.unlink(missing_ok=True)

    def _close(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1


@dataclass(slots=True)
class _StoredPayload:
    path: Path
    length: int
    round: Round
    """The last round that needs the payload. The file stays in its first round's directory, because
    it may be open; after a restart, that directory's round applies.
    """


class PayloadStore:
    """A directory of payloads. Thread-safe; methods block on the disk unless they say otherwise.

    Disk failures raise ``StorageError``, and so does asking for the file of a payload that is not
    stored.

    Args:
        folder: The directory, created if it is missing.
        budget: Bytes of contributions above which old rounds are pruned. None keeps all.
        kept: Further past rounds that are never pruned.
    """

    def __init__(self, folder: Path, budget: int | None = None, kept: int = 0) -> None:
        self.folder, self.budget, self._kept = folder, budget, kept
        self._round_bytes: Counter[int] = Counter()
        """Bytes in each round's directory, evicted payloads included. Guarded by ``_file_lock``."""
        self._needed_from = 0
        """First round that must not be pruned."""
        self._payloads: dict[bytes, _StoredPayload] = {}
        self._chunks: OrderedDict[bytes, list[bytes]] = OrderedDict()
        self._revealed: dict[bytes, Round] = {}
        """Last round of each payload, stored or expected, that the verifier will need."""
        self._serial = itertools.count()
        self._file_lock = threading.Lock()
        """Serializes renames and deletions."""
        self._index_lock = threading.Lock()
        """Guards the in-memory index. Never held during disk I/O."""
        try:
            for name in (INCOMING, TRANSIENT):
                shutil.rmtree(folder / name, ignore_errors=True)
                (folder / name).mkdir(parents=True)
            self._build_index()
        except OSError as error:
            raise storage_error(error, folder, "opening the payload store") from error

    def _build_index(self) -> None:
        for round, root, length in sorted(stored_files(self.folder)):
            self._payloads[root] = _StoredPayload(
                self.folder / str(round) / root.hex(), length, round
            )
            self._revealed[root] = round
            self._round_bytes[round] += length

    def _install(self, path: Path, root: bytes, length: int, round: Round, transient: bool) -> None:
        folder = self.folder / (TRANSIENT if transient else str(round))
        if not folder.exists():
            folder.mkdir(exist_ok=True)
            sync_directory(self.folder)
        target = folder / root.hex()
        is_new = not transient and not target.exists()
        os.replace(path, target)
        if is_new:
            self._round_bytes[round] += length
        sync_directory(folder)
        with self._index_lock:
            known = self._payloads.get(root)
            self._payloads[root] = _StoredPayload(
                target, length, max(round, known.round) if known else round
            )

    def _cache_chunks(self, root: bytes, chunks: list[bytes]) -> None:
        with self._index_lock:
            self._chunks[root] = chunks
            if len(self._chunks) > DIGEST_LISTS:
                self._chunks.popitem(last=False)

    def put(self, payload: Buffer, round: Round, *, transient: bool = False) -> bytes:
        """Store a payload durably and return its root. Storing it again writes nothing.

        Args:
            payload: Any contiguous buffer, such as a view of a memory map. It is not copied in
                memory, and must not change during the call.
            round: The round that the payload belongs to.
            transient: Delete the file when its round is released, as for a copy of the state.
        """
        view = memoryview(payload).cast("B")
        blocks = evicted_blocks(view, READ_BYTES)
        chunks = [digest for block in blocks for digest in chunk_digests(block)]
        root = root_of_chunks(view.nbytes, chunks)
        if self.keep(root, round):
            return root
        incoming = IncomingPayload(self, root, view.nbytes)
        try:
            for index, block in enumerate(evicted_blocks(view, WRITE_BYTES)):
                incoming.write(index * WRITE_BYTES, block)
            incoming.finish(round, chunks, transient=transient)
        except StorageError:
            incoming.drop()
            raise
        return root

    def keep(self, root: bytes, round: Round, *, pushed: bool = False) -> bool:
        """Retain a payload through ``round``, and return whether it is stored. Does no disk I/O.

        Args:
            root: The payload's root.
            round: The last round that needs it.
            pushed: Only a member's push refers to the payload so far. Otherwise it counts as a
                contribution, whose file outlives ``release``, even if it arrives later.
        """
        with self._index_lock:
            if not pushed:
                self._revealed[root] = max(round, self._revealed.get(root, round))
            entry = self._payloads.get(root)
            if entry is not None:
                entry.round = max(round, entry.round)
            return entry is not None

    def make_permanent(self, root: bytes) -> None:
        """Turn a transient payload into a contribution. Does nothing for other payloads.

        A Byzantine member can deliver a contribution's bytes as its answer to a state sync request,
        and the file must not be deleted for that.
        """
        with self._file_lock:
            entry = self._payloads.get(root)
            if entry is None or not self.is_transient(root):
                return
            try:
                self._install(entry.path, root, entry.length, entry.round, False)
            except OSError as error:
                raise storage_error(error, entry.path, "keeping a payload") from error

    def is_transient(self, root: bytes) -> bool:
        """Return whether a payload is stored as transient. Does no disk I/O."""
        entry = self._payloads.get(root)
        return entry is not None and entry.path.parent.name == TRANSIENT

    def receive(self, root: bytes, length: int) -> IncomingPayload:
        """Start storing a payload that arrives in pieces."""
        return IncomingPayload(self, root, length)

    def known_chunks(self, root: bytes) -> list[bytes] | None:
        """Return the chunk digests if they are cached. Does no disk I/O."""
        return self._chunks.get(root)

    def has(self, root: bytes) -> bool:
        """Return whether the payload is stored, complete and durable. Does no disk I/O."""
        return root in self._payloads

    def roots(self) -> dict[bytes, Round]:
        """Return the root of every stored payload, with the last round that needs it."""
        return {root: entry.round for root, entry in list(self._payloads.items())}

    def _lookup(self, root: bytes) -> _StoredPayload:
        entry = self._payloads.get(root)
        if entry is None:
            raise StorageError(
                f"payload {root.hex()[:16]}… is not in the store",
                where=str(self.folder),
                code="payload-missing",
            )
        return entry

    def path(self, root: bytes) -> Path:
        """Return the path of the file that holds exactly the payload's bytes."""
        return self._lookup(root).path

    def length(self, root: bytes) -> int:
        """Return the size of a stored payload in bytes."""
        return self._lookup(root).length

    def chunks(self, root: bytes) -> list[bytes]:
        """Return the digests of the payload's 64 KiB chunks, hashing the file if they are not
        cached.
        """
        known = self._chunks.get(root)
        return self.check(root) if known is None else known

    def check(self, root: bytes) -> list[bytes]:
        """Hash the payload's file again and return its chunk digests. Raises if it is damaged."""
        chunks = check_file(self.path(root), root)
        self._cache_chunks(root, chunks)
        return chunks

    def release(self, before: Round) -> None:
        """Evict payloads that no round from ``before`` onward needs. Contributions keep their
        files.
        """
        with self._file_lock:
            self._evict(lambda root, entry: entry.round < before)
            with self._index_lock:
                self._revealed = {
                    root: last
                    for root, last in self._revealed.items()
                    if last >= before or root in self._payloads
                }

    def _is_contribution(self, root: bytes, entry: _StoredPayload) -> bool:
        return root in self._revealed and entry.path.parent.name != TRANSIENT

    def _evict(self, chosen: Callable[[bytes, _StoredPayload], bool]) -> None:
        """Forget the chosen payloads, and delete those that are not contributions."""
        with self._index_lock:
            old = {root: entry for root, entry in self._payloads.items() if chosen(root, entry)}
            for root in old:
                self._forget(root)
            gone = [entry for root, entry in old.items() if not self._is_contribution(root, entry)]
        for entry in gone:
            _remove(entry.path)
            if entry.path.parent.name != TRANSIENT:
                self._round_bytes[int(entry.path.parent.name)] -= entry.length

    def _forget(self, root: bytes) -> None:
        del self._payloads[root]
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
        with self._file_lock:
            before = current - ROUNDS_NEEDED + 1
            self._needed_from = max(self._needed_from, before - self._kept)
            self._evict(
                lambda r, entry: entry.round < before and not self._is_contribution(r, entry)
            )
            self._fit_budget()
            for root, entry in list(self._payloads.items()):
                if self._is_repeated(root, entry):
                    self._link_to_last_round(root, entry)

    def _is_repeated(self, root: bytes, entry: _StoredPayload) -> bool:
        """Return whether a later round reveals a payload. Serving it for an audit is not that."""
        is_contribution = self._is_contribution(root, entry)
        return is_contribution and self._revealed[root] > int(entry.path.parent.name)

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
        with self._index_lock:
            unrevealed = sum(
                entry.length
                for root, entry in self._payloads.items()
                if root not in self._revealed and entry.path.parent.name != TRANSIENT
            )
        return self._round_bytes.total() - unrevealed > self.budget

    def _delete_round(self, round: int) -> None:
        """Delete a round's files, except the only copy of a payload that is still needed."""
        directory, left = self.folder / str(round), 0
        for _, root, length in list(stored_files(self.folder, str(round))):
            path = directory / root.hex()
            with self._index_lock:
                entry = self._payloads.get(root)
                if entry is not None and entry.path == path:
                    if entry.round >= self._needed_from or self._is_repeated(root, entry):
                        left += length
                        continue
                    self._forget(root)
            _remove(path)
        if left:
            self._round_bytes[round] = left
            return
        del self._round_bytes[round]
        with contextlib.suppress(OSError):  # unrelated files keep the directory alive
            directory.rmdir()

    def _link_to_last_round(self, root: bytes, entry: _StoredPayload) -> None:
        """Hard-link a repeated payload into its last round, so that it outlives its first.

        A rename would break readers that hold the old path.
        """
        link = self.folder / INCOMING / f"{root.hex()}-{next(self._serial)}"
        try:
            try:
                os.link(entry.path, link)
            except OSError:  # a file system without hard links
                replace_file(link, lambda copy: shutil.copyfile(entry.path, copy))
            self._install(link, root, entry.length, self._revealed[root], False)
        except OSError as error:
            raise storage_error(error, entry.path, "keeping a payload") from error


def stored_files(folder: Path, rounds: str = "*") -> Iterator[tuple[Round, bytes, int]]:
    """Yield round, root and length of a store's files, in the rounds that match a glob pattern."""
    for path in folder.glob(f"{rounds}/*"):
        if _STORED.fullmatch(f"{path.parent.name}/{path.name}") and path.is_file():
            with contextlib.suppress(FileNotFoundError):  # a running node pruned it
                length = path.stat().st_size
                yield Round(int(path.parent.name)), bytes.fromhex(path.name), length


def hash_file(path: Path) -> tuple[int, list[bytes]]:
    """Return the length and chunk digests of a file, reading it block by block."""
    length, chunks = 0, list[bytes]()
    with path.open("rb") as file:
        while block := file.read(READ_BYTES):
            length += len(block)
            chunks += chunk_digests(block)
    return length, chunks


def check_file(path: Path, root: bytes) -> list[bytes]:
    """Return a payload's chunk digests. Raises StorageError if its file is missing or damaged."""
    try:
        length, chunks = hash_file(path)
    except OSError as error:
        raise storage_error(error, path, "reading a payload") from error
    if root_of_chunks(length, chunks) != root:
        raise _damaged(path)
    return chunks


def _remove(path: Path) -> None:
    try:
        path.unlink(missing_ok=True)
    except OSError as error:
        raise storage_error(error, path, "removing an old payload") from error


def _damaged(path: Path) -> StorageError:
    return StorageError(
        "the payload's bytes do not match its root",
        where=str(path),
        hint="delete this file; the peer then fetches the payload again",
        code="payload-corrupt",
    )

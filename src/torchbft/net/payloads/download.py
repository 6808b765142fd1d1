"""One incoming payload, whose chunks are verified and written while later ones arrive.

Hashing and disk I/O run off the event loop, so they never delay a vote. The verifier thread checks
and writes the segments of all downloads, in order. The disk thread makes finished payloads durable,
which can be slow. A payload of one segment is handled entirely on the disk thread, because a thread
switch costs as much as hashing 100 kB.

A download consists of attempts, each over one link. Progress survives a failed attempt. The next
attempt starts only when no segment of the previous one awaits verification.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import CancelledError, Executor, Future
from functools import partial
from typing import NamedTuple, Protocol

from torchbft.net.aead import TamperedError
from torchbft.net.messages import Start, Want, chunk_count
from torchbft.net.payloads.buffer_pool import BufferPool
from torchbft.net.payloads.connection import TAMPERED, FrameBody, PayloadLink
from torchbft.net.payloads.source_selection import DecidedSelector, SourceSelector
from torchbft.primitives.digests import CHUNK_BYTES, DIGEST_BYTES, chunk_digests, root_of_chunks
from torchbft.primitives.errors import StorageError
from torchbft.primitives.ids import PeerId, Round
from torchbft.storage.payloads import IncomingPayload, PayloadStore

FLUSH_BYTES = 32 * 1024 * 1024
"""Bytes written between background flushes. The disk keeps up with a fast network, and the fixed
cost of a sync is negligible at this size."""


class PayloadLabel(NamedTuple):
    """The round and author that a payload belongs to."""

    round: Round
    author: PeerId


class DownloadOwner(Protocol):
    """What a download needs from the receiver. The methods are called on the event loop."""

    buffers: BufferPool
    verifier: Executor
    disk: Executor

    def on_corrupt(self, download: Download, link: PayloadLink, reason: str) -> None:
        """Handle data that does not match the payload's root."""

    def on_disk_error(self, download: Download, error: StorageError) -> None:
        """Handle a failed write."""

    def on_complete(self, download: Download) -> None:
        """Handle a download whose bytes are all verified and written."""

    def on_idle(self, download: Download) -> None:
        """Handle an incomplete download that has no segment awaiting verification."""


class Download:
    """A payload that is not stored yet: its progress, its sources and the peers waiting for it.

    Attributes:
        offset: Bytes submitted for verification. They are all written once ``settled`` is set.
        settled: Set while no segment awaits verification.
        has_all_bytes: Every byte has arrived, so nothing more is requested.
        is_durable: The store holds the payload.
        is_transient: The payload is only needed for a while; see ``PayloadStore``.
        link: The link of the current attempt.
        attempt: Resolves to whether the current attempt stored the payload.
        pushers: Links on which the payload was offered, and which await a reply.
        fetch_task: The task that requests the payload, if it is being fetched.
    """

    def __init__(self, root: bytes, length: int, store: PayloadStore, owner: DownloadOwner) -> None:
        self.root, self.length = root, length
        self._store, self._owner = store, owner
        self._loop = asyncio.get_running_loop()
        self.offset = self._pending = 0
        self.settled = asyncio.Event()
        self.settled.set()
        self.has_all_bytes = self.is_durable = self.is_transient = self._started = False
        self.labels: set[PayloadLabel] = set()
        self.chunks: list[bytes] = []
        self.link: PayloadLink | None = None
        self.attempt: asyncio.Future[bool] | None = None
        self.pushers: set[PayloadLink] = set()
        self.sources = SourceSelector()
        self.fetch_task: asyncio.Task[None] | None = None
        # Owned by the verifier thread while any segment is pending:
        self._file: IncomingPayload | None = None
        self._verified = self._flushed = 0
        self._broken = False

    @property
    def round(self) -> Round:
        """The latest round that needs this payload."""
        return max((label.round for label in self.labels), default=Round(0))

    @property
    def is_decided(self) -> bool:
        """Whether the other members go on without waiting for this download."""
        return isinstance(self.sources, DecidedSelector)

    # Attempts

    @property
    def is_idle(self) -> bool:
        """Whether a new attempt may start."""
        return self.link is None and not self.has_all_bytes and not self._pending

    def start_attempt(self, link: PayloadLink, *, request: bool = True) -> None:
        """Receive from ``link``. Pass ``request=False`` if the peer sends without being asked."""
        self.link, self._started = link, False
        self.attempt = self._loop.create_future()
        if request:
            link.send(Want(self.root, self.offset))

    def end_attempt(self, stored: bool = False) -> None:
        """End the current attempt, if any. Progress is kept up to the last whole chunk."""
        link, self.link = self.link, None
        if link is not None:
            link.abandon(self)
        if self.attempt is not None and not self.attempt.done():
            self.attempt.set_result(stored)

    def bytes_received(self) -> int:
        """Return ``offset`` plus the received part of the segment in flight."""
        return self.offset + (self.link.partial_segment(self) if self.link is not None else 0)

    def progress(self) -> int:
        """Return ``bytes_received`` plus this attempt's digest list, for measuring a source.

        The list of a 28 GB payload is 14 MB, which takes longer than one trial on a slow link. It
        counts once per attempt, so a source gains nothing by repeating it.
        """
        digests = chunk_count(self.length) * DIGEST_BYTES
        if not self._started:
            digests = min(digests, self.link.partial_start()) if self.link is not None else 0
        return self.bytes_received() + digests

    def expects(self, link: PayloadLink, start: Start) -> bool:
        """Whether ``start`` is the first of the current attempt and continues at ``offset``.

        Any other ``Start`` is not a fault: it may have been in flight when an attempt was ended.
        """
        is_first = self.link is link and not self.has_all_bytes and not self._started
        return is_first and start.offset == self.offset

    def accept_digests(self, digests: bytes) -> str | None:
        """Adopt the chunk digests if they match the root. Return why they do not, or None."""
        size = chunk_count(self.length) * DIGEST_BYTES
        if len(digests) != size:
            return f"wrong number of chunk digests: {len(digests)} bytes, expected {size}"
        chunks = [digests[start : start + DIGEST_BYTES] for start in range(0, size, DIGEST_BYTES)]
        if root_of_chunks(self.length, chunks) != self.root:
            return "the chunk digests do not match the payload's root"
        self.chunks, self._started = chunks, True
        return None

    # Segments

    def add_segment(self, link: PayloadLink, body: FrameBody, release: Callable[[], None]) -> None:
        """Submit the next chunks for verification, and call ``release`` afterwards."""
        start, self.offset = self.offset, self.offset + body.size
        self.has_all_bytes = self.offset == self.length
        self._pending += 1
        self.settled.clear()
        if self.has_all_bytes and not start:
            job = self._owner.disk.submit(self._verify_and_finish, body, self.round)
        else:
            job = self._owner.verifier.submit(self._verify, start, body)
        on_verified = partial(self._on_verified, link, release)
        job.add_done_callback(partial(self._loop.call_soon_threadsafe, on_verified))

    def _verify_and_finish(self, body: FrameBody, round: Round) -> str | None:
        """Process a payload of one segment. Runs on the disk thread."""
        reason = self._verify(0, body)
        if not reason and self._verified == self.length:
            self.finish(round)
        return reason

    def _verify(self, offset: int, body: FrameBody) -> str | None:
        """Verify and write a segment. Return what is wrong with it, or None. Runs on a thread."""
        if self._broken:
            return None
        self._broken = True  # until the whole segment has succeeded
        scratch = self._owner.buffers.acquire()
        try:
            for piece in body.pieces(scratch):
                digests, first = chunk_digests(piece), offset // CHUNK_BYTES
                if digests != self.chunks[first : first + len(digests)]:
                    return f"the data after offset {offset} does not match its digest"
                self._write(offset, piece)
                offset += len(piece)
        finally:
            self._owner.buffers.release(scratch)
        self._broken = False
        return None

    def _open_file(self) -> IncomingPayload:
        if self._file is None:
            self._file = self._store.receive(self.root, self.length)
        return self._file

    def _write(self, offset: int, piece: memoryview) -> None:
        file = self._open_file()
        file.write(offset, piece)
        self._verified += len(piece)
        if self._verified - self._flushed >= FLUSH_BYTES:
            self._flushed = self._verified
            self._owner.disk.submit(file.flush)

    def _on_verified(
        self, link: PayloadLink, release: Callable[[], None], job: Future[str | None]
    ) -> None:
        release()
        self._pending -= 1
        try:
            if reason := job.result():
                self._owner.on_corrupt(self, link, reason)
                self._fail()
        except TamperedError:
            link.abort(TAMPERED)
            self._fail()
        except StorageError as error:
            self._owner.on_disk_error(self, error)
            self._fail()
        except CancelledError:
            return
        if self._pending:
            return
        # The verifier thread is done with this download, so its fields are safe to use.
        self.offset, self._broken = self._verified, False
        self.settled.set()
        if self.has_all_bytes:
            self._owner.on_complete(self)
        else:
            self._owner.on_idle(self)

    def _fail(self) -> None:
        self.has_all_bytes = False
        self.end_attempt()

    # The file

    def finish(self, round: Round) -> None:
        """Move the complete file into the store. Runs on the disk thread. Raises StorageError."""
        self._open_file().finish(round, self.chunks, transient=self.is_transient)
        self.is_durable = True

    def restart(self) -> None:
        """Start over from the first byte, because the file's content is unknown after an error."""
        self.delete_file()
        self._fail()
        self._broken = False
        self._verified = self._flushed = self.offset = 0

    def delete_file(self) -> None:
        """Delete the partial file. Call it on the verifier thread, or while ``settled`` is set."""
        self._broken = True
        if self._file is not None:
            self._file.drop()
            self._file = None

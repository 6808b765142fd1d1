"""A payload on its way in: its chunks are checked and written while the next ones arrive.

Neither hashing nor the disk delays a vote: one thread checks and writes for all arrivals, in order;
another makes finished payloads durable, which may take long. It does everything for those of one
segment: a change of threads costs as much as hashing 100 kB. What an arrival has reached survives
its connection; a new one begins only when nothing of the old one is left to be checked.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import CancelledError, Executor, Future
from functools import partial
from typing import NamedTuple, Protocol

from torchbft.net.aead import TamperedError
from torchbft.net.messages import Start, chunk_count
from torchbft.net.payloads.buffer_pool import Buffers
from torchbft.net.payloads.connection import Body, PayloadLink, Receiving
from torchbft.net.payloads.source_selection import Holders
from torchbft.primitives.digests import CHUNK_BYTES, DIGEST_BYTES, chunk_digests, root_of_chunks
from torchbft.primitives.errors import StorageError
from torchbft.primitives.ids import PeerId, Round
from torchbft.storage.payloads import IncomingPayload, PayloadStore

FLUSH_BYTES = 32 * 1024 * 1024
"""Written to a payload's file before the disk is sent to work on them: it keeps up with a fast
line, and a sync's own cost vanishes beside so many bytes."""


class Label(NamedTuple):
    """What a payload is for."""

    round: Round
    author: PeerId


class ArrivalOwner(Protocol):
    """What an arrival needs from the data plane; called on the loop."""

    buffers: Buffers
    checker: Executor
    disk: Executor

    def lied(self, arrival: Arrival, link: PayloadLink, reason: str) -> None: ...
    def disk_failed(self, arrival: Arrival, error: StorageError) -> None: ...
    def complete(self, arrival: Arrival) -> None: ...
    def idle(self, arrival: Arrival) -> None: ...


class Arrival(Receiving):
    """One payload that is not held yet: how far it came, from whom, and who waits for it."""

    def __init__(self, root: bytes, length: int, store: PayloadStore, owner: ArrivalOwner) -> None:
        self.root, self.length = root, length
        self.reached = 0
        """Bytes handed over for checking; checked and written once ``pending`` is 0."""
        self.pending = 0
        self.settled = asyncio.Event()
        self.settled.set()
        self.storing = False
        """All bytes are there: nothing more is asked of anyone."""
        self.labels: set[Label] = set()
        self.chunks: list[bytes] = []
        self.link: PayloadLink | None = None
        self.attempt: asyncio.Future[bool] | None = None
        self.pushers: set[PayloadLink] = set()
        self.holders = Holders()
        self.passing = False
        """Of use for a while only: see ``PayloadStore``."""
        self.task: asyncio.Task[None] | None = None
        self._announced = False
        self.durable = False
        """Held by the store: nothing is left to do."""
        self._store, self._owner = store, owner
        self._loop = asyncio.get_running_loop()
        # Of the checking thread alone, unless nothing is pending:
        self._file: IncomingPayload | None = None
        self._good = self._flushed = 0
        self._broken = False

    # Attempts

    def free(self) -> bool:
        """Whether a new attempt may begin."""
        return self.link is None and not self.storing and not self.pending

    def begin(self, link: PayloadLink) -> None:
        """Receive from this link from now on."""
        self.link = link
        self.attempt = self._loop.create_future()
        self._announced = False

    def end(self, stored: bool) -> None:
        """The attempt is over; what was reached stays, up to the last whole chunk."""
        link, self.link = self.link, None
        if link is not None:
            link.abandon(self)
        if self.attempt is not None and not self.attempt.done():
            self.attempt.set_result(stored)

    def came(self) -> int:
        """Bytes reached, with those of a segment that is still arriving."""
        return self.reached + (self.link.partial(self) if self.link is not None else 0)

    def progress(self) -> int:
        """Return ``came`` plus the bytes of this attempt's digest list, to measure a holder by.

        The list of a 28 GB payload has 14 MB, which takes a slow link longer than a holder gets to
        prove itself. It counts once per attempt, so repeating it gains a holder nothing.
        """
        listed = chunk_count(self.length) * DIGEST_BYTES
        if not self._announced:
            listed = min(listed, self.link.partial_start()) if self.link is not None else 0
        return self.came() + listed

    def expects(self, link: PayloadLink, start: Start) -> bool:
        """Whether this transfer may begin on this link: once for each attempt, and where the bytes
        at hand end. One from elsewhere was on its way when an earlier attempt was left."""
        begins = self.link is link and not self.storing and not self._announced
        return begins and start.offset == self.reached

    def takes(self, start: Start) -> str | None:
        """Why an announced transfer is not this payload's continuation; None when it is."""
        digests = chunk_count(self.length) * DIGEST_BYTES
        if len(start.chunks) != digests:
            return "it announced another number of chunks than was asked for"
        chunks = [start.chunks[at : at + DIGEST_BYTES] for at in range(0, digests, DIGEST_BYTES)]
        if root_of_chunks(self.length, chunks) != self.root:
            return "its chunk digests do not match the payload's root"
        self.chunks, self._announced = chunks, True
        return None

    # Bytes

    def segment(self, link: PayloadLink, body: Body, release: Callable[[], None]) -> None:
        """Hand the next chunks over for checking; ``release`` is called when that is done."""
        at, self.reached = self.reached, self.reached + body.size
        self.storing = self.reached == self.length
        self.pending += 1
        self.settled.clear()
        done = partial(self._checked, link, release)
        if self.storing and not at:
            job = self._owner.disk.submit(self._check_and_finish, body, self.round())
        else:
            job = self._owner.checker.submit(self._check, at, body)
        job.add_done_callback(lambda ended: self._loop.call_soon_threadsafe(done, ended))

    def _check_and_finish(self, body: Body, round: Round) -> str:
        """On the durability thread, for a payload that came in one segment."""
        reason = self._check(0, body)
        if not reason and self._good == self.length:
            self.finish(round)
        return reason

    def _check(self, at: int, body: Body) -> str:
        """On the checking thread: "" when the bytes are right and written, else what is wrong."""
        if self._broken:
            return ""
        self._broken = True  # unless all goes well
        room = self._owner.buffers.take()
        try:
            for piece in body.pieces(room):
                if not self._matches(at, piece):
                    return f"its bytes after {at} do not match their digest"
                self._keep(at, piece)
                at += len(piece)
        finally:
            self._owner.buffers.give(room)
        self._broken = False
        return ""

    def _matches(self, at: int, piece: memoryview) -> bool:
        found, first = chunk_digests(piece), at // CHUNK_BYTES
        return found == self.chunks[first : first + len(found)]

    def _keep(self, at: int, piece: memoryview) -> None:
        if self._file is None:
            self._file = self._store.receive(self.root, self.length)
        self._file.write(at, piece)
        self._good += len(piece)
        if self._good - self._flushed >= FLUSH_BYTES:
            self._flushed = self._good
            self._owner.disk.submit(self._file.flush)

    def _checked(self, link: PayloadLink, release: Callable[[], None], job: Future[str]) -> None:
        release()
        self.pending -= 1
        try:
            reason = job.result()
            if reason:
                self._owner.lied(self, link, reason)
                self._fail()
        except TamperedError:
            link.tampered()
            self._fail()
        except StorageError as error:
            self._owner.disk_failed(self, error)
            self._fail()
        except CancelledError:
            return
        if not self.pending:
            self._settle()

    def _fail(self) -> None:
        self.storing = False
        self.end(False)

    def _settle(self) -> None:
        """Nothing is pending: the loop may look at the thread's side."""
        self.reached = self._good
        self._broken = False
        self.settled.set()
        if self.storing:
            self._owner.complete(self)
        else:
            self._owner.idle(self)

    # The file's end

    def round(self) -> Round:
        """The last one that it is for."""
        return max((label.round for label in self.labels), default=Round(0))

    def finish(self, round: Round) -> None:
        """On the durability thread, when all bytes are written. Raises StorageError."""
        if self._file is None:  # an empty payload
            self._file = self._store.receive(self.root, self.length)
        self._file.finish(round, self.chunks, passing=self.passing)
        self.durable = True

    def restart(self) -> None:
        """The disk refused and what lies on it is not known: begin anew, from the first byte."""
        self.drop_file()
        self._fail()
        self._broken = False
        self._good = self._flushed = self.reached = 0

    def drop_file(self) -> None:
        """Remove what has arrived. Nothing may be pending, or on the checking thread."""
        self._broken = True
        if self._file is not None:
            self._file.drop()
            self._file = None

"""Parts of tensors between the members of a group, from memory to memory.

A part is named by call and digest, which the group's ledger or a signed opening fixed, so integrity
needs no trust in the channel. Who lacks one asks its holders until the bytes are right or no longer
wanted.

Nobody is trusted to be fast, as in ``holders.py``: a part that trickles in fails a call as one that
never comes does. But a part cannot be resumed, so nobody is left for being slow: others are asked
beside who would not be done in half the time that there is, first one, then each time as many as
were asked. The first whole part ends the others' transfers. What a holder's latest spell showed is
remembered for a while in all searches, so a liar costs a spell now and then, not one in each call.

ASK  asker  -> holder   call and digest
PART holder -> asker    call, digest and length, then the bytes; length 0 with ABSENT: not held
"""

from __future__ import annotations

import asyncio
import math
import struct
from collections import Counter, deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import cast

from torchbft.net.aead import RecordCipher, SessionKeys, TamperedError, sealed_size
from torchbft.net.endpoint import PAYLOADS, PAYLOADS_CLEAR, Endpoint, UnreachableError
from torchbft.net.metering import MeteredSocket, Plane
from torchbft.net.payloads.source_selection import FIRST_PAUSE, LONGEST_PAUSE, SPELL_SECONDS
from torchbft.primitives.digests import CHUNK_BYTES, Buffer
from torchbft.primitives.ids import PeerId
from torchbft.tensors.workspace import pooled_bytes

ASK = struct.Struct(">Q32s")
PART = struct.Struct(">BQ32sQ")
ABSENT, PRESENT = 0, 1

PIECE_BYTES = 256 * 1024
"""Handed to the transport at once, and where it asks us to pause."""

REMEMBERED_SECONDS = 60.0
"""How long a holder's latest spell counts: a liar costs at most one a minute, and who was slow once
is soon as good as the others."""

ASKS_WAITING = 8192
"""Of one connection: the parts of 64 members in the calls that may be open, twice over."""

LINKS_PER_PEER = 4
"""That one member may open: its dials before and after a restart. Beyond it the oldest ends."""

SERVES_PER_PART = 4
"""Times that one member gets the same bytes: its first try, and after a stall or two."""

Key = tuple[int, bytes]
Check = Callable[[Buffer], bool]


@dataclass(slots=True)
class _Wanted:
    """A part on its way in: ``wire`` has its bytes as they travel, opened once all are there."""

    length: int
    done: asyncio.Future[bool]
    wire: memoryview = field(default_factory=lambda: memoryview(b""))
    seal: RecordCipher | None = None

    def open(self) -> memoryview | None:
        """The plain bytes, or None if somebody changed them on the way. Runs in a thread."""
        if self.seal is None:
            return self.wire
        try:
            return self.seal.decrypt(self.wire, _memory(self.length))
        except TamperedError:
            return None


def _memory(size: int) -> memoryview:
    """Room for so many bytes, not zeroed first."""
    return pooled_bytes(size).data if size else memoryview(b"")


class _Link(asyncio.BufferedProtocol):
    """One connection, in clear without keys. The dialler asks, the other side answers in order."""

    def __init__(
        self, plane: TensorPlane, peer: PeerId, keys: SessionKeys | None = None, *, asks: bool
    ) -> None:
        self._plane, self.peer, self._keys, self._asks = plane, peer, keys, asks
        self._transport: asyncio.Transport | None = None
        self._metered: MeteredSocket | None = None
        self._layout = PART if asks else ASK
        self._head = memoryview(bytearray(self._on_wire(self._layout.size)))
        self._expected: deque[tuple[Key, _Wanted]] = deque()
        self._answers: deque[Iterator[Buffer]] = deque()
        self._writable = True
        self.moved = 0
        """Bytes that came."""
        self._await_head()

    def _on_wire(self, size: int) -> int:
        return size if self._keys is None else sealed_size(size)

    def _await_head(self) -> None:
        self._target, self._filled, self._seal = self._head, 0, self._opener(self._layout.size)

    def _opener(self, size: int) -> RecordCipher | None:
        """What opens the next so many plain bytes."""
        return None if self._keys is None else self._keys.receiving.reserve(size)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._transport.set_write_buffer_limits(high=PIECE_BYTES)
        sock = transport.get_extra_info("socket")
        self._metered = self._plane.endpoint.meter.opened(Plane.PAYLOAD, sock)
        self._plane.links[self] = None
        accepted = [link for link in self._plane.links if link.peer == self.peer and not link._asks]
        if len(accepted) > LINKS_PER_PEER:
            accepted[0].abort()

    def connection_lost(self, exc: Exception | None) -> None:
        if self._metered is not None:
            self._plane.endpoint.meter.closed(Plane.PAYLOAD, self._metered)
        self._plane.links.pop(self, None)
        self._answers.clear()
        for _, wanted in self._expected:
            if not wanted.done.done():
                wanted.done.set_result(False)

    def abort(self) -> None:
        """Whatever was expected of it will not come."""
        if self._transport is not None:
            self._transport.abort()

    @property
    def is_open(self) -> bool:
        return self._transport is not None and not self._transport.is_closing()

    def ask(self, key: Key, wanted: _Wanted) -> None:
        """Ask for a part; ``wanted.done`` becomes whether its bytes came."""
        self._expected.append((key, wanted))
        self._answers.append(self._pieces(memoryview(ASK.pack(*key))))
        self._write()

    def leave(self, wanted: _Wanted) -> None:
        """Nobody waits for this part any more. Once its turn has come the connection ends, and what
        waits behind it is asked for on another; what comes before it is not disturbed."""
        wanted.done.cancel()
        if self._expected and self._expected[0][1] is wanted:
            self.abort()

    def left(self, key: Key) -> int:
        """Bytes until a part is whole, with those of parts before it; 0 if it is not expected."""
        total = 0 if self._target is self._head else -self._filled
        for expected, wanted in self._expected:
            total += wanted.length
            if expected == key:
                return total
        return 0

    # In

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._target[self._filled :]

    def buffer_updated(self, nbytes: int) -> None:
        self.moved += nbytes
        if self._metered is not None:
            self._metered.read(nbytes)
        self._filled += nbytes
        if self._filled < len(self._target):
            return
        if self._target is not self._head:
            self._arrived(whole=True)
            self._await_head()
            return
        plain = memoryview(bytearray(self._layout.size))
        try:
            head = self._head if self._seal is None else self._seal.decrypt(self._head, plain)
        except TamperedError:
            self.abort()
            return
        if not self._asks:
            self._answers.append(self._answer(*ASK.unpack(head)))
            if len(self._answers) > ASKS_WAITING:
                self.abort()
            self._write()
        elif self._begin(*PART.unpack(head)):
            return
        self._await_head()

    def _begin(self, kind: int, call: int, digest: bytes, length: int) -> bool:
        """The head of an answer: it must be for what was asked next, and as long as that is.
        Whether its body comes now."""
        if not self._expected or self._expected[0][0] != (call, digest):
            self.abort()
            return False
        wanted = self._expected[0][1]
        if wanted.done.cancelled():
            self.abort()
        elif kind != PRESENT or length != wanted.length:
            self._arrived(whole=False)
            if length:
                self.abort()
        elif length:
            wanted.wire, wanted.seal = _memory(self._on_wire(length)), self._opener(length)
            self._target, self._filled = wanted.wire, 0
            return True
        else:
            self._arrived(whole=True)
        return False

    def _arrived(self, *, whole: bool) -> None:
        _, wanted = self._expected.popleft()
        if not wanted.done.done():
            wanted.done.set_result(whole)

    # Out

    def _answer(self, call: int, digest: bytes) -> Iterator[Buffer]:
        """What goes on the wire for an ask, looked up when its turn comes."""
        data = self._plane.served(self.peer, (call, digest))
        kind, length = (ABSENT, 0) if data is None else (PRESENT, len(data))
        yield from self._pieces(memoryview(PART.pack(kind, call, digest, length)))
        if data:
            yield from self._pieces(data)

    def _pieces(self, data: memoryview) -> Iterator[Buffer]:
        """What goes on the wire for some bytes, made when their turn comes."""
        seal = None if self._keys is None else self._keys.sending.reserve(len(data))
        for at in range(0, len(data), PIECE_BYTES):
            piece = data[at : at + PIECE_BYTES]
            if seal is None:
                yield piece
                continue
            first = at // CHUNK_BYTES
            chunks = range(0, len(piece), CHUNK_BYTES)
            yield b"".join(
                seal.encrypt(first + index, piece[start : start + CHUNK_BYTES])
                for index, start in enumerate(chunks)
            )

    def _write(self) -> None:
        """Hand over pieces until the transport asks to pause: it would copy what it cannot send.
        After a loss it never asks."""
        while self._writable and self._answers and self._transport is not None:
            if self._transport.is_closing():
                return
            piece = next(self._answers[0], None)
            if piece is None:
                self._answers.popleft()
                continue
            self._transport.write(piece)
            if self._metered is not None:
                self._metered.wrote(len(piece))

    def pause_writing(self) -> None:
        self._writable = False

    def resume_writing(self) -> None:
        """Write soon, and not from here: where that fails, asyncio of Python 3.11 reports the lost
        connection twice, and stumbles over it."""
        self._writable = True
        asyncio.get_running_loop().call_soon(self._write)


@dataclass(slots=True)
class _Search:
    """A part that is being fetched; more holders may become known."""

    key: Key
    length: int
    check: Check
    holders: tuple[PeerId, ...] = ()
    half: float = 0.0
    """When half of the time that there is for it is over."""
    asked: dict[PeerId, asyncio.Task[memoryview]] = field(default_factory=dict)
    failed: set[PeerId] = field(default_factory=set)
    """Who hung up, does not have it or sent something else, until it is asked again."""
    news: asyncio.Event = field(default_factory=asyncio.Event)
    task: asyncio.Task[None] | None = None


@dataclass
class TensorPlane:
    """Holds, serves and fetches the parts of one group. Used inside a running event loop.

    encrypt: False sends bytes in clear after a signed challenge.
    """

    endpoint: Endpoint
    encrypt: bool = True
    links: dict[_Link, None] = field(default_factory=dict)
    """Those that are open, oldest first."""
    _held: dict[Key, memoryview] = field(default_factory=dict)
    _served: Counter[tuple[PeerId, Key]] = field(default_factory=Counter)
    _dialled: dict[PeerId, _Link] = field(default_factory=dict)
    _dialling: dict[PeerId, asyncio.Lock] = field(default_factory=dict)
    _searches: dict[Key, _Search] = field(default_factory=dict)
    _spells: dict[PeerId, tuple[float, float]] = field(default_factory=dict)
    """Bytes per second in each holder's latest spell that did not bring a part, and its end."""

    def __post_init__(self) -> None:
        self._service = PAYLOADS if self.encrypt else PAYLOADS_CLEAR
        self.endpoint.serve(self._service, partial(_Link, self, asks=False))

    def hold(self, call: int, digest: bytes, data: memoryview) -> None:
        """Serve these bytes from now on. They must not change."""
        self._held[call, digest] = data

    def get(self, call: int, digest: bytes) -> memoryview | None:
        """The bytes, if they are held."""
        return self._held.get((call, digest))

    def held_bytes(self) -> int:
        """Memory that parts take."""
        return sum(len(data) for data in self._held.values())

    def forget(self, call: int) -> None:
        """Serve and fetch nothing of a call any more."""
        for key in [key for key in self._held if key[0] == call]:
            del self._held[key]
        for key in [key for key in self._searches if key[0] == call]:
            search = self._searches.pop(key)
            if search.task is not None:
                search.task.cancel()
        for place in [place for place in self._served if place[1][0] == call]:
            del self._served[place]

    def served(self, peer: PeerId, key: Key) -> memoryview | None:
        """What to answer a member that asks."""
        if key not in self._held or self._served[peer, key] >= SERVES_PER_PART:
            return None
        self._served[peer, key] += 1
        return self._held[key]

    def fetch(
        self,
        key: Key,
        length: int,
        holders: tuple[PeerId, ...],
        check: Check,
        then: Callable[[memoryview], None],
        seconds: float = math.inf,
    ) -> None:
        """Get the bytes of a part from any holder, and hand them to ``then``.

        ``check``: whether the bytes are right; runs in a thread, perhaps for several holders' at
        once. ``seconds``: in which they are needed; they are fetched after that as well. Called
        again for the same part, it only learns of more holders and time.
        """
        search = self._searches.get(key)
        if search is None:
            search = self._searches[key] = _Search(key, length, check)
            search.task = asyncio.ensure_future(self._search(search, then))
        search.holders, search.half = holders, asyncio.get_running_loop().time() + seconds / 2
        search.news.set()

    async def _search(self, search: _Search, then: Callable[[memoryview], None]) -> None:
        asked = search.asked
        try:
            while not (whole := [task for task in asked.values() if task.done()]):
                search.news.clear()
                if not any(self._is_in_time(peer, search) for peer in asked):
                    others = [peer for peer in search.holders if peer not in asked]
                    others.sort(key=self._rate, reverse=True)
                    for peer in others[: len(asked) or 1]:
                        asked[peer] = asyncio.ensure_future(self._ask(peer, search))
                        asked[peer].add_done_callback(lambda _: search.news.set())
                await search.news.wait()
        finally:
            for task in asked.values():
                task.cancel()
        self._searches.pop(search.key, None)
        self._held[search.key] = data = whole[0].result()
        then(data)

    def _rate(self, peer: PeerId) -> float:
        """Bytes per second that a holder is good for; infinite if nothing speaks against it."""
        rate, at = self._spells.get(peer, (math.inf, -math.inf))
        return rate if asyncio.get_running_loop().time() < at + REMEMBERED_SECONDS else math.inf

    def _is_in_time(self, peer: PeerId, search: _Search) -> bool:
        """Whether who was asked will be done in half the time there is, if it goes on like that."""
        link, left = self._dialled.get(peer), search.half - asyncio.get_running_loop().time()
        size = link.left(search.key) if link is not None else 0
        return peer not in search.failed and size < self._rate(peer) * left

    def _judge(self, peer: PeerId, rate: float, search: _Search) -> None:
        """A spell is over, and the part is not there."""
        self._spells[peer] = rate, asyncio.get_running_loop().time()
        search.news.set()

    async def _ask(self, holder: PeerId, search: _Search) -> memoryview:
        """The right bytes from one holder, however often it takes."""

        def opened(wanted: _Wanted) -> memoryview | None:
            data = wanted.open()
            return data if data is not None and search.check(data) else None

        pause = FIRST_PAUSE
        while True:
            wanted = await self._from(holder, search)
            if wanted is not None:
                data = await asyncio.get_running_loop().run_in_executor(None, opened, wanted)
                if data is not None:
                    return data
            search.failed.add(holder)
            search.news.set()
            await asyncio.sleep(pause)
            search.failed.discard(holder)
            pause = min(2 * pause, LONGEST_PAUSE)

    async def _from(self, holder: PeerId, search: _Search) -> _Wanted | None:
        """A part that a holder sent whole. A connection on which nothing comes for a spell ends."""
        loop = asyncio.get_running_loop()
        patience = loop.call_later(SPELL_SECONDS, self._judge, holder, 0.0, search)
        try:
            link = await self._link(holder)
        except UnreachableError:
            self._judge(holder, 0.0, search)
            return None
        finally:
            patience.cancel()
        wanted = _Wanted(search.length, loop.create_future())
        link.ask(search.key, wanted)
        try:
            while not wanted.done.done():
                moved, began = link.moved, loop.time()
                await asyncio.wait({wanted.done}, timeout=SPELL_SECONDS)
                if not wanted.done.done():
                    self._judge(holder, (link.moved - moved) / (loop.time() - began), search)
                    if link.moved == moved:
                        link.abort()
                        return None
        finally:
            if not wanted.done.done():
                link.leave(wanted)
        return wanted if wanted.done.result() else None

    async def _link(self, peer: PeerId) -> _Link:
        async with self._dialling.setdefault(peer, asyncio.Lock()):
            link = self._dialled.get(peer)
            if link is None or not link.is_open:
                asking = partial(_Link, self, asks=True)
                made = await self.endpoint.dial(peer, self._service, asking)
                link = self._dialled[peer] = cast(_Link, made)
            return link

    async def close(self) -> None:
        """End everything."""
        for search in self._searches.values():
            if search.task is not None:
                search.task.cancel()
        self._searches.clear()
        for link in list(self.links):
            link.abort()
        await asyncio.sleep(0)

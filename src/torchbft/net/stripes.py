"""One payload connection over several TCP connections, for systems that cannot select BBR.

On a distant, lossy path, loss-based congestion control limits each TCP connection to a small rate,
so k connections carry k times as much. The dialer opens ``LANES``
connections, and sends on each a random id for the group and the lane's index. The listener confirms
once it has them all. Each side then deals its bytes out to the lanes in turn, in blocks that start
with their length, and reads the other side's blocks in the same order.

As with a tunnel, both sides get a plain socket, on which they run the usual handshake.
"""

from __future__ import annotations

import asyncio
import secrets
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import cycle

from torchbft.net.framing import recv_exactly
from torchbft.net.metering import enable_keepalive
from torchbft.net.sockets import discard_sockets
from torchbft.net.tasks import TaskSet
from torchbft.net.tunnel import CONNECTED, Dial
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.ids import PeerId

STRIPE = 7
"""The service number in the preamble. It is authenticated by ``challenge.py``."""

LANES = 4
"""Half of a member's concurrent handshakes (``admission.py``)."""

DISTANT_SECONDS = 0.01
"""The shortest round trip that is striped. Below it, TCP recovers from loss quickly, and the extra
copy would limit a fast network."""

GROUPS_PER_MEMBER = 4
"""Striped connections that one member may have dialed. Beyond that, the oldest is closed."""

GROUP_SECONDS = 5.0
"""Timeout for the lanes of a group to arrive."""

ID_BYTES, LENGTH_BYTES, BLOCK_BYTES = 16, 2, 32 * 1024


class Stripes:
    """Both ends of one peer's striped connections.

    Args:
        dial: Connects to a member that has an address.
        accept: Treats a socket as an inbound connection from a host.
    """

    def __init__(self, dial: Dial, accept: Callable[[socket.socket, str], None]) -> None:
        self._dial, self._accept = dial, accept
        self._arriving: dict[PeerId, tuple[bytes, list[asyncio.Future[socket.socket]]]] = {}
        self._accepted: dict[PeerId, list[asyncio.Task[None]]] = {}
        self.tasks = TaskSet()

    async def connect(self, peer: PeerId) -> socket.socket:
        """Return a socket to a member whose bytes are striped. Raises OSError, DecodeError."""
        loop, group = asyncio.get_running_loop(), secrets.token_bytes(ID_BYTES)
        dials = [asyncio.ensure_future(self._dial(peer, STRIPE)) for _ in range(LANES)]
        try:
            lanes = await asyncio.gather(*dials)
            async with asyncio.timeout(GROUP_SECONDS):
                for index, lane in enumerate(lanes):
                    await loop.sock_sendall(lane, group + bytes([index]))
                await recv_exactly(lanes[0], len(CONNECTED))
            return self._bundle(lanes)[0]
        except BaseException:
            discard_sockets(dials)
            raise

    async def admit(self, sock: socket.socket, peer: PeerId, host: str) -> None:
        """Take over an authenticated lane. If this raises, the caller closes the socket."""
        header, loop = await recv_exactly(sock, ID_BYTES + 1), asyncio.get_running_loop()
        group, index = header[:-1], header[-1]
        known, lanes = self._arriving.get(peer, (b"", []))
        if group != known:  # a member has one incomplete group at most
            discard_sockets(lanes)
            lanes = [loop.create_future() for _ in range(LANES)]
            self._arriving[peer] = group, lanes
            loop.call_later(GROUP_SECONDS, self._expire, peer, group)
        if index >= LANES or lanes[index].done():
            raise DecodeError(f"{peer} sent an invalid or repeated lane: {index}")
        lanes[index].set_result(sock)
        if not all(lane.done() for lane in lanes):
            return
        del self._arriving[peer]
        inner, task = self._bundle([lane.result() for lane in lanes], CONNECTED)
        tasks = self._accepted[peer] = [t for t in self._accepted.get(peer, ()) if not t.done()]
        tasks.append(task)
        if len(tasks) > GROUPS_PER_MEMBER:
            tasks.pop(0).cancel()
        self._accept(inner, host)

    async def close(self) -> None:
        """Close all lanes."""
        while self._arriving:
            discard_sockets(self._arriving.popitem()[1][1])
        await self.tasks.cancel()

    def _expire(self, peer: PeerId, group: bytes) -> None:
        if peer in self._arriving and self._arriving[peer][0] == group:
            discard_sockets(self._arriving.pop(peer)[1])

    def _bundle(
        self, lanes: Sequence[socket.socket], greeting: bytes = b""
    ) -> tuple[socket.socket, asyncio.Task[None]]:
        """Return a socket that stands for the lanes, and the task that owns them."""
        inner, outer = socket.socketpair()
        inner.setblocking(False)
        outer.setblocking(False)

        def close(_: object) -> None:
            for sock in (outer, *lanes):
                sock.close()

        task = self.tasks.spawn(_pump(outer, lanes, greeting))
        task.add_done_callback(close)
        return inner, task


async def _pump(outer: socket.socket, lanes: Sequence[socket.socket], greeting: bytes) -> None:
    """Copy in both directions until the socket or any lane closes."""
    with suppress(OSError):
        for lane in lanes:
            if lane.family != socket.AF_UNIX:  # or it has fallen back to a relay
                lane.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                enable_keepalive(lane)
        await asyncio.get_running_loop().sock_sendall(lanes[0], greeting)
        await TaskSet.race(_split(outer, lanes), _merge(lanes, outer))


async def _split(source: socket.socket, lanes: Sequence[socket.socket]) -> None:
    loop, turns = asyncio.get_running_loop(), cycle(lanes)
    with suppress(OSError):
        while block := await loop.sock_recv(source, BLOCK_BYTES):
            await loop.sock_sendall(next(turns), len(block).to_bytes(LENGTH_BYTES) + block)
            await asyncio.sleep(0)  # a socket that is ready never yields, which would delay votes


async def _merge(lanes: Sequence[socket.socket], sink: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    with suppress(OSError, DecodeError):
        for lane in cycle(lanes):
            left = int.from_bytes(await recv_exactly(lane, LENGTH_BYTES))
            if not left:
                return
            while left:
                if not (piece := await loop.sock_recv(lane, left)):
                    return
                await loop.sock_sendall(sink, piece)
                left -= len(piece)
            await asyncio.sleep(0)

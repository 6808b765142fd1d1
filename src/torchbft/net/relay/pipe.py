"""One end of a tunnel: it carries a socket's bytes, and notices a relay that holds them back.

TCP's keepalives reach only as far as the relay. So each end first sends a nonce, and then, between
its data, *progress reports*: its clock and the number of bytes sent, signed with both nonces. A
relay can pass a report on only after all earlier bytes. If reports lag, the tunnel is closed.
"""

from __future__ import annotations

import asyncio
import secrets
import socket
from contextlib import suppress

from websockets.asyncio.connection import Connection

from torchbft.net.relay.guard import SMALL_FRAME_BYTES, SMALL_FRAMES_RATE
from torchbft.net.relay.messages import CONNECTION_ERRORS, receive
from torchbft.net.tasks import TaskSet
from torchbft.primitives import wire
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.keys import SigningKey, verify

BLOCK_BYTES = 128 * 1024
"""The most data in one message. A report follows at the latest when so much has been sent."""
REPORT_SECONDS = 2.0
LAG_SECONDS = 15.0
"""How far a tunnel may fall behind its sender."""
SLOWEST_RATE = 16_000
"""Bytes per second. A tunnel that moves data faster is on a slow link, and does not fall behind."""
CLOCK_DRIFT = 1.01
_DOMAIN = "relay/progress"


class _Progress(wire.Wire, frozen=True):
    milliseconds: wire.Count
    signature: wire.Bytes64


class RelayPipe:
    """Call ``open``, and then ``run``.

    Args:
        connection: The WebSocket, which the relay has joined to the other end's.
        key: This end's key.
        other: The other end's public key.
    """

    def __init__(self, connection: Connection, key: SigningKey, other: bytes) -> None:
        self.connection = connection
        self._key = key
        self._other = other
        self._nonce = secrets.token_bytes(32)
        self._loop = asyncio.get_running_loop()
        self._sending = asyncio.Lock()
        self._sent = 0
        self._reported = 0

    async def open(self) -> None:
        """Exchange nonces and the first reports, which show that the other end is really there."""
        await self.connection.send(wire.encode(self._nonce))
        self._other_nonce: bytes = await receive(self.connection, wire.Bytes32)
        self._opened_at = self._loop.time()
        await self._report()
        self._check(await receive(self.connection, _Progress), received=0)

    async def run(self, sock: socket.socket) -> None:
        """Carry bytes until the socket or the tunnel closes, or the tunnel lags."""
        with suppress(*CONNECTION_ERRORS):
            await TaskSet.race(self._send(sock), self._receive(sock), self._report_regularly())

    async def _send(self, sock: socket.socket) -> None:
        while block := await self._loop.sock_recv(sock, BLOCK_BYTES - self._sent + self._reported):
            async with self._sending:
                self._sent += len(block)
                await self.connection.send(wire.encode(block))
            if self._sent - self._reported >= BLOCK_BYTES:
                await self._report()
            # A socket that is ready never yields, which would delay votes.
            await asyncio.sleep(2 / SMALL_FRAMES_RATE if len(block) < SMALL_FRAME_BYTES else 0)
        await self.connection.close()

    async def _report_regularly(self) -> None:
        while True:
            await asyncio.sleep(REPORT_SECONDS)
            await self._report()

    async def _report(self) -> None:
        async with self._sending:
            self._reported = self._sent
            milliseconds = int(1000 * (self._loop.time() - self._opened_at))
            body = wire.encode((self._nonce, self._other_nonce, milliseconds, self._sent))
            report = _Progress(milliseconds, self._key.sign(_DOMAIN, body))
            await self.connection.send(wire.encode(report))

    def _check(self, report: _Progress, received: int) -> None:
        body = wire.encode((self._other_nonce, self._nonce, report.milliseconds, received))
        if not verify(self._other, _DOMAIN, body, report.signature):
            raise DecodeError("the other end did not sign this tunnel's progress")

    async def _receive(self, sock: socket.socket) -> None:
        """Waiting uses up the slack, and reports restore it. A slow reader here costs none."""
        slack = LAG_SECONDS
        received = 0
        credited = 0.0
        while slack > 0:
            began = self._loop.time()
            async with asyncio.timeout(slack):
                message = await receive(self.connection, bytes | _Progress)
            slack -= self._loop.time() - began
            if isinstance(message, bytes):
                received += len(message)
                await self._loop.sock_sendall(sock, message)
                continue
            self._check(message, received)
            earned = CLOCK_DRIFT * message.milliseconds / 1000 + received / SLOWEST_RATE
            if earned < credited:
                raise DecodeError("an old report was repeated")
            slack = min(slack + earned - credited, LAG_SECONDS)
            credited = earned

"""Base class of the authenticated connections used by the control, payload and tensor planes."""

from __future__ import annotations

import asyncio
from typing import cast

from torchbft.net.metering import Meter, Plane
from torchbft.primitives.digests import Buffer
from torchbft.primitives.ids import PeerId


class MeteredLink(asyncio.BufferedProtocol):
    """A connection to one member, with byte counts, backpressure and a close reason.

    Attributes:
        reason: Why the connection was closed. Empty while it is open.
        bytes_read: Bytes received from the transport.
        bytes_written: Bytes sent, including those that bypassed the transport.
    """

    def __init__(self, peer: PeerId, meter: Meter, plane: Plane) -> None:
        self.peer, self._meter, self._plane = peer, meter, plane
        self._loop = asyncio.get_running_loop()
        self.reason = ""
        self.bytes_read = self.bytes_written = self._pauses = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start metering the socket."""
        self.transport = cast(asyncio.Transport, transport)
        self._metered = self._meter.opened(self._plane, transport.get_extra_info("socket"))

    def connection_lost(self, exc: Exception | None) -> None:
        """Add the final byte counts to the meter's totals."""
        self._meter.closed(self._plane, self._metered)

    def buffer_updated(self, nbytes: int) -> None:
        """Count received bytes."""
        self.bytes_read += nbytes
        self._metered.read(nbytes)

    @property
    def is_open(self) -> bool:
        """Whether the transport still accepts data."""
        return not self.transport.is_closing()

    def write(self, data: Buffer) -> None:
        """Write to the transport, unless it is closing."""
        if self.is_open:
            self.count_written(len(data))
            self.transport.write(data)

    def count_written(self, nbytes: int) -> None:
        """Count sent bytes."""
        self.bytes_written += nbytes
        self._metered.wrote(nbytes)

    def abort(self, reason: str) -> None:
        """Close immediately and discard unsent data. The first reason given is kept."""
        self.reason = self.reason or reason
        self._metered.traffic()  # the kernel's counters vanish with the socket
        self.transport.abort()

    def throttle(self, seconds: float) -> None:
        """Stop reading for ``seconds``, if that is positive."""
        if seconds > 0:
            self._pause()
            self._loop.call_later(seconds, self._resume)

    def _pause(self) -> None:
        """Stop reading. Pauses nest: each needs its own ``_resume``."""
        self._pauses += 1
        if self.is_open:
            self.transport.pause_reading()

    def _resume(self) -> None:
        self._pauses -= 1
        if self.is_open and not self._pauses:
            self.transport.resume_reading()

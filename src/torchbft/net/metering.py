"""Traffic counters per plane, and token buckets that limit what one peer can cost.

On Linux the counts come from the kernel (``TCP_INFO``). They include TLS records, handshakes and
retransmissions, but not IP and TCP headers. Elsewhere the bytes passed to and from the asyncio
transport are counted, which omits the TLS overhead.
"""

from __future__ import annotations

import socket
import struct
import sys
from contextlib import suppress
from dataclasses import dataclass
from enum import StrEnum

_TCP_INFO = getattr(socket, "TCP_INFO", None) if sys.platform == "linux" else None
_TCP_CONGESTION = getattr(socket, "TCP_CONGESTION", None)
_COUNTERS = struct.Struct("=128xQ64xQ")
"""``tcpi_bytes_received`` and ``tcpi_bytes_sent`` in Linux's ``struct tcp_info``, which only grows
at its end. Kernels before 4.19 return a shorter struct and are treated as unsupported."""

BBR = "bbr"
"""The congestion control that does not slow down on random loss."""

DEAD_SECONDS = 10
"""The kernel closes a connection whose data or keepalives go unacknowledged for this long."""


class Plane(StrEnum):
    """The two classes of traffic: protocol messages and bulk data."""

    CONTROL = "control"
    PAYLOAD = "payload"


@dataclass(frozen=True, slots=True)
class Traffic:
    """Bytes sent and received."""

    sent: int = 0
    received: int = 0

    def __add__(self, other: Traffic) -> Traffic:
        return Traffic(self.sent + other.sent, self.received + other.received)


class MeteredSocket:
    """Byte counts of one connection: the kernel's last reading plus the bytes seen since."""

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock
        self._sent = self._received = 0

    def wrote(self, count: int) -> None:
        """Count bytes passed to the transport."""
        self._sent += count

    def read(self, count: int) -> None:
        """Count bytes received from the transport."""
        self._received += count

    def traffic(self) -> Traffic:
        """Return the current counts, refreshed from the kernel while the socket is open."""
        if _TCP_INFO is not None:
            with suppress(OSError, ValueError, struct.error):
                info = self._sock.getsockopt(socket.IPPROTO_TCP, _TCP_INFO, _COUNTERS.size)
                self._received, self._sent = _COUNTERS.unpack(info)
        return Traffic(self._sent, self._received)


class Meter:
    """Traffic totals per plane over all connections, including closed ones."""

    def __init__(self) -> None:
        self._open: dict[Plane, list[MeteredSocket]] = {plane: [] for plane in Plane}
        self._closed = {plane: Traffic() for plane in Plane}

    def opened(self, plane: Plane, sock: socket.socket) -> MeteredSocket:
        """Start counting a connection."""
        metered = MeteredSocket(sock)
        self._open[plane].append(metered)
        return metered

    def closed(self, plane: Plane, metered: MeteredSocket) -> None:
        """Fold the counts of a closed connection into the total. Idempotent."""
        if metered in self._open[plane]:
            self._open[plane].remove(metered)
            self._closed[plane] += metered.traffic()

    def total(self, plane: Plane) -> Traffic:
        """Return everything sent and received on a plane so far."""
        return sum((metered.traffic() for metered in self._open[plane]), self._closed[plane])


def get_congestion_control(sock: socket.socket) -> str:
    """Return the name of a socket's TCP congestion control algorithm, or ``"unknown"``."""
    name = b""
    if _TCP_CONGESTION is not None:
        with suppress(OSError):
            name = sock.getsockopt(socket.IPPROTO_TCP, _TCP_CONGESTION, 16)
    return name.rstrip(b"\0").decode("ascii", "replace") or "unknown"


def set_congestion_control(sock: socket.socket, name: str) -> bool:
    """Select a socket's TCP congestion control algorithm. Return False if it is unavailable."""
    if _TCP_CONGESTION is not None:
        with suppress(OSError):
            sock.setsockopt(socket.IPPROTO_TCP, _TCP_CONGESTION, name.encode())
            return True
    return False


def enable_keepalive(sock: socket.socket) -> None:
    """Have the kernel detect a peer that vanished silently, where the platform supports it."""
    idle = "TCP_KEEPIDLE" if hasattr(socket, "TCP_KEEPIDLE") else "TCP_KEEPALIVE"  # macOS
    options = {idle: DEAD_SECONDS // 2, "TCP_KEEPINTVL": 2, "TCP_KEEPCNT": 3}
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in {**options, "TCP_USER_TIMEOUT": 1000 * DEAD_SECONDS}.items():
        if hasattr(socket, name):
            with suppress(OSError):
                sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


class TokenBucket:
    """A token bucket that refills at ``rate`` per second up to ``burst``, and may go into debt.

    Example:
        >>> bucket = TokenBucket(rate=10, burst=100)
        >>> bucket.spend(105, now=0.0)
        0.5
    """

    def __init__(self, rate: float, burst: float) -> None:
        self._rate, self._burst = rate, burst
        self._tokens, self._updated_at = burst, 0.0

    def spend(self, amount: float, now: float) -> float:
        """Charge for work already done. Return the seconds until the debt is repaid, or 0."""
        refilled = self._tokens + (now - self._updated_at) * self._rate
        self._tokens, self._updated_at = min(self._burst, refilled) - amount, now
        return max(0.0, -self._tokens / self._rate)

    def try_spend(self, amount: float, now: float) -> bool:
        """Charge for work to come. Return False, and charge nothing, while in debt."""
        if self.spend(0.0, now) > 0:
            return False
        self.spend(amount, now)
        return True


DISCARD_RATE, DISCARD_BURST = 1e6, 64e6
"""Unrequested bytes read from one peer. The burst covers offers that are resent after a restart."""

FRAMES_RATE, FRAMES_BURST = 500.0, 2000.0
"""Small frames from one peer. A round needs a handful, and runs stay below 30 rounds per second."""

READ_RATE, READ_BURST = 20e6, 256e6
"""Bytes hashed from disk for one peer when the chunk digests are not cached. At this rate, 21
Byzantine peers use a third of the thread that is dedicated to hashing."""


class PeerQuota:
    """One peer's budgets on the data plane. They are shared by its past and present connections."""

    def __init__(self) -> None:
        self.unwanted = TokenBucket(DISCARD_RATE, DISCARD_BURST)
        self.frames = TokenBucket(FRAMES_RATE, FRAMES_BURST)
        self.reads = TokenBucket(READ_RATE, READ_BURST)

"""Estimates this machine's clock skew from signed readings of the other members' clocks.

::

    client -> preamble (``preamble.py``) | nonce (32)
    server -> its time in ns since 1970 (8) | signature of (run_id, server, nonce, time) (64)

The signature prevents an on-path attacker from forging a reading. The embedded PBFT engine needs no
clock. CometBFT derives block times from votes, and a validator panics if its clock lags by a
minute.
"""

from __future__ import annotations

import asyncio
import secrets
import socket
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Protocol

from torchbft.net.framing import recv_exactly
from torchbft.net.preamble import encode_preamble
from torchbft.net.routes import Routes
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SIGNATURE_BYTES, SigningKey, verify
from torchbft.primitives.wire import encode

SERVICE = 4
"""The service number in the preamble."""
NONCE_BYTES, TIME_BYTES = 32, 8
DOMAIN = "clock/answer"
TOLERANCE = 10.0
"""Seconds of skew that are tolerated. NTP keeps clocks within about 0.1 s, and CometBFT's own limit
is 60 s.
"""
TIMEOUT_SECONDS = 3.0
"""Timeout per member. Connecting and querying across the globe takes under a second."""


class ClockSource(Protocol):
    """A member, as described by the run file or the ledger."""

    @property
    def name(self) -> str:
        """The member's name."""

    @property
    def host(self) -> str:
        """The host of its node."""

    @property
    def port(self) -> int:
        """The port of its node."""

    @property
    def identity(self) -> str:
        """Its public identity key, in hex."""

    @property
    def power(self) -> int:
        """Its voting power."""


@dataclass(frozen=True, slots=True)
class ClockReading:
    """A member's clock is ``offset`` seconds ahead of ours, to within half the ``round_trip``."""

    member: ClockSource
    offset: float
    round_trip: float


def _signed_bytes(run_id: bytes, listener: str, nonce: bytes, now: bytes) -> bytes:
    return encode((run_id, listener, nonce, now))


async def send_time(sock: socket.socket, me: PeerId, key: SigningKey, run_id: bytes) -> None:
    """Reply to a clock query and close the socket. Raises DecodeError, OSError."""
    loop = asyncio.get_running_loop()
    nonce = await recv_exactly(sock, NONCE_BYTES)
    now = time.time_ns().to_bytes(TIME_BYTES, "big")
    signature = key.sign(DOMAIN, _signed_bytes(run_id, me, nonce, now))
    await loop.sock_sendall(sock, now + signature)
    sock.close()


async def read_clock(
    member: ClockSource, run_id: bytes, key: SigningKey, routes: Routes | None = None
) -> ClockReading | None:
    """Query one member's clock. ``key`` is our identity key.

    Returns:
        The reading, or None if the member does not reply with a valid signature.
    """
    public = bytes.fromhex(member.identity)
    nonce = secrets.token_bytes(NONCE_BYTES)
    connecting = (routes or Routes(key)).connect(member.host, member.port, public, SERVICE)
    try:
        async with asyncio.timeout(TIMEOUT_SECONDS), connecting as sock:
            with sock:
                before = time.time_ns()
                query = encode_preamble(key, public, SERVICE) + nonce
                await asyncio.get_running_loop().sock_sendall(sock, query)
                reply = await recv_exactly(sock, TIME_BYTES + SIGNATURE_BYTES)
                after = time.time_ns()
    except OSError, DecodeError:
        return None
    now, signature = reply[:TIME_BYTES], reply[TIME_BYTES:]
    body = _signed_bytes(run_id, member.name, nonce, now)
    if not verify(public, DOMAIN, body, signature):
        return None
    offset = int.from_bytes(now, "big") - (before + after) // 2
    return ClockReading(member, offset / 1e9, max(after - before, 0) / 1e9)


async def read_clocks(
    others: Iterable[ClockSource], run_id: bytes, key: SigningKey, routes: Routes | None = None
) -> list[ClockReading]:
    """Query the members concurrently and return the valid readings. ``key`` is our identity key."""
    readings = await asyncio.gather(*(read_clock(member, run_id, key, routes) for member in others))
    return [reading for reading in readings if reading is not None]


def estimate_skew(readings: Sequence[ClockReading], f: int) -> float | None:
    """Return how many seconds our clock is ahead (negative: behind), or None if it is not skewed.

    A skew is reported only if the members that see it have more than ``f`` voting power, and more
    than the members that agree with our clock. Byzantine peers alone cannot trigger it.
    """

    def power(group: Sequence[ClockReading]) -> int:
        return sum(reading.member.power for reading in group)

    ahead = [r for r in readings if -r.offset - r.round_trip / 2 > TOLERANCE]
    behind = [r for r in readings if r.offset - r.round_trip / 2 > TOLERANCE]
    agreeing = power(readings) - power(ahead) - power(behind)
    for side in (ahead, behind):
        if power(side) > max(f, agreeing):
            return -min((r.offset for r in side), key=abs)
    return None


def describe_skew(seconds: float) -> str:
    """Format a skew to follow "this machine's clock is".

    Example:
        >>> describe_skew(-61.2)
        "61 s behind the other members'"
    """
    return f"{abs(seconds):.0f} s {'ahead of' if seconds > 0 else 'behind'} the other members'"

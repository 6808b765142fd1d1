"""TCP probes of other members: round-trip time, and whether their CometBFT is listening."""

from __future__ import annotations

import asyncio

from torchbft.cometbft.address_book import AddressBook, PeerAddress
from torchbft.primitives.ids import PeerId

PROBE_SECONDS = 1.0
"""Timeout per connection. A TCP handshake across the globe takes a third of a second."""
PROBES = 3
"""Handshakes per member. The fastest counts, since a busy machine only ever adds delay."""


async def quorum_round_trip(book: AddressBook, me: PeerId) -> float:
    """Return the round-trip time in seconds to a quorum of validators, or 0 if none responds."""
    others = [peer for peer in book.voters if peer.name != me and peer.host]
    probes = (_round_trip(peer.host, peer.port) for peer in others)
    times = sorted(seconds for seconds in await asyncio.gather(*probes) if seconds is not None)
    own = book.get(me)
    needed = book.faults.quorum - (own.power if own else 0)
    return times[min(max(needed, 1), len(times)) - 1] if times else 0.0


async def is_listening(peer: PeerAddress) -> bool:
    """Whether a member's CometBFT accepts TCP connections."""
    return await _connect(*peer.ledger_address) is None


async def _round_trip(host: str, port: int) -> float | None:
    """Return the fastest handshake time. A refused connection is a round trip too."""
    loop, times = asyncio.get_running_loop(), []
    for _ in range(PROBES):
        started_at = loop.time()
        if not isinstance(await _connect(host, port), ConnectionRefusedError | None):
            break
        times.append(loop.time() - started_at)
    return min(times, default=None)


async def _connect(host: str, port: int) -> Exception | None:
    """Open and close a connection. Return the error, or None on success."""
    try:
        async with asyncio.timeout(PROBE_SECONDS):
            _, writer = await asyncio.open_connection(host, port)
    except (OSError, UnicodeError) as error:  # UnicodeError: a malformed host name
        return error
    writer.close()
    return None

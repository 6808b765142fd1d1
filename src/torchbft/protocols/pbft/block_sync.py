"""Catch-up: serves finalized blocks to lagging peers and requests them from peers that are ahead.

Memory use and request rates are bounded per peer.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Sequence

from torchbft.primitives.errors import CorruptLogError, StorageError
from torchbft.primitives.ids import Height, PeerId
from torchbft.primitives.wire import MAX_CONTROL_BYTES
from torchbft.protocols.pbft import messages as m
from torchbft.protocols.pbft.outbox import Outbox
from torchbft.protocols.pbft.state import HeightState

HISTORY_BYTES = 16 * 1024 * 1024
"""Largest size of the in-memory cache of finalized blocks."""

RECENT_BLOCKS = 64
"""Blocks that stay cached although the host's log has them. Older ones are read from that log."""

EARLY_MESSAGES = 16
"""Messages for the next height buffered per sender: a proposal, votes and a few resends."""

SERVES_PER_SECOND = 16
"""Responses per peer and second, which amounts to at most 32 MiB of blocks."""

REQUEST_INTERVAL = 0.25
"""Minimum seconds between block requests triggered by messages from greater heights."""


class BlockHistory:
    """Encoded finalized blocks by height: an in-memory cache over the ``blocks`` log."""

    def __init__(self, log: Sequence[bytes]) -> None:
        self._recent: OrderedDict[Height, bytes] = OrderedDict()
        self._bytes = 0
        self._log = log

    def append(self, height: Height, encoded: bytes) -> None:
        """Cache a block, and evict old ones."""
        self._recent[height] = encoded
        self._bytes += len(encoded)
        last_unneeded = min(len(self._log), height - RECENT_BLOCKS)
        while len(self._recent) > 1:
            oldest = next(iter(self._recent))
            if oldest > last_unneeded and self._bytes <= HISTORY_BYTES:
                break
            self._bytes -= len(self._recent.pop(oldest))

    def get(self, height: Height) -> bytes | None:
        """Return the block at a height, or None if this peer cannot read it."""
        recent = self._recent.get(height)
        if recent is not None or not 0 < height <= len(self._log):
            return recent
        try:
            return self._log[height - 1]
        except CorruptLogError:
            raise
        except StorageError:  # such as too many open files; the requester asks again
            return None

    def batch(self, start: Height, end: Height) -> tuple[bytes, ...]:
        """Return as many consecutive blocks in ``[start, end)`` as fit in one response."""
        blocks: list[bytes] = []
        size = 0
        for height in range(start, min(end, start + m.BATCH_BLOCKS)):
            block = self.get(Height(height))
            if block is None or (blocks and size + len(block) > m.BATCH_BYTES):
                break
            blocks.append(block)
            size += len(block)
        return tuple(blocks)


class EarlyMessages:
    """Buffers messages for the next height until this validator reaches it."""

    def __init__(self) -> None:
        self._held: dict[PeerId, list[bytes]] = {}

    def hold(self, sender: PeerId, message: bytes) -> None:
        """Buffer a message. Beyond the sender's quota it is dropped; the sender will resend it."""
        held = self._held.setdefault(sender, [])
        free = MAX_CONTROL_BYTES - sum(map(len, held))
        if len(held) < EARLY_MESSAGES and len(message) <= free and message not in held:
            held.append(message)

    def senders(self) -> list[PeerId]:
        """Return the peers that are known to be ahead."""
        return [sender for sender, held in self._held.items() if held]

    def release(self) -> list[tuple[PeerId, bytes]]:
        """Remove and return all buffered messages, each sender's in order of arrival."""
        held, self._held = self._held, {}
        return [(sender, message) for sender, queue in held.items() for message in queue]


class BlockSync:
    """Exchanges heights with peers and answers their requests for blocks.

    Attributes:
        history: The finalized blocks available to serve.
        early: Buffered messages for the next height.
    """

    def __init__(self, me: PeerId, log: Sequence[bytes], out: Outbox) -> None:
        self.history, self.early = BlockHistory(log), EarlyMessages()
        self._me, self._out = me, out
        self._served: dict[PeerId, tuple[float, int]] = {}
        self._requested_at = -REQUEST_INTERVAL
        self._cursor = 0

    def on_request(
        self, peer: PeerId, request: m.HeightStatus | m.BlockRequest, state: HeightState, now: float
    ) -> None:
        """Serve a peer that is behind or lacks a block, or ask for blocks if it is ahead."""
        if request.height < state.height:
            if self._may_serve(peer, now) and (
                blocks := self.history.batch(request.height, state.height)
            ):
                self._out.send(peer, m.BlockBatch(state.height, blocks))
        elif isinstance(request, m.BlockRequest):
            if request.digest in state.bodies and self._may_serve(peer, now):
                self._out.send(peer, m.BlockResponse(state.bodies[request.digest]))
        elif request.height > state.height:
            self.request_blocks(peer, state.height, now)

    def request_blocks(self, peer: PeerId, height: Height, now: float) -> None:
        """Ask a peer that is ahead for the blocks from ``height`` on, subject to a rate limit."""
        if now >= self._requested_at + REQUEST_INTERVAL:
            self._requested_at = now
            self._out.send(peer, m.HeightStatus(height))

    def poll(self, state: HeightState, *, idle: bool) -> None:
        """Send our height to peers known to be ahead and to the next f+1 validators (1 if idle)."""
        others = [name for name in state.validators.names if name != self._me]
        count = 1 if idle else min(len(others), state.validators.faults.one_honest)
        chosen = [others[(self._cursor + i) % len(others)] for i in range(count) if others]
        self._cursor += count
        for peer in dict.fromkeys([*self.early.senders(), *chosen]):
            self._out.send(peer, m.HeightStatus(state.height))

    def _may_serve(self, peer: PeerId, now: float) -> bool:
        """Count a request against the peer's rate limit and return whether it is within it."""
        since, count = self._served.get(peer, (now, 0))
        if now >= since + 1.0:
            since, count = now, 0
        self._served[peer] = since, count + 1
        return count < SERVES_PER_SECOND

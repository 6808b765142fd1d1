"""Limits on what the other side of a WebSocket can cost, beyond the size of its messages."""

from __future__ import annotations

from typing import Any

from websockets.asyncio.connection import Connection
from websockets.frames import Frame

from torchbft.net.metering import TokenBucket
from torchbft.net.relay.messages import MAX_MESSAGE_BYTES

SMALL_FRAME_BYTES = 1024
SMALL_FRAMES_RATE = 1000.0
"""Small frames per second on an admitted connection. A member sends at most half as many."""
OPENING_FRAMES = 64.0
"""Small frames until then."""
_SLICE_BYTES = 8192


class GuardedConnection(Connection):
    """Aborts if the other side floods it with small frames, or pings without reading."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._frames = TokenBucket(1.0, OPENING_FRAMES)

    def admit(self) -> None:
        """Allow the traffic of a listener or of a tunnel."""
        self._frames = TokenBucket(SMALL_FRAMES_RATE, 2 * SMALL_FRAMES_RATE)

    def data_received(self, data: bytes) -> None:
        """Parse in slices, because the library parses all that it gets before any limit applies."""
        for start in range(0, len(data), _SLICE_BYTES):
            if self.transport.is_closing():
                return
            super().data_received(data[start : start + _SLICE_BYTES])
            if not self.transport.is_closing() and self._is_unread():
                self.transport.abort()

    def _is_unread(self) -> bool:
        """The library answers every ping, however much is still waiting to be sent."""
        return self.transport.get_write_buffer_size() > 2 * MAX_MESSAGE_BYTES

    def process_event(self, event: Any) -> None:
        """Count a frame."""
        is_small = isinstance(event, Frame) and len(event.data) < SMALL_FRAME_BYTES
        if is_small and not self._frames.try_spend(1.0, self.loop.time()):
            self.transport.abort()
        else:
            super().process_event(event)

"""Best-effort messages from each member of a group to all others, without consensus.

A broadcast takes one network hop, but may be lost, and a Byzantine member may send different ones
to different members. Callers must agree afterwards on what they received. Broadcasts are numbered
by *series* and step, so that one from an abandoned series is never taken for a later one.
"""

from __future__ import annotations

import struct
import threading
from collections import defaultdict, deque
from collections.abc import Callable, Collection

from torchbft.primitives.digests import Buffer
from torchbft.primitives.ids import PeerId
from torchbft.primitives.wire import MAX_CONTROL_BYTES

BROADCAST = b"\xfe"
"""The first byte of a broadcast's control message."""

HEADER = struct.Struct(">cQQ")
MAX_WAITING, MAX_WAITING_BYTES = 1024, 4 * MAX_CONTROL_BYTES
"""Limits per sender, beyond which its broadcasts are dropped."""


class Broadcasts:
    """One member's broadcasts. One thread calls ``begin`` and ``swap``, and another ``on_message``.

    Args:
        me: This member.
        broadcast: Sends a control message to all other members. Any thread may call it.
    """

    def __init__(self, me: PeerId, broadcast: Callable[[bytes], object]) -> None:
        self._me, self._broadcast = me, broadcast
        self._next = (0, 0)
        self._waiting: defaultdict[PeerId, deque[bytes]] = defaultdict(deque)
        self._bytes: defaultdict[PeerId, int] = defaultdict(int)
        self._wanted: Collection[PeerId] = ()
        self._arrived = threading.Condition()

    def on_message(self, sender: PeerId, message: bytes) -> None:
        """Keep a received broadcast."""
        with self._arrived:
            queue = self._waiting[sender]
            fits = self._bytes[sender] + len(message) <= MAX_WAITING_BYTES
            if fits and len(queue) < MAX_WAITING and len(message) >= HEADER.size:
                queue.append(message)
                self._bytes[sender] += len(message)
            if self._wanted and self._is_complete():
                self._arrived.notify()

    def begin(self) -> None:
        """Start the next series. All members must do so equally often."""
        with self._arrived:
            self._next = (self._next[0] + 1, 0)

    def swap(
        self, data: Buffer | None, senders: Collection[PeerId], seconds: float
    ) -> dict[PeerId, memoryview] | None:
        """Send the next broadcast, and return those of all ``senders``, or None if one is late.

        Args:
            data: This member's broadcast, or None. It is sent only if this member is a sender.
            senders: The members to wait for.
            seconds: How long to wait.
        """
        if data is not None and self._me in senders:
            message = HEADER.pack(BROADCAST, *self._next) + data
            if len(message) > MAX_CONTROL_BYTES:
                return None
            self._broadcast(message)
            self.on_message(self._me, message)
        with self._arrived:
            self._wanted = senders
            is_complete = self._arrived.wait_for(self._is_complete, seconds)
            self._wanted, self._next = (), (self._next[0], self._next[1] + 1)
            if not is_complete:
                return None
            return {sender: memoryview(self._pop(sender))[HEADER.size :] for sender in senders}

    def _pop(self, sender: PeerId) -> bytes:
        message = self._waiting[sender].popleft()
        self._bytes[sender] -= len(message)
        return message

    def _is_complete(self) -> bool:
        """Drop outdated broadcasts, and return whether every wanted sender's next one is here."""
        for sender in self._wanted:
            queue = self._waiting[sender]
            while queue and HEADER.unpack_from(queue[0])[1:] < self._next:
                self._pop(sender)
            if not queue or HEADER.unpack_from(queue[0])[1:] != self._next:
                return False
        return True

"""Collects the effects of one input in the order the host requires: persist, send, apply."""

from __future__ import annotations

from torchbft.primitives.effects import Broadcast, Effect, Persist, Send
from torchbft.primitives.ids import PeerId
from torchbft.primitives.wire import Wire, encode
from torchbft.protocols.pbft.state import PbftSuspicion


class Outbox:
    """Effects waiting to be returned to the host."""

    def __init__(self) -> None:
        self._persists: list[Effect] = []
        self._sends: list[Effect] = []
        self._applies: list[Effect] = []
        self._suspected: set[tuple[PeerId, str]] = set()

    def persist(self, log: str, record: bytes) -> None:
        """Append a record to a log before any message is sent."""
        self._persists.append(Persist(log, record))

    def send(self, to: PeerId, message: Wire) -> None:
        """Send a message to one peer."""
        self._sends.append(Send(to, encode(message)))

    def broadcast(self, message: bytes) -> None:
        """Send an encoded message to all peers."""
        self._sends.append(Broadcast(message))

    def apply(self, effect: Effect) -> None:
        """Queue an effect to follow all writes and sends."""
        self._applies.append(effect)

    def suspect(self, peer: PeerId, fault: str, reason: str) -> None:
        """Report a fault that cannot be proved to others, once per peer and kind of fault."""
        if (peer, fault) not in self._suspected:
            self._suspected.add((peer, fault))
            self.apply(PbftSuspicion(peer, str(fault), reason))

    def drain(self) -> list[Effect]:
        """Remove and return all queued effects, in order."""
        effects = [*self._persists, *self._sends, *self._applies]
        self._persists, self._sends, self._applies = [], [], []
        return effects

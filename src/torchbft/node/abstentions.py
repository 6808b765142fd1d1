"""Let the members know why one of them judges no updates. These reports decide nothing."""

from __future__ import annotations

import logging
from contextlib import suppress

from torchbft.node.context import NodeContext
from torchbft.node.fingerprints import FINGERPRINT
from torchbft.node.ipc import JudgeStatus
from torchbft.node.telemetry.events import StatusChanged
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.wire import decode, encode
from torchbft.protocols.abstentions import AbstentionCause, describe_abstention


class Abstentions:
    """Holds each member's latest report. They travel as fingerprints, which older nodes ignore."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._own: JudgeStatus | None = None
        self._causes: dict[str, AbstentionCause] = {}
        self._reported: set[str] = set()

    def announce(self, status: JudgeStatus) -> None:
        """Record the trainer's report, and send it to the others."""
        self._own = status
        self._record(self._node.me, status)
        for peer in self._node.control.connected():
            self.on_connected(peer)

    def on_connected(self, peer: PeerId) -> None:
        """Send this member's report to a peer."""
        if self._own is not None:
            self._node.control.send(peer, FINGERPRINT + encode(self._own))

    def on_message(self, sender: PeerId, message: bytes) -> None:
        """Record another member's report. Any other message is ignored."""
        with suppress(DecodeError):
            self._record(sender, decode(message, JudgeStatus))

    def new_warnings(self) -> list[str]:
        """Log and return the other members' reports, each only once."""
        others = sorted(self._causes.keys() - {self._node.me})
        texts = (describe_abstention(name, self._causes[name]) for name in others)
        warnings = [text for text in texts if text not in self._reported]
        self._reported.update(warnings)
        for text in warnings:
            self._node.notice(text, logging.WARNING)
        return warnings

    def _record(self, name: str, status: JudgeStatus) -> None:
        if status.cause == self._causes.get(name):
            return
        if status.cause is None:
            del self._causes[name]
        else:
            self._causes[name] = status.cause
        self._node.emit(StatusChanged({"abstaining": dict(self._causes)}))

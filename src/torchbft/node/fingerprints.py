"""Exchange digests of the initial model and the dataset, to warn members whose setups differ."""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import get_args

from torchbft.node.context import NodeContext
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.wire import Bytes32, Wire, decode, encode
from torchbft.protocols.fingerprints import Subject, mismatch_warning

FINGERPRINT = b"\x06"
"""First byte of a control message that carries a ``Fingerprint``."""


class Fingerprint(Wire, frozen=True):
    """A member's digest of one subject."""

    subject: Subject
    digest: Bytes32


class Fingerprints:
    """Holds each member's latest digest of each subject."""

    def __init__(self, node: NodeContext) -> None:
        self._node, self._me = node, node.me
        self._digests: dict[Subject, dict[str, bytes]] = {name: {} for name in get_args(Subject)}
        self._peers: set[PeerId] = set()
        self._reported: dict[Subject, str] = {}

    def announce(self, subject: Subject, digest: bytes) -> None:
        """Record this member's digest and send it to the others."""
        if self._node.run.version == 1:
            return  # nodes of the first release would report the message as malformed
        self._digests[subject][self._me] = digest
        for peer in self._peers:
            self.on_connected(peer)

    def on_connected(self, peer: PeerId) -> None:
        """Send this member's digests to a peer that has connected or reconnected."""
        self._peers.add(peer)
        for subject, digests in self._digests.items():
            if self._me in digests:
                message = encode(Fingerprint(subject, digests[self._me]))
                self._node.control.send(peer, FINGERPRINT + message)

    def on_message(self, sender: PeerId, message: bytes) -> None:
        """Record another member's digest. A malformed message is ignored."""
        with suppress(DecodeError):
            found = decode(message, Fingerprint)
            self._digests[found.subject][sender] = found.digest

    def new_warnings(self) -> list[str]:
        """Log and return the mismatches that have appeared or changed since the last call."""
        warnings = []
        for subject, digests in self._digests.items():
            warning = mismatch_warning(subject, self._me, digests)
            if warning and warning != self._reported.get(subject):
                self._reported[subject] = warning
                self._node.notice(warning, logging.WARNING)
                warnings.append(warning)
        return warnings

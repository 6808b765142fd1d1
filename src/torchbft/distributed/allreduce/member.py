"""The identity, clock and ledger view that all of a member's calls share."""

from __future__ import annotations

from torchbft.distributed.allreduce.application import CollectiveApplication
from torchbft.primitives.digests import sha256
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.wire import WIRE_VERSION

RESEND_SECONDS = 0.5
"""The resend interval: longer than a block takes, and shorter than any timeout."""


class LocalMember:
    """This member of the group.

    Attributes:
        state: The state agreed on the ledger. The application updates it in place.
        now: The time of the input being processed.
        index: Its place in ``names``.
        away: The members that have been unreachable for too long to wait for them.
    """

    def __init__(
        self, name: PeerId, key: SigningKey, secret: bytes, application: CollectiveApplication
    ) -> None:
        self.name, self.key, self._secret, self.application = name, key, secret, application
        self.state, self.group = application.state, application.state.group
        self.names = self.group.names
        self.index = self.names.index(name)
        self.now = 0.0
        self.away: frozenset[PeerId] = frozenset()

    def header(self, call: int) -> tuple[int, bytes, int, str]:
        """Return the fields with which each of this member's statements in a call begins."""
        return WIRE_VERSION, self.group.id, call, self.name

    def derive(self, purpose: str, call: int) -> bytes:
        """Derive 32 secret bytes for one purpose in one call."""
        return sha256(f"allreduce/{purpose}", self._secret, self.group.id, call.to_bytes(8, "big"))

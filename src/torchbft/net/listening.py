"""Where a member listens, which need not be the address that the others dial."""

from __future__ import annotations

import os
from typing import NamedTuple

from torchbft.net.ports import bind_host, is_loopback, parse_address
from torchbft.primitives.runspec import Member

LISTEN_VARIABLE = "TORCHBFT_LISTEN"


class ListenSetting(NamedTuple):
    """The addresses that the user has chosen for the node and for CometBFT, or None."""

    node: tuple[str, int] | None = None
    ledger: tuple[str, int] | None = None

    @staticmethod
    def parse(text: str = "") -> ListenSetting:
        """Read ``HOST:PORT[,HOST:PORT]``, by default from the environment. Raises ConfigError."""
        where = "listen" if text else LISTEN_VARIABLE
        text = text or os.environ.get(LISTEN_VARIABLE, "")
        parts = [part.strip() for part in text.split(",", 1)]
        return ListenSetting(*(parse_address(part, where) if part else None for part in parts))

    def of_node(self, member: Member) -> tuple[str, int] | None:
        """Return the address that a member's node binds, or None if it only dials out."""
        if member.is_behind_nat:
            return None
        # Both IP versions, because a name or a router may lead to either.
        host = bind_host(member.host) if is_loopback(member.host) else "*"
        return self.node or (host, member.port)

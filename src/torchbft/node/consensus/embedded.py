"""The embedded PBFT, which is part of the peer's machine and needs only its logs."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import AsyncExitStack
from typing import Any

from torchbft.node.consensus.service import ConsensusService
from torchbft.node.context import NodeContext
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import RunSpec
from torchbft.protocols.peer import Logs


class EmbeddedConsensus(ConsensusService):
    """The ``ConsensusService`` of a ``PbftPeer``."""

    logs = ("votes", "blocks", "statements")

    @staticmethod
    def check_installed(run: RunSpec, me: PeerId) -> None:
        """Do nothing: there is no other program."""

    def restore(self) -> Logs:
        """Return nothing: the machine replays its blocks."""
        return {}

    def handlers(self) -> Mapping[type, Callable[[Any], None]]:
        """Return nothing: the effect loop persists and sends for PBFT."""
        return {}

    async def start(
        self, node: NodeContext, stack: AsyncExitStack, fail: Callable[[BaseException], None]
    ) -> None:
        """Do nothing: PBFT starts with the machine."""

    def on_message(self, sender: PeerId, message: bytes) -> bool:
        """Return False: PBFT's messages go to the machine."""
        return False

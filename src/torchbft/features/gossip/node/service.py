"""What the ordinary node of a gossip run's closing round does with gossip."""

from __future__ import annotations

from torchbft.features.gossip.protocol.messages import CLOSING, GOSSIP
from torchbft.node.feature_service import FeatureService
from torchbft.primitives.ids import PeerId


class ClosingService(FeatureService):
    """Lets a neighbour that still gossips know that this member is closing."""

    def on_message(self, sender: PeerId, message: bytes) -> bool:
        """Answer gossip, and drop such answers from others."""
        if message[:1] == GOSSIP:
            self._node.control.send(sender, CLOSING)
        return message[:1] in (GOSSIP, CLOSING)

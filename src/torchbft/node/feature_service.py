"""How an optional feature takes part in a node."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from torchbft.node.context import NodeContext
from torchbft.node.invitations.handler import Query
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.features import Layer
from torchbft.primitives.ids import PeerId
from torchbft.protocols.peer import BlockCommitted


class FeatureService:
    """A feature's part in ``PeerHost``. Every method does nothing unless it is overridden.

    The methods are called on the event loop.
    """

    def __init__(self, node: NodeContext) -> None:
        self._node = node

    def handlers(self) -> Mapping[type, Callable[[Any], None]]:
        """Return the handler for each type of effect that the feature's role emits."""
        return {}

    def reload(self) -> None:
        """Read what the operator left in the peer directory, at the start and upon a signal."""

    def on_block(self, block: BlockCommitted) -> None:
        """Take note of a committed block."""

    def new_warnings(self) -> list[str]:
        """Return what the trainer's script has not been warned of yet."""
        return []

    def on_trainer(self, dismiss: Callable[[ConfigError], None]) -> None:
        """Take note that a trainer attaches. ``dismiss`` makes it raise an error."""

    def on_training(self) -> None:
        """Take note that the trainer is about to get a round."""

    def on_stored(self, root: bytes) -> None:
        """Take note of a completed download."""

    def on_connected(self, peer: PeerId) -> None:
        """Take note of a new connection."""

    def on_message(self, sender: PeerId, message: bytes) -> bool:
        """Take a control message if its first byte is the feature's, and return whether it was."""
        return False

    def is_guest(self, public: bytes) -> bool:
        """Return whether the feature serves this guest key. Called for unauthenticated input."""
        return False

    def on_guest(self, query: Query) -> str:
        """Take a guest's query, and return what it still waits for. Raises ConfigError."""
        return ""

    def close(self) -> None:
        """Stop, because the node exits."""


NODE_PARTS: Layer[Callable[[NodeContext], FeatureService]] = Layer("node")

"""The node's part of a run that settles on a chain. Only ``chain_bridge`` imports web3."""

from __future__ import annotations

from torchbft.features.chain import require_web3
from torchbft.node.context import NodeContext
from torchbft.node.feature_service import FeatureService


def open_bridge(node: NodeContext) -> FeatureService:
    """Start a node's bridge to the chain.

    Raises:
        ConfigError: web3 is not installed, or a validator's chain key is missing or not its own.
    """
    require_web3()
    from torchbft.features.chain.node.bridge import ChainBridge, load_key

    bridge = ChainBridge(node, load_key(node))
    bridge.start()
    return bridge

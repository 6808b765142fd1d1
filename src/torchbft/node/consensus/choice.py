"""Selects a run's consensus engine, and imports only that one."""

from __future__ import annotations

from torchbft.node.consensus.embedded import EmbeddedConsensus
from torchbft.node.consensus.service import ConsensusService
from torchbft.primitives.runspec import RunSpec


def consensus_class(run: RunSpec) -> type[ConsensusService]:
    """Return the service for the engine that the run file names."""
    if run.ledger.kind == "embedded":
        return EmbeddedConsensus
    from torchbft.cometbft.node import CometBftConsensus

    return CometBftConsensus

"""Block statistics of a run, in the same form for the embedded engine and CometBFT."""

from __future__ import annotations

import statistics
from dataclasses import dataclass

from torchbft.report.accusations import ledger_accusations
from torchbft.report.run_view import RunView, median
from torchbft.verify.findings import Verdict


@dataclass(frozen=True, slots=True)
class ConsensusStats:
    """Medians over peers and then over the run, or None where nothing was measured.

    Attributes:
        engine: ``embedded`` or ``cometbft``.
        blocks: Number of blocks that contain transactions.
        blocks_per_round: Blocks in a round that counted.
        seconds_per_block: Time from a peer having a transaction until its block is finalized.
        seconds_per_round: Consensus overhead of a round that counted, including payload transfer
            and aggregation.
        proposer_failures: Views whose leader did not get a block finalized in time.
        evidence: Faults whose evidence the verifier checked; 0 if it did not run.
    """

    engine: str
    blocks: int
    blocks_per_round: float | None
    seconds_per_block: float | None
    seconds_per_round: float | None
    proposer_failures: int
    evidence: int


def consensus_stats(view: RunView, verdict: Verdict | None = None) -> ConsensusStats:
    """Compute the statistics from the peers' traces, and ``evidence`` from the verdict."""
    costs = view.measured_costs()
    block_times: dict[int, list[float]] = {}
    for peer in view.peers.values():
        for height, block in peer.blocks.items():
            if block.txs:
                block_times.setdefault(height, []).append(block.seconds)
    return ConsensusStats(
        engine=view.spec.ledger.kind if view.spec else view.started.engine if view.started else "",
        blocks=len(block_times),
        blocks_per_round=median(cost.blocks for cost in costs),
        seconds_per_block=median(map(median, block_times.values())),
        seconds_per_round=median(cost.consensus for cost in costs),
        proposer_failures=_proposer_failures(view),
        evidence=sum(accusation.named for accusation in ledger_accusations(verdict)),
    )


def _proposer_failures(view: RunView) -> int:
    """Sum over all heights the median number of failed leaders that the peers recorded."""
    heights = {height for peer in view.peers.values() for height in peer.views}
    return sum(
        statistics.median_low(
            [peer.views.get(h, 0) for peer in view.peers.values() if h in peer.blocks] or [0]
        )
        for h in heights
    )

"""How the ordering engine did, the same for both: blocks, their time, and leaders that failed."""

from __future__ import annotations

import statistics
from dataclasses import dataclass

from torchbft.report.run_view import RunView


@dataclass(frozen=True, slots=True)
class Ordering:
    """Medians over peers first, so that no trace counts more than another, then over the run.

    None where nothing was measured."""

    engine: str
    blocks: int
    """That hold transactions."""
    blocks_per_round: float | None
    seconds_per_block: float | None
    """From the moment a peer had something to order to the block's finalization."""
    seconds_per_round: float | None
    """Agreement on a round that counted: blocks, payloads, aggregation, signed root."""
    proposer_failures: int
    """Attempts at a block whose leader did not get it finalized in time."""
    evidence: int
    """Faults with evidence that anyone can check."""


def ordering(view: RunView) -> Ordering:
    """What the peers' traces say of the engine."""
    costs = view.measured()
    times = _block_times(view)
    known = [cost.consensus for cost in costs if cost.consensus is not None]
    return Ordering(
        engine=view.spec.ledger.kind if view.spec else view.started.engine if view.started else "",
        blocks=len(times),
        blocks_per_round=_median([cost.blocks for cost in costs]),
        seconds_per_block=_median(times),
        seconds_per_round=_median(known),
        proposer_failures=proposer_failures(view),
        evidence=sum(item.named for item in view.accusations()),
    )


def _block_times(view: RunView) -> list[float]:
    """Of each block that holds transactions, in order of height."""
    told: dict[int, list[float]] = {}
    for peer in view.peers.values():
        for height, block in peer.blocks.items():
            if block.txs:
                told.setdefault(height, []).append(block.seconds)
    return [statistics.median(told[height]) for height in sorted(told)]


def proposer_failures(view: RunView) -> int:
    """Leaders that failed, over all heights, by what most peers say of each."""
    heights = {height for peer in view.peers.values() for height in peer.views}
    return sum(
        statistics.median_low(
            [peer.views.get(h, 0) for peer in view.peers.values() if h in peer.blocks] or [0]
        )
        for h in heights
    )


def _median(values: list[float]) -> float | None:
    return float(statistics.median(values)) if values else None

"""What one member's trace and status file contain."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path

from torchbft.node.telemetry.status import PeerStatus
from torchbft.primitives.errors import PreconditionError
from torchbft.primitives.faults import FaultModel
from torchbft.primitives.site_metrics import RoundMetrics
from torchbft.primitives.telemetry import (
    Accused,
    BlockFinalized,
    Certified,
    Evaluated,
    Gossiped,
    Notice,
    PhaseTimed,
    RoundEnded,
    RunEnded,
    RunStarted,
    TraceRecord,
)


@dataclass(slots=True)
class PeerView:
    """The content of one peer's trace and status file.

    Attributes:
        last_at: Unix time of the newest record.
        phases: Seconds per phase, by round.
        views: Number of failed leaders, by height. Heights without any are omitted.
        is_running: Whether its node is up and responds.
        locked_at: Unix time at which a node last took its directory, or 0.
        damage: What is wrong with its log of blocks, which is read once its node has exited.
        folder: Its directory of this run.
    """

    name: str
    started: RunStarted | None = None
    ended: RunEnded | None = None
    last_at: float = 0.0
    rounds: dict[int, RoundEnded] = field(default_factory=dict)
    phases: dict[int, dict[str, float]] = field(default_factory=dict)
    evaluations: dict[int, Evaluated] = field(default_factory=dict)
    blocks: dict[int, BlockFinalized] = field(default_factory=dict)
    views: dict[int, int] = field(default_factory=dict)
    accusations: list[Accused] = field(default_factory=list)
    notices: list[Notice] = field(default_factory=list)
    status: PeerStatus | None = None
    gossip: dict[int, Gossiped] = field(default_factory=dict)
    metrics: dict[int, RoundMetrics] = field(default_factory=dict)
    is_running: bool = False
    locked_at: float = 0.0
    damage: str = ""
    folder: Path | None = None

    @property
    def is_dead(self) -> bool:
        """Whether its node is gone without having recorded an end, as after a kill."""
        has_run = bool(self.locked_at or self.last_at)
        return has_run and not self.is_running and self.ended is None

    @property
    def last_evaluation(self) -> Evaluated | None:
        """The evaluation of the latest evaluated round, if any."""
        return self.evaluations[max(self.evaluations)] if self.evaluations else None

    @property
    def last_train_loss(self) -> float | None:
        """The training loss of the latest round that has one."""
        losses = (self.rounds[number].train_loss for number in sorted(self.rounds, reverse=True))
        return next((loss for loss in losses if loss is not None), None)

    def consensus_seconds(self, number: int) -> float | None:
        """Return a round's overhead without judging, or None if it was not measured."""
        ended = self.rounds.get(number)
        if ended is None or ended.consensus_seconds is None:
            return None
        return max(ended.consensus_seconds - self.phases.get(number, {}).get("judge", 0.0), 0.0)

    def add(self, record: TraceRecord) -> None:
        """Add a record, replacing any earlier one on the same subject. Ignore an impossible one."""
        if not _is_possible(record):
            return
        self.last_at = max(self.last_at, record.at)
        match record:
            case RunStarted():
                self.started, self.ended = record, None
            case RunEnded():
                self.ended = record
            case RoundEnded():
                self.rounds[record.round] = record
            case Gossiped():
                self.gossip[record.round] = record
            case PhaseTimed():
                times = self.phases.setdefault(record.round, {})
                times[record.name] = times.get(record.name, 0.0) + record.seconds
            case Evaluated():
                self.evaluations[record.round] = record
            case BlockFinalized():
                self.blocks[record.height] = record
                if record.view:
                    self.views[record.height] = record.view
            case Certified():
                self.views[record.height] = record.view
            case Accused():
                self.accusations.append(record)
            case Notice():
                self.notices.append(record)


def _is_possible(record: TraceRecord) -> bool:
    """Return whether the record's n and f form a valid fault model. A Byzantine one's may not."""
    if isinstance(record, RoundEnded) and record.threshold and not record.threshold.is_possible:
        return False
    try:
        if isinstance(record, RunStarted):
            FaultModel(record.contributors, record.f)
            FaultModel(record.validators)
        elif isinstance(record, RoundEnded) and record.contributors:
            FaultModel(record.contributors, record.f)
    except PreconditionError:
        return False
    return True

"""What the rollout role asks of its host, and what the host answers."""

from __future__ import annotations

from dataclasses import dataclass

from torchbft.features.rollouts.ledger.records import Finding, Order
from torchbft.primitives.ids import PeerId


@dataclass(frozen=True, slots=True)
class WantedBatch:
    """A batch to fetch from any of ``holders``, or to keep serving if it is stored."""

    root: bytes
    length: int
    holders: tuple[PeerId, ...]


@dataclass(frozen=True, slots=True)
class BatchCheck:
    """A stored batch to verify against an order."""

    order: Order
    root: bytes


@dataclass(frozen=True, slots=True)
class RolloutPlan:
    """Effect: all rollout work that this peer has now. It replaces the previous plan.

    Attributes:
        round: The ledger's round.
        policies: The roots of the states to keep, including the one that this peer holds now.
        order: What to generate. Answer ``Generated``.
        batches: Answer ``BatchStored`` for each.
        checks: Most urgent first. Answer ``BatchChecked`` for each.
    """

    round: int
    policies: frozenset[bytes]
    order: Order | None
    batches: tuple[WantedBatch, ...]
    checks: tuple[BatchCheck, ...]


@dataclass(frozen=True, slots=True)
class Generated:
    """Input: an order's batch is stored durably. ``root`` is empty if there is none."""

    order: Order
    root: bytes = b""
    length: int = 0


@dataclass(frozen=True, slots=True)
class BatchStored:
    """Input: a batch is stored and served."""

    root: bytes


@dataclass(frozen=True, slots=True)
class BatchChecked:
    """Input: a check has ended. ``finding`` is None if this peer cannot do it."""

    number: int
    finding: Finding | None


RolloutInput = Generated | BatchStored | BatchChecked

"""Inputs and effects of the voting machine, beside those of ``primitives.effects``."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from torchbft.primitives.evidence import Evidence
from torchbft.primitives.ids import PeerId


@dataclass(frozen=True, slots=True)
class BeginVote:
    """Input: the request is fixed. ``beacon``: randomness that nobody knew before it was.

    ``last``: workers to be asked only when the others do not suffice, such as earlier outliers.
    """

    beacon: bytes
    last: frozenset[PeerId] = frozenset()


@dataclass(frozen=True, slots=True)
class WorkerAnswered:
    """Input: what a worker found."""

    worker: PeerId
    answer: Any


@dataclass(frozen=True, slots=True)
class WorkerFailed:
    """Input: a worker will give no answer, and why."""

    worker: PeerId
    reason: str


@dataclass(frozen=True, slots=True)
class Together:
    """Input: what several workers said at one time; it is judged as a whole."""

    heard: tuple[WorkerAnswered | WorkerFailed, ...]


@dataclass(frozen=True, slots=True)
class AskWorkers:
    """Effect: let these workers answer the request. Ends with ``WorkerAnswered`` or ``WorkerFailed`` for each.

    The host promises that no worker sees another's answer before its own is fixed: it hands none
    on, or it has all commit before any opens."""

    workers: tuple[PeerId, ...]


@dataclass(frozen=True, slots=True)
class VoteResult:
    """Effect: the vote is over."""

    answer: Any = None
    """Of one of the ``agreeing`` workers, the one nearest to the others; or, where no f+1 agree,
    what ``combine`` made of all answers. None if there is a ``failure``."""

    agreeing: tuple[PeerId, ...] = ()
    asked: tuple[PeerId, ...] = ()
    """In the order of the draw."""

    outliers: tuple[PeerId, ...] = ()
    """Whose answers more than f others contradict: never an honest worker's."""

    failed: Mapping[PeerId, str] = field(default_factory=dict)
    """Who gave no answer, and why."""

    risk: float = 0.0
    """The probability that the draw lets as many liars answer as agreed; 0 from f+1 on."""

    failure: str = ""
    signed: Mapping[PeerId, tuple[bytes, bytes]] = field(default_factory=dict, compare=False)
    """Of a vote among members: each answer's row, and the author's signature under its digest."""

    evidence: Mapping[PeerId, Evidence] = field(default_factory=dict, compare=False)
    """Of a deterministic vote among members: against each outlier; ``outvoted.check`` reads it."""

    def __str__(self) -> str:
        found = f"{len(self.agreeing)} of {len(self.asked)} workers agree"
        told = [self.failure or (found if self.agreeing else "made of answers that differ")]
        if self.risk:
            told.append(f"they may all lie, with a probability of {self.risk:.1%}")
        told += [f"{worker} answered something else" for worker in self.outliers]
        told += [f"{worker} failed: {why}" for worker, why in sorted(self.failed.items())]
        return "; ".join(told)


Input = BeginVote | WorkerAnswered | WorkerFailed | Together

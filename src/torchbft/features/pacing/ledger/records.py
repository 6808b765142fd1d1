"""The ledger's settings and state for unequal steps and overlap. Their encoding is hashed."""

from __future__ import annotations

from torchbft.primitives.wire import Count, Name, Wire
from torchbft.protocols.round.ledger.assignment import Assignment


class PaceSettings(Wire, frozen=True, tag="pace"):
    """The part of the run file's ``[training]`` table that decides the assignments.

    Attributes:
        step_samples: The samples of one optimizer step.
        adaptive: Whether members may declare fewer steps.
        overlap: Whether samples are assigned a round in advance.
    """

    step_samples: Count
    adaptive: bool
    overlap: bool


class Paces(Wire, frozen=True, tag="paces"):
    """What the assignments depend on besides the cursor and the queue. Sorted by name.

    Attributes:
        declared: The steps per round of each member that does fewer than the run file's.
        read: With private data, how many samples each member has been told to read so far.
        upcoming: With overlap, the assignments of the next round.
    """

    declared: tuple[tuple[Name, Count], ...] = ()
    read: tuple[tuple[Name, Count], ...] = ()
    upcoming: tuple[tuple[Name, Assignment], ...] = ()

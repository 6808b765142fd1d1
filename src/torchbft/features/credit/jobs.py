"""The job that credit gives to a node's own trainer, which imports this module too."""

from __future__ import annotations

from torchbft.primitives.wire import Wire
from torchbft.protocols.round.ledger.assignment import Slice

SCORE_JOB = "score"


class ScoreRequest(Wire, frozen=True):
    """A scoring job for the trainer, which returns the encoded scores or nothing.

    Attributes:
        base: The file of the state that the updates started from.
        updates: Each update's author and file.
        previous: The same for the round that was scored before.
        trained: The samples that the round assigned.
        seed: Draws the batch.
        reference: The authors whose updates set the unit of the scores. Empty means all.
    """

    base: str
    updates: tuple[tuple[str, str], ...]
    previous: tuple[tuple[str, str], ...]
    trained: tuple[Slice, ...]
    seed: bytes
    reference: tuple[str, ...] = ()

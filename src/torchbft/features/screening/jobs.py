"""The job that screening gives to a node's own trainer, which imports this module too."""

from __future__ import annotations

import msgspec

from torchbft.features.screening.ledger.attempts import ScreeningQuestion
from torchbft.tensors.advance import LedgerFields

SCREEN_JOB = "screen"


class ScreenRequest(msgspec.Struct, frozen=True):
    """A job for the node's own trainer, which returns the encoded scores or nothing.

    Attributes:
        base: The file of the state that the updates started from.
        candidate: The file of the state that is judged.
        updates: Each accepted update's author and file.
        f: How many of them may be Byzantine.
        scratch: A file that the trainer may write.
    """

    question: ScreeningQuestion
    base: str
    candidate: str
    updates: tuple[tuple[str, str], ...]
    f: int
    ledger: LedgerFields
    scratch: str

    def encode(self) -> bytes:
        """Return the job's bytes."""
        return msgspec.msgpack.encode(self)

    @staticmethod
    def decode(data: bytes) -> ScreenRequest:
        """Parse the result of ``encode``."""
        return msgspec.msgpack.decode(data, type=ScreenRequest)

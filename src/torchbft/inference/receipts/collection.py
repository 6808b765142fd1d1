"""Sans-I/O collection of the signatures of one receipt, at rank 0.

1. Ask f other ranks to check the answer.
2. Upon a reply without a valid signature, ask one more.
3. Upon the first deadline, ask all. Late signatures still count.
4. Finish upon f signatures, and fail once they are impossible or upon the last deadline.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Annotated

from msgspec import Meta

from torchbft.inference.receipts.format import SIGN_DOMAIN
from torchbft.primitives.faults import FaultModel
from torchbft.primitives.keys import verify
from torchbft.primitives.wire import Bytes32, Wire

MAX_REASON = 300


class SignatureReply(Wire, frozen=True):
    """A rank's signature on a receipt's digest, or why it gives none."""

    digest: Bytes32
    signature: Annotated[bytes, Meta(max_length=64)]
    reason: Annotated[str, Meta(max_length=MAX_REASON)]


@dataclass
class SignatureCollection:
    """Decides whom to ask.

    Attributes:
        digest: What is signed.
        publics: The key of every rank.
        order: The ranks other than 0, in the order in which to ask them.
        widen_at: The first deadline.
        fail_at: The last deadline.
        signatures: The valid ones, by rank.
        rejections: The reason of each rank that replied without one.
    """

    digest: bytes
    publics: Sequence[bytes]
    order: Sequence[int]
    widen_at: float
    fail_at: float
    signatures: dict[int, bytes] = field(default_factory=dict)
    rejections: dict[int, str] = field(default_factory=dict)
    _asked: int = 0

    @property
    def _needed(self) -> int:
        return FaultModel(len(self.publics)).f

    @property
    def is_complete(self) -> bool:
        """Whether the signatures suffice, together with that of rank 0."""
        return len(self.signatures) >= self._needed

    def has_failed(self, now: float) -> bool:
        """Return whether there will be no receipt."""
        is_impossible = len(self.order) - len(self.rejections) < self._needed
        return not self.is_complete and (is_impossible or now >= self.fail_at)

    def next_ranks(self, now: float) -> Sequence[int]:
        """Return the ranks to ask now."""
        wanted = len(self.order) if now >= self.widen_at else self._needed + len(self.rejections)
        ranks, self._asked = self.order[self._asked : wanted], max(self._asked, wanted)
        return ranks

    def on_reply(self, rank: int, reply: SignatureReply) -> None:
        """Record the first reply of a rank that was asked."""
        is_new = rank not in self.signatures and rank not in self.rejections
        if reply.digest == self.digest and is_new and rank in self.order[: self._asked]:
            if verify(self.publics[rank], SIGN_DOMAIN, self.digest, reply.signature):
                self.signatures[rank] = reply.signature
            else:
                self.rejections[rank] = f"did not sign: {reply.reason or 'invalid signature'}"

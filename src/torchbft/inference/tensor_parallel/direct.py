"""The fast path of a pass: exchange partial sums directly, and agree on them once at the end.

Consensus at every row layer would dominate the time per token. Instead each rank sends its pieces
straight to all others, and hashes what it receives into a *transcript*. After the pass the ranks
all-gather their transcripts. If all are equal, they saw the same values, as if each layer had been
gathered. Otherwise a message was late or a rank equivocated, and the pass is repeated with
consensus at every layer. So are the next ones, twice as many each time.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol, runtime_checkable

import torch

from torchbft.distributed.allreduce.arithmetic import as_bytes
from torchbft.inference.tensor_parallel.sharding import Sharding
from torchbft.inference.tensor_parallel.thread_group import NamedTensors, digest_to_tensor
from torchbft.primitives.digests import DIGEST_BYTES, blake3_digest
from torchbft.primitives.errors import HaltError, TorchbftError

MAX_DIRECT_BYTES = 512 * 1024
"""Larger pieces are gathered, since their transfer outweighs consensus and may be throttled."""

MAX_PAUSE = 4096
"""The most passes that go without the fast path after it has failed."""

Rows = dict[int, NamedTensors]


@runtime_checkable
class DirectPeers(Protocol):
    """``Peers`` that also have an unreliable exchange without consensus."""

    def begin_direct(self) -> None:
        """Start a pass. Whatever is still under way from the previous one is ignored."""

    def swap(self, pieces: NamedTensors, sharding: Sharding) -> Rows | None:
        """Send pieces to all, and return the workers', or None if a live rank is late."""


class ExchangeFailed(TorchbftError):
    """A direct message did not arrive. As a TorchbftError, it passes through ``call_user_code``."""


@dataclass
class Pauses:
    """How many passes go without the fast path: from now on, and after its next failure."""

    left: int = 0
    following: int = 1


class DirectPass:
    """One rank's exchanges in one pass, which must end with ``confirm``.

    Args:
        peers: The rank's endpoint. Unless it is ``DirectPeers``, everything is gathered.
        sharding: The ranks and their shards.
        gather: The consensus path.
        pauses: Kept from pass to pass.
    """

    def __init__(
        self,
        peers: object,
        sharding: Sharding,
        gather: Callable[[NamedTensors], Rows],
        pauses: Pauses,
    ) -> None:
        self._peers = peers if isinstance(peers, DirectPeers) and not pauses.left else None
        self._sharding, self._gather, self._pauses = sharding, gather, pauses
        self._transcript: bytes | None = None
        """None until the first direct exchange. All zeros after a failed one."""
        pauses.left = max(0, pauses.left - 1)
        if self._peers:
            self._peers.begin_direct()

    def exchange(self, pieces: NamedTensors) -> Rows:
        """Return the workers' pieces of a row layer. The first layer decides the path."""
        size = sum(piece.nbytes for piece in pieces.values())
        if self._transcript is None and not 0 < size <= MAX_DIRECT_BYTES:
            self._peers = None
        if self._peers is None:
            return self._gather(pieces)
        if (rows := self._peers.swap(pieces, self._sharding)) is None:
            self._transcript = bytes(DIGEST_BYTES)
            raise ExchangeFailed("a partial sum is late")
        workers = self._sharding.workers
        seen = [as_bytes(piece.reshape(-1)) for rank in workers for piece in rows[rank].values()]
        self._transcript = blake3_digest("parallel/transcript", self._transcript or b"", *seen)
        return rows

    def confirm(self) -> bool:
        """Return whether all ranks saw the same complete pass. All honest ranks return the same.

        It waits for all ranks on either path, so that each has offered its activations.

        Raises:
            HaltError: This rank is excluded and too far behind to have seen what the others did.
        """
        transcript = self._transcript or bytes(DIGEST_BYTES)
        own = digest_to_tensor(transcript, torch.empty(0, dtype=torch.uint8))
        first, *others = (row["transcript"] for row in self._gather({"transcript": own}).values())
        if self._transcript is None:
            return True
        if not first.any() or not all(torch.equal(first, other) for other in others):
            pauses = self._pauses
            pauses.left, pauses.following = pauses.following, min(2 * pauses.following, MAX_PAUSE)
            return False
        if not torch.equal(first, own):
            raise HaltError("this rank missed a pass of the others", code="collective-failed")
        return True

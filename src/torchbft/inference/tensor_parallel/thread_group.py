"""An in-process group for tensor parallelism: one thread per rank, and no network."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from threading import Barrier

import torch
from torch import Tensor

from torchbft.distributed.allreduce.arithmetic import as_bytes
from torchbft.primitives.digests import DIGEST_BYTES, blake3_digest

Tamper = Callable[[str, Tensor], Tensor | None]
"""Simulates a Byzantine rank: maps (kind, honest tensor) to what is sent instead, or None.

The kinds are ``"partial"`` (a partial sum), ``"tape"`` (activations), ``"cache"`` (new keys and
values), ``"digest"``, ``"transcript"``, ``"verdict"`` and ``"finding"``.
"""

ABSENT_REASON = "absent: did not deliver in time"

NamedTensors = dict[str, Tensor]
"""Tensors of one dtype, by kind. All ranks send the same kinds and shapes."""


Gathered = tuple[dict[int, NamedTensors], dict[int, str]]
"""The tensors of an all-gather by rank, and the reason for each missing rank."""


def apply_tamper(tensors: NamedTensors, tamper: Tamper | None) -> NamedTensors | None:
    """Return what a rank sends instead of ``tensors``, or None if it withholds any of them."""
    if tamper is None:
        return tensors
    sent = {kind: new for kind, old in tensors.items() if (new := tamper(kind, old)) is not None}
    return sent if len(sent) == len(tensors) else None


def activations_digest(activations: Tensor, author: int) -> bytes:
    """Return the digest of a rank's flattened activations."""
    return blake3_digest("parallel/tape", author.to_bytes(8, "big"), as_bytes(activations))


def digest_to_tensor(digest: bytes, like: Tensor) -> Tensor:
    """Encode a digest as 32 numbers of ``like``'s dtype, so it can be sent with a partial sum."""
    return torch.frombuffer(bytearray(digest), dtype=torch.uint8).to(like.dtype)


def tensor_to_digest(numbers: Tensor) -> bytes:
    """Invert ``digest_to_tensor``. Never raises, whatever values a Byzantine rank sent."""
    return numbers.nan_to_num().clamp(0, 255).to(torch.uint8).numpy().tobytes()


class ThreadGroup:
    """Connects ranks that run in threads and make the same calls in the same order.

    Args:
        size: The number of ranks.
        lies: The behaviour of each Byzantine rank.

    Attributes:
        shown: The activations on offer, by (rank, digest).
    """

    def __init__(self, size: int, lies: Mapping[int, Tamper] | None = None) -> None:
        self.size, self._lies = size, dict(lies or {})
        self._arrived, self._released = Barrier(size, self._run_exchange), Barrier(size)
        self._sent: dict[int, NamedTensors] = {}
        self.shown: dict[tuple[int, bytes], Tensor] = {}
        self._result: Gathered = {}, {}

    @property
    def first_honest_rank(self) -> int:
        """The lowest rank that is not Byzantine."""
        return next(rank for rank in range(self.size) if rank not in self._lies)

    def reset(self) -> None:
        """Prepare for a new forward pass, however the last one ended."""
        self._sent.clear()
        for barrier in (self._arrived, self._released):
            barrier.reset()

    def abort(self) -> None:
        """Make all waiting ranks raise BrokenBarrierError, because one rank has failed."""
        self._arrived.abort()
        self._released.abort()

    def outgoing(self, rank: int, pieces: NamedTensors) -> NamedTensors | None:
        """Return what ``rank`` actually sends, which may be tampered with."""
        return apply_tamper(pieces, self._lies.get(rank))

    def gather(self, rank: int, pieces: NamedTensors) -> Gathered:
        """Wait for all ranks. Return their tensors, and the reason for each missing rank."""
        sent = self.outgoing(rank, pieces)
        if sent is not None:
            self._sent[rank] = sent
        self._arrived.wait()
        rows, missing = self._result
        self._released.wait()
        return dict(rows), dict(missing)

    def _run_exchange(self) -> None:
        """Run the exchange once, in the thread that reaches the barrier last."""
        sent, self._sent = self._sent, {}
        self._result = self.exchange({rank: sent[rank] for rank in sorted(sent)})

    def exchange(self, sent: dict[int, NamedTensors]) -> Gathered:
        """Return the result of an all-gather. A subclass may simulate the protocol here."""
        return sent, {rank: ABSENT_REASON for rank in range(self.size) if rank not in sent}


class ThreadRank:
    """One rank's endpoint in a ``ThreadGroup``. Implements ``module.Peers``."""

    def __init__(self, group: ThreadGroup, rank: int) -> None:
        self._group, self.rank, self.size = group, rank, group.size

    def gather(self, pieces: NamedTensors) -> Gathered:
        """See ``Peers.gather``."""
        return self._group.gather(self.rank, pieces)

    def show(self, tape: Tensor) -> Tensor:
        """See ``Peers.show``."""
        sent = self._group.outgoing(self.rank, {"tape": tape})
        digest = activations_digest(sent["tape"], self.rank) if sent else bytes(DIGEST_BYTES)
        if sent:
            self._group.shown[self.rank, digest] = sent["tape"]
        return digest_to_tensor(digest, tape)

    def offer(self) -> None:
        """See ``Peers.offer``. In one process, what is shown can be read at once."""

    def look(
        self, rank: int, digests: Sequence[Tensor], elements: int
    ) -> Callable[[], Tensor | None]:
        """See ``Peers.look``."""
        shown = self._group.shown
        found = [shown.get((rank, tensor_to_digest(digest))) for digest in digests]
        pieces = [piece for piece in found if piece is not None]
        whole = torch.cat(pieces) if len(pieces) == len(found) else None
        return lambda: whole

    def hide(self) -> None:
        """See ``Peers.hide``."""
        for key in [key for key in list(self._group.shown) if key[0] == self.rank]:
            del self._group.shown[key]

    def content(self, verdict: Tensor, shown: int) -> set[int]:
        """See ``Peers.content``."""
        rows, _ = self._group.gather(self.rank, {"verdict": verdict})
        return {rank for rank, row in rows.items() if not row["verdict"].any()}

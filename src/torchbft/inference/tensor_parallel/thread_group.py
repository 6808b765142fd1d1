"""Peers in one process that exchange tensors in step: a thread each, and no network."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from threading import Barrier

import torch
from torch import Tensor

from torchbft.primitives.digests import DIGEST_BYTES, blake3_digest
from torchbft.protocols.allreduce.arithmetic import as_bytes

Tamper = Callable[[str, Tensor], Tensor | None]
"""What a liar says instead, from what it is asked for and the honest answer; None for nothing."""

SILENT = "absent: did not deliver in time"

NamedTensors = dict[str, Tensor]


def told(pieces: NamedTensors, lie: Tamper | None) -> NamedTensors | None:
    """What a peer says that may lie; None if it says nothing."""
    if lie is None:
        return pieces
    said = {what: lie(what, piece) for what, piece in pieces.items()}
    heard = {what: piece for what, piece in said.items() if piece is not None}
    return heard if len(heard) == len(pieces) else None


def digest_of(tape: Tensor, author: int) -> bytes:
    """Of a flat tensor that a rank shows."""
    return blake3_digest("parallel/tape", author.to_bytes(8, "big"), as_bytes(tape))


def as_numbers(digest: bytes, like: Tensor) -> Tensor:
    """A digest among numbers of this dtype: (32,)."""
    return torch.frombuffer(bytearray(digest), dtype=torch.uint8).to(like.dtype)


def as_digest(numbers: Tensor) -> bytes:
    """What a peer says that its digest is. Total."""
    return numbers.nan_to_num().clamp(0, 255).to(torch.uint8).numpy().tobytes()


class ThreadGroup:
    """``size`` seats; every rank makes the same calls. ``lies``: by rank."""

    def __init__(self, size: int, lies: Mapping[int, Tamper] | None = None) -> None:
        self.size, self._lies = size, dict(lies or {})
        self._come, self._go = Barrier(size, self._meet), Barrier(size)
        self._said: dict[int, NamedTensors] = {}
        self.shown: dict[tuple[int, bytes], Tensor] = {}
        self._found: tuple[dict[int, NamedTensors], dict[int, str]] = {}, {}

    @property
    def first_honest_rank(self) -> int:
        """The first rank that does not lie."""
        return next(rank for rank in range(self.size) if rank not in self._lies)

    def seat(self, rank: int) -> ThreadRank:
        """One rank's place."""
        return ThreadRank(self, rank)

    def open(self) -> None:
        """Begin anew, whatever ended the last call."""
        self._said.clear()
        for barrier in (self._come, self._go):
            barrier.reset()

    def leave(self) -> None:
        """End the calls of all others, who wait for one that failed: BrokenBarrierError."""
        self._come.abort()
        self._go.abort()

    def hears(self, rank: int, pieces: NamedTensors) -> NamedTensors | None:
        """What a rank says, which may be a lie."""
        return told(pieces, self._lies.get(rank))

    def gather(
        self, rank: int, pieces: NamedTensors
    ) -> tuple[dict[int, NamedTensors], dict[int, str]]:
        """What everybody said, once all have; and why others are missing."""
        said = self.hears(rank, pieces)
        if said is not None:
            self._said[rank] = said
        self._come.wait()
        rows, missing = self._found
        self._go.wait()
        return dict(rows), dict(missing)

    def _meet(self) -> None:
        """Whoever comes last does this for all."""
        said, self._said = self._said, {}
        self._found = self.exchange({rank: said[rank] for rank in sorted(said)})

    def exchange(
        self, said: dict[int, NamedTensors]
    ) -> tuple[dict[int, NamedTensors], dict[int, str]]:
        """What comes of what ranks said: the same for everybody."""
        return said, {rank: SILENT for rank in range(self.size) if rank not in said}


class ThreadRank:
    """See ``torchbft.inference.tensor_parallel.module.Peers``."""

    def __init__(self, meeting: ThreadGroup, rank: int) -> None:
        self._meeting, self.rank, self.size = meeting, rank, meeting.size

    def gather(self, pieces: NamedTensors) -> tuple[dict[int, NamedTensors], dict[int, str]]:
        return self._meeting.gather(self.rank, pieces)

    def show(self, tape: Tensor) -> Tensor:
        said = self._meeting.hears(self.rank, {"tape": tape})
        digest = digest_of(said["tape"], self.rank) if said else bytes(DIGEST_BYTES)
        if said:
            self._meeting.shown[self.rank, digest] = said["tape"]
        return as_numbers(digest, tape)

    def look(
        self, rank: int, digests: Sequence[Tensor], elements: int
    ) -> Callable[[], Tensor | None]:
        shown = self._meeting.shown
        found = [shown.get((rank, as_digest(digest))) for digest in digests]
        pieces = [piece for piece in found if piece is not None]
        whole = torch.cat(pieces) if len(pieces) == len(found) else None
        return lambda: whole

    def hide(self) -> None:
        for place in [place for place in list(self._meeting.shown) if place[0] == self.rank]:
            del self._meeting.shown[place]

    def content(self, verdict: Tensor, shown: int) -> set[int]:
        rows, _ = self._meeting.gather(self.rank, {"verdict": verdict})
        return {rank for rank, row in rows.items() if not row["verdict"].any()}

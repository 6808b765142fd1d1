"""One member's steps in one call on the unanimous path. ``machine.py`` describes the protocol."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Sequence
from functools import partial
from typing import Any

from torch import Tensor

from torchbft.distributed.allreduce import arithmetic, reduction
from torchbft.distributed.allreduce.interface import Compute, DirectMessage, StartCall
from torchbft.distributed.allreduce.member import LocalMember
from torchbft.distributed.allreduce.messages import SLICED, commitment
from torchbft.distributed.allreduce.unanimous.route import (
    LABEL,
    Hop,
    Route,
    Slot,
    expected_lengths,
)
from torchbft.primitives.digests import Buffer, blake3_digest
from torchbft.primitives.errors import MisuseError

type Waiting[T] = Generator[None, None, T]
"""Yields whenever it needs a message or a computed value that has not arrived."""


class Dissent(Exception):
    """The members do not agree, or a tensor must be excluded. Only the ledger can settle that."""


class Exchange:
    """The state of one call.

    Attributes:
        inbox: The messages so far, including this member's own.
        outbox: Messages that the machine has yet to hand to the host.
        jobs: The same for computations.
        computed: The host's answer to the last job, until it is used.
        parts: The digest and the bytes of each part of the result that this member has.
        commitments: Everyone's commitments, once this member has echoed them.
        vote: The digests of all parts of the result, once this member has voted.
    """

    def __init__(self, member: LocalMember, start: StartCall, route: Route) -> None:
        self._member, self.start, self.route = member, start, route
        self._me, self._everyone = member.index, range(route.members)
        self.lengths = expected_lengths(route, self._me)
        self.inbox: dict[Slot, Buffer] = {}
        self.outbox: list[DirectMessage] = []
        self.jobs: list[Compute] = []
        self.computed: list[Any] = []
        self.parts: list[tuple[bytes, Buffer]] = []
        self.commitments = b""
        self.vote: bytes | None = None

    def run(self) -> Waiting[None]:
        """Take all steps, and return upon n equal votes. Raises Dissent."""
        digests = yield from self._slices() if self.route.is_sliced else self._whole()
        self.vote = b"".join(digests)
        yield from self._agree(Hop.VOTE, self.vote)

    # Tensors that go whole to everyone

    def _whole(self) -> Waiting[list[bytes]]:
        route, own = self.route, self.start.data
        if route.commits:
            return (yield from self._committed())
        # Any first message shows that its sender has made the call, and the same one.
        if own is None or not route.is_small:
            self._send(Hop.HELLO, 0, b"", self._everyone)
        if not route.is_small:
            yield from self._receive(Hop.HELLO, 0, self._everyone)
        if own is not None:
            self._send(Hop.INPUT, 0, own, self._everyone)
        digests = []
        for sender in self._everyone:
            if sender in route.contributors:
                digests.append((yield from self._row(sender)))
            else:
                yield from self._receive(Hop.HELLO, 0, [sender])
        return digests

    def _committed(self) -> Waiting[list[bytes]]:
        member, number, own = self._member, self.start.call, self.start.data
        assert own is not None, "the machine leaves a call without a tensor to the ledger"
        salt, own_leaf = member.derive("salt", number), (yield from self._compute(self._leaf, own))
        fixed = commitment(member.group.id, number, member.name, salt, own_leaf)
        self._send(Hop.COMMITMENT, 0, fixed, self._everyone)
        commitments = yield from self._receive(Hop.COMMITMENT, 0, self._everyone)
        self.commitments = b"".join(commitments)
        yield from self._agree(Hop.ECHO, self.commitments)
        self._send(Hop.SALT, 0, salt, self._everyone)
        self._send(Hop.INPUT, 0, own, self._everyone)
        leaves = []
        for sender, name in enumerate(member.names):
            leaf = yield from self._row(sender, own_leaf if sender == self._me else b"")
            (opened,) = yield from self._receive(Hop.SALT, 0, [sender])
            if (
                commitment(member.group.id, number, name, bytes(opened), leaf)
                != commitments[sender]
            ):
                raise Dissent(f"the tensor of {name} does not match its commitment")
            leaves.append(leaf)
        return leaves

    def _row(self, sender: int, leaf: bytes = b"") -> Waiting[bytes]:
        (data,) = yield from self._receive(Hop.INPUT, 0, [sender])
        leaf = leaf or (yield from self._compute(self._leaf, data))
        self.parts.append((leaf, data))
        return leaf

    def _leaf(self, data: Buffer) -> bytes:
        spec = self.route.spec
        if spec.is_filtered and arithmetic.is_invalid_part(spec, self._tensor(data)):
            raise Dissent("a tensor is not finite")
        return self._digest(0, data)

    # Slices

    def _slices(self) -> Waiting[list[bytes]]:
        route, me = self.route, self._me
        self._send(Hop.HELLO, 0, b"", self._everyone)
        yield from self._receive(Hop.HELLO, 0, self._everyone)
        self._scatter()
        # A member's own slice arrives first and leaves first, while it works on the others.
        own = [(me - offset) % route.members for offset in range(len(route.readers(me)))]
        matrices = (yield from self._grams(own)) if route.has_grams else ()
        results: dict[int, tuple[bytes, Buffer]] = {}
        for part in (part for part in own if me in route.reducers(part)):
            rows = yield from self._receive(Hop.INPUT, part, self._everyone)
            results[part] = digest, data = yield from self._compute(
                self._reduce, part, rows, matrices
            )
            self.parts.append(results[part])
            self._send(Hop.DIGEST, part, digest, self._everyone)
            if part == me and not route.is_scatter:
                self._send(Hop.RESULT, part, data, {*self._everyone} - {*route.reducers(part)})
        for part in () if route.is_scatter else self._everyone:
            if part not in results:
                (data,) = yield from self._receive(Hop.RESULT, part, [part])
                results[part] = (yield from self._compute(self._digest, part, data)), data
        digests = []
        for part in self._everyone:
            digests.append((yield from self._claim(Hop.DIGEST, part, route.reducers(part))))
            if part in results and results[part][0] != digests[part]:
                raise Dissent(f"slice {part} of the result is not that of its reducers")
        self.parts = [results[part] for part in sorted(results)]
        return digests

    def _scatter(self) -> None:
        assert self.start.data is not None, (
            "the machine leaves a call without a tensor to the ledger"
        )
        pieces = arithmetic.split_parts(self._tensor(self.start.data), self.route.members)
        readers = [self.route.readers(part) for part in self._everyone]
        for turn in zip(*readers, strict=True):
            for part, reader in enumerate(turn):
                self._send(Hop.INPUT, part, arithmetic.as_bytes(pieces[part]), [reader])

    def _grams(self, own: Sequence[int]) -> Waiting[tuple[bytes, ...]]:
        for part in own:
            rows = yield from self._receive(Hop.INPUT, part, self._everyone)
            self._send(Hop.GRAM, part, (yield from self._compute(self._gram, rows)), self._everyone)
        matrices = []
        for part in self._everyone:
            packed = yield from self._claim(Hop.GRAM, part, self.route.readers(part))
            if not reduction.is_gram(packed, self.route.members):
                raise Dissent(f"the Gram matrix of slice {part} is malformed")
            matrices.append(packed)
        return tuple(matrices)

    def _gram(self, rows: Sequence[Buffer]) -> bytes:
        try:
            return reduction.gram(self.route.spec, [*map(self._tensor, rows)])
        except MisuseError as error:  # the kernel finds NaN and Inf, which saves a pass
            raise Dissent(error.what) from None

    def _reduce(
        self, part: int, data: Sequence[Buffer], matrices: tuple[bytes, ...]
    ) -> tuple[bytes, Buffer]:
        spec, members, rows = self.route.spec, self.route.members, [*map(self._tensor, data)]
        if not matrices and any(arithmetic.is_invalid_part(spec, row) for row in rows):
            raise Dissent("a tensor is not finite")
        if spec.mode in SLICED:
            result_B = reduction.reduce(spec, rows, matrices, self._member.group.faults.f, members)
        else:
            result_B = arithmetic.combine(spec, rows, members)
        raw = arithmetic.as_bytes(result_B)
        return self._digest(part, raw), raw

    # Messages and computations

    def _send(self, hop: Hop, part: int, data: Buffer, receivers: Iterable[int]) -> None:
        label = LABEL.pack(self.start.call, self.route.tag, hop, part)
        for receiver in receivers:
            if receiver == self._me:
                self.inbox[hop, part, receiver] = data
            else:
                self.outbox.append((self._member.names[receiver], label, data))

    def _receive(self, hop: Hop, part: int, senders: Iterable[int]) -> Waiting[list[Buffer]]:
        found = []
        for sender in senders:
            while (data := self.inbox.get((hop, part, sender))) is None:
                yield
            found.append(data)
        return found

    def _claim(self, hop: Hop, part: int, senders: Iterable[int]) -> Waiting[bytes]:
        """Return what all these members sent."""
        first, *others = yield from self._receive(hop, part, senders)
        if any(other != first for other in others):
            raise Dissent(f"the members differ in a {hop.name.lower()}")
        return bytes(first)

    def _agree(self, hop: Hop, value: bytes) -> Waiting[None]:
        self._send(hop, 0, blake3_digest("unanimous/agreement", value), self._everyone)
        yield from self._claim(hop, 0, self._everyone)

    def _compute[T](self, function: Callable[..., T], *arguments: object) -> Waiting[T]:
        if self.route.is_small:
            return function(*arguments)
        self.jobs.append(Compute(self.start.call, partial(_outcome, function, *arguments)))
        while not self.computed:
            yield
        found: T | Dissent = self.computed.pop()
        if isinstance(found, Dissent):
            raise found
        return found

    def _digest(self, part: int, data: Buffer) -> bytes:
        return arithmetic.part_digest(self._member.group.id, self.start.call, part, data)

    def _tensor(self, data: Buffer) -> Tensor:
        return arithmetic.tensor_from_bytes(data, self.route.spec)


def _outcome[T](function: Callable[..., T], *arguments: object) -> T | Dissent:
    try:
        return function(*arguments)
    except Dissent as dissent:
        return dissent

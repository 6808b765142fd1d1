"""The host of one member of a process group: runs ``CollectivePeer`` on real sockets.

Protocol messages use the control channel, and tensors go from memory to memory over a
``TensorPlane``. Nothing is written to disk, because a group lives only as long as its processes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from torch import Tensor

from torchbft.distributed.allreduce import arithmetic, reduction
from torchbft.distributed.allreduce.decisions import num_parts
from torchbft.distributed.allreduce.interface import (
    BeginCall,
    CallAccusation,
    CallDecided,
    CallSuspicion,
    FetchPart,
    PartStored,
    ReduceSlice,
    SliceReduced,
)
from torchbft.distributed.allreduce.messages import CallSpec
from torchbft.distributed.allreduce.peer import CollectivePeer, CollectiveTimeouts
from torchbft.distributed.allreduce.state import RankGroup
from torchbft.distributed.broadcasts import BROADCAST, Broadcasts
from torchbft.distributed.mailbox import MAIL, Mailbox
from torchbft.net.control import ControlChannel
from torchbft.net.effect_loop import EffectLoop
from torchbft.net.endpoint import Endpoint
from torchbft.net.tensor_plane import TensorPlane
from torchbft.primitives.digests import Buffer
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SigningKey
from torchbft.tensors.workspace import pooled_cat

PUBLISHED = 2**64 - 1
"""The reserved call number under which members publish tensors outside any call."""

KEPT_BYTES = 1024**3
"""Memory for the parts of finished calls that at most f members have not released."""

LINGER_SECONDS = 0.5
"""How long ``close`` keeps serving votes and parts after the last call: a few network hops."""

POLL_SECONDS = 0.05
ReduceFunction = Callable[[CallSpec, ReduceSlice, Sequence[Tensor], int], "bytes | Tensor"]


@dataclass(frozen=True)
class CallResult:
    """The result of a collective call.

    Attributes:
        accepted: The members whose contributions counted.
        excluded: Why each other member's contribution did not.
        failure: Why the call failed, or empty.
        risk: See ``CallDecided``.
        result: The flat result. For a sliced reduce-scatter, only this member's slice.
        rows: For a gather, the flat contribution of each accepted member.
        reveals: The signed reveal of each accepted member.
    """

    accepted: tuple[PeerId, ...] = ()
    excluded: Mapping[PeerId, str] = field(default_factory=dict)
    failure: str = ""
    risk: float = 0.0
    result: Tensor | None = None
    rows: Mapping[PeerId, Tensor] = field(default_factory=dict)
    reveals: Mapping[PeerId, bytes] = field(default_factory=dict)


class CollectiveHost:
    """Executes collective calls for one member. Create and use it on a running event loop.

    Args:
        group: The members and their keys.
        me: This member.
        key: Its signing key for this group.
        secret: 32 secret bytes.
        endpoint: A listening endpoint that already knows the group's roster.
        pace: The protocol's timeouts.
        encrypt: Encrypt tensors in transit.
        reduce: Computes a slice. Tests pass a Byzantine implementation.

    Attributes:
        accused: The faults that were proven.
        suspected: The latest unproven fault of each member.
        mailbox: Point-to-point messages, outside any call.
        broadcasts: Best-effort messages to all members, outside any call.
    """

    def __init__(
        self,
        group: RankGroup,
        me: PeerId,
        key: SigningKey,
        secret: bytes,
        endpoint: Endpoint,
        *,
        pace: CollectiveTimeouts | None = None,
        encrypt: bool = True,
        reduce: ReduceFunction = reduction.compute_slice,
    ) -> None:
        self._loop, self.group = asyncio.get_running_loop(), group
        self._members, self._reduce_slice, self.meter = len(group.names), reduce, endpoint.meter
        self._machine = CollectivePeer(group, me, key, secret, pace)
        self._specs: dict[int, CallSpec] = {}
        self._outputs: dict[int, Tensor] = {}
        self._futures: dict[int, asyncio.Future[CallResult]] = {}
        self._effects, self._max_in_flight = EffectLoop(), 0
        self.accused: list[CallAccusation] = []
        self.suspected: dict[PeerId, str] = {}
        self._parts = TensorPlane(endpoint, encrypt)
        self._control = ControlChannel(endpoint, self._receive)
        self.mailbox = Mailbox(me, self._parts, self._control.send)
        self.broadcasts = Broadcasts(
            me, lambda message: self._loop.call_soon_threadsafe(self._control.broadcast, message)
        )
        self._control.connect_all()
        handlers: dict[type, Callable[[Any], None]] = {
            FetchPart: self._fetch,
            ReduceSlice: self._reduce,
            CallDecided: self._on_decided,
            CallAccusation: self.accused.append,
            CallSuspicion: lambda effect: self.suspected.update({effect.peer: effect.reason}),
        }
        self._effects.start(self._machine, self._control, handlers, {})

    def disconnected(self) -> set[PeerId]:
        """Return the members without a live connection."""
        return set(self._control.status()) - self._control.connected()

    def call(
        self,
        number: int,
        spec: CallSpec,
        vector_D: Tensor | None,
        into_D: Tensor | None = None,
    ) -> asyncio.Future[CallResult]:
        """Start a collective call, and return a future for its result.

        Args:
            number: The call's sequence number.
            spec: The collective, its operation and its mode.
            vector_D: This member's flat CPU tensor, or None. It must not be modified afterwards. In
                the sliced modes it may be once the call is over, because nobody fetches it then.
            into_D: Receives the result. In the sliced modes it may share memory with ``vector_D``.
        """
        future: asyncio.Future[CallResult] = self._loop.create_future()
        if into_D is not None:
            self._outputs[number] = into_D
        self._specs[number], self._futures[number] = spec, future
        in_flight = sum(not future.done() for future in self._futures.values())
        self._max_in_flight = max(self._max_in_flight, in_flight)

        def prepare() -> tuple[list[Tensor], bytes, tuple[bool, ...]]:
            parts = num_parts(spec, self._members)
            pieces = [] if vector_D is None else arithmetic.split_parts(vector_D, parts)
            leaves = arithmetic.part_digests(self._machine.state.group.id, number, pieces)
            return (
                pieces,
                leaves,
                tuple(not arithmetic.is_invalid_part(spec, piece) for piece in pieces),
            )

        def begin(ready: tuple[list[Tensor], bytes, tuple[bool, ...]]) -> None:
            pieces, leaves, valid = ready
            for part, piece in enumerate(pieces):
                self._parts.hold(
                    number, leaves[32 * part : 32 * part + 32], arithmetic.as_bytes(piece)
                )
            self._effects.feed(BeginCall(number, spec, leaves, valid))

        self._in_thread(number, prepare, begin)
        return future

    def publish(self, digest: bytes, data: memoryview) -> None:
        """Serve ``data`` to any member that knows its digest. It must not change until
        ``unpublish_all``.
        """
        self._parts.hold(PUBLISHED, digest, data)

    async def fetch_published(self, member: PeerId, digest: bytes, length: int) -> memoryview:
        """Fetch bytes that a member published. They are not verified, and may never arrive."""
        future: asyncio.Future[memoryview] = self._loop.create_future()
        self._parts.fetch(
            (PUBLISHED, digest), length, (member,), lambda data: True, future.set_result
        )
        return await future

    def unpublish_all(self) -> None:
        """Stop serving and fetching published data."""
        self._parts.forget(PUBLISHED)

    async def close(self) -> None:
        """Leave the group, after serving the other members for up to ``LINGER_SECONDS``."""
        until = self._loop.time() + LINGER_SECONDS
        while self._control.connected() and self._loop.time() < until:
            await asyncio.sleep(POLL_SECONDS)
        self._effects.stop()
        await self._control.close()
        await self._parts.close()
        self._effects.close(wait=False)

    def _receive(self, sender: PeerId, message: bytes) -> None:
        direct = {MAIL: self.mailbox.on_message, BROADCAST: self.broadcasts.on_message}
        direct.get(message[:1], self._effects.receive)(sender, message)

    def _in_thread[T](self, call: int, work: Callable[[], T], then: Callable[[T], None]) -> None:
        """Run ``work`` on the worker thread, then ``then`` on the event loop. An error fails the
        call.
        """

        def failed(error: BaseException) -> None:
            future = self._futures.get(call)
            if future is None or future.done():
                raise error
            future.set_exception(error)

        self._effects.in_thread(work, then, failed)

    def _spec(self, call: int) -> CallSpec:
        """Return the spec that the group agreed on, or this member's own until there is one."""
        return self._machine.state.call(call).spec or self._specs[call]

    def _fetch(self, fetch: FetchPart) -> None:
        spec, group = self._spec(fetch.call), self._machine.state.group.id
        length = arithmetic.part_bytes(spec, num_parts(spec, self._members), fetch.part)
        valid: list[bool] = []

        def check(data: Buffer) -> bool:
            matches = arithmetic.part_digest(group, fetch.call, fetch.part, data) == fetch.digest
            if matches:
                valid[:] = [
                    not arithmetic.is_invalid_part(spec, arithmetic.tensor_from_bytes(data, spec))
                ]
            return matches

        def stored(data: memoryview) -> None:
            self._effects.feed(PartStored(fetch.call, fetch.digest, valid[0]))

        key = (fetch.call, fetch.digest)
        self._parts.fetch(key, length, fetch.holders, check, stored, fetch.seconds)

    def _tensors(self, call: int, digests: Sequence[bytes]) -> list[Tensor]:
        """Return the locally held parts with these digests, without copying."""
        found = [self._parts.get(call, digest) for digest in digests]
        return [
            arithmetic.tensor_from_bytes(data, self._spec(call))
            for data in found
            if data is not None
        ]

    def _reduce(self, request: ReduceSlice) -> None:
        spec, rows = self._spec(request.call), self._tensors(request.call, request.rows)

        def compute() -> tuple[bytes, Tensor | None]:
            found = self._reduce_slice(spec, request, rows, self._members)
            if isinstance(found, bytes):
                return found, None
            group = self._machine.state.group.id
            raw = arithmetic.as_bytes(found)
            return arithmetic.part_digest(group, request.call, request.part, raw), found

        def done(ready: tuple[bytes, Tensor | None]) -> None:
            body, found = ready
            if found is not None:
                self._parts.hold(request.call, body, arithmetic.as_bytes(found))
            self._effects.feed(SliceReduced(request, body))

        self._in_thread(request.call, compute, done)

    def _on_decided(self, decided: CallDecided) -> None:
        future, into_D = self._futures[decided.call], self._outputs.pop(decided.call, None)
        outcome = partial(
            CallResult,
            decided.accepted,
            decided.excluded,
            decided.failure,
            decided.risk,
        )
        spec = self._spec(decided.call)
        if spec != self._specs[decided.call]:
            into_D = None  # the group agreed on another call, whose result may not fit

        def resolve(ready: CallResult) -> None:
            if not future.done():
                future.set_result(ready)
            self._release_finished()

        if decided.failure or spec.collective == "barrier":
            resolve(outcome())
            return
        if decided.result:
            slices = [digest for _, digest in sorted(decided.result.items())]
            pieces = self._tensors(decided.call, slices)
            self._in_thread(decided.call, lambda: outcome(pooled_cat(pieces, into_D)), resolve)
            return
        rows = {
            author: self._tensors(decided.call, leaves)[0]
            for author, leaves in decided.leaves.items()
        }
        if spec.op == "gather" or not rows:
            resolve(outcome(rows=rows, reveals=decided.reveals))
            return
        values = list(rows.values())
        self._in_thread(
            decided.call,
            lambda: outcome(arithmetic.combine(spec, values, self._members, into_D)),
            resolve,
        )

    def _release_finished(self) -> None:
        """Free the parts of finished calls that no member needs any more.

        Up to f members may have crashed or may falsely claim to need a call. So above
        ``KEPT_BYTES``, a call is also freed once all but f members are past it by the largest
        number of calls that was ever in flight here (at least one). That bounds the memory that
        Byzantine members can pin, and a member that lags by that many calls still gets its parts.
        Calls that the ledger has dropped are always freed.
        """
        state = self._machine.state
        released = max(state.released_through(), state.oldest - 1)
        evictable = max(
            released, state.released_through(state.group.faults.f) - self._max_in_flight
        )
        for call in [call for call, future in self._futures.items() if future.done()]:
            if call > (evictable if self._parts.held_bytes() > KEPT_BYTES else released):
                return
            self._parts.forget(call)
            self._machine.forget(call)
            del self._futures[call], self._specs[call]

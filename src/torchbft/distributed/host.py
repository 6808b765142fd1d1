"""One member of a group for collective calls, in the world: sockets, memory, threads.

Runs the same machine as the simulator does. Small messages go over the control channel, tensors
from memory to memory (``transports/parts.py``). Nothing is written to disk: a group lives as long
as its processes.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from typing import TypeVar

from torch import Tensor

from torchbft.net.control import ControlChannel
from torchbft.net.endpoint import Endpoint
from torchbft.net.tensor_plane import TensorPlane
from torchbft.primitives.digests import Buffer
from torchbft.primitives.effects import Broadcast, Effect, Received, Send, Tick
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SigningKey
from torchbft.protocols.allreduce import arithmetic, reduction
from torchbft.protocols.allreduce.decisions import num_parts
from torchbft.protocols.allreduce.interface import (
    BeginCall,
    CallAccusation,
    CallDecided,
    CallSuspicion,
    FetchPart,
    PartStored,
    ReduceSlice,
    SliceReduced,
)
from torchbft.protocols.allreduce.messages import CallSpec
from torchbft.protocols.allreduce.state import Group
from torchbft.protocols.collective_peer import CollectivePeer, CollectiveTimeouts
from torchbft.tensors.workspace import pooled_cat

SHOWN = 2**64 - 1
"""Stands for a call, of tensors that members show each other beside all calls."""

KEPT_BYTES = 1024**3
"""Parts kept for at most f members that say they need them, or say nothing any more."""

LINGER_SECONDS = 0.5
"""After the last call the others may still need our votes and bytes: a few hops."""

POLL_SECONDS = 0.05
_T = TypeVar("_T")
Work = Callable[[CallSpec, ReduceSlice, Sequence[Tensor], int], "bytes | Tensor"]


@dataclass(frozen=True)
class CallResult:
    """What came of a call.

    ``rows``: of ``gather`` calls, what each member of ``accepted`` contributed, flat.
    ``result``: of others the flat result; of a reduce-scatter over slices, the own slice alone.
    ``excluded``: whose contribution did not count, and why. The rest: see ``CallDecided``.
    """

    accepted: tuple[PeerId, ...] = ()
    excluded: Mapping[PeerId, str] = field(default_factory=dict)
    failure: str = ""
    risk: float = 0.0
    disputed: tuple[int, ...] = ()
    result: Tensor | None = None
    rows: Mapping[PeerId, Tensor] = field(default_factory=dict)
    openings: Mapping[PeerId, bytes] = field(default_factory=dict)


class CollectiveHost:
    """Use it inside a running event loop, after ``endpoint`` knows the group's roster.

    ``reduce``: works on slices; a test may put a liar's in its place.
    """

    def __init__(
        self,
        group: Group,
        me: PeerId,
        key: SigningKey,
        secret: bytes,
        endpoint: Endpoint,
        *,
        pace: CollectiveTimeouts | None = None,
        encrypt: bool = True,
        reduce: Work = reduction.compute_slice,
    ) -> None:
        self._loop, self.group = asyncio.get_running_loop(), group
        self._members, self._reduce_slice, self.meter = len(group.names), reduce, endpoint.meter
        self._machine = CollectivePeer(group, me, key, secret, pace)
        self._specs: dict[int, CallSpec] = {}
        self._places: dict[int, Tensor] = {}
        self._futures: dict[int, asyncio.Future[CallResult]] = {}
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="torchbft-tensors")
        self._timer: asyncio.TimerHandle | None = None
        self._closed, self._most_open = False, 0
        self.accused: list[CallAccusation] = []
        self.suspected: dict[PeerId, str] = {}
        self._parts = TensorPlane(endpoint, encrypt)
        self._control = ControlChannel(endpoint, self._on_message)
        self._control.connect_all()
        self._carry_out(self._machine.start(self._loop.time()))

    def disconnected(self) -> set[PeerId]:
        """Members that no connection leads to."""
        return set(self._control.status()) - self._control.connected()

    # What callers do

    def call(
        self,
        number: int,
        spec: CallSpec,
        vector_D: Tensor | None,
        logical_part: int = 0,
        into_D: Tensor | None = None,
    ) -> asyncio.Future[CallResult]:
        """Make call ``number`` with a flat CPU tensor, or none. Nobody changes it any more; in the
        sliced modes until the call is over, since nobody asks for it then. The result is written
        to ``into_D`` if that is given, which may be the same memory there."""
        future: asyncio.Future[CallResult] = self._loop.create_future()
        if into_D is not None:
            self._places[number] = into_D
        self._specs[number], self._futures[number] = spec, future
        under_way = sum(not each.done() for each in self._futures.values())
        self._most_open = max(self._most_open, under_way)

        def prepared() -> tuple[list[Tensor], bytes, tuple[bool, ...]]:
            parts = num_parts(spec, self._members)
            pieces = [] if vector_D is None else arithmetic.split_parts(vector_D, parts)
            leaves = arithmetic.part_digests(self._machine.state.group.id, number, pieces)
            return (
                pieces,
                leaves,
                tuple(not arithmetic.is_invalid_part(spec, piece) for piece in pieces),
            )

        def begin(ready: tuple[list[Tensor], bytes, tuple[bool, ...]]) -> None:
            pieces, leaves, fit = ready
            for part, piece in enumerate(pieces):
                self._parts.hold(
                    number, leaves[32 * part : 32 * part + 32], arithmetic.as_bytes(piece)
                )
            self._feed(BeginCall(number, spec, leaves, fit, logical_part))

        self._in_thread(number, prepared, begin)
        return future

    def publish(self, digest: bytes, data: memoryview) -> None:
        """Let whoever knows the digest have these bytes, which must not change, until ``hide``."""
        self._parts.hold(SHOWN, digest, data)

    async def fetch_published(self, member: PeerId, digest: bytes, length: int) -> memoryview:
        """What a member shows; perhaps never. The bytes may be anything."""
        future: asyncio.Future[memoryview] = self._loop.create_future()
        self._parts.fetch((SHOWN, digest), length, (member,), lambda data: True, future.set_result)
        return await future

    def unpublish_all(self) -> None:
        """Show and look at nothing any more."""
        self._parts.forget(SHOWN)

    async def close(self) -> None:
        """Leave. The others may still need what we have for a moment."""
        until = self._loop.time() + LINGER_SECONDS
        while self._control.connected() and self._loop.time() < until:
            await asyncio.sleep(POLL_SECONDS)
        self._closed = True
        if self._timer is not None:
            self._timer.cancel()
        await self._control.close()
        await self._parts.close()
        self._thread.shutdown(wait=False, cancel_futures=True)

    # The host of the machine

    def _on_message(self, sender: PeerId, message: bytes) -> None:
        began = time.thread_time()
        self._feed(Received(sender, message))
        self._control.charge(sender, time.thread_time() - began)

    def _feed(self, event: object) -> None:
        if self._closed:
            return
        self._carry_out(self._machine.handle(event, self._loop.time()))

    def _carry_out(self, effects: Sequence[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, Broadcast):
                self._control.broadcast(effect.message)
            elif isinstance(effect, Send):
                self._control.send(effect.to, effect.message)
            elif isinstance(effect, FetchPart):
                self._fetch(effect)
            elif isinstance(effect, ReduceSlice):
                self._reduce(effect)
            elif isinstance(effect, CallDecided):
                self._decided(effect)
            elif isinstance(effect, CallAccusation):
                self.accused.append(effect)
            elif isinstance(effect, CallSuspicion):
                self.suspected[effect.peer] = effect.reason
        self._reschedule()

    def _reschedule(self) -> None:
        at = self._machine.deadline()
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None if at is None else self._loop.call_at(at, self._feed, Tick())

    def _in_thread(self, call: int, work: Callable[[], _T], then: Callable[[_T], None]) -> None:
        """Run ``work`` on the tensor thread, then ``then`` on the loop; an error ends the call."""

        def done(job: asyncio.Future[_T]) -> None:
            if job.cancelled() or self._closed:
                return
            future = self._futures.get(call)
            try:
                then(job.result())
            except Exception as error:
                if future is None or future.done():
                    raise
                future.set_exception(error)

        job = self._loop.run_in_executor(self._thread, work)
        asyncio.ensure_future(job).add_done_callback(done)

    def _spec(self, call: int) -> CallSpec:
        """What the group calls; our own word until that is known."""
        return self._machine.state.call(call).spec or self._specs[call]

    def _fetch(self, fetch: FetchPart) -> None:
        spec, group = self._spec(fetch.call), self._machine.state.group.id
        length = arithmetic.part_bytes(spec, num_parts(spec, self._members), fetch.part)
        fit: list[bool] = []

        def check(data: Buffer) -> bool:
            right = arithmetic.part_digest(group, fetch.call, fetch.part, data) == fetch.digest
            if right:
                fit[:] = [
                    not arithmetic.is_invalid_part(spec, arithmetic.tensor_from_bytes(data, spec))
                ]
            return right

        def stored(data: memoryview) -> None:
            self._feed(PartStored(fetch.call, fetch.digest, fit[0]))

        key = (fetch.call, fetch.digest)
        self._parts.fetch(key, length, fetch.holders, check, stored, fetch.seconds)

    def _tensors(self, call: int, digests: Sequence[bytes]) -> list[Tensor]:
        """Parts that are held, without a copy."""
        found = [self._parts.get(call, digest) for digest in digests]
        return [
            arithmetic.tensor_from_bytes(data, self._spec(call))
            for data in found
            if data is not None
        ]

    def _reduce(self, order: ReduceSlice) -> None:
        spec, rows = self._spec(order.call), self._tensors(order.call, order.rows)

        def worked() -> tuple[bytes, Tensor | None]:
            found = self._reduce_slice(spec, order, rows, self._members)
            if isinstance(found, bytes):
                return found, None
            group = self._machine.state.group.id
            raw = arithmetic.as_bytes(found)
            return arithmetic.part_digest(group, order.call, order.part, raw), found

        def done(ready: tuple[bytes, Tensor | None]) -> None:
            body, found = ready
            if found is not None:
                self._parts.hold(order.call, body, arithmetic.as_bytes(found))
            self._feed(SliceReduced(order, body))

        self._in_thread(order.call, worked, done)

    # The end of a call

    def _decided(self, decided: CallDecided) -> None:
        future, place = self._futures[decided.call], self._places.pop(decided.call, None)
        outcome = partial(
            CallResult,
            decided.accepted,
            decided.excluded,
            decided.failure,
            decided.risk,
            decided.disputed,
        )
        spec = self._spec(decided.call)
        if spec != self._specs[decided.call]:
            place = None  # the others called something else, whose result may not even fit

        def settle(ready: CallResult) -> None:
            if not future.done():
                future.set_result(ready)
            self._forget()

        if decided.failure or spec.collective == "barrier":
            settle(outcome())
            return
        if decided.result:
            slices = [digest for _, digest in sorted(decided.result.items())]
            pieces = self._tensors(decided.call, slices)
            self._in_thread(decided.call, lambda: outcome(pooled_cat(pieces, place)), settle)
            return
        rows = {
            author: self._tensors(decided.call, leaves)[0]
            for author, leaves in decided.leaves.items()
        }
        if spec.op == "gather" or not rows:
            settle(outcome(rows=rows, openings=decided.reveals))
            return
        values = list(rows.values())
        self._in_thread(
            decided.call,
            lambda: outcome(arithmetic.combine(spec, values, self._members, place)),
            settle,
        )

    def _forget(self) -> None:
        """Let go of calls that are over here and that nobody needs any more.

        Up to f members may lie about what they need, or be gone. So above ``KEPT_BYTES`` the oldest
        calls go once all but f are past them by as many calls as were ever under way here at once:
        liars hold no more memory than that, and who is behind by so many, at least one, still gets
        its parts. Nothing stays of calls that the ledger has forgotten.
        """
        state = self._machine.state
        settled = max(state.released_through(), state.oldest - 1)
        enough = max(settled, state.released_through(state.group.faults.f) - self._most_open)
        for call in [call for call, future in self._futures.items() if future.done()]:
            if call > (enough if self._parts.held_bytes() > KEPT_BYTES else settled):
                return
            self._parts.forget(call)
            self._machine.forget(call)
            del self._futures[call], self._specs[call]

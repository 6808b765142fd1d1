"""The host of one member of a process group: runs ``CollectivePeer`` on real sockets.

The unanimous path uses a ``Mesh``. The ledger's messages use the control channel, and its tensors
a ``TensorPlane``. Nothing is written to disk, because a group lives only as long as its processes.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from torch import Tensor

from torchbft.distributed.allreduce import arithmetic, reduction
from torchbft.distributed.allreduce import interface as io
from torchbft.distributed.allreduce.messages import CallSpec
from torchbft.distributed.allreduce.peer import CollectivePeer, CollectiveTimeouts
from torchbft.distributed.allreduce.state import CALLS_AT_ONCE, RankGroup
from torchbft.distributed.allreduce.unanimous.route import LABEL, route_of
from torchbft.distributed.broadcasts import BROADCAST, Broadcasts
from torchbft.distributed.ledger_parts import LedgerParts, ReduceFunction
from torchbft.distributed.mailbox import MAIL, MAIL_LABEL, Mailbox
from torchbft.net.control import ControlChannel
from torchbft.net.effect_loop import EffectLoop
from torchbft.net.endpoint import Endpoint
from torchbft.net.mesh import Mesh
from torchbft.net.tensor_plane import TensorPlane
from torchbft.primitives.digests import Buffer
from torchbft.primitives.errors import HaltError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SigningKey
from torchbft.tensors.workspace import pooled_cat

PUBLISHED = 2**64 - 1
"""The reserved call number under which members publish tensors outside any call."""

LINGER_SECONDS = 0.5
"""How long ``close`` keeps serving votes and parts after the last call: a few network hops."""

AWAY_SECONDS = 10.0
"""Nobody waits for a member that has had no link for this long. A busy member keeps its links."""

POLL_SECONDS, WATCH_SECONDS = 0.05, 0.5


@dataclass(frozen=True, slots=True)
class CallResult:
    """The result of a collective call.

    Attributes:
        accepted: The members whose contributions counted.
        excluded: Why each other member's contribution did not.
        failure: Why the call failed, or empty.
        risk: See ``CallDecided``.
        result: The flat result. For a reduce-scatter, only this member's slice.
        rows: For a gather, the flat contribution of each accepted member.
        reveals: For a gather from some authors, the signed reveal of each accepted one.
    """

    accepted: tuple[PeerId, ...] = ()
    excluded: Mapping[PeerId, str] = field(default_factory=dict)
    failure: str = ""
    risk: float = 0.0
    result: Tensor | None = None
    rows: Mapping[PeerId, Tensor] = field(default_factory=dict)
    reveals: Mapping[PeerId, bytes] = field(default_factory=dict)


@dataclass(slots=True)
class HostedCall:
    """A collective call, as its caller makes it.

    Attributes:
        vector_D: This member's flat CPU tensor, or None. It must not change until the call is over,
            or ever if its route sends it whole.
        then: Called once, on the event loop, with the result or a local failure.
        into_D: Receives the result of a reduction. It may be a ``vector_D`` that is sliced.
        seconds: How long to wait for the others to make the call, if not the group's timeout.
    """

    number: int
    spec: CallSpec
    vector_D: Tensor | None
    then: Callable[[CallResult | BaseException], None]
    into_D: Tensor | None = None
    seconds: float | None = None
    started_at: float = 0.0


class CollectiveHost:
    """Executes collective calls for one member. Create and use it on a running event loop.

    Args:
        group: The members and their keys.
        me: This member.
        key: Its signing key for this group.
        secret: 32 secret bytes.
        endpoint: A listening endpoint that already knows the group's roster.
        pace: The protocol's timeouts.
        encrypt: Encrypt the tensors that the ledger's digests protect.
        reduce: Computes a slice for the ledger. Tests pass a Byzantine implementation.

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
        self._loop, self.group, self.meter = asyncio.get_running_loop(), group, endpoint.meter
        self._names, self._pace = group.names, pace or CollectiveTimeouts()
        self._me, self._endpoint = self._names.index(me), endpoint
        self._machine = CollectivePeer(group, me, key, secret, pace)
        self._calls: dict[int, HostedCall] = {}
        self._queued: deque[HostedCall] = deque()
        self._effects = EffectLoop(self._on_error)
        self.accused: list[io.CallAccusation] = []
        self.suspected: dict[PeerId, str] = {}
        self._plane = TensorPlane(endpoint, encrypt)
        self._parts = LedgerParts(self._machine, self._plane, self._effects, reduce, self._finish)
        self._control = ControlChannel(endpoint, self._receive)
        self._mesh = Mesh(endpoint, LABEL.size, self._admits, self._deliver, self._relink)
        self._links = io.LinksChanged(frozenset())
        self._silent_since: dict[PeerId, float] = {}
        self._has_all_links = asyncio.Event()
        self.mailbox = Mailbox(self._mesh, self._control.send)
        self.broadcasts = Broadcasts(
            me, lambda message: self._loop.call_soon_threadsafe(self._control.broadcast, message)
        )
        self._control.connect_all()
        handlers: dict[type, Callable[[Any], None]] = {
            io.Transmit: lambda effect: self._mesh.send(effect.messages),
            io.Compute: self._compute,
            io.CallAgreed: self._on_agreed,
            io.FallBack: self._fall_back,
            io.FetchPart: self._parts.fetch,
            io.ReduceSlice: self._parts.reduce,
            io.CallDecided: self._on_decided,
            io.CallAccusation: self.accused.append,
            io.CallSuspicion: lambda effect: self.suspected.update({effect.peer: effect.reason}),
        }
        self._effects.start(self._machine, self._control, handlers, {})
        self._watch()

    async def connect(self) -> None:
        """Wait for the links to all members, or until the missing ones count as away."""
        await asyncio.wait({asyncio.create_task(self._has_all_links.wait())}, timeout=AWAY_SECONDS)
        self._has_all_links.set()

    def call(self, call: HostedCall) -> None:
        """Start the next call, once it is within ``CALLS_AT_ONCE`` of the oldest unfinished one."""
        self._queued.append(call)
        self._start_queued()

    def publish(self, digest: bytes, data: memoryview) -> None:
        """Serve ``data`` to any member that knows its digest. It must not change until
        ``unpublish_all``.
        """
        self._plane.hold(PUBLISHED, digest, data)

    async def fetch_published(self, member: PeerId, digest: bytes, length: int) -> memoryview:
        """Fetch bytes that a member published. They are not verified, and may never arrive."""
        future: asyncio.Future[memoryview] = self._loop.create_future()
        self._plane.fetch(
            (PUBLISHED, digest), length, (member,), lambda data: True, future.set_result
        )
        return await future

    def unpublish_all(self) -> None:
        """Stop serving and fetching published data."""
        self._plane.forget(PUBLISHED)

    def fail_all(self, error: BaseException) -> None:
        """End every unfinished call with an error."""
        calls = [*self._calls.values(), *self._queued]
        self._calls.clear()
        self._queued.clear()
        for call in calls:
            call.then(error)

    async def close(self, linger: float = LINGER_SECONDS) -> None:
        """Leave the group, after serving the other members for up to ``linger`` seconds."""
        await self._endpoint.close()
        until = self._loop.time() + linger
        while self._control.connected() and self._loop.time() < until:
            await asyncio.sleep(POLL_SECONDS)
        self._effects.stop()
        await self._mesh.close()
        await self._control.close()
        await self._plane.close()
        self._effects.close(wait=False)

    def _on_error(self, error: BaseException) -> None:
        """Pass a local failure to the callers, who would otherwise wait for ever."""
        if not self._calls:
            raise error
        self.fail_all(error)

    # Links

    def _receive(self, sender: PeerId, message: bytes) -> None:
        direct = {MAIL: self.mailbox.on_message, BROADCAST: self.broadcasts.on_message}
        direct.get(message[:1], self._effects.receive)(sender, message)

    def _admits(self, sender: PeerId, label: bytes, length: int) -> bool:
        owner = self.mailbox if label.startswith(MAIL_LABEL) else self._machine
        return owner.admits(sender, label, length)

    def _deliver(self, sender: PeerId, label: bytes, data: Buffer) -> None:
        if label.startswith(MAIL_LABEL):
            self.mailbox.on_data(sender, label, data)
        else:
            self._effects.feed(io.Delivered(sender, label, data))

    def _relink(self) -> None:
        down, now = self._mesh.down_since, self._loop.time()
        lost = (peer for peer, since in down.items() if now - since >= AWAY_SECONDS)
        away = frozenset(lost) - self._control.connected()
        if not down:
            self._has_all_links.set()
        if (links := io.LinksChanged(frozenset(down), away)) != self._links:
            returned, self._links = self._links.down - links.down, links
            self._effects.feed(links)
            self.mailbox.on_links(returned, away)

    def _watch(self) -> None:
        """Fail the calls if too many members are unreachable for the ledger to declare it."""
        if self._effects.stopped:
            return
        self._loop.call_later(WATCH_SECONDS, self._watch)
        self._relink()
        now, silent = self._loop.time(), self._control.status().keys() - self._control.connected()
        self._silent_since = {peer: self._silent_since.get(peer, now) for peer in silent}
        if (oldest := next(iter(self._calls.values()), None)) is None:
            return
        patience = oldest.seconds or self._pace.timeout
        waited = {peer: now - max(at, oldest.started_at) for peer, at in self._silent_since.items()}
        gone = {peer for peer in silent if waited[peer] >= patience or peer in self._links.away}
        if len(gone) > (f := self.group.faults.f):
            ranks = ", ".join(str(self._names.index(name)) for name in sorted(gone))
            what = f"more than f = {f} ranks are unreachable: {ranks}"
            self.fail_all(HaltError(what, code="too-many-faults"))

    # Calls

    def _start_queued(self) -> None:
        while self._queued:
            call = self._queued[0]
            if call.number >= next(iter(self._calls), call.number) + CALLS_AT_ONCE:
                return
            self._calls[call.number], call.started_at = self._queued.popleft(), self._loop.time()
            data = None if call.vector_D is None else arithmetic.as_bytes(call.vector_D)
            self._effects.feed(io.StartCall(call.number, call.spec, data, call.seconds))

    def _finish(self, number: int, outcome: CallResult | BaseException) -> None:
        if (call := self._calls.pop(number, None)) is not None:
            call.then(outcome)
        self._parts.release(self._calls)
        self._start_queued()

    def _compute(self, job: io.Compute) -> None:
        def reply(value: object) -> None:
            self._effects.feed(io.Computed(job.call, value))

        self._effects.in_thread(job.function, reply, partial(self._finish, job.call))

    def _withdraw(self, number: int) -> None:
        self._mesh.withdraw(lambda label: LABEL.unpack(label)[0] == number)

    def _fall_back(self, effect: io.FallBack) -> None:
        self._withdraw(effect.call)
        if (call := self._calls.get(effect.call)) is not None:
            self._parts.begin(effect, call.spec, call.vector_D, len(self._calls))

    def _on_agreed(self, agreed: io.CallAgreed) -> None:
        self._withdraw(agreed.call)  # only a faulty member votes before it has read everything
        if (call := self._calls.get(agreed.call)) is None:
            return
        self._parts.last_unanimous = agreed.call
        spec, route = call.spec, route_of(call.spec, self._names)
        assert route is not None, "the call has taken it"
        parts = [arithmetic.tensor_from_bytes(data, spec) for data in agreed.parts]
        accepted = (PeerId(spec.root),) if spec.root else self._names
        outcome = partial(CallResult, accepted)
        if route.is_sliced:
            self._conclude(call, lambda: outcome(result=pooled_cat(parts, call.into_D)))
        elif spec.op == "gather":
            self._finish(call.number, outcome(rows=dict(zip(accepted, parts, strict=False))))
        elif route.is_small:
            self._finish(call.number, outcome(result=self._combined(spec, parts, call.into_D)))
        else:
            self._conclude(call, lambda: outcome(result=self._combined(spec, parts, call.into_D)))

    def _on_decided(self, decided: io.CallDecided) -> None:
        if (call := self._calls.get(decided.call)) is None:
            return
        spec = self._parts.spec(decided.call)
        # If the group agreed on another call, its result may not fit.
        into_D = call.into_D if spec == call.spec else None
        outcome = partial(
            CallResult, decided.accepted, decided.excluded, decided.failure, decided.risk
        )
        digests = [digest for _, digest in sorted(decided.result.items())]
        digests += [leaves[0] for leaves in decided.leaves.values()]
        parts = self._parts.tensors(decided.call, digests)
        if decided.result:
            self._conclude(call, lambda: outcome(pooled_cat(parts, into_D)))
        elif spec.op == "gather" or not parts:
            rows = dict(zip(decided.leaves, parts, strict=True))
            self._finish(call.number, outcome(rows=rows, reveals=decided.reveals))
        else:
            self._conclude(call, lambda: outcome(self._combined(spec, parts, into_D)))

    def _conclude(self, call: HostedCall, assemble: Callable[[], CallResult]) -> None:
        finish = partial(self._finish, call.number)
        self._effects.in_thread(assemble, finish, finish)

    def _combined(self, spec: CallSpec, rows: list[Tensor], into_D: Tensor | None) -> Tensor:
        members = len(self._names)
        if spec.collective == "reduce_scatter":
            whole_D = arithmetic.combine_whole(spec, rows, members)
            return arithmetic.split_parts(whole_D, members)[self._me]
        return arithmetic.combine_whole(spec, rows, members, into_D)

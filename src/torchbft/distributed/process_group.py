"""A ``torch.distributed`` backend that tolerates f < n/3 Byzantine ranks.

After ``dist.init_process_group("torchbft")``, the operations of ``torch.distributed`` give gloo's
results, and all honest ranks agree on them. The exception is ``DistributedDataParallel``, whose
gradients get a robust aggregate: close to the honest mean, but not exact (``reductions.py``). A
rank that is excluded from a call gets the same result as the others, and counts again in the next
call unless it was banned.

Each rank generates a session key, and publishes it with its address in the group's store. Any rank
can write to the store, and so impersonate others, unless ``GroupOptions.publics`` is set.

DDP broadcasts rank 0's parameters once, and its buffers before each step. All ranks receive the
same values, but a Byzantine rank 0 chooses them. See ``docs/guides/ddp-backend.md``.
"""

from __future__ import annotations

import asyncio
import atexit
import dataclasses
import math
import os
import secrets
import socket
import threading
import time
import warnings
from collections.abc import Callable, Coroutine, Sequence
from concurrent.futures import Future as ThreadFuture
from datetime import timedelta
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from msgspec.structs import replace
from torch import Tensor
from torch._C._distributed_c10d import Store
from torch.distributed.constants import default_pg_timeout

from torchbft.distributed import objects
from torchbft.distributed.allreduce import arithmetic
from torchbft.distributed.allreduce.availability import (
    ABSENT,
    NOT_FINITE,
    OTHER_OPERATION,
    WITHHELD,
)
from torchbft.distributed.allreduce.machine import SLOWEST_BYTES_PER_SECOND
from torchbft.distributed.allreduce.messages import SLICED, CallSpec
from torchbft.distributed.allreduce.peer import CollectiveTimeouts
from torchbft.distributed.allreduce.state import RankGroup
from torchbft.distributed.collective_calls import GroupOptions as GroupOptions
from torchbft.distributed.collective_calls import Mode, exclusion_note
from torchbft.distributed.collective_calls import Result as Result
from torchbft.distributed.host import CallResult, CollectiveHost
from torchbft.distributed.operations import BARRIER, Operations
from torchbft.distributed.reductions import (
    DroppedGradientWarning as DroppedGradientWarning,
)
from torchbft.distributed.reductions import Reductions, op_name
from torchbft.distributed.reductions import UnprotectedSumWarning as UnprotectedSumWarning
from torchbft.distributed.transfers import Transfers
from torchbft.distributed.work import as_output, write_tensor
from torchbft.net.endpoint import Contact, Endpoint
from torchbft.net.metering import Meter, Plane
from torchbft.primitives.digests import sha256
from torchbft.primitives.errors import HaltError, MisuseError
from torchbft.primitives.faults import FaultModel
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SigningKey, verify
from torchbft.primitives.wire import Bytes32, Bytes64, Wire, decode, encode
from torchbft.tensors.workspace import pooled_cat

NAME = "torchbft"
TIMEOUT_SECONDS = 30.0
"""Default timeout of each phase of a call. Large tensors get one more second per 10 MB."""

TOO_SLOW = "if all ranks are honest, one was too slow: increase init_process_group's timeout"

LAST_CALL_SECONDS = 5.0
"""How long a departing rank waits in its final barrier, in case others still need it."""

CALLS_AT_ONCE = 32
"""Calls in flight, counted from the oldest unfinished one. Later calls wait.

The ledger accepts items for twice as many calls ahead, and forgets a call after four times as many.
"""

ANNOUNCEMENT_BYTES = 1024


class Announcement(Wire, frozen=True):
    """A rank's entry in the store: its address and its public session key."""

    host: str
    port: int
    public: Bytes32
    signature: Bytes64 = bytes(64)
    """By the rank's identity key, if ``GroupOptions.publics`` is set."""


class _LoopThread:
    """An event loop in its own thread, so that consensus continues while the caller computes."""

    def __init__(self) -> None:
        self.loop = asyncio.new_event_loop()
        threading.Thread(target=self.loop.run_forever, name="torchbft", daemon=True).start()

    def run[T](self, work: Coroutine[Any, Any, T]) -> ThreadFuture[T]:
        return asyncio.run_coroutine_threadsafe(work, self.loop)


class ProcessGroupBFT(Operations):
    """A process group whose ranks do not trust each other.

    ``init_process_group("torchbft")`` creates it. The constructor blocks until every rank has
    announced itself in the store.

    Args:
        store: The store through which the ranks exchange addresses and keys.
        rank: This process's rank.
        size: The number of ranks.
        pace: The timeouts.
        options: The backend's options.

    Attributes:
        options: The backend's options.
        outliers: The ranks that were outvoted in ``vote_among_ranks``; equal at all honest ranks.
        reductions: Starts reductions in the mode that their purpose calls for.
        transfers: Starts point-to-point transfers.
        broadcasts: Best-effort messages to all ranks, without consensus.
        pace: The timeouts.
    """

    supports_coalescing = supports_splitting = supports_shrinking = False

    def __init__(
        self, store: Store, rank: int, size: int, pace: CollectiveTimeouts, options: GroupOptions
    ) -> None:
        super().__init__(rank, size)
        self.options, self._rank, self._size, self._calls = options, rank, size, 0
        self._timeout = pace.timeout
        self._lock = threading.Lock()
        self._thread = _LoopThread()
        self._names = [PeerId(f"rank-{number:03d}") for number in range(size)]
        self._in_flight: set[int] = set()
        self._call_finished = asyncio.Condition()
        self._warned: set[str] = set()
        self.outliers: set[PeerId] = set()
        self._node = self._thread.run(self._join(store, pace)).result()
        self._open, self._group_name, self._group_desc = True, "", ""
        self.reductions = Reductions(self, FaultModel(size).f)
        self.transfers = Transfers(self, self._node.mailbox, self._thread.loop, pace.timeout)
        self.broadcasts, self.pace = self._node.broadcasts, pace
        objects.install(_trusted_globals)
        atexit.register(self.shutdown)

    async def _join(self, store: Store, pace: CollectiveTimeouts) -> CollectiveHost:
        """Start listening, exchange announcements, and connect to the other ranks."""
        key, me = SigningKey.generate(), self._names[self._rank]
        own = Contact("", 0, key.public)
        endpoint = Endpoint(me, key, {me: own}, run_id=bytes(32), meter=Meter())
        host = self.options.host or _own_address()
        port = await endpoint.listen(host)
        entry = _sign_announcement(Announcement(host, port, key.public), self._rank, self.options)
        contacts = await asyncio.to_thread(self._rendezvous, store, entry)
        publics = {name: contact.public for name, contact in contacts.items()}
        group = RankGroup(sha256("backend/group/2", *publics.values()), publics)
        endpoint.run_id = group.id
        endpoint.update_roster(contacts)
        secret, encrypt = secrets.token_bytes(32), self.options.encrypt
        return CollectiveHost(group, me, key, secret, endpoint, pace=pace, encrypt=encrypt)

    def _rendezvous(self, store: Store, entry: Announcement) -> dict[PeerId, Contact]:
        """Publish this rank's announcement, and wait for those of all ranks."""
        store.set(f"rank/{self._rank}", encode(entry).hex())
        entries = [bytes.fromhex(store.get(f"rank/{r}").decode()) for r in range(self._size)]
        return {
            self._names[rank]: _verify_announcement(data, rank, self.options)
            for rank, data in enumerate(entries)
        }

    @property
    def members(self) -> RankGroup:
        """The ranks' names and session keys in rank order, for verifying evidence."""
        return self._node.group

    def traffic(self) -> int:
        """Return the bytes that this rank has sent and received, including encryption overhead."""
        totals = [self._node.meter.total(plane) for plane in Plane]
        return sum(total.sent + total.received for total in totals)

    def call(
        self,
        spec: CallSpec,
        tensor: Tensor | None,
        into: Tensor | None = None,
        *,
        warn: bool = True,
        may_overflow: bool = False,
    ) -> ThreadFuture[CallResult]:
        """Start the group's next collective call.

        Args:
            spec: The operation. All ranks must pass the same one.
            tensor: This rank's input, if it has one. Do not modify it until the call is done,
                except in the commitment mode, which copies it.
            into: A contiguous tensor to receive a reduction's result. May be ``tensor``.
            warn: Warn of each excluded rank, once per reason.
            may_overflow: If NaN or Inf exclude too many ranks, return NaN instead of failing, so
                that ``GradScaler`` skips the step.

        Returns:
            A future of the outcome. It fails with ``HaltError`` if the call has no result.

        Raises:
            PreconditionError: The operation, dtype and mode do not fit together.
            MisuseError: The group was destroyed.
        """
        arithmetic.check_spec(spec, self._size)
        vector = None if tensor is None else arithmetic.flatten_to_cpu(tensor)
        if vector is not None and spec.mode not in SLICED:
            vector = pooled_cat([vector])
        with self._lock:
            self.check_open()
            self._calls += 1
            output = None if into is None else arithmetic.flatten_to_cpu(into)
            start = partial(self._node.call, self._calls, spec, vector, output)
            return self._thread.run(self._call(self._calls, spec, start, warn, may_overflow))

    def check_open(self) -> None:
        """Raise MisuseError if the group was destroyed."""
        if not self._open:
            raise MisuseError("the process group was destroyed", where=NAME, code="group-destroyed")

    def warn_once(self, warning: Warning, stacklevel: int = 1) -> None:
        """Issue a warning, unless this group has issued the same text before."""
        if str(warning) not in self._warned:
            self._warned.add(str(warning))
            warnings.warn(warning, stacklevel=stacklevel + 1)

    async def _call(
        self,
        number: int,
        spec: CallSpec,
        start: Callable[[], asyncio.Future[CallResult]],
        warn: bool,
        may_overflow: bool,
    ) -> CallResult:
        """Start a call once it is within ``CALLS_AT_ONCE`` of the oldest, and wait for it."""
        self._in_flight.add(number)
        async with self._call_finished:
            await self._call_finished.wait_for(
                lambda: number < min(self._in_flight) + CALLS_AT_ONCE
            )
        try:
            outcome = await self._await_outcome(start())
        finally:
            self._in_flight.remove(number)
            async with self._call_finished:
                self._call_finished.notify_all()
        if may_overflow and _is_overflow(outcome, FaultModel(self._size).f):
            dtype = arithmetic.DTYPES[spec.dtype]
            nans = torch.full((math.prod(spec.shape),), math.nan, dtype=dtype, device="cpu")
            outcome = dataclasses.replace(outcome, failure="", result=nans)
        own_reason = outcome.excluded.get(self._names[self._rank], "")
        if outcome.failure or own_reason.startswith(OTHER_OPERATION):
            raise _call_error(spec, outcome.failure or f"this rank {own_reason}")
        for rank, reason in self.result(outcome).excluded.items() if warn else ():
            self.warn_once(UserWarning(exclusion_note(rank, reason)))
        return outcome

    async def _await_outcome(self, pending: asyncio.Future[CallResult]) -> CallResult:
        """Wait for a call. Raises HaltError once more than f ranks are away for a whole timeout.

        Without them there is no quorum, so the protocol itself cannot even declare them absent.
        """
        away, f = self._node.disconnected(), FaultModel(self._size).f
        while not (await asyncio.wait({pending}, timeout=self._timeout))[0]:
            before, away = away, self._node.disconnected()
            if len(gone := before & away) > f:
                ranks = ", ".join(str(self._names.index(name)) for name in sorted(gone))
                raise HaltError(
                    f"more than f = {f} ranks are unreachable: {ranks}", code="too-many-faults"
                )
        return pending.result()

    def spec(self, collective: str, op: str, tensor: Tensor, mode: str = "") -> CallSpec:
        """Describe a collective call on ``tensor``.

        Args:
            collective: The collective's name, such as ``"all_reduce"``.
            op: The reduction, or ``"gather"``.
            tensor: Gives the dtype and shape.
            mode: By default ``"commitment"``, but for sums and means of floats the group's mode,
                or ``"strict"`` if it has none.
        """
        sums = op in ("sum", "mean") and tensor.is_floating_point()
        mode = mode or ((self.options.mode or "strict") if sums else "commitment")
        dtype = arithmetic.dtype_name(tensor.dtype)
        spec = CallSpec(collective, mode, op, dtype, tuple(tensor.shape))  # type: ignore[arg-type]
        if mode not in SLICED:
            return spec
        checks = round(1000 * self.options.checks) if mode == "robust" else 0
        return replace(spec, rule=self.options.rule, checks_per_mille=checks)

    def result(self, outcome: CallResult) -> Result:
        """Translate a call's outcome from member names to ranks."""
        ranks = {name: rank for rank, name in enumerate(self._names)}
        excluded = {ranks[name]: reason for name, reason in outcome.excluded.items()}
        return Result(tuple(ranks[name] for name in outcome.accepted), excluded, outcome.risk)

    # Tensors on offer to all ranks, outside the collectives

    def show(self, digest: bytes, tensor: Tensor) -> None:
        """Offer a flat tensor to ranks that know ``digest``. Takes effect before later calls."""
        self._thread.loop.call_soon_threadsafe(
            self._node.publish, digest, arithmetic.as_bytes(tensor)
        )

    def look(self, rank: int, digest: bytes, like: Tensor) -> Callable[[], Tensor | None]:
        """Start fetching the tensor that a rank offers with ``show``. The caller must verify it.

        Args:
            rank: The rank to fetch from.
            digest: The digest under which it is offered.
            like: A flat tensor of the expected size and dtype.

        Returns:
            A function that waits for the tensor. It returns None after a third of the group's
            timeout plus the transfer time, so that this rank is still in time for the next call.
        """
        if not len(like):
            return lambda: like
        size = len(like) * like.itemsize
        pending = self._thread.run(self._node.fetch_published(self._names[rank], digest, size))
        deadline = time.monotonic() + self._timeout / 3 + size / SLOWEST_BYTES_PER_SECOND

        def wait() -> Tensor | None:
            try:
                return torch.frombuffer(
                    pending.result(max(0.0, deadline - time.monotonic())), dtype=like.dtype
                )
            except TimeoutError:
                pending.cancel()
                return None

        return wait

    def hide(self) -> None:
        """Withdraw all tensors that were offered with ``show``."""
        self._thread.loop.call_soon_threadsafe(self._node.unpublish_all)

    # torch looks these up in a per-device C++ backend, which a Python group does not have.

    def getBackendName(self) -> str:
        """Return the name under which the backend is registered."""
        return NAME

    def getGroupName(self) -> str:
        """Return the name under which torch registered the group."""
        return self._group_name

    def _set_group_name(self, name: str) -> None:
        self._group_name = name

    def _set_group_desc(self, desc: str) -> None:
        self._group_desc = desc

    def _get_backend(self, device: torch.device) -> Any:
        return self

    get_backend = _get_backend
    group_name = property(getGroupName)
    group_desc = property(lambda self: self._group_desc)

    @property
    def _device_types(self) -> list[torch.device]:
        """Empty until the group is registered, or torch would attach a hook to the C++ backend."""
        return [torch.device("cpu")] if self in dist.distributed_c10d._world.pg_map else []

    def shutdown(self) -> None:
        """Leave the group, after a final barrier in case other ranks still need this one."""
        with self._lock:
            if not self._open:
                return
        pending = self.call(BARRIER, None)
        self._open = False
        atexit.unregister(self.shutdown)
        try:
            pending.result(LAST_CALL_SECONDS)
        except HaltError, TimeoutError, RuntimeError:  # RuntimeError: Python is exiting
            pending.cancel()
        self._thread.run(self._node.close()).result()
        self._thread.loop.call_soon_threadsafe(self._thread.loop.stop)

    abort = shutdown


def _is_overflow(outcome: CallResult, f: int) -> bool:
    """Return whether a call failed only because tensors held NaN or Inf."""
    reasons = list(outcome.excluded.values())
    overflows = reasons.count(NOT_FINITE)
    return bool(outcome.failure) and len(reasons) - overflows <= f < len(reasons) and overflows > 0


def _trusted_globals(group: object) -> Sequence[Any] | None:
    return group.options.trusted_globals if isinstance(group, ProcessGroupBFT) else None


def _call_error(spec: CallSpec, reason: str) -> HaltError:
    late = ABSENT in reason or WITHHELD in reason
    return HaltError(
        reason, where=str(spec), hint=TOO_SLOW if late else "", code="collective-failed"
    )


def _own_address() -> str:
    """Return the address of the interface that routes to the store's host."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.connect((os.environ.get("MASTER_ADDR", "localhost"), 9))  # sends nothing
        return str(probe.getsockname()[0])


def _sign_announcement(entry: Announcement, rank: int, options: GroupOptions) -> Announcement:
    if not options.publics:
        return entry
    if options.key is None or options.key.public != options.publics[rank]:
        raise MisuseError(
            f"GroupOptions.key does not match publics[{rank}]", code="rank-key-mismatch"
        )
    return replace(entry, signature=options.key.sign("backend/announcement", encode(entry)))


def _verify_announcement(data: bytes, rank: int, options: GroupOptions) -> Contact:
    announcement = decode(data, Announcement, limit=ANNOUNCEMENT_BYTES)
    if options.publics:
        unsigned = encode(replace(announcement, signature=bytes(64)))
        public = options.publics[rank]
        if not verify(public, "backend/announcement", unsigned, announcement.signature):
            raise HaltError(
                f"rank {rank}'s store entry has an invalid signature", code="impersonated-rank"
            )
    return Contact(announcement.host, announcement.port, announcement.public)


def create(opts: Any, options: GroupOptions | None) -> ProcessGroupBFT:
    """Create a group. ``init_process_group`` calls this through ``Backend.register_backend``."""
    timeout: timedelta = opts.timeout
    seconds = TIMEOUT_SECONDS if timeout == default_pg_timeout else timeout.total_seconds()
    pace = CollectiveTimeouts(timeout=seconds)
    options = options or _inherit_options(opts.global_ranks_in_group)
    return ProcessGroupBFT(opts.store, opts.group_rank, opts.group_size, pace, options)


def _inherit_options(ranks: Sequence[int]) -> GroupOptions:
    """Give a subgroup, such as a device mesh's, the default group's address, keys and trust."""
    world = dist.group.WORLD
    if not isinstance(world, ProcessGroupBFT):
        return GroupOptions()
    parent = world.options
    publics = [parent.publics[rank] for rank in ranks] if parent.publics and ranks else None
    return GroupOptions(
        host=parent.host,
        key=parent.key,
        publics=publics or parent.publics,
        trusted_globals=parent.trusted_globals,
    )


def get_process_group(group: dist.ProcessGroup | None = None) -> ProcessGroupBFT:
    """Return ``group``, or the default group, as a ``ProcessGroupBFT``.

    Raises:
        MisuseError: The group belongs to another backend.
    """
    resolved = group or dist.distributed_c10d._get_default_group()
    if not isinstance(resolved, ProcessGroupBFT):
        raise MisuseError('the process group must use the backend "torchbft"', code="wrong-backend")
    return resolved


def all_reduce(
    tensor: Tensor,
    op: Any = dist.ReduceOp.SUM,
    group: dist.ProcessGroup | None = None,
    *,
    mode: Mode | None = None,
) -> Result:
    """Reduce a tensor in place, robustly by default, and report which ranks contributed.

    Every rank must call it with the same shape, dtype, operation and mode. All honest ranks get the
    same result. A rank that is late, or adds NaN or Inf to a sum or mean, is excluded. A float
    sum is then rescaled to the group's size.

    Args:
        tensor: A dense tensor of any shape, on any device.
        op: Any ``ReduceOp`` except ``PREMUL_SUM``.
        group: A process group of the ``torchbft`` backend; by default the default group.
        mode: For float sums and means, by default ``GroupOptions.mode`` or else ``"strict"``.
            ``"robust"`` and ``"strict"`` give an aggregate near the honest mean. ``"commitment"``,
            which all other reductions use, is exact and includes incorrect values.

    Returns:
        The ranks that contributed, why the others did not, and the risk of an undetected error.

    Raises:
        PreconditionError: The operation, dtype and mode do not fit together.
        MisuseError: The group belongs to another backend, or was destroyed.
        HaltError: Too few ranks took part, or this rank made another call than the others.

    Example:
        A group of one rank. Under ``torchrun``, omit ``store``, ``rank`` and ``world_size``.

        >>> import torch, torch.distributed as dist, torchbft
        >>> dist.init_process_group("torchbft", store=dist.HashStore(), rank=0, world_size=1)
        >>> loss = torch.tensor(0.5)
        >>> result = torchbft.all_reduce(loss, dist.ReduceOp.AVG)
        >>> loss, result.ranks, result.excluded
        (tensor(0.5000), (0,), {})
        >>> dist.destroy_process_group()
    """
    bft = get_process_group(group)
    spec = bft.spec("all_reduce", op_name(op), tensor, mode or "")
    outcome = bft.call(spec, tensor, into=as_output(tensor)).result()
    write_tensor(tensor, outcome.result)
    return bft.result(outcome)

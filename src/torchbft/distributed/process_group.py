"""A ``torch.distributed`` backend that tolerates f < n/3 Byzantine ranks.

After ``dist.init_process_group("torchbft")``, the operations of ``torch.distributed`` give gloo's
results, and all honest ranks agree on them. The exception is ``DistributedDataParallel``, whose
gradients get a robust aggregate: close to the honest mean, but not exact (``reductions.py``). A
rank that is excluded from a call gets the same result as the others, and counts again in the next
call unless it was banned.

``guards.py`` protects or rejects whatever else would let one rank choose the others' model, and
``formation.py`` authenticates the ranks. See ``docs/guides/ddp-backend.md``.
"""

from __future__ import annotations

import asyncio
import atexit
import dataclasses
import math
import secrets
import threading
import time
import warnings
from collections.abc import Callable, Coroutine, Sequence
from concurrent.futures import Future as ThreadFuture
from concurrent.futures import InvalidStateError
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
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
from torchbft.distributed.allreduce.messages import FAREWELL, SLICED, CallSpec
from torchbft.distributed.allreduce.peer import CollectiveTimeouts
from torchbft.distributed.allreduce.state import RankGroup
from torchbft.distributed.allreduce.unanimous.route import route_of
from torchbft.distributed.callers import caller_stacklevel
from torchbft.distributed.collective_calls import GroupOptions as GroupOptions
from torchbft.distributed.collective_calls import Mode, exclusion_note
from torchbft.distributed.collective_calls import Result as Result
from torchbft.distributed.formation import Formation
from torchbft.distributed.guards import Guards
from torchbft.distributed.host import LINGER_SECONDS, CallResult, CollectiveHost, HostedCall
from torchbft.distributed.operations import Operations
from torchbft.distributed.reductions import (
    DroppedGradientWarning as DroppedGradientWarning,
)
from torchbft.distributed.reductions import Reductions, op_name
from torchbft.distributed.reductions import UnprotectedSumWarning as UnprotectedSumWarning
from torchbft.distributed.transfers import Transfers
from torchbft.distributed.work import as_output, never_compiled, write_tensor
from torchbft.net.endpoint import Contact, Endpoint
from torchbft.net.metering import Meter, Plane
from torchbft.primitives.digests import sha256
from torchbft.primitives.errors import HaltError, MisuseError
from torchbft.primitives.faults import FaultModel
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SigningKey
from torchbft.tensors.workspace import pooled_cat

NAME = "torchbft"
PHASE_SECONDS = 30.0
"""With torch's default timeout, the limit of each phase after all ranks have made a call. No script
computes then, and a rank that withholds its tensor should not cost half an hour."""

TOO_SLOW = "if all ranks are honest, one was too slow: increase init_process_group's timeout"

LAST_CALL_SECONDS = 5.0
"""How long a departing rank waits in its final barrier, in case others still need it."""


class _LoopThread:
    """An event loop in its own thread, so that consensus continues while the caller computes."""

    def __init__(self) -> None:
        self.loop = asyncio.new_event_loop()
        threading.Thread(target=self.loop.run_forever, name="torchbft", daemon=True).start()

    def run[T](self, work: Coroutine[Any, Any, T]) -> ThreadFuture[T]:
        return asyncio.run_coroutine_threadsafe(work, self.loop)


@never_compiled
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
        guards: Protects or rejects what torch's own code would take on trust.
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
        self.pace, self._store = pace, store
        self._lock = threading.Lock()
        self._thread = _LoopThread()
        self._names = tuple(PeerId(f"rank-{number:03d}") for number in range(size))
        self._warned: set[str] = set()
        self.outliers: set[PeerId] = set()
        try:
            self._node = self._thread.run(self._join(store, pace)).result()
        except BaseException:
            self._thread.loop.call_soon_threadsafe(self._thread.loop.stop)
            raise
        self._open, self._group_name, self._group_desc = True, "", ""
        self.guards = Guards(self)
        self.reductions = Reductions(self, self.guards)
        self.transfers = Transfers(self, self._node.mailbox, self._thread.loop)
        self.broadcasts = self._node.broadcasts
        objects.install(_trusted_globals)
        atexit.register(self.shutdown)

    async def _join(self, store: Store, pace: CollectiveTimeouts) -> CollectiveHost:
        """Start listening, exchange announcements, and connect to the other ranks."""
        key, me = SigningKey.generate(), self._names[self._rank]
        own = Contact("", 0, key.public)
        endpoint = Endpoint(me, key, {me: own}, run_id=bytes(32), meter=Meter())
        formation = Formation(store, self._rank, self._size, self.options)
        port = await endpoint.listen(formation.listen_host)
        try:
            # This blocks the loop, so that early connections wait for the roster and the services.
            found = formation.exchange(port, key.public, pace.arrival or pace.timeout)
        except BaseException:
            await endpoint.close()
            raise
        contacts = dict(zip(self._names, found, strict=True))
        publics = {name: contact.public for name, contact in contacts.items()}
        group = RankGroup(sha256("backend/group/3", *publics.values()), publics)
        endpoint.run_id = group.id
        endpoint.update_roster(contacts)
        secret, encrypt = secrets.token_bytes(32), self.options.encrypt
        host = CollectiveHost(group, me, key, secret, endpoint, pace=pace, encrypt=encrypt)
        await host.connect()
        return host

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
        timeout: timedelta | None = None,
    ) -> ThreadFuture[CallResult]:
        """Start the group's next collective call.

        Args:
            spec: The operation. All ranks must pass the same one.
            tensor: This rank's input, if it has one. Do not modify it until the call is done.
            into: A contiguous tensor to receive a reduction's result. May be ``tensor``.
            warn: Warn of each excluded rank, once per reason.
            may_overflow: If NaN or Inf exclude too many ranks, return NaN instead of failing, so
                that ``GradScaler`` skips the step.
            timeout: How long to wait for the others to make the call, if not the group's timeout.

        Returns:
            A future of the outcome. It fails with ``HaltError`` if the call has no result.

        Raises:
            PreconditionError: The operation, dtype and mode do not fit together.
            MisuseError: The group was destroyed.
        """
        arithmetic.check_spec(spec, self._size)
        vector = None if tensor is None else arithmetic.flatten_to_cpu(tensor)
        output = None if into is None else vector if into is tensor else into.detach().view(-1)
        route = route_of(spec, self._names)
        if vector is not None and not (route.is_sliced if route else spec.mode in SLICED):
            # It outlives the call, as a row or to be served.
            vector = vector.clone() if route and route.is_small else pooled_cat([vector])
        seconds = timeout.total_seconds() if timeout else self.pace.arrival
        future: ThreadFuture[CallResult] = ThreadFuture()
        resolve = partial(self._resolve, future, spec, warn, may_overflow)
        with self._lock:
            self.check_open()
            self._calls += 1
            call = HostedCall(self._calls, spec, vector, resolve, output, seconds)
            self._thread.loop.call_soon_threadsafe(self._node.call, call)
        return future

    def check_open(self) -> None:
        """Raise MisuseError if the group was destroyed."""
        if not self._open:
            raise MisuseError("the process group was destroyed", where=NAME, code="group-destroyed")

    def warn_once(self, warning: Warning) -> None:
        """Issue a warning, unless this group has issued the same text before."""
        if str(warning) not in self._warned:
            self._warned.add(str(warning))
            warnings.warn(warning, stacklevel=caller_stacklevel())

    def _resolve(
        self,
        future: ThreadFuture[CallResult],
        spec: CallSpec,
        warn: bool,
        may_overflow: bool,
        outcome: CallResult | BaseException,
    ) -> None:
        try:
            if isinstance(outcome, CallResult) and (outcome.excluded or outcome.failure):
                outcome = self._judged(spec, outcome, warn, may_overflow)
        except (HaltError, Warning) as error:  # a filter can turn a warning into an error
            outcome = error
        with suppress(InvalidStateError):  # the caller has cancelled it
            if isinstance(outcome, CallResult):
                future.set_result(outcome)
            else:
                future.set_exception(outcome)

    def _judged(
        self, spec: CallSpec, outcome: CallResult, warn: bool, may_overflow: bool
    ) -> CallResult:
        """Return the outcome of a call without some ranks, or raise HaltError if it has none."""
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
        rule = self.options.rule if mode in SLICED else ""
        checks = round(1000 * self.options.checks) if mode == "robust" else 0
        return CallSpec(collective, mode, op, dtype, tuple(tensor.shape), rule, "", checks)  # type: ignore[arg-type]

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
        deadline = time.monotonic() + self.pace.timeout / 3 + size / SLOWEST_BYTES_PER_SECOND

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

    def get_group_store(self) -> Store:
        """Return the store through which the group was formed."""
        return self._store

    def set_timeout(self, timeout: timedelta) -> None:
        """Set how long later calls wait for another rank to make them."""
        self.pace = dataclasses.replace(self.pace, arrival=timeout.total_seconds())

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
        """Leave the group, after a last call in case other ranks still need this one."""
        if not self._open:
            return
        with suppress(HaltError, TimeoutError, RuntimeError):  # RuntimeError: Python is exiting
            self.call(FAREWELL, None, warn=False).result(LAST_CALL_SECONDS)
        self._close(LINGER_SECONDS, "destroyed")

    def abort(self) -> None:
        """Leave the group at once. Calls that are waiting raise HaltError."""
        self._close(0.0, "aborted")

    def _close(self, linger: float, how: str) -> None:
        with self._lock:
            if not self._open:
                return
            self._open = False
        atexit.unregister(self.shutdown)
        error = HaltError(f"the process group was {how}", where=NAME, code="group-destroyed")
        self._thread.run(self._release(linger, error)).result()
        self._thread.loop.call_soon_threadsafe(self._thread.loop.stop)

    async def _release(self, linger: float, error: HaltError) -> None:
        self._node.fail_all(error)
        await self._node.close(linger)
        tasks = asyncio.all_tasks() - {asyncio.current_task()}
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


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


def create(opts: Any, options: GroupOptions | None) -> ProcessGroupBFT:
    """Create a group. ``init_process_group`` calls this through ``Backend.register_backend``."""
    seconds = opts.timeout.total_seconds()
    phase = PHASE_SECONDS if opts.timeout == default_pg_timeout else seconds
    pace = CollectiveTimeouts(timeout=phase, arrival=seconds)
    options = _inherit_options(options, opts.global_ranks_in_group)
    return ProcessGroupBFT(opts.store, opts.group_rank, opts.group_size, pace, options)


def _inherit_options(given: GroupOptions | None, ranks: Sequence[int]) -> GroupOptions:
    """Give a subgroup, such as a device mesh's, the default group's address, keys and trust."""
    world, options = dist.group.WORLD, given or GroupOptions()
    if not isinstance(world, ProcessGroupBFT):
        return options
    parent = world.options
    publics = [parent.publics[rank] for rank in ranks] if parent.publics and ranks else None
    return dataclasses.replace(
        options,
        host=options.host or parent.host,
        key=options.key or parent.key,
        publics=options.publics or publics or parent.publics,
        trusted_globals=parent.trusted_globals if given is None else given.trusted_globals,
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

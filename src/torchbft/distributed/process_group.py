"""torchbft as a backend of ``torch.distributed``: collectives among ranks of which f < n/3 lie.

``dist.init_process_group("torchbft")``, and ``DistributedDataParallel`` and other code that calls
all_reduce, reduce_scatter, all_gather, broadcast and barrier on CPU tensors run on it. Each rank
gets a key for this group alone; addresses and keys are exchanged through the group's store, so who
serves the store (rank 0) could give itself more seats: see ``GroupOptions.publics``.

Sums and means of floats are robust aggregates unless asked otherwise: near the honest mean, and not
the exact sum. All else is agreed upon as it is. A rank whose word did not count keeps its place:
it gets the same result, and the next call counts it again unless it was banned.

``DistributedDataParallel`` broadcasts the parameters of rank 0 once, and its buffers before each
step. All get the same, but a lying rank 0 chooses what: with ``broadcast_buffers=False`` each rank
keeps its own running statistics instead.
"""

from __future__ import annotations

import asyncio
import atexit
import os
import secrets
import socket
import threading
import time
import warnings
from collections.abc import Callable, Coroutine, Mapping, Sequence
from concurrent.futures import Future as ThreadFuture
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any, Literal, TypeVar

import torch
import torch.distributed as dist
from msgspec.structs import replace
from torch import Tensor
from torch._C._distributed_c10d import Store
from torch.distributed.constants import default_pg_timeout
from torch.futures import Future

from torchbft.distributed.host import CallResult, CollectiveHost
from torchbft.net.endpoint import Contact, Endpoint
from torchbft.net.metering import Meter, Plane
from torchbft.primitives.digests import sha256
from torchbft.primitives.errors import HaltError, MisuseError, PreconditionError
from torchbft.primitives.faults import FaultModel
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SigningKey, verify
from torchbft.primitives.wire import Bytes32, Bytes64, Wire, decode, encode
from torchbft.protocols.allreduce import arithmetic
from torchbft.protocols.allreduce.availability import ABSENT, WITHHELD
from torchbft.protocols.allreduce.machine import SLOWEST_BYTES_PER_SECOND
from torchbft.protocols.allreduce.messages import SLICED, CallSpec
from torchbft.protocols.allreduce.state import Group
from torchbft.protocols.collective_peer import CollectiveTimeouts
from torchbft.tensors.workspace import pooled_cat

NAME = "torchbft"
RULE = "arc+nnm+trimmed_mean"
"""Not the default of runs, which gives all values the same length: of a loss the size matters."""
CHECKS = 0.1
"""A reducer's lie is found with this probability; caught once, it is out for good."""

TIMEOUT_SECONDS = 30.0
"""Of each window of a call, unless ``init_process_group`` was given a time-out; large tensors get a
second more for each 10 MB."""

TOO_SLOW = "if nobody lies, a step took too long: give init_process_group a greater timeout"

LAST_CALL_SECONDS = 5.0
"""For the barrier with which a rank leaves, so that nobody still needs it."""

CALLS_AT_ONCE = 32
"""From the oldest one under way; further ones wait. The ledger takes the items of twice as many
ahead, and forgets a call after four times as many."""

ANNOUNCEMENT_BYTES = 1024
Mode = Literal["commitment", "robust", "strict"]
_T = TypeVar("_T")
_OPS = {
    dist.ReduceOp.SUM: "sum",
    dist.ReduceOp.AVG: "mean",
    dist.ReduceOp.MIN: "min",
    dist.ReduceOp.MAX: "max",
}


@dataclass(frozen=True)
class GroupOptions:
    """``pg_options`` of ``init_process_group``.

    mode, rule, checks: how floats are summed and averaged; see ``docs/guarantees.md``. "robust"
    moves less than the default, but a rank that reduced its slice wrongly is found with the
    probability ``checks`` alone.
    encrypt: tensors travel encrypted; False only authenticates their sender.
    host: where the others reach this rank; by default the address that leads to ``MASTER_ADDR``.
    key, publics: this rank's identity, and the 32-byte public key of each rank in order. Without
    them any rank could speak for others: all can write to the store that hands the keys round.
    """

    mode: Mode = "strict"
    rule: str = RULE
    checks: float = CHECKS
    encrypt: bool = True
    host: str = ""
    key: SigningKey | None = None
    publics: Sequence[bytes] = ()


@dataclass(frozen=True)
class Result:
    """What an all-reduce came to: the ranks that count, who does not and why, and the risk.

    ``risk``: the probability that one lie of a rank that reduced a slice stayed unnoticed.
    """

    ranks: tuple[int, ...]
    excluded: Mapping[int, str]
    risk: float

    def __str__(self) -> str:
        told = [f"rank {rank} does not count: {why}" for rank, why in sorted(self.excluded.items())]
        if self.risk:
            told.append(f"a reducer's lie would have stayed unnoticed in {self.risk:.0%} of cases")
        return "; ".join(told) or f"all {len(self.ranks)} ranks count"


class Announcement(Wire, frozen=True):
    """What a rank puts into the store: where it listens, and the key that it made for the group."""

    host: str
    port: int
    public: Bytes32
    signature: Bytes64 = bytes(64)
    """By the rank's identity, if the group's options name identities."""


@dataclass
class _Thread:
    """An event loop of its own, so that votes do not wait for the caller's computing."""

    loop: asyncio.AbstractEventLoop = field(default_factory=asyncio.new_event_loop)

    def __post_init__(self) -> None:
        threading.Thread(target=self.loop.run_forever, name="torchbft", daemon=True).start()

    def run(self, work: Coroutine[Any, Any, _T]) -> ThreadFuture[_T]:
        return asyncio.run_coroutine_threadsafe(work, self.loop)


class _Work(dist.Work):
    """A call under way, and what follows from it. torch's own work that wraps a future says that a
    failed one succeeded."""

    def __init__(self, asked: ThreadFuture[CallResult], future: Future[Any]) -> None:
        super().__init__()
        self._asked, self._future = asked, future

    def wait(self, timeout: timedelta = timedelta(0)) -> bool:
        """Raises what the call failed with, or TimeoutError."""
        self._asked.result(timeout.total_seconds() or None)
        self._future.wait()
        return True

    def is_completed(self) -> bool:
        """Whether ``wait`` returns at once."""
        return self._future.done()

    def get_future(self) -> Future[Any]:
        return self._future


class ProcessGroupBFT(dist.ProcessGroup):
    """A process group whose ranks do not trust each other."""

    def __init__(
        self, store: Store, rank: int, size: int, pace: CollectiveTimeouts, options: GroupOptions
    ) -> None:
        super().__init__(rank, size)
        self.options, self._rank, self._size, self._calls = options, rank, size, 0
        self._timeout = pace.timeout
        self._lock = threading.Lock()
        self._thread = _Thread()
        self._names = [PeerId(f"rank-{number:03d}") for number in range(size)]
        self._under_way: set[int] = set()
        self._turns = asyncio.Condition()
        self._told: set[str] = set()
        self.outliers: set[PeerId] = set()
        """Of the group's votes; the same at all honest ranks."""
        self._node = self._thread.run(self._join(store, pace)).result()
        self._open = True
        atexit.register(self.shutdown)

    async def _join(self, store: Store, pace: CollectiveTimeouts) -> CollectiveHost:
        """Listen, tell the others where, and meet them."""
        key, me = SigningKey.generate(), self._names[self._rank]
        own = Contact("", 0, key.public)
        endpoint = Endpoint(me, key, {me: own}, run_id=bytes(32), meter=Meter())
        host = self.options.host or _own_address()
        port = await endpoint.listen(host)
        told = _signed(Announcement(host, port, key.public), self._rank, self.options)
        heard = await asyncio.to_thread(_exchange, store, self._rank, self._size, encode(told))
        contacts = {
            name: _contact(data, rank, self.options)
            for rank, (name, data) in enumerate(zip(self._names, heard, strict=True))
        }
        publics = {name: contact.public for name, contact in contacts.items()}
        group = Group(sha256("backend/group/2", *publics.values()), publics)
        endpoint.run_id = group.id
        endpoint.update_roster(contacts)
        return CollectiveHost(
            group,
            me,
            key,
            secrets.token_bytes(32),
            endpoint,
            pace=pace,
            encrypt=self.options.encrypt,
        )

    @property
    def members(self) -> Group:
        """The names and keys of the ranks, in order: what evidence is checked with."""
        return self._node.group

    def traffic(self) -> int:
        """Bytes that this rank has sent and received over its sockets, encryption included."""
        totals = [self._node.meter.total(plane) for plane in Plane]
        return sum(total.sent + total.received for total in totals)

    # -- calls

    def call(
        self,
        spec: CallSpec,
        tensor: Tensor | None,
        logical_part: int = 0,
        into: Tensor | None = None,
        *,
        warn: bool = True,
    ) -> ThreadFuture[CallResult]:
        """Make the group's next call. The tensor may be changed once that is over, and in the
        commitment mode, in which others fetch it later, at once. ``into``: a contiguous tensor for
        the result of a reduction, which may be the same. ``warn``: say in a warning who does not
        count. Raises PreconditionError."""
        arithmetic.check_spec(spec, self._size)
        vector = None if tensor is None else arithmetic.flatten_to_cpu(tensor)
        if vector is not None and spec.mode not in SLICED:
            vector = pooled_cat([vector])
        with self._lock:
            if not self._open:
                raise MisuseError("the process group was destroyed", where=NAME)
            self._calls += 1
            place = None if into is None else arithmetic.flatten_to_cpu(into)
            return self._thread.run(
                self._call(self._calls, spec, vector, logical_part, place, warn)
            )

    async def _call(
        self,
        number: int,
        spec: CallSpec,
        vector: Tensor | None,
        part: int,
        place: Tensor | None,
        warn: bool,
    ) -> CallResult:
        self._under_way.add(number)
        async with self._turns:
            await self._turns.wait_for(lambda: number < min(self._under_way) + CALLS_AT_ONCE)
        try:
            outcome = await self._decided(self._node.call(number, spec, vector, part, place))
        finally:
            self._under_way.remove(number)
            async with self._turns:
                self._turns.notify_all()
        mine = outcome.excluded.get(self._names[self._rank], "")
        if outcome.failure or mine.startswith("called another operation"):
            raise _halt(spec, outcome.failure or f"this rank {mine}")
        for rank, why in self.result(outcome).excluded.items() if warn else ():
            if (told := f"rank {rank} does not count: {why}") not in self._told:
                self._told.add(told)
                warnings.warn(told, stacklevel=1)
        return outcome

    async def _decided(self, asked: asyncio.Future[CallResult]) -> CallResult:
        """What came of a call. Raises HaltError once more than f ranks stay away for a time-out:
        without them nothing is decided, not even that they are absent."""
        away, most = self._node.disconnected(), FaultModel(self._size).f
        while not (await asyncio.wait({asked}, timeout=self._timeout))[0]:
            before, away = away, self._node.disconnected()
            if len(gone := before & away) > most:
                told = ", ".join(str(self._names.index(name)) for name in sorted(gone))
                raise HaltError(f"more than f = {most} ranks are gone: {told}", where=NAME)
        return asked.result()

    def spec(self, collective: str, op: str, tensor: Tensor, mode: str = "") -> CallSpec:
        """What to call for a tensor. Floats are summed and averaged as the options say."""
        sums = op in ("sum", "mean") and tensor.is_floating_point()
        mode = mode or (self.options.mode if sums else "commitment")
        spec = CallSpec(
            collective,  # type: ignore[arg-type]
            mode,  # type: ignore[arg-type]
            op,  # type: ignore[arg-type]
            arithmetic.dtype_name(tensor.dtype),
            tuple(tensor.shape),
        )
        if mode not in SLICED:
            return spec
        checks = round(1000 * self.options.checks) if mode == "robust" else 0
        return replace(spec, rule=self.options.rule, checks_per_mille=checks)

    def result(self, outcome: CallResult) -> Result:
        """An outcome in terms of ranks."""
        ranks = {name: rank for rank, name in enumerate(self._names)}
        excluded = {ranks[name]: why for name, why in outcome.excluded.items()}
        return Result(tuple(ranks[name] for name in outcome.accepted), excluded, outcome.risk)

    def _work(
        self, asked: ThreadFuture[CallResult], outputs: Any, write: Callable[[CallResult], None]
    ) -> dist.Work:
        """What torch waits for: ``outputs`` once the outcome is written to them. The future fails
        for torch's own code as well, which an exception set from Python does not tell."""
        ready: Future[None] = Future()

        def written(_: Future[None]) -> Any:
            write(asked.result())
            return outputs

        future = ready.then(written)
        asked.add_done_callback(lambda _: ready.set_result(None))  # torch's hold no Python cycles
        return _Work(asked, future)

    # -- what ranks show to some, beside the calls

    def show(self, digest: bytes, tensor: Tensor) -> None:
        """Let ranks that know the digest look at a flat tensor, before they hear of later calls."""
        self._thread.loop.call_soon_threadsafe(
            self._node.publish, digest, arithmetic.as_bytes(tensor)
        )

    def look(self, rank: int, digest: bytes, like: Tensor) -> Callable[[], Tensor | None]:
        """Ask a rank for what it shows under a digest; ``like`` has its size and dtype. The result
        waits for it, and gives None where it takes a third of the group's time-out from now on,
        beside the time for its bytes: who looks in vain is in the next call in time. The caller
        checks the bytes."""
        if not len(like):
            return lambda: like
        size = len(like) * like.itemsize
        asked = self._thread.run(self._node.fetch_published(self._names[rank], digest, size))
        until = time.monotonic() + self._timeout / 3 + size / SLOWEST_BYTES_PER_SECOND

        def awaited() -> Tensor | None:
            try:
                return torch.frombuffer(
                    asked.result(max(0.0, until - time.monotonic())), dtype=like.dtype
                )
            except TimeoutError:
                asked.cancel()
                return None

        return awaited

    def hide(self) -> None:
        """Nobody needs what was shown so far."""
        self._thread.loop.call_soon_threadsafe(self._node.unpublish_all)

    # -- what torch.distributed calls

    def getBackendName(self) -> str:
        return NAME

    def allreduce(  # type: ignore[override]
        self, tensors: list[Tensor], opts: Any = None
    ) -> dist.Work:
        """See ``torch.distributed.all_reduce``."""
        (tensor,) = tensors
        op = _op(dist.ReduceOp.SUM if opts is None else opts.reduceOp)
        asked = self.call(self.spec("all_reduce", op, tensor), tensor, into=_whole(tensor))
        return self._work(asked, tensors, lambda outcome: _write(tensor, outcome.result))

    def broadcast(  # type: ignore[override]
        self, tensors: list[Tensor], opts: Any
    ) -> dist.Work:
        """See ``torch.distributed.broadcast``. A lying root gives all the same, and no more."""
        (tensor,), root = tensors, self._names[opts.rootRank]
        spec = replace(self.spec("broadcast", "gather", tensor), root=root)
        asked = self.call(spec, tensor if opts.rootRank == self._rank else None)
        return self._work(asked, tensors, lambda outcome: _write(tensor, outcome.rows[root]))

    def allgather(  # type: ignore[override]
        self, outputs: list[list[Tensor]], inputs: list[Tensor], opts: Any = None
    ) -> dist.Work:
        """See ``torch.distributed.all_gather``. Who does not count leaves zeros."""
        (places,), (tensor,) = outputs, inputs
        asked = self.call(self.spec("all_gather", "gather", tensor), tensor)

        def write(outcome: CallResult) -> None:
            for name, place in zip(self._names, places, strict=True):
                _write(place, outcome.rows.get(name))

        return self._work(asked, outputs, write)

    def all_gather_single(self, output: Tensor, tensor: Tensor, opts: Any = None) -> dist.Work:
        """See ``torch.distributed.all_gather_into_tensor``."""
        return self.allgather([list(output.view(self._size, -1).unbind())], [tensor], opts)

    def reduce_scatter(  # type: ignore[override]
        self, outputs: list[Tensor], inputs: list[list[Tensor]], opts: Any = None
    ) -> dist.Work:
        """See ``torch.distributed.reduce_scatter``; the tensors of the list have one shape."""
        (output,), (tensors,) = outputs, inputs
        whole = torch.cat([tensor.reshape(-1) for tensor in tensors])
        return self.reduce_scatter_single(output, whole, opts)

    def reduce_scatter_single(self, output: Tensor, tensor: Tensor, opts: Any = None) -> dist.Work:
        """See ``torch.distributed.reduce_scatter_tensor``."""
        op = _op(dist.ReduceOp.SUM if opts is None else opts.reduceOp)
        asked = self.call(self.spec("reduce_scatter", op, tensor), tensor)

        def write(outcome: CallResult) -> None:
            assert outcome.result is not None
            whole = len(outcome.result) > output.numel()
            own = arithmetic.split_parts(outcome.result, self._size)[self._rank] if whole else None
            _write(output, outcome.result if own is None else own)

        return self._work(asked, output, write)

    _allgather_base = all_gather_single  # type: ignore[assignment]
    _reduce_scatter_base = reduce_scatter_single  # type: ignore[assignment]
    """Their names in older versions of torch."""

    def barrier(self, opts: Any = None) -> dist.Work:
        """See ``torch.distributed.barrier``."""
        asked = self.call(CallSpec("barrier", "commitment", "gather", "uint8", ()), None)
        return self._work(asked, [], lambda outcome: None)

    def shutdown(self) -> None:
        """Leave the group, with a last barrier so that nobody still needs this rank."""
        with self._lock:
            if not self._open:
                return
        spec = CallSpec("barrier", "commitment", "gather", "uint8", ())
        asked = self.call(spec, None)
        self._open = False
        atexit.unregister(self.shutdown)
        try:
            asked.result(LAST_CALL_SECONDS)
        except (HaltError, TimeoutError, RuntimeError):  # the last: no thread starts any more
            asked.cancel()
        self._thread.run(self._node.close()).result()
        self._thread.loop.call_soon_threadsafe(self._thread.loop.stop)

    abort = shutdown


def _op(op: Any) -> str:
    for known, name in _OPS.items():
        if op == known:
            return name
    raise PreconditionError(f"no {op} among strangers", hint="SUM, AVG, MIN or MAX")


def _whole(tensor: Tensor) -> Tensor | None:
    """The tensor, if a result can be written to its memory as it comes."""
    plain = tensor.device.type == "cpu" and not tensor.is_inference()
    return tensor if plain and tensor.is_contiguous() else None


def _write(place: Tensor, found: Tensor | None) -> None:
    with torch.inference_mode(place.is_inference()), torch.no_grad():
        if found is None:
            place.zero_()
        elif found.data_ptr() != place.data_ptr():
            place.copy_(found.view(place.shape))


def _halt(spec: CallSpec, why: str) -> HaltError:
    late = ABSENT in why or WITHHELD in why
    return HaltError(why, where=str(spec), hint=TOO_SLOW if late else "")


def _own_address() -> str:
    """The address of this machine from which the store's machine is reached."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.connect((os.environ.get("MASTER_ADDR", "localhost"), 9))  # sends nothing
        return str(probe.getsockname()[0])


def _exchange(store: Store, rank: int, size: int, told: bytes) -> list[bytes]:
    store.set(f"rank/{rank}", told.hex())
    return [bytes.fromhex(store.get(f"rank/{other}").decode()) for other in range(size)]


def _signed(told: Announcement, rank: int, options: GroupOptions) -> Announcement:
    if not options.publics:
        return told
    if options.key is None or options.key.public != options.publics[rank]:
        raise MisuseError(f"the key of rank {rank} is not the one that publics names", where=NAME)
    return replace(told, signature=options.key.sign("backend/announcement", encode(told)))


def _contact(data: bytes, rank: int, options: GroupOptions) -> Contact:
    told = decode(data, Announcement, limit=ANNOUNCEMENT_BYTES)
    if options.publics:
        plain = encode(replace(told, signature=bytes(64)))
        public = options.publics[rank]
        if not verify(public, "backend/announcement", plain, told.signature):
            raise HaltError(f"somebody else speaks for rank {rank} in the store", where=NAME)
    return Contact(told.host, told.port, told.public)


def create(opts: Any, options: GroupOptions | None) -> ProcessGroupBFT:
    """What ``init_process_group`` calls; see ``torch.distributed.Backend.register_backend``."""
    timeout: timedelta = opts.timeout
    seconds = TIMEOUT_SECONDS if timeout == default_pg_timeout else timeout.total_seconds()
    pace = CollectiveTimeouts(timeout=seconds)
    return ProcessGroupBFT(
        opts.store, opts.group_rank, opts.group_size, pace, options or GroupOptions()
    )


def get_process_group(group: dist.ProcessGroup | None = None) -> ProcessGroupBFT:
    """This group, or the default one. Raises MisuseError if it is of another backend."""
    found = group or dist.distributed_c10d._get_default_group()
    if not isinstance(found, ProcessGroupBFT):
        raise MisuseError("not a group of the torchbft backend", where=NAME)
    return found


def all_reduce(
    tensor: Tensor,
    op: Any = dist.ReduceOp.SUM,
    group: dist.ProcessGroup | None = None,
    *,
    mode: Mode | None = None,
) -> Result:
    """Reduce a CPU tensor of any shape in place; say which ranks count, and why others do not.

    mode: ``commitment`` gives the exact sum of what was committed to, lies included; ``robust`` and
    ``strict`` an aggregate near the honest mean; None what the group's options say. Raises
    PreconditionError where mode, operation and dtype do not go together, HaltError if too few took
    part.
    """
    found = get_process_group(group)
    spec = found.spec("all_reduce", _op(op), tensor, mode or "")
    outcome = found.call(spec, tensor, into=_whole(tensor)).result()
    _write(tensor, outcome.result)
    return found.result(outcome)


def replicated_sum(
    compute: Callable[[int], Tensor], parts: int, group: dist.ProcessGroup | None = None
) -> tuple[Tensor, Result]:
    """The sum of ``compute(0)`` to ``compute(parts - 1)``, right bit for bit though f ranks lie.

    Each part is computed by f+1 ranks or more, and by all where those disagree: then it is seen who
    found something else. ``compute`` must give equal bits on all honest ranks, and tensors of one
    shape and dtype. Raises HaltError if even then no f+1 ranks agree.
    """
    found = get_process_group(group)
    most = found.size() // FaultModel(found.size()).one_honest
    waiting = [list(range(parts))[start : start + most] for start in range(0, parts, most)]
    total, value, excluded = torch.zeros(()), torch.zeros(()), dict[int, str]()
    while waiting:
        batch = waiting.pop(0)
        place = found.rank() * len(batch) // found.size()
        value = compute(batch[place])
        kind = found.spec("all_reduce", "sum", value, "replicated")
        outcome = found.call(replace(kind, logical_parts=len(batch)), value, place).result()
        if outcome.disputed and len(batch) == 1:
            raise HaltError(f"no f+1 ranks agree on part {batch[0]}", where="replicated_sum")
        if not outcome.disputed:
            excluded |= found.result(outcome).excluded
        waiting += [[batch[part]] for part in outcome.disputed]
        if outcome.result is not None:
            total = total.to(value.dtype) + outcome.result
    ranks = tuple(rank for rank in range(found.size()) if rank not in excluded)
    return total.view(value.shape), Result(ranks, excluded, 0.0)

"""Communication between the ranks of one member, which have one owner and trust each other.

It runs on a gloo group of its own. So it works whatever backend trains the model, and a rank that
waits for the node never counts against the timeout of the user's process group.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from typing import Any, Literal, cast

import msgspec
import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.distributed_c10d import _get_process_group_store

from torchbft.primitives import errors
from torchbft.primitives.errors import HaltError, TorchbftError
from torchbft.primitives.timers import warn_if_slow
from torchbft.pytorch.sharding.box import Box, Split
from torchbft.tensors.dtensors import is_dtensor
from torchbft.tensors.files.state_root import tensor_view

HEARTBEAT_SECONDS, SILENCE_SECONDS = 2.0, 600.0
"""How often a leading rank 0 shows that it is alive, and when the others take it for lost."""
SKEW_SECONDS = 86_400.0
"""How long a rank waits for one that is still busy with the user's code."""
NOTICE_SECONDS = 10.0
"""A longer wait for the other ranks to join is logged."""

Request = tuple[int, int, int, int]
"""What rank 0 asks of another rank. The first number is above 0."""
_DONE, _HEARTBEAT = (0, 0, 0, 0), (-1, 0, 0, 0)

_log = logging.getLogger(__name__)


class Ranks:
    """The processes of one member. Its methods are collective unless they say otherwise.

    They raise HaltError if another rank has exited.

    Args:
        group: The member's process group. None stands for a single process.

    Attributes:
        rank: This process's rank in the group.
        size: The number of ranks.
    """

    def __init__(self, group: dist.ProcessGroup | None = None) -> None:
        self.rank, self.size = (0, 1) if group is None else (group.rank(), group.size())
        self._splits: dict[object, Split] = {}
        self._lock = threading.Lock()
        self._connection = _connect(group) if group is not None and self.size > 1 else None

    def close(self) -> None:
        """Close the connections, which ends any wait for this rank. Not collective."""
        self._connection = None

    @property
    def _group(self) -> Any:
        if self._connection is None:
            raise HaltError("this rank has left the run", where="process_group", code="rank-lost")
        return self._connection

    @property
    def is_first(self) -> bool:
        """Whether this is rank 0, which talks to the node and keeps the member's files."""
        return self.rank == 0

    def reduce_(self, values: Tensor, operation: Literal["MAX", "SUM"]) -> None:
        """Combine a CPU tensor of integers across the ranks, in place."""
        if self.size > 1 and values.numel():
            with _detecting_loss():
                self._group.allreduce([values], getattr(dist.ReduceOp, operation)).wait()

    def any(self, flags: Sequence[bool]) -> list[bool]:
        """Return whether each flag is set on some rank."""
        if self.size == 1:
            return list(flags)
        values = torch.tensor(flags, dtype=torch.uint8, device="cpu")
        self.reduce_(values, "MAX")
        return [*map(bool, values.tolist())]

    def broadcast_bytes(self, data: bytes | memoryview) -> memoryview:
        """Return rank 0's bytes on every rank."""
        if self.size == 1:
            return memoryview(data)
        length = torch.tensor([len(data)], device="cpu")
        with _detecting_loss():
            self._group.broadcast(length, 0).wait()
            if not length:
                return memoryview(b"")
            buffer = bytearray(data) if self.is_first else bytearray(int(length))
            self._group.broadcast(torch.frombuffer(buffer, dtype=torch.uint8), 0).wait()
        return memoryview(buffer)

    def broadcast[T](self, value: T) -> T:
        """Return rank 0's value on every rank. It must survive MessagePack, which makes lists."""
        if self.size == 1:
            return value
        data = self.broadcast_bytes(msgspec.msgpack.encode(value) if self.is_first else b"")
        received: T = msgspec.msgpack.decode(data)
        return received

    def broadcast_result[T](self, action: Callable[[], T]) -> T:
        """Run a brief ``action`` on rank 0, and return or raise its outcome on every rank."""
        try:
            result = action() if self.is_first else None
        except Exception as error:
            self.broadcast((None, _describe(error, 0)))
            raise
        result, described = self.broadcast((result, None))
        if described:
            raise _rebuild(described)
        return cast(T, result)

    def gather(self, value: Any) -> list[Any]:
        """Return every rank's value on every rank, as ``broadcast`` does."""
        if self.size == 1:
            return [value]
        data = bytearray(msgspec.msgpack.encode(value))
        lengths = torch.zeros(self.size, dtype=torch.int64, device="cpu")
        lengths[self.rank] = len(data)
        self.reduce_(lengths, "SUM")
        pieces = torch.zeros(int(lengths.sum()), dtype=torch.uint8, device="cpu")
        views = pieces.split(lengths.tolist())  # type: ignore[no-untyped-call]
        views[self.rank].copy_(torch.frombuffer(data, dtype=torch.uint8))
        self.reduce_(pieces, "SUM")
        return [msgspec.msgpack.decode(tensor_view(view)) for view in views]

    def splits(self, tensors: Sequence[Tensor]) -> list[Split]:
        """Return how each tensor is split. Collective only for a sharding not seen before."""
        keys = [*map(_sharding, tensors)]
        new = {key: x for key, x in zip(keys, tensors, strict=True) if key not in self._splits}
        sharded = {key: Box.of(x) for key, x in new.items() if is_dtensor(x)}
        found = self.gather([(b.offset, b.shape) for b in sharded.values()]) if sharded else []
        for index, (key, own) in enumerate(sharded.items()):
            boxes = (Box(own.whole, *map(tuple, of_rank[index])) for of_rank in found)
            self._splits[key] = Split(tuple(boxes), self.rank)
        for key in new.keys() - sharded.keys():
            self._splits[key] = Split((Box.of(new[key]),) * self.size, self.rank)
        return [self._splits[key] for key in keys]

    @contextmanager
    def together(self) -> Iterator[None]:
        """Raise on every rank if the body, which must not be collective, raises on any."""
        try:
            yield
        except Exception as error:
            self.gather(_describe(error, self.rank))
            raise
        for described in filter(None, self.gather(None)):
            raise _rebuild(described)

    def lead[T](
        self,
        action: Callable[[], T],
        serve: Callable[[Request], None] = lambda request: None,
        on_loss: Callable[[], None] = lambda: None,
    ) -> T | None:
        """Run ``action`` on rank 0 for as long as it takes, while the others serve its requests.

        Args:
            action: May call ``ask``. What it raises is raised on every rank.
            serve: Handles a request on another rank, with ``send`` or ``receive``.
            on_loss: Makes ``action`` return. It is called on a thread if another rank has exited.

        Returns:
            The result of ``action`` on rank 0, and None on the others.
        """
        if self.size == 1:
            return action()
        self.any([True])  # from here on, silence means that rank 0 is lost
        if not self.is_first:
            self._follow(serve)
            return None
        try:
            with self._beating(on_loss):
                result = action()
        except Exception as error:
            self._release(_describe(error, 0))
            raise
        self._release(None)
        return result

    @contextmanager
    def ask(self, rank: int, request: Request) -> Iterator[None]:
        """On rank 0 within ``lead``: send a request, and exchange its values in the body."""
        with self._lock:
            self.send(torch.tensor(request, device="cpu"), rank)
            yield

    def send(self, values: Tensor, rank: int) -> None:
        """Send a flat CPU tensor to one rank, which calls ``receive``."""
        with _detecting_loss():
            self._group.send([values.contiguous().view(torch.uint8)], rank, 0).wait()

    def receive(self, count: int, dtype: torch.dtype, rank: int) -> Tensor:
        """Return the flat CPU tensor that one rank sends."""
        values = torch.empty(count, dtype=dtype, device="cpu")
        with _detecting_loss():
            work = self._group.recv([values.view(torch.uint8)], rank, 0)
            work.wait(timedelta(seconds=SILENCE_SECONDS))
        return values

    def _follow(self, serve: Callable[[Request], None]) -> None:
        while (request := (*self.receive(4, torch.int64, 0).tolist(),)) != _DONE:
            if request != _HEARTBEAT:
                serve(request)
        if described := self.broadcast(None):
            raise _rebuild(described)

    def _notify(self, request: Request) -> None:
        for rank in range(1, self.size):
            with self.ask(rank, request):
                pass

    def _release(self, described: list[str] | None) -> None:
        self._notify(_DONE)
        self.broadcast(described)

    @contextmanager
    def _beating(self, on_loss: Callable[[], None]) -> Iterator[None]:
        is_over = threading.Event()

        def beat() -> None:
            try:
                while not is_over.wait(HEARTBEAT_SECONDS):
                    self._notify(_HEARTBEAT)
            except HaltError:
                on_loss()

        thread = threading.Thread(target=beat, name="rank-heartbeat", daemon=True)
        thread.start()
        try:
            yield
        finally:
            is_over.set()
            thread.join()


def _connect(group: dist.ProcessGroup) -> Any:
    """``new_group`` would have to be called by the ranks outside ``group`` too."""
    store: Any = _get_process_group_store(group)
    rank, size = group.rank(), group.size()
    attempt, place = divmod(store.add("torchbft/arrivals", 1) - 1, size)
    own = dist.PrefixStore(f"torchbft/{attempt}", store)  # type: ignore[attr-defined]
    if place == size - 1:
        own.set("complete", "")
    hint = "call join or save_weights on every rank of the process group"
    notice = f"rank {rank} is waiting for the others; {hint}"
    try:
        with warn_if_slow(NOTICE_SECONDS, lambda: _log.warning("%s", notice)):
            own.wait(["complete"], store.timeout)
    except RuntimeError as error:
        with suppress(RuntimeError):  # so that the ranks can try again
            store.add("torchbft/arrivals", -1)
        what = "some rank did not arrive within the process group's timeout"
        raise HaltError(what, where="process_group", hint=hint, code="rank-lost") from error
    with _detecting_loss():
        connection: Any = dist.ProcessGroupGloo(own, rank, size, store.timeout)
    connection._set_default_timeout(timedelta(seconds=SKEW_SECONDS))
    return connection


def _sharding(tensor: Any) -> object:
    if is_dtensor(tensor):
        return tuple(tensor.shape), tensor.device_mesh, tuple(tensor.placements)
    return tuple(tensor.shape)


@contextmanager
def _detecting_loss() -> Iterator[None]:
    try:
        yield
    except RuntimeError as error:
        raise HaltError(
            "another rank of this member has exited or cannot be reached",
            where="process_group",
            hint="see that rank's output, then start all ranks again to resume",
            code="rank-lost",
        ) from error


def _describe(error: Exception, rank: int) -> list[str]:
    if isinstance(error, TorchbftError):
        return [type(error).__name__, error.what, error.where, error.hint, error.code]
    what = f"rank {rank} failed with {type(error).__name__}: {error}"
    return ["HaltError", what, "process_group", "see that rank's output", "rank-failed"]


def _rebuild(described: Sequence[str]) -> TorchbftError:
    name, what, where, hint, code = described
    kind = getattr(errors, name, HaltError)
    is_plain = kind.__init__ is TorchbftError.__init__
    error: TorchbftError = (kind if is_plain else HaltError)(
        what, where=where, hint=hint, code=code
    )
    return error

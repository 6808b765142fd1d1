"""The operations whose tensors go from one rank to exactly one other, without consensus."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Mapping
from concurrent.futures import Future as ThreadFuture
from datetime import timedelta
from typing import Any, NamedTuple

import torch
from msgspec.structs import replace
from torch import Tensor

from torchbft.distributed.allreduce import arithmetic
from torchbft.distributed.allreduce.machine import transfer_seconds
from torchbft.distributed.allreduce.messages import BARRIER
from torchbft.distributed.collective_calls import CollectiveCalls
from torchbft.distributed.host import CallResult
from torchbft.distributed.mailbox import Mailbox
from torchbft.distributed.work import Step, Work, never_compiled, write_tensor
from torchbft.primitives.digests import Buffer
from torchbft.primitives.errors import HaltError, PreconditionError

_TOO_SLOW = "make the matching call on the other rank, or increase init_process_group's timeout"


class _Exchange(NamedTuple):
    """The name of an exchange, the tag of its messages, and their timeout."""

    what: str
    tag: int
    seconds: float


@never_compiled
class _TransferWork(Work):
    """A send or receive. Its timeout starts with ``wait``, so it can be posted long before."""

    def __init__(self, step: Step, tensor: Tensor, what: str, seconds: float) -> None:
        super().__init__([step], [tensor])
        self._what, self._seconds = what, seconds

    def wait(self, timeout: timedelta | None = timedelta(0)) -> bool:
        try:
            return super().wait(timeout or timedelta(seconds=self._seconds))
        except TimeoutError:
            if timeout:
                raise
        if not self._pending[0].cancel():
            return super().wait()
        what = f"{self._what} did not finish within {self._seconds:g} s"
        raise HaltError(what, where="torchbft", hint=_TOO_SLOW, code="transfer-timeout")

    def _source_rank(self) -> int:
        return int(self._pending[0].result()[0])

    source_rank = _source_rank


class Transfers:
    """Starts the direct transfers of one rank.

    Args:
        group: The rank's group.
        mailbox: Its mailbox.
        loop: The event loop on which the mailbox runs.
    """

    def __init__(
        self,
        group: CollectiveCalls,
        mailbox: Mailbox,
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        self._group, self._mailbox, self._loop = group, mailbox, loop
        self._names, self._exchanges = group.members.names, 0

    def send(self, tensor: Tensor, rank: int, tag: int) -> Work:
        """Send a tensor. The work completes once ``rank`` has received it."""
        self._check("send", rank, tag)
        sending = self._mailbox.send(self._names[rank], tag, _as_bytes(tensor))
        step = Step(self._start(sending))
        return _TransferWork(step, tensor, f"send to rank {rank}", self._seconds(tensor))

    def receive(self, tensor: Tensor, rank: int | None, tag: int) -> Work:
        """Receive into a tensor from ``rank``, or from any rank."""
        self._check("recv", rank, tag)
        receiving = self._receive(rank, tag, tensor.nbytes)
        pending = self._start(receiving)
        step = Step(pending, lambda found: write_tensor(tensor, found[1]))
        what = "recv from any rank" if rank is None else f"recv from rank {rank}"
        return _TransferWork(step, tensor, what, self._seconds(tensor))

    def exchange(
        self,
        what: str,
        outputs: Mapping[int, Tensor],
        inputs: Mapping[int, Tensor],
        *,
        needs_all: bool = False,
    ) -> Step:
        """Send ``inputs[r]`` to rank r, and receive ``outputs[r]`` from it.

        A barrier first settles which ranks take part, so a crashed rank costs only one timeout.

        Args:
            what: The operation. A rank that names another is excluded.
            outputs: Each is filled with zeros if its part does not arrive.
            inputs: They must not change until the step is done.
            needs_all: Raise HaltError instead of filling an output with zeros.
        """
        self._exchanges += 1
        me, size = self._group.rank(), sum(x.nbytes for x in (*inputs.values(), *outputs.values()))
        own = arithmetic.flatten_to_cpu(inputs[me]).clone() if me in inputs else None
        pending = self._exchange(
            _Exchange(what, -self._exchanges, self._group.pace.timeout + transfer_seconds(size)),
            self._group.call(replace(BARRIER, rule=what), None),
            {rank: _as_bytes(tensor) for rank, tensor in inputs.items() if rank != me},
            {rank: output.nbytes for rank, output in outputs.items() if rank != me},
        )

        def write(received: dict[int, Tensor]) -> None:
            for rank, output in outputs.items():
                part = own if rank == me else received.get(rank)
                if part is None and needs_all:
                    problem = f"rank {rank}'s part did not arrive"
                    raise HaltError(problem, where=f"torchbft {what}", code="collective-failed")
                write_tensor(output, part)

        return Step(self._start(pending), write)

    def _start[T](self, transfer: Coroutine[Any, Any, T]) -> ThreadFuture[T]:
        async def run() -> T:
            try:
                return await transfer
            except asyncio.CancelledError:
                self._group.check_open()  # tell the caller if that is why
                raise

        return asyncio.run_coroutine_threadsafe(run(), self._loop)

    async def _exchange(
        self,
        exchange: _Exchange,
        barrier: ThreadFuture[CallResult],
        messages: Mapping[int, memoryview],
        lengths: Mapping[int, int],
    ) -> dict[int, Tensor]:
        (what, tag, seconds), me = exchange, self._group.rank()
        present = self._group.result(await asyncio.wrap_future(barrier))
        if me in present.excluded and lengths:
            reason = f"this rank was excluded ({present.excluded[me]})"
            raise HaltError(reason, where=f"torchbft {what}", code="collective-failed")
        others = present.ranks if me in present.ranks else ()
        receives = {
            rank: asyncio.create_task(self._receive(rank, tag, lengths[rank]))
            for rank in others
            if rank in lengths
        }
        sends = [
            self._mailbox.send(self._names[r], tag, messages[r]) for r in others if r in messages
        ]
        tasks: list[asyncio.Task[Any]] = [*receives.values(), *map(asyncio.create_task, sends)]
        done, late = await asyncio.wait(tasks, timeout=seconds) if tasks else ((), ())
        for task in late:
            task.cancel()
        for task in done:
            task.exception()  # a receiver that is away is no error here, nor one to log
        received = {}
        for rank, task in receives.items():
            if problem := task.exception() if task.done() else "it did not arrive in time":
                note = f"rank {rank}'s part of {what} is missing: {problem}"
                self._group.warn_once(UserWarning(note))
            else:
                received[rank] = task.result()[1]
        return received

    async def _receive(self, rank: int | None, tag: int, length: int) -> tuple[int, Tensor]:
        peer = None if rank is None else self._names[rank]
        sender, data = await self._mailbox.receive(peer, tag, length)
        return self._names.index(sender), _as_tensor(data)

    def _seconds(self, tensor: Tensor) -> float:
        pace = self._group.pace
        return (pace.arrival or pace.timeout) + transfer_seconds(tensor.nbytes)

    def _check(self, operation: str, rank: int | None, tag: int) -> None:
        self._group.check_open()
        if tag < 0 or rank not in {None, *range(len(self._names))} - {self._group.rank()}:
            what = f"expected another rank and a tag of at least 0, got rank {rank} and tag {tag}"
            raise PreconditionError(what, where=f"torchbft {operation}", code="invalid-argument")


def _as_bytes(tensor: Tensor) -> memoryview:
    return arithmetic.as_bytes(arithmetic.flatten_to_cpu(tensor))


def _as_tensor(data: Buffer) -> Tensor:
    return torch.frombuffer(data, dtype=torch.uint8) if len(data) else torch.empty(0)

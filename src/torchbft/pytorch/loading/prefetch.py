"""Detect wrappers that read ``Swarm.batches`` ahead of training.

The iterator takes a request for the next batch as proof that the last one was trained, and
exchanges after a round's last batch. A wrapper that prefetches makes it exchange too early.

Both prefetching and ``continue`` request a batch before the previous one was trained. They differ
in what happens next: a prefetched batch is still trained. So an error needs all of these:

1. the loop starts with more untrained requests in a row than ever follow;
2. the first forward pass reads such an earlier batch, or a wrapper kept one;
3. optimizer steps are missing when the round ends.
"""

from __future__ import annotations

import inspect
import threading
import weakref
from collections.abc import Callable, Generator, Iterator, Mapping
from dataclasses import dataclass
from types import CodeType, FrameType
from typing import NoReturn

import torch
from torch import Tensor
from torch.utils.data import get_worker_info

from torchbft.primitives.errors import MisuseError
from torchbft.pytorch.data import Batch
from torchbft.pytorch.round.activity import TrainingObserver

ALTERNATIVE = (
    "loop directly over swarm.batches(dataset, num_workers=...), or keep your DataLoader and call"
    " swarm.step() after each optimizer step (with swarm.batch_sampler for assigned data); for"
    " Lightning and the Hugging Face Trainer, use SwarmCallback from torchbft.integrations"
)

_Stack = tuple[tuple[CodeType, int], ...]


def prefetch_error(by: str) -> MisuseError:
    """Return the error for batches that are read ahead ``by`` something."""
    return MisuseError(
        f"batches are read ahead of training by {by}, so updates would be exchanged at the wrong"
        " step",
        where="swarm.batches",
        hint=ALTERNATIVE,
        code="prefetched-batches",
    )


def reject_worker_process() -> None:
    """Raise MisuseError inside a DataLoader worker, which holds only a copy of the model."""
    if get_worker_info() is not None:
        raise prefetch_error("a DataLoader worker process")


@dataclass(frozen=True)
class _Request:
    """The call stack that requested a batch, and weak references to the batch's tensors."""

    stack: _Stack
    tensors: tuple[weakref.ref[Tensor], ...]

    def addresses(self) -> set[int]:
        return _addresses([tensor() for tensor in self.tensors])


class PrefetchGuard(TrainingObserver):
    """Compares the requests for batches with the training that happens between them.

    Args:
        accumulate: Batches per optimizer step.
        home: The thread that joined the run.
        warn: Logs a message once.

    Attributes:
        stepped: Whether an optimizer has stepped since the latest batch was handed out.
        collecting: Whether the consumer asked for a length hint, as ``list`` does.
    """

    def __init__(self, accumulate: int, home: int, warn: Callable[[str], None]) -> None:
        self._accumulate, self._home, self._warn = accumulate, home, warn
        self.stepped = self.collecting = False
        self._thread, self._stack = home, _Stack()
        self._trainers: set[int] = set()
        self._first: _Request | None = None
        self._latest: _Request | None = None
        self._handed = self._steps = 0
        self._active = self._forward = self._ever_forward = self._trained = False
        self._leading_idle = self._idle = self._longest_idle = 0
        self._verdict = ""
        self._checked = self._closed = self._cleared = False

    @property
    def steps(self) -> int:
        """The number of batches so far after which an optimizer stepped."""
        return self._steps + self.stepped

    @property
    def needs_model_hooks(self) -> bool:
        """False once the start of the loop has been judged."""
        return not (self._cleared or (self._handed > 2 and not self._leading_idle))

    def requested(self, caller: FrameType | None) -> None:
        """Note that the consumer asks for the next batch."""
        self._thread = threading.get_ident()
        if not self._trained:
            self._stack = _stack(caller)
            self._leading_idle = self._handed
        elif self._active:
            self._longest_idle, self._idle = max(self._longest_idle, self._idle), 0
        else:
            self._idle += 1
        self._steps += self.stepped
        self._active = self._forward = self.stepped = False

    def handed(self, batch: Batch) -> None:
        """Note the batch that the consumer gets."""
        self._handed += 1
        if not self._trained:
            self._latest = _Request(self._stack, tuple(map(weakref.ref, tensors_in(batch))))
            self._first = self._first or self._latest

    def check_round(self) -> None:
        """Before an exchange: raise MisuseError if the round's batches are not all trained."""
        if self._cleared:
            return
        self._checked = True
        if self._thread != self._home and self._thread not in self._trainers:
            raise prefetch_error("another thread")
        if not self._trained:
            if self.collecting:
                raise prefetch_error("list() or a similar call")
            self._warn(f"a round's batches were read, but none was trained; {ALTERNATIVE}")
            return
        self._cleared = True
        missing = self._steps < self._handed // self._accumulate
        if missing and self._leading_idle > self._longest_idle:
            if self._verdict == "certain":
                raise prefetch_error("a wrapper that prefetches")
            if self._verdict == "possible":
                self._warn(
                    "the first batch was not trained before the next was read. If the loop"
                    f" prefetches, updates are exchanged too early; {ALTERNATIVE}"
                )

    def close(self) -> bool:
        """End of the loop. Returns whether a later optimizer step has yet to be checked."""
        self._closed = True
        return self._checked and not self._cleared

    def before_forward(self, inputs: object) -> None:
        """Record that the current batch is being trained, and by which thread."""
        self._trainers.add(threading.get_ident())
        self._judge(inputs)
        self._active = self._forward = self._ever_forward = self._trained = True

    def on_backward(self) -> None:
        """Record a backward pass, and warn if a batch was read since the forward pass."""
        self._check_order()
        self._active = self._trained = True

    def before_step(self, has_closure: bool) -> None:
        """Record an optimizer step. Raises MisuseError if its batches were read ahead."""
        if self._closed and not self._checked:
            return
        if threading.get_ident() != self._thread:
            self._closed, self._checked = True, False
            raise prefetch_error("another thread")
        if self._closed:
            self._checked = False
            if self._first is not None and self._first.addresses():
                raise prefetch_error("code that collects them all")
            return
        self._trainers.add(self._thread)
        self._judge(())
        if not has_closure:
            self._check_order()
        self._active = self._trained = self.stepped = True

    def _check_order(self) -> None:
        if self._handed == 2 and self._ever_forward and not (self._forward or self._cleared):
            self._warn(
                "the next batch was read between a forward pass and its optimizer step, so the"
                f" last step of each round comes after the exchange; {ALTERNATIVE}"
            )

    def _judge(self, inputs: object) -> None:
        """At the first training after untrained requests: is an earlier batch being trained?"""
        first, latest = self._first, self._latest
        if self._verdict or first is None or latest is None or first is latest:
            return
        used, kept, newest = _addresses(inputs), first.addresses(), latest.addresses()
        training = {code for code, _ in _stack(inspect.currentframe())}
        wrapped = bool(first.stack) and first.stack[0][0] not in training
        if used & newest or not (kept - newest or first.stack != latest.stack):
            self._verdict = "no"
        else:
            self._verdict = "certain" if used & kept or wrapped else "possible"


class GuardedBatches(Generator[Batch]):
    """The iterator that ``Swarm.batches`` returns. Dropping it closes ``batches``.

    A script that keeps it in a variable does not drop it at ``break``. So each ``for`` statement
    gets an iterator of its own, which calls ``suspend`` when a loop that has trained ends.
    """

    def __init__(
        self,
        batches: Generator[Batch],
        guard: PrefetchGuard,
        suspend: Callable[[], None],
    ) -> None:
        self._batches, self._guard, self._suspend = batches, guard, suspend

    def __iter__(self) -> GuardedBatches:
        guard, suspend, steps = self._guard, self._suspend, self._guard.steps
        loop = GuardedBatches(self._batches, guard, suspend)
        finalizer = weakref.finalize(loop, lambda: suspend() if guard.steps > steps else None)
        finalizer.atexit = False
        return loop

    def __next__(self) -> Batch:
        reject_worker_process()
        self._guard.requested(getattr(inspect.currentframe(), "f_back", None))
        batch = next(self._batches)
        self._guard.handed(batch)
        return batch

    def __reduce__(self) -> NoReturn:
        """A worker that is not forked gets its dataset by pickling."""
        raise prefetch_error("a DataLoader worker process")

    def __length_hint__(self) -> int:
        self._guard.collecting = True
        return NotImplemented  # type: ignore[no-any-return]

    def send(self, value: None) -> Batch:
        """Return the next batch."""
        return next(self)

    def throw(self, *error: object) -> Batch:
        """Raise an exception inside the loop over the rounds."""
        return self._batches.throw(*error)  # type: ignore[call-overload]

    def close(self) -> None:
        """End the loop, which leaves the run."""
        self._batches.close()


def _stack(frame: FrameType | None) -> _Stack:
    sites = []
    while frame is not None:
        sites.append((frame.f_code, frame.f_lineno))
        frame = frame.f_back
    return tuple(sites)


def tensors_in(value: object, depth: int = 4) -> Iterator[Tensor]:
    """Yield the tensors in nested mappings, tuples and lists."""
    if isinstance(value, Tensor):
        yield value
    elif depth and isinstance(value, Mapping | tuple | list):
        for part in value.values() if isinstance(value, Mapping) else value:
            yield from tensors_in(part, depth - 1)


def _addresses(value: object) -> set[int]:
    plain = (tensor for tensor in tensors_in(value) if type(tensor) is Tensor)
    dense = (tensor for tensor in plain if tensor.layout == torch.strided and not tensor.is_nested)
    return {tensor.data_ptr() for tensor in dense if not _is_functorch(tensor)} - {0}


def _is_functorch(tensor: Tensor) -> bool:
    """Inside ``vmap`` and ``grad``, tensors are wrappers without memory of their own."""
    return bool(torch._C._functorch.is_functorch_wrapped_tensor(tensor))

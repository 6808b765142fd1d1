"""The ``Work`` handle of an operation, and the copying of its results into the caller's tensors."""

from __future__ import annotations

import inspect
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future as ThreadFuture
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch._C._dynamo import eval_frame
from torch.futures import Future

_WRITERS = ThreadPoolExecutor(256, "torchbft-work")
"""Writes results and runs the futures' callbacks. A callback may wait for another collective, as
PowerSGD's do, so it must not occupy a group's event loop. Threads start only when needed."""


def never_compiled[T](cls: type[T]) -> type[T]:
    """Keep ``torch.compile`` out of a class's methods, which C++ calls from within compiled code.

    ``torch.compiler.disable`` would import the compiler, which takes seconds.
    """
    skip = eval_frame._FrameAction.SKIP
    for method in filter(inspect.isfunction, vars(cls).values()):
        eval_frame.set_code_exec_strategy(
            method.__code__, eval_frame._FrameExecStrategy(skip, skip)
        )
    return cls


@dataclass(frozen=True, slots=True)
class Step:
    """A call in flight, and the function that stores its outcome in the caller's tensors."""

    pending: ThreadFuture[Any]
    write: Callable[[Any], None] = lambda outcome: None


@never_compiled
class Work(dist.Work):
    """An operation in flight. torch's own future-backed ``Work`` reports a failure as a success.

    Args:
        steps: The calls that the operation consists of.
        outputs: The operation's result, once all steps are written.
        opts: torch's options. If they say that the caller waits at once, its thread writes.
    """

    def __init__(
        self, steps: Sequence[Step], outputs: Sequence[Tensor] = (), opts: object = None
    ) -> None:
        super().__init__()
        self._steps, self._outputs = steps, list(outputs)
        self._pending = [step.pending for step in steps]
        devices = {output.device for output in outputs if not output.is_cpu}
        self._streams = [*filter(None, map(_current_stream, devices))]
        self._lock, self._is_written = threading.Lock(), False
        self._future: Future[Any] | None = None
        if getattr(opts, "asyncOp", True):
            self._when_done(self._write_quietly)

    def _when_done(self, action: Callable[[], object]) -> None:
        """Run ``action`` on a writer thread once no step is pending."""
        remaining, lock = [len(self._pending) + 1], threading.Lock()

        def count_down(_: object) -> None:
            with lock:
                remaining[0] -= 1
                if remaining[0]:
                    return
            # A future keeps its callbacks, and the action refers to this work and so to the future.
            try:
                _WRITERS.submit(actions[0])
            except RuntimeError:  # Python is exiting
                actions[0]()
            actions.clear()

        actions = [action]
        for pending in self._pending:
            pending.add_done_callback(count_down)
        count_down(None)

    def _write(self) -> list[Tensor]:
        """Write the results once, behind the kernels that the caller had queued."""
        with self._lock, ExitStack() as streams:
            if not self._is_written:
                for stream in self._streams:
                    streams.enter_context(stream)
                for step in self._steps:
                    step.write(step.pending.result())
                for stream in self._streams:
                    stream.synchronize()
                self._is_written = True
        return self._outputs

    def _write_quietly(self) -> None:
        with suppress(Exception):  # whoever waits gets the error
            self._write()

    def wait(self, timeout: timedelta | None = timedelta(0)) -> bool:
        """Wait for the operation. Raises its error, or TimeoutError."""
        deadline = time.monotonic() + timeout.total_seconds() if timeout else None
        for pending in self._pending:
            pending.result(deadline and max(0.0, deadline - time.monotonic()))
        self._write()
        return True

    def is_completed(self) -> bool:
        """Return whether ``wait`` would return immediately."""
        if is_done := all(pending.done() for pending in self._pending):
            self._write_quietly()
        return is_done

    def is_success(self) -> bool:
        """Return whether the operation has not failed."""
        return self.exception() is None

    def exception(self) -> BaseException | None:
        """Return the operation's error, or None if it has none so far."""
        done = [pending for pending in self._pending if pending.done()]
        errors = (TimeoutError() if future.cancelled() else future.exception() for future in done)
        return next(filter(None, errors), None)

    def result(self) -> list[Tensor]:
        """Wait for the operation, and return its output tensors."""
        self.wait()
        return self._outputs

    def get_future(self) -> Future[Any]:
        """Return a future of the output tensors."""
        if self._future is None:
            ready: Future[None] = Future()
            # A failure is raised in the callback, because C++ does not see one set from Python.
            self._future = ready.then(lambda _: self._write())
            self._when_done(lambda: ready.set_result(None))
        return self._future


def _current_stream(device: torch.device) -> torch.Stream | None:
    accelerator = torch.accelerator.current_accelerator(check_available=True)
    has_streams = accelerator is not None and accelerator.type == device.type
    return torch.accelerator.current_stream(device) if has_streams else None


def as_output(tensor: Tensor) -> Tensor | None:
    """Return the tensor if a result can be written directly into its memory."""
    plain = tensor.is_cpu and not tensor.is_inference() and not tensor.is_sparse
    lazy = tensor.is_conj() or tensor.is_neg()
    return tensor if plain and not lazy and tensor.is_contiguous() else None


def write_tensor(output: Tensor, value_D: Tensor | None) -> None:
    """Copy flat CPU values, or their bytes, into ``output`` on any device. None writes zeros."""
    if value_D is not None and not output.is_sparse and value_D.data_ptr() == output.data_ptr():
        return
    with torch.inference_mode(output.is_inference()), torch.no_grad():
        if value_D is None or not output.numel():
            output.zero_()
        elif output.is_sparse:
            output.copy_(value_D.view(output.shape).to_sparse(output.sparse_dim()))
        else:
            output.copy_(value_D.view(output.dtype).view(output.shape))

"""The ``Work`` handle of an operation, and the copying of its results into the caller's tensors."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future as ThreadFuture
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.futures import Future

_WRITERS = ThreadPoolExecutor(256, "torchbft-work")
"""Writes results and runs the futures' callbacks. A callback may wait for another collective, as
PowerSGD's do, so it must not occupy a group's event loop. Threads start only when needed."""


@dataclass(frozen=True)
class Step:
    """A call in flight, and the function that stores its outcome in the caller's tensors."""

    pending: ThreadFuture[Any]
    write: Callable[[Any], None] = lambda outcome: None


class Work(dist.Work):
    """An operation in flight. torch's own future-backed ``Work`` reports a failure as a success.

    Args:
        steps: The calls that the operation consists of.
        outputs: The operation's result, once all steps are written.
    """

    def __init__(self, steps: Sequence[Step], outputs: Sequence[Tensor] = ()) -> None:
        super().__init__()
        self._pending, self._outputs = [step.pending for step in steps], list(outputs)
        ready: Future[None] = Future()
        remaining, lock = [len(steps) + 1], threading.Lock()

        def write(_: Future[None]) -> list[Tensor]:
            # A failure is raised here, because C++ does not see an exception set from Python.
            for step in steps:
                step.write(step.pending.result())
            return list(outputs)

        def count_down(_: object) -> None:
            with lock:
                remaining[0] -= 1
                if remaining[0]:
                    return
            try:
                _WRITERS.submit(ready.set_result, None)
            except RuntimeError:  # Python is exiting
                ready.set_result(None)

        self._future = ready.then(write)
        # Attached to the Python futures, since cycles through a torch future are never collected.
        for pending in self._pending:
            pending.add_done_callback(count_down)
        count_down(None)

    def wait(self, timeout: timedelta | None = timedelta(0)) -> bool:
        """Wait for the operation. Raises its error, or TimeoutError."""
        deadline = time.monotonic() + timeout.total_seconds() if timeout else None
        for pending in self._pending:
            pending.result(deadline and max(0.0, deadline - time.monotonic()))
        self._future.wait()
        return True

    def is_completed(self) -> bool:
        """Return whether ``wait`` would return immediately."""
        return self._future.done()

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
        return self._future


def as_output(tensor: Tensor) -> Tensor | None:
    """Return the tensor if a result can be written directly into its memory."""
    plain = tensor.device.type == "cpu" and not tensor.is_inference() and not tensor.is_sparse
    lazy = tensor.is_conj() or tensor.is_neg()
    return tensor if plain and not lazy and tensor.is_contiguous() else None


def write_tensor(output: Tensor, value_D: Tensor | None) -> None:
    """Copy flat CPU values, or their bytes, into ``output`` on any device. None writes zeros."""
    with torch.inference_mode(output.is_inference()), torch.no_grad():
        if value_D is None or not output.numel():
            output.zero_()
        elif output.is_sparse:
            output.copy_(value_D.view(output.shape).to_sparse(output.sparse_dim()))
        elif value_D.data_ptr() != output.data_ptr():
            output.copy_(value_D.view(output.dtype).view(output.shape))

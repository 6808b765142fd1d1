"""Decide whose fault it is when another member's data makes a computation raise.

If a judge gave up whenever that happens, a member could escape every verdict by sending data that
cannot be evaluated. So the sender is at fault, unless the cause is clearly on this machine.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Iterator
from contextlib import contextmanager

import torch

from torchbft.primitives.errors import DecodeError, StorageError
from torchbft.pytorch.devices import raise_device_errors

_LOCAL_TYPES = (MemoryError, OSError, StorageError, torch.cuda.OutOfMemoryError)
_LOCAL_MESSAGE = re.compile(
    r"\[enforce fail at alloc|DefaultCPUAllocator|std::bad_alloc|\w+ (backend )?out of memory"
    r"|(CUDA|HIP|cuDNN|cuFFT|XPU|NCCL) (driver |Frontend )?error|Triton Error \[\w+\]"
    r"|cusolver error: \w+(ALLOC_FAILED|, when calling `cusolverDnCreate)"
    r"|(GET|FIND) was unable to find an engine|Unable to find a valid cuDNN algorithm"
)
"""It must match at the start, where a sender cannot put text, such as a tensor's name."""
_DEVICE_ASSERTION = re.compile(r"(CUDA|HIP) error: device-side assert")

_log = logging.getLogger(__name__)


def is_local(error: BaseException | None) -> bool:
    """Return whether an exception, or its cause, is about this machine's memory, disk or device.

    Example:
        >>> is_local(RuntimeError("CUDA out of memory.")), is_local(KeyError("out of memory"))
        (True, False)
    """
    if error is None:
        return False
    is_reported = isinstance(error, RuntimeError) and _LOCAL_MESSAGE.match(str(error))
    return isinstance(error, _LOCAL_TYPES) or bool(is_reported) or is_local(error.__cause__)


@contextmanager
def blaming_sender(what: str, *, code: str, is_foreign: bool = True) -> Iterator[None]:
    """Turn an exception that is not local into a ``DecodeError``, if the data ``is_foreign``.

    Where the CPU raises ``IndexError``, CUDA trips an assertion, after which every call fails. The
    sender is blamed only if the device still worked when the block began.
    """
    if not is_foreign:
        yield
        return
    raise_device_errors()
    try:
        yield
        raise_device_errors()
    except DecodeError:
        raise
    except Exception as error:
        if has_tripped_assertion():
            _log.error("another member's data has disabled the GPU; start this process again")
        elif is_local(error):
            raise
        raise DecodeError(f"{what}: {error!r:.200}", code=code) from None


def has_tripped_assertion() -> bool:
    """Ask the device, since the first call to fail may be cuBLAS's or cuDNN's, with their codes."""
    try:
        raise_device_errors()
    except RuntimeError as error:
        return bool(_DEVICE_ASSERTION.match(str(error)))
    return False

"""Shield torchbft's own tensors from a script's default dtype and device."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext

import torch


@contextmanager
def standard_tensor_defaults() -> Iterator[None]:
    """Create tensors as float32 on the CPU, whatever defaults the training script has set.

    Usable as a context manager or as a decorator.
    """
    before = torch.get_default_dtype()
    torch.set_default_dtype(torch.float32)
    try:
        # A device context intercepts every call to torch, which slows small operations down.
        with nullcontext() if torch.empty(0).is_cpu else torch.device("cpu"):
            yield
    finally:
        torch.set_default_dtype(before)

"""Let a script ask whether its code runs to judge other weights, and not to train."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

# Not local to a thread, because an accelerator's backward pass runs on one of its own.
_entries: list[None] = []


def is_judging() -> bool:
    """Return whether torchbft is calling the loss or reading data for screening or credit.

    Use it to skip effects that torchbft cannot undo, such as writing a file, calling a service or
    changing a global variable.

    Example:
        >>> import torchbft
        >>> history = []
        >>> def loss_fn(model, batch):
        ...     loss = model(batch).square().mean()
        ...     if not torchbft.is_judging():
        ...         history.append(loss.item())
        ...     return loss
        >>> torchbft.is_judging()
        False
    """
    return bool(_entries)


@contextmanager
def judging() -> Iterator[None]:
    """Make ``is_judging`` true."""
    _entries.append(None)
    try:
        yield
    finally:
        _entries.pop()

"""Choose which aggregation kernels run during a test."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from torchbft.tensors import kernels


@contextmanager
def use_kernels(chosen: kernels.Kernels | None) -> Iterator[None]:
    """Make ``chosen`` the active kernels in all threads. None selects the reference code."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(kernels, "built", lambda: (chosen,) if chosen else ())
        patch.delenv(kernels.SWITCH, raising=False)
        kernels.active.cache_clear()
        try:
            yield
        finally:
            kernels.active.cache_clear()

"""What ``simulated_device`` offers, for this machine's own accelerator.

The dispatch modes see only the calling thread and its backward passes. They miss the copies that
torch makes inside an operator, such as those of host indices.
"""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest
import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from simulated_device import Traffic

aten = torch.ops.aten


def find() -> torch.device:
    """Return the first accelerator, or end the test session with an error."""
    if not torch.accelerator.is_available():
        reason = (
            f"torch {torch.__version__} finds no accelerator (CUDA, MPS or XPU). Check the driver"
            " and that this build of torch supports it. Without an accelerator, `pytest"
            " tests/devices` runs the same tests on a simulated one"
        )
        pytest.exit(reason, returncode=1)
    return torch.device(torch.accelerator.current_accelerator().type, 0)


class _Counting(TorchDispatchMode):
    def __init__(self) -> None:
        super().__init__()
        self.traffic = Traffic()

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        result = operator(*args, **(kwargs or {}))
        if operator.overloadpacket in (aten._to_copy, aten.copy_):
            source = args[operator.overloadpacket is aten.copy_]
            if isinstance(source, Tensor) and source.is_cpu and not result.is_cpu:
                self.traffic.to_device += result.nbytes
            elif isinstance(source, Tensor) and result.is_cpu and not source.is_cpu:
                self.traffic.to_host += source.nbytes
        elif operator.overloadpacket is aten._local_scalar_dense and not args[0].is_cpu:
            self.traffic.to_host += args[0].nbytes
        return result


@contextmanager
def counting() -> Iterator[Traffic]:
    """Count the transfers while the block runs."""
    with _Counting() as mode:
        yield mode.traffic


class _WithoutFloat64(TorchDispatchMode):
    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        result = operator(*args, **(kwargs or {}))
        for x in tree_leaves(result):
            if isinstance(x, Tensor) and x.dtype == torch.float64 and not x.is_cpu:
                raise TypeError(f"{operator} made a float64 tensor on {x.device}")
        return result


def without_float64() -> TorchDispatchMode:
    """Raise TypeError for float64 tensors on the device while the block runs."""
    return _WithoutFloat64()

"""The ``device`` fixture: CUDA if available, or else an equally strict simulated accelerator.

The simulated device computes on the CPU. It rejects NumPy conversion, operands on mixed devices and
CPU generators, and its data pointers are invalid. It does not model a GPU's rounding, streams,
speed or missing operators, and has no sparse tensors.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves, tree_map_only
from torch.utils.backend_registration import _setup_privateuseone_for_python_backend

NAME = "simulated"
UNMAPPED = 1 << 60
aten = torch.ops.aten
COPIES = (aten.copy_, aten._to_copy)
INDEXING = (aten.index, aten.index_put, aten.index_put_, aten._index_put_impl_)
"""Operators whose second argument may be on the CPU."""


class Simulated(Tensor):
    """A tensor on the device; ``held`` has its values."""

    held: Tensor
    __torch_function__ = torch._C._disabled_torch_function_impl

    def __new__(cls, held: Tensor) -> Simulated:
        geometry = (held.shape, held.stride(), held.storage_offset())
        made = Tensor._make_wrapper_subclass(cls, *geometry, dtype=held.dtype, device=f"{NAME}:0")
        made.held = held
        return made

    @classmethod
    def __torch_dispatch__(cls, operation: Any, _: Any, given: Any = (), named: Any = None) -> Any:
        return run(operation, *given, **(named or {}))

    def __repr__(self) -> str:
        return f"{NAME} {self.held}"

    def data_ptr(self) -> int:
        return self.held.data_ptr() + UNMAPPED

    def untyped_storage(self) -> torch.UntypedStorage:
        return self.held.untyped_storage()

    def tolist(self) -> Any:
        return self.held.tolist()


def run(operation: Any, *given: Any, **named: Any) -> Any:
    """Execute an operator that involves the simulated device."""
    kind = operation.overloadpacket
    if kind is aten._copy_from:
        return run(aten.copy_.default, given[1], given[0])
    operands = tree_leaves((given[:1] + given[2:] if kind in INDEXING else given, named))
    tensors = [each for each in operands if isinstance(each, Tensor)]
    written = named.get("out", given[0]) if operation._schema.is_mutable else None
    if kind not in COPIES and any(x.is_cpu and (x.ndim or x is written) for x in tensors):
        raise RuntimeError(f"{operation}: expected all tensors to be on the same device")
    if named.get("generator") is not None:
        raise RuntimeError(f"{operation}: a generator of another device")
    leaves = str(named.get("device")).startswith("cpu")
    named |= {"device": "cpu"} if "device" in named else {}
    owners = {id(getattr(each, "held", each)): each for each in tensors}
    given, named = tree_map_only(Simulated, lambda each: each.held, (given, named))
    found = operation(*given, **named)
    if operation._schema.is_mutable:
        return tree_map_only(Tensor, lambda each: owners[id(each)], found)
    return found if leaves else tree_map_only(Tensor, Simulated, found)


@pytest.fixture(scope="session")
def device() -> Iterator[torch.device]:
    if torch.cuda.is_available():
        yield torch.device("cuda:0")
        return
    _setup_privateuseone_for_python_backend(NAME)
    torch.__future__.set_overwrite_module_params_on_conversion(True)
    with torch.library._scoped_library("aten", "IMPL") as library:
        for operation in (
            aten.empty.memory_format,
            aten.empty_strided.default,
            aten._copy_from.default,
        ):
            library.impl(operation, partial(run, operation), "PrivateUse1")
        yield torch.device(NAME, 0)

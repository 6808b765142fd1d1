"""The types, beyond Python's literals, that ``object_decoder`` builds from untrusted arguments.

Every constructor here checks the types of its arguments, and allocates no more than their size.
"""

from __future__ import annotations

import builtins
import dataclasses
import datetime
import re
import sys
from argparse import Namespace
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable
from enum import Enum
from pathlib import Path
from traceback import FrameSummary, StackSummary
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import Tensor

from torchbft.primitives.errors import DecodeError

_CHECKPOINT = ("api", "filesystem", "metadata", "planner", "storage")
_RECORD_MODULES = {
    *(f"torch.distributed.checkpoint.{name}" for name in _CHECKPOINT),
    "torch.distributed.pipelining._utils",
}
"""Their dataclasses, enums and exceptions make up the plans and results of a distributed
checkpoint, and the shapes that the stages of a pipeline exchange."""

_BATCH_SHAPE = "accelerate.utils.dataclasses.TensorInformation"

_RECORDS = {
    "argparse.Namespace": Namespace,
    "traceback.FrameSummary": FrameSummary,
    "traceback.StackSummary": StackSummary,
}
_DTYPES = {
    str(attribute): attribute
    for attribute in vars(torch).values()
    if isinstance(attribute, torch.dtype)
}
_STORAGE_DTYPES = {
    **{
        f"torch.{name}": dtype for dtype, name in torch.storage._dtype_to_storage_type_map().items()
    },
    "torch.storage.UntypedStorage": torch.uint8,
}
_LAYOUTS = {
    str(attribute): attribute
    for attribute in vars(torch).values()
    if isinstance(attribute, torch.layout)
}
_FACTORIES: dict[str, Any] = {
    f"builtins.{cls.__name__}": cls for cls in (dict, float, int, list, set)
}


@dataclasses.dataclass(frozen=True)
class Global:
    """A dotted name in a pickle stream. It is never imported."""

    name: str


def untrusted_error(target: Global) -> DecodeError:
    """Return the error for a name that the decoder does not build."""
    return DecodeError(
        f"received an object that needs {target.name[:200]!r}, which could run the sender's code",
        where="torchbft",
        hint="send plain data and tensors, or list the class in GroupOptions(trusted_globals=...)",
        code="untrusted-object",
    )


def look_up(name: str) -> torch.dtype | Global:
    """Return what a name in the stream stands for. Only dtypes are values."""
    return _DTYPES.get(name) or Global(name)


def storage_dtype(storage_class: Global) -> torch.dtype:
    """Return the dtype of a legacy storage class such as ``torch.FloatStorage``."""
    dtype: torch.dtype = _STORAGE_DTYPES[storage_class.name]
    if str(dtype).startswith("torch.q"):
        raise untrusted_error(storage_class)
    return dtype


def construct(target: Global, arguments: tuple[Any, ...]) -> Any:
    """Build ``target(*arguments)``. A record is created empty, and gets its state later."""
    name = re.sub(r"^(numpy\.)_(?=core)|^(pathlib)\._local", r"\1\2", target.name)
    if name in _CONSTRUCTORS:
        build, types = _CONSTRUCTORS[name]
        if len(arguments) > len(types) or not all(map(isinstance, arguments, types, strict=False)):
            raise TypeError(f"invalid arguments for {name}")
        return build(*arguments)
    cls = _find_record(name)
    if cls is None:
        raise untrusted_error(target)
    if issubclass(cls, Enum):
        (value,) = arguments
        return cls(value if isinstance(value, int | str) else None)
    if issubclass(cls, BaseException):
        for bare in (argument for argument in arguments if isinstance(argument, Global)):
            raise untrusted_error(bare)
        return cls(*arguments)
    return cls.__new__(cls)


def set_state(target: Any, state: Any) -> None:
    """Give a new object the state that its ``__getstate__`` returned at the sender."""
    if isinstance(target, np.dtype):
        if state[1] not in ("<", "|"):
            raise ValueError("big-endian arrays are not supported")
    elif isinstance(target, np.ndarray):
        _, shape, dtype, is_fortran, raw = state
        _array(raw, dtype, shape, "C")  # validates all three
        target.__setstate__((1, shape, dtype, bool(is_fortran), raw))  # type: ignore[arg-type]
    elif isinstance(target, FrameSummary):  # without a line, it would read the sender's file name
        slots = state[1]
        line = slots.get("_line") or slots.get("_lines") or " "
        FrameSummary.__init__(target, slots["filename"], slots["lineno"], slots["name"], line=line)
    elif isinstance(target, Tensor):
        raise TypeError("a tensor takes no state")
    elif hasattr(type(target), "__setstate__") and not isinstance(target, BaseException):
        target.__setstate__(state)
    else:
        attributes, slots = state if isinstance(state, tuple) else (state, {})
        for name, value in [*dict.items(attributes or {}), *dict.items(slots)]:
            if name.startswith("__") and name != "__notes__":
                raise ValueError("special attributes cannot be set")
            object.__setattr__(target, name, value)


def _find_record(name: str) -> Any:
    module, _, attribute = name.rpartition(".")
    if module == "builtins" and attribute != "ExceptionGroup":  # which copies any sequence
        cls = vars(builtins).get(attribute)
        return cls if isinstance(cls, type) and issubclass(cls, Exception) else None
    if (module in _RECORD_MODULES or name == _BATCH_SHAPE) and module in sys.modules:
        cls = vars(sys.modules[module]).get(attribute)
        if isinstance(cls, type) and cls.__module__ == module:
            is_record = dataclasses.is_dataclass(cls) or issubclass(cls, Enum | BaseException)
            return cls if is_record else None
    return _RECORDS.get(name)


def _tensor(
    storage: Tensor,
    offset: int,
    shape: tuple[int, ...],
    strides: tuple[int, ...],
    requires_grad: bool,
    hooks: object,
    flags: dict[str, bool] | None = None,
) -> Tensor:
    tensor = storage.detach().as_strided(shape, strides, offset)  # checks the bounds
    tensor = tensor.conj() if flags and flags.get("conj") else tensor
    tensor = torch._neg_view(tensor) if flags and flags.get("neg") else tensor
    return tensor.detach().requires_grad_(requires_grad)


def _untyped_tensor(storage: Tensor, *arguments: Any) -> Tensor:
    offset, shape, strides, requires_grad, hooks, dtype, *flags = arguments
    return _tensor(storage.view(dtype), offset, shape, strides, requires_grad, hooks, *flags)


def _numpy_dtype(code: str, *flags: bool) -> np.dtype[Any]:
    if not re.fullmatch(r"[biufcSU]\d{1,6}", code):
        raise untrusted_error(Global(f"numpy.dtype({code[:20]})"))
    return np.dtype(code)


def _array(raw: bytes, dtype: np.dtype[Any], shape: tuple[int, ...], order: Any) -> Any:
    if not isinstance(raw, bytes | bytearray) or not isinstance(dtype, np.dtype):
        raise TypeError("invalid array")
    if not isinstance(shape, tuple) or not all(type(size) is int and size >= 0 for size in shape):
        raise TypeError("invalid shape")
    return np.frombuffer(raw, dtype).reshape(shape, order=order).copy("K")


def _default_dict(factory: Global | None = None) -> defaultdict[Any, Any]:
    if factory is not None and factory.name not in _FACTORIES:
        raise untrusted_error(factory)
    return defaultdict(_FACTORIES[factory.name] if factory else None)


_INDEX = (int, type(None))
_VIEW = (Tensor, int, tuple, tuple, bool, dict)
_CONSTRUCTORS: dict[str, tuple[Callable[..., Any], tuple[Any, ...]]] = {
    "builtins.bytearray": (bytearray, (bytes,)),
    "builtins.complex": (complex, (float, float)),
    "builtins.range": (range, (int, int, int)),
    "builtins.slice": (slice, (_INDEX, _INDEX, _INDEX)),
    "collections.Counter": (Counter, (dict,)),
    "collections.OrderedDict": (OrderedDict, ()),
    "collections.defaultdict": (_default_dict, (Global,)),
    "datetime.date": (datetime.date, (bytes,)),
    "datetime.datetime": (datetime.datetime, (bytes, datetime.timezone)),
    "datetime.timedelta": (datetime.timedelta, (int, int, int)),
    "datetime.timezone": (datetime.timezone, (datetime.timedelta, str)),
    "numpy.core.multiarray._reconstruct": (lambda *_: np.empty(0), (Global, tuple, bytes)),
    "numpy.core.multiarray.scalar": (
        lambda dtype, raw: _array(raw, dtype, (), "C")[()],
        (np.dtype, bytes),
    ),
    "numpy.core.numeric._frombuffer": (_array, (object, np.dtype, tuple, str)),
    "numpy.dtype": (_numpy_dtype, (str, int, int)),
    "pathlib.PosixPath": (Path, (str,) * 256),
    "torch.Size": (torch.Size, (tuple,)),
    "torch._utils._rebuild_parameter": (
        lambda data, requires_grad, hooks: torch.nn.Parameter(data, requires_grad),
        (Tensor, bool, dict),
    ),
    "torch._utils._rebuild_tensor_v2": (_tensor, (*_VIEW, dict)),
    "torch._utils._rebuild_tensor_v3": (_untyped_tensor, (*_VIEW, torch.dtype, dict)),
    "torch.device": (torch.device, (str, int)),
    "torch.serialization._get_layout": (_LAYOUTS.__getitem__, (str,)),
    "types.SimpleNamespace": (SimpleNamespace, ()),
}
"""For each name, its builder and the allowed type of each argument."""

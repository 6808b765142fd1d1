"""An accelerator for machines without one. ``install()`` registers it with torch and returns it.

Its tensors are plain ``torch.Tensor`` objects of the PrivateUse1 backend. Their storages have
unmapped addresses, and each keeps its values in a hidden CPU storage, on which a fallback kernel
runs the CPU's operator. So results without randomness are bitwise identical to the CPU's.

Like a GPU, it rejects NumPy conversion, operands on mixed devices and CPU generators, and its own
generator gives other numbers than the CPU's for the same seed. It does not model streams, rounding,
speed, missing operators or sparse tensors, and cannot resize a storage as FSDP does.

torch cannot unregister a backend, so install it in a process of its own, before any backward pass.
"""

from __future__ import annotations

import itertools
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cache, partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor
from torch.utils.backend_registration import _setup_privateuseone_for_python_backend

NAME = "simulated"
settings = SimpleNamespace(has_float64=True, seed_offset=1)
"""``seed_offset`` is added to every seed. Another value simulates another model of the device."""

_aten = torch.ops.aten
_CPU = torch.device("cpu")
_CPU_KERNEL = torch._C.DispatchKeySet(torch._C.DispatchKey.CPU)
_INDEXING = ("index", "index_put", "index_put_", "_index_put_impl_")
"""Operators whose second argument may be on the CPU."""
_NOT_CALLERS = (__file__, str(Path(torch.__file__).parent) + "/")

_generator = torch.Generator("cpu")
_addresses = itertools.count(1 << 60, 1 << 36)
_counters: list[Traffic] = []
_libraries: list[torch.library.Library] = []


@dataclass(eq=False)
class Traffic:
    """The bytes that crossed between the host and a device, as copies, indices or scalars.

    Attributes:
        callers: The same bytes by direction and by the ``file:line`` outside torch that moved them.
    """

    to_host: int = 0
    to_device: int = 0
    callers: Counter[tuple[str, str]] = field(default_factory=Counter)


@contextmanager
def counting() -> Iterator[Traffic]:
    """Count the transfers of all threads while the block runs."""
    _counters.append(traffic := Traffic())
    try:
        yield traffic
    finally:
        _counters.remove(traffic)


@contextmanager
def without_float64() -> Iterator[None]:
    """Raise TypeError for float64 tensors on the device while the block runs, as MPS does."""
    before, settings.has_float64 = settings.has_float64, False
    try:
        yield
    finally:
        settings.has_float64 = before


@cache
def install() -> torch.device:
    """Register the device, unless that has been done, and return it."""
    _setup_privateuseone_for_python_backend(NAME, _backend_module())
    torch.__future__.set_swap_module_params_on_conversion(True)  # or Module.to would untie weights
    _libraries.extend(torch.library.Library(space, "IMPL") for space in ("_", "aten"))
    _libraries[0].fallback(_run, "PrivateUse1")
    kernels = {"_copy_from": _copy, "set_.source_Storage_storage_offset": _set_storage}
    for name in ("convolution", "convolution_backward"):  # their composite kernels raise
        kernels[name] = partial(_run, getattr(_aten, name).default)
    for name in ("as_strided", "view", "_reshape_alias", "unfold"):  # these read no values
        kernels[name] = partial(getattr(_aten, name).default.redispatch, _CPU_KERNEL)
    for name, kernel in kernels.items():
        _libraries[1].impl(name, kernel, "PrivateUse1")
    return torch.device(NAME, 0)


def _backend_module() -> SimpleNamespace:
    """Return ``torch.simulated``, which corresponds to ``torch.cuda``."""

    def seed(number: int) -> None:
        _generator.manual_seed((number + settings.seed_offset) % 2**64)

    seed(0)
    return SimpleNamespace(
        is_available=lambda: True,
        is_initialized=lambda: True,
        _is_in_bad_fork=lambda: False,
        current_device=lambda: 0,
        device_count=lambda: 1,
        manual_seed=seed,
        manual_seed_all=seed,
        get_rng_state=lambda device=None: _generator.get_state(),
        set_rng_state=lambda state, device=None: _generator.set_state(state),
        get_amp_supported_dtype=lambda: [torch.bfloat16, torch.float16],
    )


def _count(direction: str, tensor: Tensor) -> None:
    if not _counters:
        return
    frame, size = sys._getframe(), tensor.numel() * tensor.itemsize
    while frame.f_back and frame.f_code.co_filename.startswith(_NOT_CALLERS):
        frame = frame.f_back
    caller = f"{Path(frame.f_code.co_filename).name}:{frame.f_lineno}"
    for traffic in _counters:
        setattr(traffic, direction, getattr(traffic, direction) + size)
        traffic.callers[direction, caller] += size


def _check_dtype(dtype: torch.dtype) -> None:
    if dtype == torch.float64 and not settings.has_float64:
        raise TypeError(f"the {NAME} device does not support float64")


def _geometry(tensor: Tensor) -> tuple[Any, ...]:
    return tensor.storage_offset(), tensor.shape, tensor.stride()


def _values(tensor: Tensor) -> Tensor:
    """Return a CPU tensor that shares a device tensor's values."""
    blank = torch.empty(0, dtype=tensor.dtype, device=_CPU)
    return blank.set_(tensor.untyped_storage().hidden, *_geometry(tensor))


def _attach(tensor: Tensor, values: Tensor, storages: dict[int, Any]) -> Tensor:
    """Make a device tensor share ``values``. ``storages`` maps hidden storages to their owners."""
    _check_dtype(values.dtype)
    hidden = values.untyped_storage()
    storage = storages.get(hidden._cdata)
    if storage is None or storage.nbytes() != hidden.nbytes():
        storage = storages[hidden._cdata] = torch._C._construct_storage_from_data_pointer(
            next(_addresses), torch.device(NAME, 0), hidden.nbytes()
        )
        storage.hidden = hidden
    set_storage = _aten.set_.source_Storage_storage_offset
    return set_storage.redispatch(_CPU_KERNEL, tensor, storage, *_geometry(values))


def _set_storage(tensor: Tensor, storage: Any, *geometry: Any) -> Tensor:
    values = torch.empty(0, dtype=tensor.dtype, device=_CPU).set_(storage.hidden, *geometry)
    return _attach(tensor, values, {storage.hidden._cdata: storage})


def _copy(source: Tensor, target: Tensor, non_blocking: bool = False) -> Tensor:
    if target.is_cpu:
        _check_dtype(target.dtype)  # a device converts before it copies
        _count("to_host", source)
    elif source.is_cpu:
        _count("to_device", target)
    into, values = (x.detach() if x.is_cpu else _values(x) for x in (target, source))
    with torch._C._AutoDispatchBelowADInplaceOrView():
        into.copy_(values)
    return target


def _each(convert: Callable[[Any], Any], value: Any) -> Any:
    """Convert an argument or result, or its items. This is several times faster than a pytree."""
    if isinstance(value, list | tuple):
        return (list if isinstance(value, list) else tuple)(_each(convert, x) for x in value)
    return convert(value)


class _Call:
    """Translates one operator's arguments to the CPU, and its results back."""

    def __init__(self, operator: Any) -> None:
        self._name = operator._opname
        self._storages: dict[int, Any] = {}
        self._operands: dict[int, tuple[Tensor, Tensor]] = {}
        """By the id of the values: the device tensor and its values."""

    def argument(self, parameter: Any, value: Any) -> Any:
        if isinstance(value, torch.device):
            return _CPU
        if isinstance(value, torch._C.Generator):
            raise RuntimeError(f"{self._name}: expected a {NAME} generator, got {value.device}")
        if isinstance(value, int | float) and isinstance(parameter.type, torch.TensorType):
            if torch._C._should_allow_numbers_as_tensors(self._name):
                return value
            dtype = torch.float64 if isinstance(value, float) else None
            return torch.tensor(value, dtype=dtype, device=_CPU)  # the dispatcher unwrapped it
        return _each(partial(self._operand, parameter), value)

    def _operand(self, parameter: Any, tensor: Any) -> Any:
        if not isinstance(tensor, Tensor):
            return tensor
        if not tensor.is_cpu:
            values = _values(tensor)
            self._storages[values.untyped_storage()._cdata] = tensor.untyped_storage()
            self._operands[id(values)] = tensor, values
            if self._name == "_local_scalar_dense":
                _count("to_host", tensor)
            return values
        if self._name in _INDEXING and parameter.name == "indices":
            _count("to_device", tensor)
        elif tensor.ndim or (parameter.alias_info and parameter.alias_info.is_write):
            raise RuntimeError(f"{self._name}: expected all tensors to be on the same device")
        return tensor

    def follow_resizes(self) -> None:
        for tensor, values in self._operands.values():
            if _geometry(tensor) != _geometry(values):
                _attach(tensor, values, self._storages)

    def result(self, values: Any) -> Any:
        if not isinstance(values, Tensor):
            return values
        if id(values) in self._operands:
            return self._operands[id(values)][0]
        return _attach(
            torch._C._acc.create_empty_tensor((0,), values.dtype), values, self._storages
        )


@cache
def _describe(operator: Any) -> tuple[dict[str, Any], bool]:
    """Return an operator's parameters by name, and whether it draws random numbers."""
    parameters = {parameter.name: parameter for parameter in operator._schema.arguments}
    return parameters, torch.Tag.nondeterministic_seeded in operator.tags


@contextmanager
def _own_generator() -> Iterator[None]:
    """Give the CPU's kernels the device's generator. Not all of them take one as an argument."""
    host = torch.get_rng_state()
    torch.set_rng_state(_generator.get_state())
    try:
        yield
    finally:
        _generator.set_state(torch.get_rng_state())
        torch.set_rng_state(host)


def _run(operator: Any, *args: Any, **kwargs: Any) -> Any:
    call, (parameters, is_random) = _Call(operator), _describe(operator)
    given = [*map(call.argument, parameters.values(), args, strict=False)]
    named = {name: call.argument(parameters[name], value) for name, value in kwargs.items()}
    result = (_own_generator()(operator) if is_random else operator)(*given, **named)
    if operator._schema.is_mutable:
        call.follow_resizes()
    return _each(call.result, result)

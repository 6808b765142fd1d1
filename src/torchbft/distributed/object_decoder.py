"""A bounded decoder for the data subset of the pickle format. It does not run ``pickle``.

``pickletools`` splits the stream into opcodes, and a small stack machine builds the values. A name
in the stream is never imported, and stays inert unless ``object_types`` knows how to build it or
the user trusts it. Only an object that the stream has just created can be given a state, once.
"""

from __future__ import annotations

import io
import pickletools
from collections.abc import Callable, Sequence
from enum import Enum
from itertools import islice
from typing import Any

import torch
from torch import Tensor

from torchbft.distributed import object_types
from torchbft.distributed.object_types import Global
from torchbft.primitives.errors import INPUT_ERRORS, DecodeError

MAX_KEY_VALUES = 256
"""Values in a dict key or set element. Hashing nested tuples is exponential and recursive in C."""

COPIES_PER_BYTE = 64
"""Bounds what constructors may copy, since a stream can refer to one value many times."""

_LITERALS = {
    *("BININT", "BININT1", "BININT2", "LONG1", "LONG4", "BINFLOAT", "NONE"),
    *("BINUNICODE", "SHORT_BINUNICODE", "BINUNICODE8"),
    *("BINBYTES", "SHORT_BINBYTES", "BINBYTES8", "BYTEARRAY8"),
}
_EMPTY: dict[str, Callable[[], Any]] = {
    "NEWTRUE": lambda: True,
    "NEWFALSE": bool,
    "EMPTY_TUPLE": tuple,
    "EMPTY_LIST": list,
    "EMPTY_DICT": dict,
    "EMPTY_SET": set,
}
_OPERANDS = {"TUPLE1": 1, "TUPLE2": 2, "TUPLE3": 3, "APPEND": 1, "SETITEM": 2}
"""The others of their kind take everything since the last mark."""

_STORAGE = "torch.storage._load_from_bytes"
_SIZED = (str, bytes, bytearray, tuple, list, dict, set, frozenset)


class _Arguments(tuple[Any, ...]):
    """A tuple that holds a ``Global``. It can be passed to a constructor, but is not data."""


def decode_object(data: bytes, trusted: Sequence[Any] = ()) -> Any:
    """Decode an object that an untrusted rank pickled.

    Args:
        data: The pickle stream.
        trusted: Further classes and functions, which are called with the sender's arguments.

    Raises:
        DecodeError: The stream is malformed, or needs a name that is neither built in nor trusted.

    Example:
        >>> import pickle
        >>> decode_object(pickle.dumps({"loss": [0.5, None]}))
        {'loss': [0.5, None]}
    """
    try:
        return _Machine(COPIES_PER_BYTE * len(data), trusted).run(io.BytesIO(data))
    except INPUT_ERRORS as error:
        what = f"received a malformed object ({type(error).__name__})"
        raise DecodeError(what, where="torchbft", code="malformed-object") from error


class _Machine:
    def __init__(self, budget: int, trusted: Sequence[Any] = (), is_storage: bool = False) -> None:
        self._budget, self._is_storage = budget, is_storage
        self._trusted = {f"{kind.__module__}.{kind.__qualname__}": kind for kind in trusted}
        self._stack: list[Any] = []
        self._marks: list[int] = []
        self._memo: dict[int, Any] = {}
        self._without_state: dict[int, Any] = {}

    def run(self, stream: io.BytesIO) -> Any:
        for opcode, argument, _ in pickletools.genops(stream):
            self._execute(opcode.name, argument)
        (value,) = _data(self._stack)
        return value

    def _execute(self, opcode: str, argument: Any) -> None:
        stack = self._stack
        if opcode in _LITERALS:
            stack.append(argument)
        elif opcode in _EMPTY:
            stack.append(_EMPTY[opcode]())
        elif opcode == "MARK":
            self._marks.append(len(stack))
        elif opcode in ("MEMOIZE", "BINPUT", "LONG_BINPUT"):
            self._memo[len(self._memo) if argument is None else argument] = stack[-1]
        elif opcode in ("BINGET", "LONG_BINGET"):
            stack.append(self._memo[argument])
        elif opcode.startswith(("TUPLE", "APPEND", "SETITEM", "ADDITEMS", "FROZENSET")):
            self._collect(opcode, self._pop(_OPERANDS.get(opcode)))
        elif opcode in ("GLOBAL", "STACK_GLOBAL"):
            name = ".".join(argument.split(" ") if argument else self._pop(2))
            self._charge([name])
            stack.append(self._trusted.get(name) or object_types.look_up(name))
        elif opcode in ("REDUCE", "NEWOBJ"):
            stack.append(self._construct(*self._pop(2), is_call=opcode == "REDUCE"))
        elif opcode == "BUILD":
            (state,) = _data(self._pop(1))
            self._charge([state, *state] if isinstance(state, tuple) else [state])
            object_types.set_state(self._without_state.pop(id(stack[-1])), state)
        elif opcode == "BINPERSID" and self._is_storage:
            stack.append(object_types.storage_dtype(stack.pop()[1]))
        elif opcode not in ("PROTO", "FRAME", "STOP"):
            raise ValueError(f"unsupported opcode {opcode}")

    def _pop(self, count: int | None) -> list[Any]:
        start = self._marks.pop() if count is None else len(self._stack) - count
        if start < 0:
            raise ValueError("stack underflow")
        values = self._stack[start:]
        del self._stack[start:]
        return values

    def _collect(self, opcode: str, values: list[Any]) -> None:
        if opcode.startswith("TUPLE"):
            _data([value for value in values if not isinstance(value, Global)])
            is_data = not any(isinstance(value, Global) for value in values)
            self._stack.append(tuple(values) if is_data else _Arguments(values))
        elif opcode == "FROZENSET":
            self._stack.append(frozenset(map(_key, _data(values))))
        elif opcode == "ADDITEMS":
            set.update(self._stack[-1], map(_key, _data(values)))
        elif opcode.startswith("APPEND"):
            list.extend(self._stack[-1], _data(values))
        elif isinstance(target := self._stack[-1], dict):
            for key, value in zip(_data(values)[::2], values[1::2], strict=True):
                target[_key(key)] = value
        else:
            raise TypeError("only a dict takes items")

    def _construct(self, target: Any, arguments: Any, *, is_call: bool) -> Any:
        if not isinstance(arguments, tuple):
            raise TypeError("arguments must be a tuple")
        self._charge([arguments, *arguments])
        if isinstance(target, Global) and target.name == _STORAGE:
            return self._read_storage(*arguments)
        if isinstance(target, Global):
            made = object_types.construct(target, arguments)
        elif any(target is kind for kind in self._trusted.values()):
            _data(arguments)
            made = target(*arguments) if is_call else target.__new__(target, *arguments)
        else:
            raise TypeError("not a class or function")
        if not isinstance(made, Enum) and not isinstance(made, type):
            self._without_state[id(made)] = made
        return made

    def _read_storage(self, data: bytes) -> Tensor:
        """Read ``torch.save``'s legacy format: five pickles, an element count and the elements."""
        if self._is_storage or not isinstance(data, bytes):
            raise ValueError("not a storage")
        stream = io.BytesIO(data)
        _, _, _, dtype, _ = (_Machine(len(data), is_storage=True).run(stream) for _ in range(5))
        count, raw = int.from_bytes(stream.read(8), "little"), bytearray(stream.read())
        if count * dtype.itemsize != len(raw):
            raise ValueError("the storage has the wrong length")
        return torch.frombuffer(raw, dtype=dtype) if raw else torch.empty(0, dtype=dtype)

    def _charge(self, values: Sequence[Any]) -> None:
        self._budget -= sum(len(value) for value in values if isinstance(value, _SIZED))
        if self._budget < 0:
            raise MemoryError("the object is much larger than its encoding")


def _data(values: Any) -> Any:
    """Return the values, unless one of them is or holds a bare name."""
    for value in values:
        for item in value if isinstance(value, _Arguments) else (value,):
            if isinstance(item, Global):
                raise object_types.untrusted_error(item)
    return values


def _key(key: Any) -> Any:
    """Return a key if it is cheap to hash and compare."""
    waiting = [key]
    for _ in range(MAX_KEY_VALUES):
        value = waiting.pop()
        if isinstance(value, tuple | frozenset):
            waiting += islice(value, MAX_KEY_VALUES)
        elif isinstance(value, slice):
            waiting += [value.start, value.stop, value.step]
        elif not isinstance(value, Enum | type):
            waiting += islice(getattr(value, "__dict__", {}).values(), MAX_KEY_VALUES)
        if not waiting:
            return key
    raise ValueError("a key is too large")

"""A state that is computed block by block on threads, and ends up in memory or in its file.

Each tensor is hashed as soon as it is complete. On the way to a file it is then still in the page
cache, so no vector is ever resident and the root needs no second pass over the disk.

Shape suffixes: B values of one block.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import NamedTuple, Protocol

import numpy as np
import torch
from torch import Tensor

from torchbft.primitives.filesync import write_all
from torchbft.tensors.exact import spans
from torchbft.tensors.files import state_file, tensor_file
from torchbft.tensors.files.state_file import (
    AVERAGED_TENSORS,
    FIXED_TENSORS,
    NO_DIGEST,
    RULE,
    StateHeader,
    average_vector,
)
from torchbft.tensors.files.state_root import tensor_view
from torchbft.tensors.files.tensor_file import STREAMED_VALUES, TensorEntry
from torchbft.tensors.layout import AGREED_DTYPES, StateLayout, TensorSpec
from torchbft.tensors.state import AgreedState, averages_of, cache_digests, values_hasher
from torchbft.tensors.threads import Jobs
from torchbft.tensors.workspace import pooled_empty, workspace

VALUES = dict(zip(AGREED_DTYPES, FIXED_TENSORS, strict=False))
"""The vector that holds the values of each kind of tensor."""
MOMENTUM = FIXED_TENSORS[-1]
_READ_BYTES = 1 << 18
"""Read back at a time, so that they are hashed from a core's cache."""


class TensorBlock(NamedTuple):
    """Consecutive values of one tensor of the model, valid until the next block is requested.

    Attributes:
        vector: The name in a state file of the vector that they belong to.
        spec: The tensor.
        span: Their place in the flattened tensor.
        values_B: The values, in the vector's dtype.
    """

    vector: str
    spec: TensorSpec
    span: slice
    values_B: Tensor


BlockMemory = Callable[[str, TensorSpec, slice], Tensor]
"""Returns the best place in which to compute a float32 block, given its first three fields."""
BlockJob = Callable[[BlockMemory], Iterable[TensorBlock]]
"""Computes some blocks of one tensor, on any thread."""
TensorJobs = Iterator[tuple[TensorSpec, Iterable[BlockJob]]]
"""Each stored tensor, with jobs that cover it in every vector."""


def scratch_memory(vector: str, spec: TensorSpec, span: slice) -> Tensor:
    """A ``BlockMemory`` that this thread's next block of the same vector overwrites."""
    return torch.from_numpy(workspace(vector, span.stop - span.start, dtype=np.float32))


class StateStream:
    """A state after at least one round. Consume it once: ``collect``, ``write`` or ``fill``.

    Args:
        header: Everything but the tensors.
        rule_dtypes: The dtype of each vector of the rule's state.
        initial_values: See ``AgreedState``.
        tensors: Yields the jobs that compute the tensors, and may start others that those need.
    """

    def __init__(
        self,
        header: StateHeader,
        rule_dtypes: Mapping[str, torch.dtype],
        initial_values: Mapping[str, Tensor],
        tensors: Callable[[Jobs], TensorJobs],
    ) -> None:
        self._header = header
        self._initial_values = initial_values
        self._tensors = tensors
        self._rule_keys = list(rule_dtypes)
        layout = header.layout
        histories = {MOMENTUM: torch.float32} | {RULE + k: v for k, v in rule_dtypes.items()}
        self._vectors = {
            VALUES[kind]: TensorEntry(dtype, (layout.count(kind),), ())
            for kind, dtype in AGREED_DTYPES.items()
        } | {name: TensorEntry(v, (layout.parameter_count,), ()) for name, v in histories.items()}
        self._vectors |= {
            average_vector(name, vector): self._vectors[vector]
            for name in header.average_updates
            for vector in AVERAGED_TENSORS
        }
        self._histories = (MOMENTUM, *(RULE + key for key in sorted(rule_dtypes)))
        self._digests: dict[tuple[str, str], Callable[[], bytes]] = {}

    @cached_property
    def _head(self) -> tuple[bytes, dict[str, int]]:
        return tensor_file.encode_head(self._vectors, state_file.metadata_of(self._header))

    @property
    def file_bytes(self) -> int:
        """The length of the state's file."""
        return len(self._head[0]) + sum(
            x.shape[0] * x.dtype.itemsize for x in self._vectors.values()
        )

    def collect(self) -> AgreedState:
        """Return the state in memory."""
        header = self._header
        vectors = {
            name: pooled_empty(entry.shape[0], torch.empty(0, dtype=entry.dtype))
            for name, entry in self._vectors.items()
        }
        self._compute(_MemoryOutput(header.layout, vectors), is_hashed=False)
        parameters_D, float_buffers_B, int_buffers_I, momentum_D = map(vectors.pop, FIXED_TENSORS)
        return AgreedState(
            header.layout,
            parameters_D,
            float_buffers_B,
            int_buffers_I,
            momentum_D,
            {key: vectors[RULE + key] for key in self._rule_keys},
            *header.counters,
            header.membership_digest,
            header.credit_digest,
            self._initial_values,
            header.statistics,
            averages_of(header, vectors),
        )

    def fill(self, image: memoryview) -> AgreedState:
        """Write the state's file to ``file_bytes`` bytes of memory, and return a view of that."""
        head, _ = self._head
        image[: len(head)] = head
        self._compute(_MemoryOutput(self._header.layout, tensor_file.decode(image)[0]))
        state = AgreedState.decode(image, initial_values=self._initial_values, trusted=True)
        return self._with_digests(state)

    def write(self, path: Path) -> None:
        """Write the bytes of ``collect().encode()``, without syncing them. Raises OSError."""
        head, offsets = self._head
        with path.open("w+b", buffering=0) as file:
            write_all(file.fileno(), head, 0)
            self._compute(_FileOutput(self._header.layout, self._vectors, file.fileno(), offsets))

    def load(self, path: Path) -> AgreedState:
        """Map the file that ``write`` produced, which may have been renamed since.

        Raises:
            StorageError: The file cannot be read.
        """
        state = AgreedState.load(path, initial_values=self._initial_values, trusted=True)
        return self._with_digests(state)

    def _compute(self, output: _Output, *, is_hashed: bool = True) -> None:
        layout = self._header.layout

        def run(job: BlockJob) -> None:
            for block in job(output.memory):
                output.store(block)

        def digest(vector: str, spec: TensorSpec, parts: Sequence[Callable[[], None]]) -> bytes:
            for wait in parts:
                wait()
            found = _Digest()
            for data in output.read(vector, spec):
                found.update(data)
            return found.unless_zero() if vector in self._histories else found.digest()

        with Jobs(layout.parameter_count) as jobs:
            for spec, own in self._tensors(jobs):
                parts = [jobs.start(run, job) for job in own]
                vectors = (
                    VALUES[spec.kind],
                    *(self._histories if spec.kind == "parameter" else ()),
                    *self._average_vectors(spec).values(),
                )
                for vector in vectors if is_hashed and layout.format.has_tensor_leaves else ():
                    self._digests[vector, spec.name] = jobs.start(digest, vector, spec, parts)

    def _average_vectors(self, spec: TensorSpec) -> dict[str, str]:
        """Return the vector in which each average has a tensor. Integers are not averaged."""
        names = self._header.average_updates if VALUES[spec.kind] in AVERAGED_TENSORS else ()
        return {name: average_vector(name, VALUES[spec.kind]) for name in names}

    def _with_digests(self, state: AgreedState) -> AgreedState:
        """From version 2 on, let the state's root cost no further pass over its values."""
        if state.layout.format.has_tensor_leaves:
            found = self._digests
            specs = state.layout.tensors
            averages: dict[str, dict[str, bytes]] = {name: {} for name in state.averages}
            for spec in specs:
                for name, vector in self._average_vectors(spec).items():
                    averages[name][spec.name] = found[vector, spec.name]()
            cache_digests(
                state,
                {spec.name: found[VALUES[spec.kind], spec.name]() for spec in specs},
                {
                    spec.name: tuple(found[name, spec.name]() for name in self._histories)
                    for spec, _ in state.layout.group("parameter")
                },
                averages,
            )
        return state


class _Output(Protocol):
    """Where a state's blocks go. Several threads use it at once."""

    def memory(self, vector: str, spec: TensorSpec, span: slice) -> Tensor:
        """See ``BlockMemory``."""

    def store(self, block: TensorBlock) -> None:
        """Keep a block."""

    def read(self, vector: str, spec: TensorSpec) -> Iterator[memoryview]:
        """Yield the bytes of a complete tensor."""


@dataclass(frozen=True)
class _MemoryOutput:
    layout: StateLayout
    vectors: Mapping[str, Tensor]

    def memory(self, vector: str, spec: TensorSpec, span: slice) -> Tensor:
        first = self.layout.slices[spec.name].start
        return self.vectors[vector][first + span.start : first + span.stop]

    def store(self, block: TensorBlock) -> None:
        place_B = self.memory(block.vector, block.spec, block.span)
        if place_B.data_ptr() != block.values_B.data_ptr():
            place_B.copy_(block.values_B)

    def read(self, vector: str, spec: TensorSpec) -> Iterator[memoryview]:
        return (
            tensor_view(self.memory(vector, spec, x)) for x in spans(spec.size, STREAMED_VALUES)
        )


@dataclass(frozen=True)
class _FileOutput:
    layout: StateLayout
    vectors: Mapping[str, TensorEntry]
    descriptor: int
    offsets: Mapping[str, int]

    def memory(self, vector: str, spec: TensorSpec, span: slice) -> Tensor:
        return scratch_memory(vector, spec, span)

    def store(self, block: TensorBlock) -> None:
        start = self._offset(block.vector, block.spec, block.span.start)
        write_all(self.descriptor, tensor_view(block.values_B), start)

    def read(self, vector: str, spec: TensorSpec) -> Iterator[memoryview]:
        start, stop = (self._offset(vector, spec, at) for at in (0, spec.size))
        while start < stop:
            data = os.pread(self.descriptor, min(_READ_BYTES, stop - start), start)
            if not data:
                raise OSError(errno.EIO, "the file was truncated")
            start += len(data)
            yield memoryview(data)

    def _offset(self, vector: str, spec: TensorSpec, position: int) -> int:
        first: int = self.layout.slices[spec.name].start
        position += first
        return self.offsets[vector] + position * self.vectors[vector].dtype.itemsize


class _Digest:
    """An incremental ``values_digest``. Leading zeros are hashed only if that is needed."""

    def __init__(self) -> None:
        self._hasher = values_hasher()
        self._zero_bytes = 0
        self._is_zero = True

    def update(self, data: memoryview) -> None:
        if self._is_zero:
            raw = np.frombuffer(data, np.uint8)
            if not (raw[:64].any() or raw.any()):
                self._zero_bytes += len(raw)
                return
            self._is_zero = False
            self._hash_zeros()
        self._hasher.update(data)

    def digest(self) -> bytes:
        self._hash_zeros()
        return self._hasher.digest()

    def unless_zero(self) -> bytes:
        return NO_DIGEST if self._is_zero else self.digest()

    def _hash_zeros(self) -> None:
        for span in spans(self._zero_bytes, STREAMED_VALUES):
            self._hasher.update(bytes(span.stop - span.start))
        self._zero_bytes = 0

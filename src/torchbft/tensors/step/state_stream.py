"""A state that is computed block by block, and ends up either in memory or in its file.

On the way to a file each block is hashed and written while it is in the cache, so no vector is ever
resident and the root needs no second pass.

Shape suffixes: B values of one block.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from torchbft.tensors.exact import spans
from torchbft.tensors.files import state_file, tensor_file
from torchbft.tensors.files.state_file import FIXED_TENSORS, NO_DIGEST, RULE, StateHeader
from torchbft.tensors.files.state_root import tensor_view
from torchbft.tensors.files.tensor_file import STREAMED_VALUES, TensorEntry
from torchbft.tensors.layout import AGREED_DTYPES, TensorSpec
from torchbft.tensors.state import AgreedState, cache_digests, values_hasher
from torchbft.tensors.workspace import pooled_empty

VALUES = dict(zip(AGREED_DTYPES, FIXED_TENSORS, strict=False))
"""The vector that holds the values of each kind of tensor."""
MOMENTUM = FIXED_TENSORS[-1]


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


class StateStream:
    """A state after at least one round. Consume it once, with ``collect`` or ``write``.

    Args:
        header: Everything but the tensors.
        rule_dtypes: The dtype of each vector of the rule's state.
        initial_values: See ``AgreedState``.
        blocks: Cover every vector. Those of one tensor in one vector are in ascending order.
    """

    def __init__(
        self,
        header: StateHeader,
        rule_dtypes: Mapping[str, torch.dtype],
        initial_values: Mapping[str, Tensor],
        blocks: Iterator[TensorBlock],
    ) -> None:
        self._header, self._initial_values, self._blocks = header, initial_values, blocks
        self._rule_keys, layout = list(rule_dtypes), header.layout
        histories = {MOMENTUM: torch.float32} | {RULE + k: v for k, v in rule_dtypes.items()}
        self._vectors = {
            VALUES[kind]: TensorEntry(dtype, (layout.count(kind),), ())
            for kind, dtype in AGREED_DTYPES.items()
        } | {name: TensorEntry(v, (layout.parameter_count,), ()) for name, v in histories.items()}
        self._digests: dict[tuple[str, str], _Digest] = defaultdict(_Digest)

    def collect(self) -> AgreedState:
        """Return the state in memory."""
        header = self._header
        vectors = {
            name: pooled_empty(entry.shape[0], torch.empty(0, dtype=entry.dtype))
            for name, entry in self._vectors.items()
        }
        for vector, spec, span, values_B in self._blocks:
            first = header.layout.slices[spec.name].start
            vectors[vector][first + span.start : first + span.stop] = values_B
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
        )

    def write(self, path: Path) -> None:
        """Write the bytes of ``collect().encode()``, without syncing them. Raises OSError."""
        layout = self._header.layout
        head, offsets = tensor_file.encode_head(self._vectors, state_file.metadata_of(self._header))
        with path.open("wb") as file:
            file.write(head)
            for vector, spec, span, values_B in self._blocks:
                data, first = tensor_view(values_B), layout.slices[spec.name].start + span.start
                if layout.format.has_tensor_leaves:
                    self._digests[vector, spec.name].update(data)
                file.seek(offsets[vector] + first * values_B.itemsize)
                file.write(data)

    def load(self, path: Path) -> AgreedState:
        """Map the file that ``write`` produced, which may have been renamed since.

        From version 2 on, the state's root then costs no pass over the file.

        Raises:
            StorageError: The file cannot be read.
        """
        state = AgreedState.load(path, initial_values=self._initial_values, trusted=True)
        if state.layout.format.has_tensor_leaves:
            found, specs = self._digests, state.layout.tensors
            histories = (MOMENTUM, *(RULE + key for key in sorted(self._rule_keys)))
            cache_digests(
                state,
                {spec.name: found[VALUES[spec.kind], spec.name].digest() for spec in specs},
                {
                    spec.name: tuple(found[name, spec.name].unless_zero() for name in histories)
                    for spec, _ in state.layout.group("parameter")
                },
            )
        return state


class _Digest:
    """An incremental ``values_digest``. Leading zeros are hashed only if that is needed."""

    def __init__(self) -> None:
        self._hasher, self._zero_bytes, self._is_zero = values_hasher(), 0, True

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

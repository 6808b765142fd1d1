"""Encode and decode the parameter section of a payload, the only part that is compressed.

A section consists of columns that are stored one after the other; ``wire`` specifies them.

Shape suffixes: D parameter values, R rows (values that are encoded together), W values per row,
K values stored in a sparse section.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

from torchbft.primitives.errors import DecodeError
from torchbft.tensors.compression import wire
from torchbft.tensors.compression.quantiser import Codes, Quantiser
from torchbft.tensors.compression.selector import ChunkTopK, padded
from torchbft.tensors.files.state_root import tensor_view
from torchbft.tensors.files.tensor_file import tensor_from_bytes

BLOCK_VALUES = 1 << 17
"""Values encoded or decoded at a time, chosen so that the temporaries fit in a core's cache."""


@dataclass(frozen=True)
class SectionFormat:
    """The format of a parameter section.

    Attributes:
        selector: Chooses the values to store. None stores all of them (a dense section).
        quantiser: Converts the stored values to integer codes.
    """

    selector: ChunkTopK | None
    quantiser: Quantiser

    @property
    def lossless(self) -> bool:
        """Whether the section holds the plain float32 values."""
        return self.selector is None and self.quantiser.name == "float32"

    @property
    def row_width(self) -> int:
        """The number of consecutive values that are encoded together."""
        return self.selector.chunk if self.selector else self.quantiser.row_width or 1

    @property
    def block_values(self) -> int:
        """The number of values to encode or decode at a time, a multiple of ``row_width``."""
        return max(BLOCK_VALUES // self.row_width, 1) * self.row_width

    @property
    def header_fields(self) -> tuple[int, ...]:
        """The payload header's selector, quantiser, reserved, chunk and k fields."""
        if self.selector is None:
            return wire.DENSE, self.quantiser.ident, 0, 0, 0
        return wire.SPARSE, self.quantiser.ident, 0, self.selector.chunk, self.selector.k

    def rows(self, size: int) -> int:
        """Return the number of rows that hold ``size`` values."""
        return -(-size // self.row_width)

    def scale_bytes(self, size: int) -> int:
        """Return the length of the scale column for ``size`` values."""
        return self.rows(size) if self.quantiser.row_width else 0

    def max_bytes(self, size: int) -> int:
        """Return the length of a section of ``size`` values; an upper bound if it is sparse."""
        code = self.quantiser.code_dtype.itemsize
        if self.selector is None:
            return self.scale_bytes(size) + size * code
        return self.scale_bytes(size) + self.rows(size) * (2 + self.selector.k * (2 + code))

    def encode(self, values_D: Tensor) -> tuple[list[memoryview], Tensor]:
        """Return the columns of the section, and the float32 values that they decode to."""
        size = len(values_D)
        if self.selector is None:
            codes = self.quantiser.codes(self._dense_rows(values_D))
            dense = codes.scales_R, codes.codes_RW.reshape(-1)[:size]
            return [*map(tensor_view, dense)], self._dense_values(codes, size)
        values_RW, indices_RW = self.selector.select(values_D)
        codes = self.quantiser.codes(values_RW)
        # A non-finite row decodes to NaN everywhere, but its zero padding must stay zero.
        decoded_RW = torch.where(values_RW == 0, 0.0, self.quantiser.values(codes))
        stored_RW = decoded_RW != 0
        counts_R = stored_RW.sum(dim=1).to(torch.int16)  # same bit pattern as uint16
        indices_K = indices_RW[stored_RW].to(torch.int16)
        sparse = counts_R, codes.scales_R, indices_K, codes.codes_RW[stored_RW]
        return [*map(tensor_view, sparse)], self.selector.scatter(decoded_RW, indices_RW, size)

    def decode(self, columns: list[memoryview], size: int, *, check: bool) -> Tensor:
        """Return the ``size`` float32 values of a section whose column lengths have been checked.

        Args:
            columns: Writable buffers, in the order of the wire format.
            size: The number of values, including those that a sparse section omits.
            check: Also reject codes that the quantiser would never produce.

        Raises:
            DecodeError: The section is not canonical.
        """
        if self.selector is None:
            codes_D = tensor_from_bytes(columns[1], self.quantiser.code_dtype)
            codes = Codes(self._dense_rows(codes_D), tensor_from_bytes(columns[0], torch.uint8))
            values_D = self._dense_values(codes, size)
        else:
            codes, indices_RW = self._read_sparse(columns, self.selector, size)
            values_D = self.selector.scatter(self.quantiser.values(codes), indices_RW, size)
        if check and (reason := self.quantiser.codes_error(codes)) is not None:
            raise DecodeError(f"payload is not canonical: {reason}", code="payload-not-canonical")
        return values_D

    def _dense_rows(self, values_D: Tensor) -> Tensor:
        return padded(values_D, self.quantiser.row_width or max(len(values_D), 1))

    def _dense_values(self, codes: Codes, size: int) -> Tensor:
        """Decode dense codes. The result may alias them; it is copied only to drop padding."""
        flat = self.quantiser.values(codes).reshape(-1)
        return flat if len(flat) == size else flat[:size].clone()

    def _read_sparse(
        self, columns: list[memoryview], selector: ChunkTopK, size: int
    ) -> tuple[Codes, Tensor]:
        """Return codes (R, k) and int64 indices (R, k), with code 0 in the unused slots."""
        counts_R, indices_K = (
            tensor_from_bytes(c, torch.int16).long() & 0xFFFF for c in columns[::2]
        )
        positions_K = torch.arange(len(counts_R)).repeat_interleave(counts_R) * selector.chunk
        positions_K += indices_K
        if bool((indices_K >= selector.chunk).any()) or bool((positions_K >= size).any()):
            raise DecodeError("a sparse index is out of range", code="payload-bad-index")
        if bool((positions_K[1:] <= positions_K[:-1]).any()):
            raise DecodeError("sparse indices are not ascending", code="payload-not-canonical")
        stored_RW = torch.arange(selector.k) < counts_R[:, None]
        codes_RW = torch.zeros(stored_RW.shape, dtype=self.quantiser.code_dtype)
        indices_RW = torch.zeros(stored_RW.shape, dtype=torch.int64)
        codes_RW[stored_RW] = tensor_from_bytes(columns[3], self.quantiser.code_dtype)
        indices_RW[stored_RW] = indices_K
        codes = Codes(codes_RW, tensor_from_bytes(columns[1], torch.uint8))
        if bool((self.quantiser.values(codes)[stored_RW] == 0).any()):
            raise DecodeError("sparse payload stores a zero", code="payload-not-canonical")
        return codes, indices_RW

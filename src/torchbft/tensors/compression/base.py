"""What all codecs have in common: the payload's frame, its size limit, and ways to read it."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from torch import Tensor

from torchbft.primitives.errors import DecodeError, MisuseError, PreconditionError
from torchbft.tensors.compression import wire
from torchbft.tensors.compression.reader import FileSource, MemorySource, PayloadReader, Source
from torchbft.tensors.compression.residual import PendingResidual, Residual
from torchbft.tensors.exact import Array
from torchbft.tensors.layout import StateLayout
from torchbft.tensors.update import Update
from torchbft.tensors.workspace import lazy_zeros

SPARSE_SAFE_RULES = frozenset({"norm_clipping+mean"})
"""Rules that still bound an attacker's influence on sparse updates. They are not robust."""


class SectionStream(NamedTuple):
    """Where a codec reads an update and writes its section, when neither is in memory.

    Attributes:
        read: Returns a span of the flat float32 values to encode, residual included.
        on_sent: Takes a span and what its values decode to. A lossless codec does not call it.
        write: Takes an offset within the parameter section, and the bytes there.
        wants_sent: False if the codec needs no error feedback, and must not call ``on_sent``.
        read_blocks: Returns ``compact.quantise`` of a span of a named tensor, if the caller can
            compute that nearer to the values.
        byte_limit: Unless 0, ``compact`` leaves out what would make the payload larger. It then
            reports all other values as sent without rounding, so that only those remain.
    """

    read: Callable[[slice], Tensor]
    on_sent: Callable[[slice, Tensor], None]
    write: Callable[[int, bytes | memoryview], object]
    wants_sent: bool = True
    read_blocks: Callable[[str, slice], tuple[Array, Array]] | None = None
    byte_limit: int = 0


class BaseCodec(ABC):
    """Encodes updates as payloads and decodes them again. Create one with ``get_codec``."""

    if TYPE_CHECKING:  # a field in some subclasses, and a property in others

        @property
        def name(self) -> str:
            """The codec's name in a run file."""

    @property
    @abstractmethod
    def robust_compatible(self) -> bool:
        """Whether all members send the same coordinates, as robust rules require."""

    @property
    def lossless(self) -> bool:
        """Whether the payload holds the plain float32 values."""
        return False

    @abstractmethod
    def payload_bytes(self, layout: StateLayout) -> int:
        """Return the payload size for the tensors that ``layout`` stores; a bound if it varies."""

    @abstractmethod
    def encode(
        self, update: Update, residual: Residual | None = None, *, turn: int = 0
    ) -> tuple[bytes, PendingResidual]:
        """Encode the sum of an update and the error-feedback residual.

        NaN and Inf are encoded as such, so that receivers can reject the payload with a clear
        reason.

        Args:
            update: The update to send.
            residual: What earlier payloads left out. Defaults to zero.
            turn: The number of earlier rounds that counted. It selects the part of a mask.

        Returns:
            The payload, and the pending residual to settle once the round is decided.

        Raises:
            MisuseError: The residual and the update differ in size.
        """

    @property
    @abstractmethod
    def header_fields(self) -> tuple[int, ...]:
        """The payload header's selector, quantiser, reserved, chunk and k fields."""

    @abstractmethod
    def stream_section(self, stream: SectionStream, layout: StateLayout, turn: int) -> int | None:
        """Encode a parameter section block by block, with the same bytes as ``encode``.

        Returns:
            Its length, or None if it would hold NaN or Inf.
        """

    @abstractmethod
    def _reader(self, source: Source, layout: StateLayout) -> PayloadReader:
        """Parse the frame of a payload that is not too large."""

    def _operands(
        self, update: Update, residual: Residual | None
    ) -> tuple[StateLayout, Tensor, Tensor]:
        """For a codec that needs the layout: return it, the update's values and the residual's."""
        layout = update.layout
        values = update.parameters_D.detach().float()
        before = lazy_zeros(len(values)) if residual is None else residual.values_D.float()
        if layout is None or not before.shape == values.shape == (layout.parameter_count,):
            raise MisuseError(
                f"{self.name} needs an update with a layout and a residual of the same size",
                where="codec",
                code="invalid-update",
                hint="pass layout=state.layout to Update",
            )
        return layout, values, before

    def check(self, rule_name: str, f: int) -> None:
        """Check that the codec can be combined with a rule.

        Args:
            rule_name: The name of the aggregation rule.
            f: The number of Byzantine updates to tolerate.

        Raises:
            PreconditionError: The codec is sparse, f > 0, and the rule is not in
                ``SPARSE_SAFE_RULES``.
        """
        if f > 0 and not self.robust_compatible and rule_name not in SPARSE_SAFE_RULES:
            raise PreconditionError(
                f"codec {self.name} is not robust with rule {rule_name} and f={f}: honest top-k"
                " updates barely overlap, so neither medians nor distances single out an attacker",
                code="sparse-codec-not-robust",
                hint="use the codec mask or int8, the rule norm_clipping+mean (bounded influence,"
                " not robust), or f=0",
            )

    def max_bytes(self, layout: StateLayout) -> int:
        """Return the size of the largest valid payload for the model of ``layout``.

        This assumes that every frozen tensor is unfrozen. No larger payload is read from a peer.
        """
        mask = wire.max_head_bytes(layout) - wire.HEADER.size
        return self.payload_bytes(layout.architecture) + mask

    def decode(self, payload: bytes | bytearray | memoryview, layout: StateLayout) -> Update:
        """Decode and validate an untrusted payload.

        The encoding is canonical: no two payloads of a round decode to the same update. Memory use
        is bounded by the layout, not by what the payload claims.

        Args:
            payload: The bytes received.
            layout: The layout of the agreed state.

        Returns:
            An update that passes ``update_error``. To aggregate it as a run does, use ``read``.

        Raises:
            DecodeError: The payload is malformed, not canonical, or contains invalid values.
        """
        return self.read(payload, layout).update()

    def read(
        self,
        payload: bytes | bytearray | memoryview,
        layout: StateLayout,
        *,
        validated: bool = False,
    ) -> PayloadReader:
        """Validate a payload like ``decode``, and return it in the form that ``advance`` takes.

        With ``validated``, its values are trusted, as in ``open``.
        """
        return self._open(MemorySource(payload), layout, validated=validated)

    def open(self, path: Path, layout: StateLayout, *, validated: bool = False) -> PayloadReader:
        """Validate a payload file like ``read``, without holding a dense update in memory.

        Args:
            path: The payload file.
            layout: The layout of the agreed state.
            validated: The same file was opened successfully before, so skip checking its values.

        Raises:
            DecodeError: The payload is invalid.
            StorageError: The file cannot be read.
        """
        return self._open(FileSource(path), layout, validated=validated)

    def _open(self, source: Source, layout: StateLayout, *, validated: bool) -> PayloadReader:
        if source.size > (limit := self.max_bytes(layout)):
            raise DecodeError(
                f"payload of {source.size} bytes exceeds the limit of {limit}",
                code="payload-too-large",
            )
        reader = self._reader(source, layout)
        if not validated:
            reader.validate()
        return reader

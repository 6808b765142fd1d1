"""From a round's changes to its payload: add the residual, encode, and keep what was left out."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from torch import Tensor

from torchbft.primitives.filemap import MIN_MAPPED_BYTES
from torchbft.pytorch.round.encoding.encoder import UpdateEncoder
from torchbft.pytorch.round.encoding.error_feedback import ErrorFeedback
from torchbft.pytorch.round.encoding.one_pass import OnePassEncoder
from torchbft.pytorch.round.model_sync import Changes
from torchbft.tensors.compression import BaseCodec, Codec
from torchbft.tensors.compression.compact import CompactCodec
from torchbft.tensors.layout import StateLayout
from torchbft.tensors.state import AgreedState
from torchbft.tensors.update import Update


@dataclass(frozen=True)
class UpdateDraft:
    """An update that is still in the model.

    Attributes:
        round: Its round on the ledger.
        turn: The rounds completed before it. Some codecs send another part in each.
        layout: The tensors to send.
        live: The model's tensors, by name.
        changes: Reads a block of a parameter's update.
        byte_limit: Unless 0, the size into which its payload should fit.
    """

    round: int
    turn: int
    layout: StateLayout
    live: dict[str, Tensor]
    changes: Changes
    byte_limit: int = 0


@dataclass(frozen=True)
class WrittenPayload:
    """The result of encoding a draft.

    Attributes:
        read_values: Returns the parameters' values on rank 0, in case the update is rejected.
        fault: Why the update is invalid. There is then no payload.
        is_foreign: The bytes do not come from the draft, so the round leaves nothing behind.
    """

    payload: bytes | memoryview = b""
    read_values: Callable[[], Tensor | None] = lambda: None
    fault: str = ""
    is_foreign: bool = False


class PayloadWriter:
    """Writes an honest member's payloads. ``round.attacker`` has the other kind.

    Args:
        codec: The run's codec.
        encoder: Reads the ranks' boxes.
        feedback: The member's residual.
        is_first: This is rank 0, which gets the payload.

    Attributes:
        is_residual_progress: The residual comes from training, so a round may start from it.
    """

    is_residual_progress = True

    def __init__(
        self, codec: BaseCodec, encoder: UpdateEncoder, feedback: ErrorFeedback, *, is_first: bool
    ) -> None:
        self.codec = codec
        self.encoder = encoder
        self.feedback = feedback
        self.is_first = is_first

    def observe(self, before: AgreedState, after: AgreedState) -> None:
        """Take note that the agreed state has moved on."""

    def gather(self, draft: UpdateDraft) -> Update | bytes:
        """Return the whole update, without its residual and not encoded."""
        return self.encoder.gather(draft.layout, draft.live, draft.changes)

    def write(self, draft: UpdateDraft) -> WrittenPayload:
        """Encode the update plus the residual, a block at a time."""
        at_once = OnePassEncoder(self.codec, draft.layout, draft.changes, draft.turn)
        limit = self._binding_limit(draft)
        totals = self.feedback.add(
            draft.round, draft.layout, draft.changes, at_once.encode_, withholds=bool(limit)
        )
        if totals is None:
            for spec, _ in draft.layout.group("parameter"):
                if self.encoder.splits[spec.name].is_replicated:
                    at_once.encode_(spec.name, None, 0.0, None)
        view, fault = self.encoder.encode(
            draft.layout,
            draft.live,
            draft.changes if totals is None else totals,
            draft.turn,
            at_once.encoded,
            keeps_unsent=bool(limit) or not self.feedback.drops_unsent,
            byte_limit=limit,
        )
        if fault:
            return WrittenPayload(fault=fault)
        payload = bytes(view) if len(view) < MIN_MAPPED_BYTES else view
        return WrittenPayload(payload, partial(self._read_values, view, draft.layout))

    def _binding_limit(self, draft: UpdateDraft) -> int:
        """Return the draft's limit if the codec may exceed it and can meet it, else 0."""
        # With audits, ``compact`` keeps its rounding errors, and a replay must give the same bytes.
        if not (isinstance(self.codec, CompactCodec) and self.feedback.drops_unsent):
            return 0
        return draft.byte_limit if draft.byte_limit < self.codec.payload_bytes(draft.layout) else 0

    def _read_values(self, payload: memoryview, layout: StateLayout) -> Tensor | None:
        if not self.is_first:
            return None
        if isinstance(self.codec, Codec) and self.codec.lossless:
            return self.codec.parameters_view(payload, layout)
        return self.codec.read(payload, layout, validated=True).update().parameters_D

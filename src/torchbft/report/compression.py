"""How much the codec saves: the size of one payload, and each member's total traffic."""

from __future__ import annotations

from dataclasses import dataclass

from torchbft.report.run_view import RunView, median

FLOAT32_BYTES = 4
TOP_K_CODECS = ("topk:", "sparseloco:")


@dataclass(frozen=True, slots=True)
class CompressionStats:
    """Medians over the members. The field names are keys of ``report --json`` and ``demo --json``.

    Attributes:
        compression_ratio: ``dense_bytes`` over ``median_payload_bytes``; None without a payload.
        dense_bytes: The trainable parameters as float32. Frozen tensors and buffers do not count.
        median_payload_bytes: One payload as sent, with its header and the model's buffers.
        sent_bytes_per_member: Payloads to all other members and control messages, in all rounds.
            CometBFT's own traffic is not metered.
        received_bytes_per_member: The same in the other direction.
        bounded_influence: The run has f > 0 and a top-k codec, so it is not robust.
    """

    compression_ratio: float | None
    dense_bytes: int
    median_payload_bytes: int
    sent_bytes_per_member: int
    received_bytes_per_member: int
    bounded_influence: bool


def compression_stats(view: RunView) -> CompressionStats:
    """Return the figures that the members' traces record."""
    started, traces = view.started, [peer.rounds.values() for peer in view.peers.values()]
    traces = [rounds for rounds in traces if rounds]
    sizes = ((ended.payload_bytes or None for ended in rounds) for rounds in traces)
    payload = round(median(map(median, sizes)) or 0)
    dense = FLOAT32_BYTES * started.parameters if started else 0
    sent = (sum(r.sent_payload + r.sent_control for r in rounds) for rounds in traces)
    received = (sum(r.received_payload + r.received_control for r in rounds) for rounds in traces)
    return CompressionStats(
        compression_ratio=dense / payload if dense and payload else None,
        dense_bytes=dense,
        median_payload_bytes=payload,
        sent_bytes_per_member=round(median(sent) or 0),
        received_bytes_per_member=round(median(received) or 0),
        bounded_influence=bool(started and started.f and started.codec.startswith(TOP_K_CODECS))
        and not (view.spec and view.spec.is_gossip),
    )

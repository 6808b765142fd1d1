"""Let the members know how well the agreed model fits each one's data. This decides nothing."""

from __future__ import annotations

from contextlib import suppress

from torchbft.node.context import NodeContext
from torchbft.node.fingerprints import FINGERPRINT
from torchbft.node.ipc import ModelFit
from torchbft.node.telemetry.events import FitReported
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.wire import decode, encode


def announce_fit(node: NodeContext, report: ModelFit) -> None:
    """Record the trainer's report, and send it to the others."""
    node.emit(FitReported(node.me, report.round, report.fit))
    for peer in node.control.connected():
        node.control.send(peer, FINGERPRINT + encode(report))


def receive_fit(node: NodeContext, sender: PeerId, message: bytes) -> None:
    """Record another member's report. Any other message is ignored."""
    with suppress(DecodeError):
        report = decode(message, ModelFit)
        node.emit(FitReported(sender, report.round, report.fit))

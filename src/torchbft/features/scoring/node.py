"""Name the files that a trainer reads to measure a round's updates."""

from __future__ import annotations

from collections.abc import Iterable

from torchbft.node.context import NodeContext
from torchbft.protocols.round.ledger.state import PayloadRef


def payload_files(node: NodeContext, items: Iterable[PayloadRef]) -> tuple[tuple[str, str], ...]:
    """Return the author and the file of each of these payloads that is stored."""
    store = node.payloads
    held = (item for item in items if store.has(item.payload_root))
    return tuple((x.author, str(store.path(x.payload_root).absolute())) for x in held)

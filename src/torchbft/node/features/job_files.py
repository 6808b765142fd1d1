"""Name the files that a trainer reads to measure a round's updates."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from torchbft.node.context import NodeContext
from torchbft.node.model_store import START
from torchbft.primitives.ids import Round
from torchbft.protocols.round.ledger.state import PayloadRef
from torchbft.storage.checkpoints import checkpoint_name


def state_file(node: NodeContext, root: bytes) -> Path | None:
    """Return the file of a state, or None if it is gone. An empty root is the initial state."""
    folder = node.folder.absolute()
    if not root:
        return folder / START
    if (state := node.model.by_root(root)) is None:
        return None
    return folder / "checkpoints" / checkpoint_name(Round(state.round))


def payload_files(node: NodeContext, items: Iterable[PayloadRef]) -> tuple[tuple[str, str], ...]:
    """Return the author and the file of each of these payloads that is stored."""
    store = node.payloads
    held = (item for item in items if store.has(item.payload_root))
    return tuple((x.author, str(store.path(x.payload_root).absolute())) for x in held)

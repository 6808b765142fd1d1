"""Payloads that a feature needs for a while, such as an audit's opening or a batch of rollouts."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Sequence
from pathlib import Path

from torchbft.node.context import NodeContext
from torchbft.primitives.filemap import map_file
from torchbft.primitives.ids import PeerId, Round
from torchbft.storage.fsync import link_file, prune_by_digest


class TransientBlobs:
    """Fetches and serves blobs, and links each into a directory, which outlasts a restart.

    Args:
        node: The node's shared resources.
        directory: Holds each blob under its root.
        noun: What to call a blob in a warning.
    """

    def __init__(self, node: NodeContext, directory: Path, noun: str) -> None:
        self._node = node
        self._directory = directory
        self._noun = noun
        self._storing: set[bytes] = set()

    def path(self, root: bytes) -> Path:
        """Return the path of a blob, whether or not it exists."""
        return self._directory / root.hex()

    def obtain(
        self,
        root: bytes,
        length: int,
        holders: Sequence[PeerId],
        number: Round,
        on_stored: Callable[[], None],
    ) -> None:
        """Fetch a blob, or keep serving it in round ``number``. Call it again once it arrives."""
        node = self._node
        path = self.path(root)

        def store() -> None:
            if not node.payloads.has(root):
                node.payloads.put(map_file(path), number, transient=True)
            link_file(node.payloads.path(root), path)

        def stored(_: None) -> None:
            self._storing.discard(root)
            on_stored()

        def failed(error: BaseException) -> None:
            self._storing.discard(root)
            node.notice(f"cannot store {self._noun}: {error}", logging.WARNING)

        is_served = node.payloads.keep(root, number, pushed=True)
        if root in self._storing:
            return
        if is_served and path.exists():
            on_stored()
        elif is_served or path.exists():
            self._storing.add(root)
            node.effects.in_thread(store, stored, failed)
        elif holders:
            node.data.fetch(root, length, holders, (number, holders[0]), transient=True)

    def prune(self, kept: Collection[bytes]) -> None:
        """Delete the blobs whose root is not in ``kept``."""
        prune_by_digest(self._directory, kept)

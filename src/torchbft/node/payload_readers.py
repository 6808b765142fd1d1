"""Open stored payloads, and validate each only once for a state."""

from __future__ import annotations

from torchbft.primitives.errors import DecodeError, StorageError
from torchbft.primitives.runspec import RunSpec
from torchbft.storage.payloads import PayloadStore
from torchbft.tensors.compression.lowbit import LowBitReader
from torchbft.tensors.compression.reader import PayloadReader
from torchbft.tensors.layout import StateLayout
from torchbft.tensors.pipeline import UpdatePipeline


class PayloadReaders:
    """The payloads that were validated since ``forget``. The small ones are kept parsed."""

    def __init__(self, run: RunSpec, pipeline: UpdatePipeline, store: PayloadStore) -> None:
        self._max_bytes = run.transport.max_payload_bytes
        self._codec = pipeline.codec
        self._store = store
        self._validated: dict[bytes, LowBitReader | None] = {}
        self._parsed_limit = len(run.contributors)
        """How many are kept parsed: as many as a round has, so junk costs no more memory."""

    def forget(self) -> None:
        """Validate every payload again, because the state has changed."""
        self._validated.clear()

    def make_room(self, count: int) -> None:
        """Keep at least this many payloads parsed."""
        self._parsed_limit = max(self._parsed_limit, count)

    def open(self, root: bytes, layout: StateLayout) -> PayloadReader | None:
        """Return a payload's reader, or None if it has been evicted or pruned.

        Raises:
            DecodeError: The payload is malformed.
            StorageError: Its file is damaged.
        """
        try:
            reader = self._validated.get(root)
            opened = reader if reader and self._store.has(root) else self._parse(root, layout)
            self._store.make_permanent(root)
        except StorageError:
            if self._store.has(root):
                raise
            return None
        return opened

    def _parse(self, root: bytes, layout: StateLayout) -> PayloadReader:
        if self._store.length(root) > min(self._max_bytes, self._codec.max_bytes(layout)):
            raise DecodeError("oversized")
        self._store.chunks(root)  # hashes a file that was stored before this process started
        is_validated = root in self._validated
        try:
            reader = self._codec.open(self._store.path(root), layout, validated=is_validated)
        except DecodeError:
            self._store.check(root)  # do not blame the author for damage on the local disk
            raise
        has_room = sum(map(bool, self._validated.values())) < self._parsed_limit
        self._validated[root] = reader if has_room and isinstance(reader, LowBitReader) else None
        return reader

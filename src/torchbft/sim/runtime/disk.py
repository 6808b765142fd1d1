"""A simulated disk: one journal of named logs. A crash loses or tears unsynced writes."""

from __future__ import annotations

import struct
import zlib
from random import Random

_FRAME = struct.Struct(">III")
"""Length of the log's name, length of the record, and a checksum of both."""


class Disk:
    """One peer's persistent records, which outlive its state machine."""

    def __init__(self) -> None:
        self._journal = bytearray()
        self._durable = 0
        self._unsynced: list[tuple[int, str, bytes]] = []
        """The end offset, log and content of each record since the last sync."""

    def append(self, log: str, record: bytes) -> None:
        """Write a record. It becomes durable at the next ``sync``."""
        name = log.encode()
        self._journal += _FRAME.pack(len(name), len(record), zlib.crc32(name + record))
        self._journal += name + record
        self._unsynced.append((len(self._journal), log, record))

    @property
    def dirty(self) -> bool:
        """Whether there are unsynced writes."""
        return self._durable < len(self._journal)

    def sync(self) -> list[tuple[str, bytes]]:
        """Make everything durable, and return the records that were not yet, with their logs."""
        self._durable = len(self._journal)
        written, self._unsynced = self._unsynced, []
        return [(log, record) for end, log, record in written if end <= self._durable]

    def crash(self, random: Random) -> list[tuple[str, bytes]]:
        """Keep the synced bytes and a random prefix of the rest. Return what ``sync`` does."""
        kept = random.randint(self._durable, len(self._journal))
        del self._journal[kept:]
        return self.sync()

    def read(self) -> dict[str, list[bytes]]:
        """Return all complete records by log, in order, and truncate a torn final record."""
        logs: dict[str, list[bytes]] = {}
        at = 0
        while at + _FRAME.size <= len(self._journal):
            name_size, size, checksum = _FRAME.unpack_from(self._journal, at)
            start = at + _FRAME.size
            end = start + name_size + size
            body = bytes(self._journal[start:end])
            if end > len(self._journal) or zlib.crc32(body) != checksum:
                break
            logs.setdefault(body[:name_size].decode(), []).append(body[name_size:])
            at = end
        del self._journal[at:]
        self._durable = len(self._journal)
        return logs

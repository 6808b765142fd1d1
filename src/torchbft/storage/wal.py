"""A hash-chained, append-only write-ahead log that distinguishes a torn write from corruption.

    file   = magic (16) record*
    record = length u32 | crc32(chain, length) u32 | body | chain' (32)
    chain' = sha256(chain, body); the first chain is sha256(magic)

A record is *torn* if the file ends inside it, or holds only zeros from one of its pages onward. A
crash during a write leaves such a tail. It was never acknowledged, so opening the log drops it.

A record is *corrupt* if all of its bytes are present and a checksum fails. Corruption is never
repaired. The length has its own checksum so that a damaged length is not mistaken for a torn tail.

The chain covers every byte and the order of the records. Truncation exactly at a record boundary is
undetectable here; only the ledger's certificates reveal it.
"""

from __future__ import annotations

import os
import zlib
from array import array
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, overload

from torchbft.primitives.digests import DIGEST_BYTES, sha256
from torchbft.primitives.errors import CorruptLogError, MisuseError, StorageError
from torchbft.primitives.filesync import sync_data, sync_file, write_all
from torchbft.storage.fsync import storage_error, sync_directory

MAGIC = b"torchbft-log/1\r\n"
HEAD_BYTES = 8
PAGE_BYTES = 4096
"""The unit in which file systems write. Larger pages are also aligned to it."""
TAIL_BYTES = 4 * 1024 * 1024
"""How much of the log's tail is rewritten when it is opened."""
MAX_RECORD_BYTES = 16 * 1024 * 1024
"""Bounds memory when reading. A finalized block takes 1 MiB plus its certificate."""

_CHAIN_START = sha256("log/start", MAGIC)


def _head(chain: bytes, length: int) -> bytes:
    size = length.to_bytes(4, "big")
    return size + zlib.crc32(size, zlib.crc32(chain)).to_bytes(4, "big")


class _Torn(Exception):
    """The file ends inside a record."""


class _Scan:
    """Sequential reader. ``offset`` and ``chain`` describe the end of the last valid record."""

    def __init__(self, file: BinaryIO, path: Path) -> None:
        self._file, self._path = file, path
        self.offset, self.chain = 0, _CHAIN_START

    def _read_exactly(self, count: int) -> bytes:
        data = self._file.read(count)
        if len(data) < count:
            raise _Torn
        return data

    def _corrupt(self, what: str) -> CorruptLogError:
        return CorruptLogError(what, where=str(self._path), offset=self.offset)

    def read_magic(self) -> None:
        """Check the file header. Raises ``_Torn`` or ``CorruptLogError``."""
        data = self._file.read(len(MAGIC))
        if not MAGIC.startswith(data):
            raise self._corrupt("this is not a torchbft log, or its first bytes are damaged")
        if len(data) < len(MAGIC):
            raise _Torn
        self.offset = len(MAGIC)

    def read_record(self) -> bytes | None:
        """Return the next record, or None at the end. Raises ``_Torn`` or ``CorruptLogError``."""
        head = self._file.read(HEAD_BYTES)
        if not head:
            return None
        if len(head) < HEAD_BYTES:
            raise _Torn
        length = int.from_bytes(head[:4], "big")
        if head != _head(self.chain, length) or length > MAX_RECORD_BYTES:
            raise self._damaged("a record's length is damaged")
        body = self._read_exactly(length)
        chain = self._read_exactly(DIGEST_BYTES)
        if chain != sha256("log/record", self.chain, body):
            raise self._damaged("a record is damaged")
        self.chain = chain
        self.offset += HEAD_BYTES + length + DIGEST_BYTES
        return body

    def _damaged(self, what: str) -> Exception:
        """Classify a failed checksum as corruption or as a torn write.

        After a power failure the file can have its new length but only zeros in its last pages.
        """
        last_page = (self._file.tell() - 1) // PAGE_BYTES * PAGE_BYTES
        unwritten = self._only_zeros_from(max(last_page, self.offset))
        return _Torn() if unwritten else self._corrupt(what)

    def _only_zeros_from(self, offset: int) -> bool:
        self._file.seek(offset)
        while block := self._file.read(1 << 16):
            if any(block):
                return False
        return True


def read_log(path: Path, *, strict: bool = True) -> Iterator[bytes]:
    """Yield the records of a log in order, verifying each. The file is not modified.

    Args:
        path: The log file.
        strict: Treat a torn tail as an error. A cleanly closed log has none.

    Raises:
        CorruptLogError: A record is damaged. The error holds its offset.
        StorageError: The file cannot be read.
    """
    try:
        with path.open("rb") as file:
            scan = _Scan(file, path)
            try:
                scan.read_magic()
                while (record := scan.read_record()) is not None:
                    yield record
            except _Torn:
                if strict:
                    raise CorruptLogError(
                        "the last record is incomplete", where=str(path), offset=scan.offset
                    ) from None
    except OSError as error:
        raise storage_error(error, path, "reading a log") from error


class LogTail:
    """Reads a log that another process appends to, each record once."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._offset, self._chain = 0, _CHAIN_START

    def read(self, count: int) -> list[bytes]:
        """Return up to ``count`` further records. A damaged or missing log ends early."""
        records: list[bytes] = []
        with suppress(OSError, _Torn, CorruptLogError), self._path.open("rb") as file:
            scan = _Scan(file, self._path)
            scan.read_magic()
            scan.offset, scan.chain = file.seek(max(self._offset, scan.offset)), self._chain
            while len(records) < count and (record := scan.read_record()) is not None:
                records.append(record)
                self._offset, self._chain = scan.offset, scan.chain
        return records


class AppendLog(Sequence[bytes]):
    """A log that is open for appending. The directory lock guarantees a single writer.

    The log is also a sequence of its records. Only their offsets are in memory, 8 bytes each; every
    access reads and verifies the record again.

    Attributes:
        path: The log file.
        dropped: Size in bytes of the torn tail that was removed when the log was opened.

    Raises:
        CorruptLogError: An existing record is damaged.
        StorageError: The file cannot be opened.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._offsets = array("Q")
        self._broken: StorageError | None = None
        try:
            fresh = not path.exists()
            self._descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            if fresh:
                sync_directory(path.parent)
        except OSError as error:
            raise storage_error(error, path, "opening a log") from error
        try:
            self.dropped = self._recover()
        except BaseException:
            self.close()
            raise

    def _recover(self) -> int:
        """Index the valid records, truncate a torn tail, and return its size."""
        with os.fdopen(os.dup(self._descriptor), "rb") as file:
            scan = _Scan(file, self.path)
            try:
                scan.read_magic()
                offset = scan.offset
                while scan.read_record() is not None:
                    self._offsets.append(offset)
                    offset = scan.offset
            except _Torn:
                pass
        self._size, self._chain = scan.offset, scan.chain
        torn = os.fstat(self._descriptor).st_size - self._size
        self._sync_recovered()
        return torn

    def _sync_recovered(self) -> None:
        """Make the recovered records durable before anything acts on them.

        A process that was killed before ``sync`` leaves records that exist only in the page cache.
        If its ``sync`` failed, the kernel may even consider those pages clean, so the tail is
        rewritten first.
        """
        try:
            os.ftruncate(self._descriptor, self._size)
            start = max(0, self._size - TAIL_BYTES)
            write_all(self._descriptor, os.pread(self._descriptor, TAIL_BYTES, start), start)
            if not self._size:
                write_all(self._descriptor, MAGIC, 0)
                self._size = len(MAGIC)
            sync_file(self._descriptor)
        except OSError as error:
            raise storage_error(error, self.path, "opening a log") from error

    def append(self, record: bytes) -> None:
        """Append a record. It is durable after the next ``sync``.

        Raises:
            StorageError: The write failed. The log is unchanged.
        """
        if len(record) > MAX_RECORD_BYTES:
            raise MisuseError(f"a record has at most {MAX_RECORD_BYTES} bytes, got {len(record)}")
        self._check_usable()
        chain = sha256("log/record", self._chain, record)
        framed = b"".join((_head(self._chain, len(record)), record, chain))
        try:
            write_all(self._descriptor, framed, self._size)
        except OSError as error:
            failure = storage_error(error, self.path, "writing a record")
            self._undo_append(failure)
            raise failure from error
        self._offsets.append(self._size)
        self._size += len(framed)
        self._chain = chain

    def _check_usable(self) -> None:
        if self._broken is not None:
            raise self._broken

    def _undo_append(self, failure: StorageError) -> None:
        """Truncate a partly written record. If that fails too, reject all further writes."""
        try:
            os.ftruncate(self._descriptor, self._size)
        except OSError:
            self._broken = failure

    def sync(self) -> None:
        """Make every appended record durable.

        After a failed sync the kernel may have dropped the dirty pages, and a second sync would
        report success although data was lost. The log therefore rejects all further writes until it
        is reopened.
        """
        self._check_usable()
        try:
            sync_data(self._descriptor)
        except OSError as error:
            self._broken = storage_error(error, self.path, "syncing a log")
            raise self._broken from error

    def __iter__(self) -> Iterator[bytes]:
        """Yield the records from disk, in order."""
        return read_log(self.path)

    def __len__(self) -> int:
        return len(self._offsets)

    @overload
    def __getitem__(self, index: int) -> bytes: ...

    @overload
    def __getitem__(self, index: slice) -> list[bytes]: ...

    def __getitem__(self, index: int | slice) -> bytes | list[bytes]:
        """Read records by index. Raises IndexError, CorruptLogError or StorageError."""
        if isinstance(index, slice):
            return [self._read(offset) for offset in self._offsets[index]]
        return self._read(self._offsets[index])

    def _read(self, offset: int) -> bytes:
        """Read the record at ``offset``. The previous chain digest directly precedes it."""
        try:
            with self.path.open("rb") as file:
                scan = _Scan(file, self.path)
                scan.read_magic()
                if offset > scan.offset:
                    file.seek(offset - DIGEST_BYTES)
                    scan.offset, scan.chain = offset, file.read(DIGEST_BYTES)
                record = scan.read_record()
        except _Torn:
            record = None
        except OSError as error:
            raise storage_error(error, self.path, "reading a log") from error
        if record is None:
            raise CorruptLogError("the log is truncated", where=str(self.path), offset=offset)
        return record

    def close(self) -> None:
        """Close the file without syncing. Idempotent."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1

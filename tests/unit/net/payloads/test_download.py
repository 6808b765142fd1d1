"""A download without sockets: ordering, corrupt data, disk errors and resumption."""

from __future__ import annotations

import asyncio
import errno
import os
from collections.abc import Callable, Coroutine
from concurrent.futures import Executor, ThreadPoolExecutor
from pathlib import Path
from typing import Any, cast

import pytest

from torchbft.net.messages import SEGMENT_BYTES, Start
from torchbft.net.payloads import download
from torchbft.net.payloads.buffer_pool import BufferPool
from torchbft.net.payloads.connection import FrameBody, PayloadLink
from torchbft.net.payloads.download import Download
from torchbft.net.payloads.upload import PIECE_BYTES
from torchbft.primitives.digests import CHUNK_BYTES, chunk_digests, payload_root
from torchbft.primitives.errors import StorageError
from torchbft.primitives.ids import PeerId, Round
from torchbft.storage import fsync as durable
from torchbft.storage.payloads import IncomingPayload, PayloadStore

DATA = bytes(range(256)) * (3 * SEGMENT_BYTES // 256) + b"tail"
ROOT = payload_root(DATA)
CHUNKS = b"".join(chunk_digests(DATA))


class Owner:
    """Records the download's callbacks."""

    def __init__(self, executor: Executor) -> None:
        self.verifier = self.disk = executor
        self.corruptions: list[str] = []
        self.disk_errors: list[StorageError] = []
        self.completed = 0
        self.idles = 0
        self.buffers = BufferPool()

    def on_corrupt(self, download: Download, link: PayloadLink, reason: str) -> None:
        self.corruptions.append(reason)

    def on_disk_error(self, download: Download, error: StorageError) -> None:
        self.disk_errors.append(error)

    def on_complete(self, download: Download) -> None:
        self.completed += 1

    def on_idle(self, download: Download) -> None:
        self.idles += 1


class Link:
    """A fake connection that counts abandoned transfers."""

    peer = PeerId("peer")

    def __init__(self) -> None:
        self.abandoned = 0

    def abandon(self, receiving: object) -> None:
        self.abandoned += 1


class Harness:
    """A download with a real store and thread, and helpers to feed it."""

    def __init__(
        self, directory: Path, executor: ThreadPoolExecutor, length: int = len(DATA)
    ) -> None:
        self.store, self.owner, self.link = PayloadStore(directory), Owner(executor), Link()
        self.download = Download(ROOT, length, self.store, self.owner)
        self.released = 0

    def begin(self) -> None:
        self.download.start_attempt(cast(PayloadLink, self.link), request=False)
        assert self.download.accept_digests(CHUNKS) is None

    def feed(self, data: bytes) -> None:
        self.download.add_segment(
            cast(PayloadLink, self.link), FrameBody(memoryview(data), len(data)), self._release
        )

    def feed_rest(self) -> None:
        for at in range(self.download.offset, len(DATA), SEGMENT_BYTES):
            self.feed(DATA[at : at + SEGMENT_BYTES])

    def _release(self) -> None:
        self.released += 1

    async def settle(self) -> None:
        await asyncio.wait_for(self.download.settled.wait(), 20)


def with_harness(directory: Path, scenario: Callable[[Harness], Coroutine[Any, Any, None]]) -> None:
    async def run() -> None:
        with ThreadPoolExecutor(1) as executor:
            await scenario(Harness(directory, executor))

    asyncio.run(run())


def test_all_segments_complete_the_download_once(tmp_path: Path) -> None:
    async def scenario(harness: Harness) -> None:
        harness.begin()
        harness.feed_rest()
        assert harness.download.has_all_bytes
        assert not harness.download.is_idle
        await harness.settle()
        assert (harness.owner.completed, harness.owner.idles, harness.released) == (1, 0, 4)
        harness.download.finish(Round(3))
        assert harness.store.path(ROOT).read_bytes() == DATA
        assert harness.store.roots() == {ROOT: 3}

    with_harness(tmp_path, scenario)


def test_a_corrupt_chunk_ends_the_attempt_and_keeps_earlier_data(tmp_path: Path) -> None:
    async def scenario(harness: Harness) -> None:
        harness.begin()
        attempt = harness.download.attempt
        harness.feed(DATA[:SEGMENT_BYTES])
        wrong = bytearray(DATA[SEGMENT_BYTES : 2 * SEGMENT_BYTES])
        wrong[5 * CHUNK_BYTES] ^= 1
        harness.feed(bytes(wrong))
        harness.feed(DATA[2 * SEGMENT_BYTES : 3 * SEGMENT_BYTES])  # already in flight
        harness.feed(DATA[3 * SEGMENT_BYTES :])
        await harness.settle()
        good = SEGMENT_BYTES + PIECE_BYTES
        assert [str(good) in reason for reason in harness.owner.corruptions] == [True]
        assert attempt is not None
        assert attempt.result() is False
        assert harness.download.offset == good
        assert (harness.owner.completed, harness.released) == (0, 4)
        assert harness.download.is_idle
        harness.begin()
        harness.feed_rest()
        await harness.settle()
        harness.download.finish(Round(1))
        assert harness.store.path(ROOT).read_bytes() == DATA

    with_harness(tmp_path, scenario)


def test_a_new_attempt_waits_for_pending_verification(tmp_path: Path) -> None:
    async def scenario(harness: Harness) -> None:
        harness.begin()
        harness.feed(DATA[:SEGMENT_BYTES])
        harness.download.end_attempt()
        assert harness.link.abandoned == 1
        assert not harness.download.is_idle, "bytes are still being verified"
        await harness.settle()
        assert harness.download.is_idle
        assert harness.owner.idles == 1
        assert harness.download.offset == SEGMENT_BYTES

    with_harness(tmp_path, scenario)


def test_a_disk_error_restarts_from_the_first_byte(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(harness: Harness) -> None:
        def full(*_: object) -> int:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

        harness.begin()
        harness.feed(DATA[:SEGMENT_BYTES])
        await harness.settle()
        monkeypatch.setattr(durable.os, "pwrite", full)
        harness.feed_rest()
        await harness.settle()
        monkeypatch.undo()
        assert len(harness.owner.disk_errors) == 1, "later segments are not attempted"
        assert "the disk is full" in str(harness.owner.disk_errors[0])
        assert harness.owner.completed == 0
        harness.download.restart()
        assert harness.download.offset == 0
        assert list((tmp_path / "incoming").iterdir()) == []
        harness.begin()
        harness.feed_rest()
        await harness.settle()
        harness.download.finish(Round(1))
        assert harness.store.path(ROOT).read_bytes() == DATA

    with_harness(tmp_path, scenario)


def test_an_incomplete_file_never_enters_the_store(tmp_path: Path) -> None:
    store = PayloadStore(tmp_path)
    incoming = store.receive(ROOT, len(DATA))
    incoming.write(0, DATA[:SEGMENT_BYTES])
    with pytest.raises(StorageError, match=str(SEGMENT_BYTES)):
        incoming.finish(Round(1), [])
    assert not store.has(ROOT)


def test_data_is_flushed_before_the_download_ends(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    flushed: list[int] = []
    flush = IncomingPayload.flush

    def note(file: IncomingPayload) -> None:
        flushed.append(file._written)
        flush(file)

    monkeypatch.setattr(IncomingPayload, "flush", note)
    monkeypatch.setattr(download, "FLUSH_BYTES", 2 * SEGMENT_BYTES)

    async def scenario(harness: Harness) -> None:
        harness.begin()
        for at in range(0, len(DATA), SEGMENT_BYTES):
            harness.feed(DATA[at : at + SEGMENT_BYTES])
            await harness.settle()
        assert len(flushed) == 1
        assert flushed[0] >= 2 * SEGMENT_BYTES
        harness.download.finish(Round(1))
        assert harness.store.path(ROOT).read_bytes() == DATA

    with_harness(tmp_path, scenario)


@pytest.mark.parametrize(
    "start",
    [
        Start(ROOT, len(DATA), 0, CHUNKS[:-32]),
        Start(ROOT, len(DATA), 0, CHUNKS + bytes(32)),
        Start(ROOT, len(DATA), 0, CHUNKS[32:] + CHUNKS[:32]),
        Start(ROOT, len(DATA), 0, b""),
    ],
)
def test_wrong_digest_lists_are_rejected(tmp_path: Path, start: Start) -> None:
    async def scenario(harness: Harness) -> None:
        assert harness.download.accept_digests(start.chunks) is not None
        assert harness.download.chunks == []

    with_harness(tmp_path, scenario)


def test_a_transfer_must_continue_at_the_current_offset(tmp_path: Path) -> None:
    async def scenario(harness: Harness) -> None:
        harness.begin()
        harness.feed(DATA[:SEGMENT_BYTES])
        await harness.settle()
        harness.download.end_attempt()
        harness.download.start_attempt(harness.link, request=False)
        at = {n: Start(ROOT, len(DATA), n, CHUNKS) for n in (0, SEGMENT_BYTES)}
        assert not harness.download.expects(harness.link, at[0])
        assert harness.download.expects(harness.link, at[SEGMENT_BYTES])

    with_harness(tmp_path, scenario)


def test_a_dropped_download_leaves_no_file(tmp_path: Path) -> None:
    async def scenario(harness: Harness) -> None:
        harness.begin()
        harness.feed(DATA[:SEGMENT_BYTES])
        await harness.settle()
        assert len(list((tmp_path / "incoming").iterdir())) == 1
        harness.download.delete_file()
        harness.feed(DATA[SEGMENT_BYTES : 2 * SEGMENT_BYTES])  # already in flight
        await harness.settle()
        assert list((tmp_path / "incoming").iterdir()) == []

    with_harness(tmp_path, scenario)
